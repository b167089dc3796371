//! What a wait is for, and what the service was like before.

use std::cell::Cell;

use cluster_client::Error;
use cluster_compose::stack::LABEL;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_wire::states::{HasState, RolloutKind, is_paused};

use super::ports::{PortBaseline, published_ports};
use crate::output::Printer;
use crate::progress::Before;

/// What is waited for.
pub struct Goal {
    pub id: String,
    pub name: String,
    /// The wait begins with this version of the service or a later one.
    pub(super) version: u64,
    /// And with a view of this log index or a later one.
    pub(super) index: u64,
    pub(super) before: Before,
    /// It launches jobs, and runs nothing itself.
    pub(super) is_scheduled: bool,
    pub(super) is_job: bool,
    pub(super) is_global: bool,
    /// It comes from a Compose file.
    pub(super) is_of_stack: bool,
    /// Tasks that end well have done what they are for, although it is no job.
    pub(super) may_end: bool,
    /// The wait ends with their URLs.
    pub(super) has_routes: bool,
    pub(super) port_baseline: PortBaseline,
    pub(super) ignores_ports: bool,
    /// What the managers found worth saying, until it is said.
    warnings: Cell<Vec<String>>,
}

/// Warnings have their reason in brackets.
fn has_reason_of(error: &str, warning: &str) -> bool {
    let reason = warning.split_once(" (").and_then(|(_, rest)| Some(rest.rsplit_once(')')?.0));
    reason.is_some_and(|reason| error.contains(reason))
}

impl Goal {
    pub fn created(id: String, spec: &pb::ServiceSpec, version: u64) -> Self {
        Self {
            id,
            name: spec.name.clone(),
            version,
            index: 0,
            before: Before::default(),
            is_scheduled: spec.job.as_ref().is_some_and(|job| job.schedule.is_some()),
            is_global: matches!(spec.mode(), Mode::Global | Mode::GlobalJob),
            is_job: matches!(spec.mode(), Mode::ReplicatedJob | Mode::GlobalJob),
            is_of_stack: spec.labels.contains_key(LABEL),
            may_end: false,
            has_routes: false,
            port_baseline: PortBaseline::default(),
            ignores_ports: false,
            warnings: Cell::default(),
        }
    }

    /// They are told with the end of the wait: why it failed may be the same.
    pub fn with_warnings(self, warnings: Vec<String>) -> Self {
        Self { warnings: Cell::new(warnings), ..self }
    }

    pub fn with_routes(self, routing: &pb::Routing) -> Self {
        Self { has_routes: !routing.routes.is_empty(), ..self }
    }

    /// For a new service that takes the place of `old`.
    pub fn replacing(self, old: &pb::Service) -> Self {
        let port_baseline = PortBaseline { published: published_ports(old), is_replacement: true };
        Self { port_baseline, ..self }
    }

    /// For commands whose success does not depend on the service's ports.
    pub fn ignoring_ports(self) -> Self {
        Self { ignores_ports: true, ..self }
    }

    /// Nobody waits for it, or the wait is over.
    pub fn warn(&self, printer: &mut Printer, failure: Option<&Error>) {
        for warning in self.warnings.take() {
            if !failure.is_some_and(|error| has_reason_of(&error.message, &warning)) {
                printer.say(&format!("warning: {warning}"));
            }
        }
    }

    /// `service` is as it was before.
    pub fn changed(service: &pb::Service, version: u64) -> Self {
        let spec = service.spec.clone().unwrap_or_default();
        let before = Before {
            revision: Some(service.revision),
            rollout: service.rollout.clone(),
            ..Before::default()
        };
        let port_baseline =
            PortBaseline { published: published_ports(service), is_replacement: false };
        Self { before, port_baseline, ..Self::created(service.id.clone(), &spec, version) }
    }

    /// The managers are about to update `service`, or have begun to.
    pub fn rolling(service: &pb::Service) -> Self {
        Self::created(
            service.id.clone(),
            &service.spec.clone().unwrap_or_default(),
            service.version,
        )
        .ignoring_ports()
    }

    /// Takes a task that ended well for one that did what it is for.
    pub fn that_may_end(self) -> Self {
        Self { may_end: true, ..self }
    }

    /// What runs may fail at any moment, as it did before.
    pub fn in_doubt(self) -> Self {
        Self { before: Before { in_doubt: true, ..self.before }, ..self }
    }

    /// An update that was paused before is no better than one that is paused from now on.
    pub fn whoever_paused(self) -> Self {
        let rollout = self.before.rollout.as_ref();
        let Some(paused) = rollout.filter(|rollout| is_paused(rollout)) else {
            return self;
        };
        let going_back = paused.is(RolloutKind::Rollback);
        Self { before: Before { rollout: None, going_back, ..self.before }, ..self }
    }

    pub fn is_job(&self) -> bool {
        self.is_job
    }

    pub fn rolled_back(service: &pb::Service, version: u64) -> Self {
        let goal = Self::changed(service, version);
        Self { before: Before { going_back: true, ..goal.before }, ..goal }
    }

    /// A user's word on the rollout changes the service at `index`, but not its version.
    pub fn steered(service: &pb::Service, index: u64) -> Self {
        let goal = Self::changed(service, service.version);
        let going_back = service.rollout.as_ref().is_some_and(|r| r.is(RolloutKind::Rollback));
        Self { index, before: Before { rollout: None, going_back, ..goal.before }, ..goal }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_with_the_reason_of_the_failure_says_nothing_new() {
        let warning =
            "image x could not be looked up (registry r (10.0.0.1) is away); it may differ";
        assert!(has_reason_of("slot 1 failed: registry r (10.0.0.1) is away (on w1)", warning));
        assert!(!has_reason_of("slot 1 failed: exited with code 1", warning));
        assert!(!has_reason_of("slot 1 failed", "each task is stopped before the next one starts"));
    }
}
