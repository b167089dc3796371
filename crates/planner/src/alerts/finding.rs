//! Something that is wrong at this moment. It becomes a trouble if it lasts.

use cluster_model::alerts::{Kind, Only};
use cluster_model::{Service, TaskId};

use super::words::line;

pub(super) struct Finding {
    pub kind: Kind,
    pub object: String,
    pub text: String,
    /// The command that tells more.
    pub more: String,
    /// For so long it must be found with the same mark before it is a trouble.
    pub hold_ms: u64,
    pub mark: u64,
    /// For a while this is what users asked for, as a service that starts has no ready task.
    pub is_expected: bool,
    /// It keeps a trouble open, but is no news for anybody.
    pub is_fading: bool,
    /// Keys of troubles that it may follow from, the likeliest first.
    pub causes: Vec<String>,
    /// Names of the services that it is about.
    pub services: Vec<String>,
    pub task: Option<TaskId>,
    pub revision: u32,
    /// Since the look before.
    pub new_failures: u32,
}

impl Finding {
    pub fn new(kind: Kind, object: &str, text: &str, more: String) -> Self {
        Self {
            kind,
            object: object.to_owned(),
            text: line(text),
            more,
            hold_ms: 0,
            mark: 0,
            is_expected: false,
            is_fading: false,
            causes: Vec::new(),
            services: Vec::new(),
            task: None,
            revision: 0,
            new_failures: 0,
        }
    }

    /// The text follows the service's name.
    pub fn of_service(kind: Kind, service: &Service, text: &str) -> Self {
        Self::of_service_verbatim(kind, service, &format!("{} {text}", service.spec.name))
    }

    /// Like [`Self::of_service`], for a text that already begins with the service's name.
    pub fn of_service_verbatim(kind: Kind, service: &Service, text: &str) -> Self {
        let name = &service.spec.name;
        let more = format!("clusterctl explain {name}");
        Self { services: vec![name.clone()], ..Self::new(kind, name, text, more) }
    }
}

/// Whether a target with these filters wants to hear of the service.
pub(super) fn matches(only: &[Only], service: &Service) -> bool {
    only.is_empty()
        || only.iter().any(|filter| match filter {
            Only::Stack(stack) => service.application() == Some(stack),
            Only::Service(name) => service.spec.name == *name,
        })
}
