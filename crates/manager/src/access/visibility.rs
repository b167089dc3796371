//! Hides the objects of other stacks from a user who is limited to stacks.

use cluster_model::alerts::{Alert, AlertKind, ClusterWarning, WarningKind};
use cluster_model::event::{Event, EventKind};
use cluster_model::rights::{Allowance, Rights};
use cluster_model::{Service, ServiceId, State, Task};
use cluster_wire::ApiError;

use crate::context::ManagerContext;
use crate::lookup;

impl ManagerContext {
    /// Looks a service up like [`lookup::service`], and audits a request for a service of another stack.
    pub(crate) fn find_service<'a>(
        &self,
        state: &'a State,
        reference: &str,
    ) -> Result<&'a Service, ApiError> {
        lookup::service(state, &self.rights, reference)
            .inspect_err(|_| self.audit_hidden_service(state, reference))
    }

    /// Records a refusal if a service, a slot such as `web.2`, or a task belongs to another stack.
    pub(crate) fn audit_hidden_service(&self, state: &State, reference: &str) {
        if !self.rights.is_limited_to_stacks() {
            return;
        }
        let named = |name| lookup::service_exact(state, &Rights::ADMIN, name);
        let service = named(reference)
            .or_else(|| named(reference.rsplit_once('.')?.0))
            .or_else(|| state.service(state.task(reference.parse().ok()?)?.service));
        if let Some(service) = service.filter(|service| !self.rights.covers_service(service)) {
            self.record_hidden("service", &service.spec.name);
        }
    }

    /// Records a request for an existing object of another stack. The user only learns that it was not found.
    pub(crate) fn record_hidden(&self, kind: &str, name: &str) {
        self.record_refusal(&format!("{kind} {name} is outside the user's stacks"));
    }

    pub(crate) fn sees_service(&self, state: &State, id: ServiceId) -> bool {
        !self.rights.is_limited_to_stacks()
            || state.service(id).is_some_and(|service| self.rights.covers_service(service))
    }

    pub(crate) fn sees_task(&self, state: &State, task: &Task) -> bool {
        self.sees_service(state, task.service)
    }

    fn sees_service_named(&self, state: &State, name: &str) -> bool {
        state.service_named(name).is_some_and(|id| self.sees_service(state, id))
    }

    pub(crate) fn sees_volume(&self, state: &State, name: &str) -> bool {
        let no_labels = Default::default();
        let labels = state.volume(name).map_or(&no_labels, |volume| &volume.spec.labels);
        self.rights.sees_object(labels, || Allowance::Volume(name.to_owned()))
    }

    /// Fails like a lookup of a missing volume, before any other error could describe the volume.
    pub(crate) fn require_own_volume(&self, state: &State, name: &str) -> Result<(), ApiError> {
        let is_own =
            state.volume(name).is_some_and(|volume| self.rights.covers_labels(&volume.spec.labels));
        if is_own || !self.rights.is_limited_to_stacks() {
            return Ok(());
        }
        if state.volume(name).is_some() {
            self.record_hidden("volume", name);
        }
        Err(ApiError::not_found("volume", name))
    }

    /// The access log of a host is visible only if all of its routes are.
    pub(crate) fn sees_host(&self, state: &State, host: &str) -> bool {
        state
            .routes_of_host(host)
            .all(|(_, service): (_, &Service)| self.rights.covers_service(service))
    }

    pub(crate) fn sees_event(&self, event: &Event) -> bool {
        match event.kind {
            EventKind::Access => self.rights.is_admin(),
            EventKind::Node | EventKind::Manager => true,
            _ => {
                self.rights.covers_stack(Some(&event.stack))
                    || event.stack.is_empty() && event.user == *self.user
                    || self.sees_event_of_branch(event)
            }
        }
    }

    /// Earlier events may be those of another stack with the same name.
    fn sees_event_of_branch(&self, event: &Event) -> bool {
        self.raft.with_view(|view| {
            view.state.branch(&event.stack).is_some_and(|branch| {
                self.rights.covers_branches_of(&branch.origin)
                    && event.at_ms >= branch.created_at_ms
            })
        })
    }

    pub(crate) fn sees_warning(&self, state: &State, warning: &ClusterWarning) -> bool {
        let is_own = |name: &String| self.sees_service_named(state, name);
        !self.rights.is_limited_to_stacks()
            || !warning.services.is_empty() && warning.services.iter().all(is_own)
    }

    /// `warnings` are the current warnings, which name the services of the alerts that they have raised.
    pub(crate) fn sees_alert(
        &self,
        state: &State,
        alert: &Alert,
        warnings: &[ClusterWarning],
    ) -> bool {
        match alert.kind {
            _ if !self.rights.is_limited_to_stacks() => true,
            AlertKind::Storm | AlertKind::NodeDown | AlertKind::ManagerSilent => true,
            AlertKind::TargetFails => false,
            AlertKind::UpdateFailed
            | AlertKind::JobFailed
            | AlertKind::ServiceFails
            | AlertKind::ServiceWaits
            | AlertKind::ServiceDown => self.sees_service_named(state, &alert.object),
            AlertKind::Warning => {
                let (object, kind) = WarningKind::split_qualified(&alert.object);
                let mut causes = warnings
                    .iter()
                    .filter(|warning| warning.object == object && Some(warning.kind) == kind);
                causes.any(|warning| self.sees_warning(state, warning))
            }
        }
    }
}
