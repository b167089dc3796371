//! A finding is an alert condition that holds now. It opens an alert if it lasts long enough.

use cluster_model::alerts::{AlertFilter, AlertKind};
use cluster_model::{Service, TaskId};

use super::messages::single_line;

pub(super) struct AlertFinding {
    pub kind: AlertKind,
    pub object: String,
    pub text: String,
    /// The CLI command that shows details.
    pub details_command: String,
    /// Duration for which the finding must be present with the same fingerprint before it opens an alert.
    pub min_duration_ms: u64,
    /// An arbitrary value that identifies this occurrence of the condition. A change restarts the timer.
    pub fingerprint: u64,
    /// The condition is a normal, temporary result of a user's change. For example, a service that is starting has no
    /// ready task.
    pub is_expected: bool,
    /// The finding keeps its alert open, but is not announced to alert targets that have not been notified yet.
    pub is_muted: bool,
    /// Keys of the alerts that may be the cause of this finding, the most likely first.
    pub causes: Vec<String>,
    /// Names of the affected services.
    pub services: Vec<String>,
    pub task: Option<TaskId>,
    pub revision: u32,
    /// Number of failures since the previous evaluation.
    pub new_failures: u32,
}

impl AlertFinding {
    pub fn new(kind: AlertKind, object: &str, text: &str, details_command: String) -> Self {
        Self {
            kind,
            object: object.to_owned(),
            text: single_line(text),
            details_command,
            min_duration_ms: 0,
            fingerprint: 0,
            is_expected: false,
            is_muted: false,
            causes: Vec::new(),
            services: Vec::new(),
            task: None,
            revision: 0,
            new_failures: 0,
        }
    }

    /// Creates a finding about a service. The service's name is prepended to `text`.
    pub fn for_service(kind: AlertKind, service: &Service, text: &str) -> Self {
        Self::for_service_verbatim(kind, service, &format!("{} {text}", service.spec.name))
    }

    /// Like [`Self::for_service`], for a text that already begins with the service's name.
    pub fn for_service_verbatim(kind: AlertKind, service: &Service, text: &str) -> Self {
        let name = &service.spec.name;
        let details_command = format!("clusterctl explain {name}");
        Self { services: vec![name.clone()], ..Self::new(kind, name, text, details_command) }
    }
}

/// Returns whether an alert target with these filters subscribes to the service's alerts.
pub(super) fn matches_filters(filters: &[AlertFilter], service: &Service) -> bool {
    filters.is_empty()
        || filters.iter().any(|filter| match filter {
            AlertFilter::Stack(stack) => service.stack_name() == Some(stack),
            AlertFilter::Service(name) => service.spec.name == *name,
        })
}
