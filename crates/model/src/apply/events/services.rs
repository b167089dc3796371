//! Events of services and their rollouts.

use super::audit::changed_fields;
use crate::apply::ApplyContext;
use crate::event::{Event, EventDetail, EventKind};
use crate::service::{JobOutcome, Rollout, RolloutKind, RolloutState, Service};
use crate::spec::ServiceSpec;

impl ApplyContext<'_> {
    /// Records the differences between the stored service and `new`. Must be called before `new` is stored. Removals
    /// are recorded elsewhere, because a service without tasks is deleted without a write.
    pub(in crate::apply) fn record_service_changes(&mut self, new: &Service) {
        if self.state.events().is_none() || new.removed {
            return;
        }
        let events = match self.state.service(new.id) {
            Some(old) => events_for_change(old, new),
            // This is a job that a schedule launched. Its parent service already records the launch.
            None if new.parent.is_some() => Vec::new(),
            None => vec![(EventKind::Service, EventDetail::Created)],
        };
        let old = self.state.service(new.id).filter(|_| self.is_audited(self.user));
        let mut fields = old.map(|old| changed_fields(&old.spec, &new.spec)).unwrap_or_default();
        let last =
            events.iter().rposition(|(_, detail)| !matches!(detail, EventDetail::Rollout { .. }));
        for (position, (kind, detail)) in events.into_iter().enumerate() {
            let fields =
                if Some(position) == last { std::mem::take(&mut fields) } else { Vec::new() };
            self.record_event(Event { fields, ..self.service_event(new, kind, detail) });
        }
    }

    pub(in crate::apply) fn record_service_event(
        &mut self,
        service: &Service,
        kind: EventKind,
        detail: EventDetail,
    ) {
        self.record_event(self.service_event(service, kind, detail));
    }

    pub(in crate::apply) fn service_event(
        &self,
        service: &Service,
        kind: EventKind,
        detail: EventDetail,
    ) -> Event {
        // A query for a scheduled service includes the jobs that it launched.
        let parent = service.parent.and_then(|parent| self.state.service(parent));
        let event = Event::for_service(self.at_ms, kind, parent.unwrap_or(service), detail);
        Event { name: service.spec.name.clone(), ..event }
    }

    /// Records an event about a queued change, which waits for the services that it depends on. The leader applies the
    /// change later without a user, so only this event can name the user who requested it. The service may not exist
    /// yet.
    pub(in crate::apply) fn record_queue_event(&mut self, spec: &ServiceSpec, text: &str) {
        let event = Event {
            service: spec.name.clone(),
            stack: spec.stack_name().unwrap_or_default().to_owned(),
            user: self.user.to_owned(),
            ..Event::new(
                self.at_ms,
                EventKind::Service,
                &spec.name,
                EventDetail::Noted { text: text.into() },
            )
        };
        if self.state.events().is_some_and(|history| !history.has_recent_duplicate(&event)) {
            self.record_event(event);
        }
    }
}

fn events_for_change(old: &Service, new: &Service) -> Vec<(EventKind, EventDetail)> {
    let mut events = Vec::new();
    let (from, to) = (old.replicas(), new.replicas());
    // Sleeping and waking are recorded as notes, which are collapsed when they repeat.
    let sleeps_or_wakes = old.can_sleep() && new.can_sleep() && (from == 0 || to == 0);
    if from != to && !sleeps_or_wakes {
        events.push((EventKind::Service, EventDetail::Scaled { from, to }));
    }
    let is_new_revision = old.revision != new.revision;
    if is_new_revision && !old.revisions.contains_key(&new.revision) {
        events.push((EventKind::Service, EventDetail::Updated { to: new.revision }));
    } else if is_new_revision {
        events.push((EventKind::Rollout, EventDetail::RolledBack { to: new.revision }));
    }
    if let Some(rollout) =
        new.rollout.as_ref().filter(|new| has_rollout_changed(old.rollout.as_ref(), new))
    {
        // A new revision already has an event above. That event lacks the reason for an automatic rollback, so such a
        // rollback gets a second event.
        let is_automatic_rollback = rollout.kind == RolloutKind::Rollback && new.previous.is_none();
        if !is_new_revision || is_automatic_rollback {
            let Rollout { kind, state, to, message: why, .. } = rollout.clone();
            events.push((EventKind::Rollout, EventDetail::Rollout { kind, state, to, why }));
        }
    }
    if old.run.outcome != new.run.outcome && new.run.outcome != JobOutcome::Unfinished {
        events.push((EventKind::Service, EventDetail::JobEnded { outcome: new.run.outcome }));
    }
    if events.is_empty() && old.spec != new.spec {
        events.push((EventKind::Service, EventDetail::Changed));
    }
    if let Some(note) = new.events.last().filter(|_| events.is_empty() && old.events != new.events)
    {
        events.push((EventKind::Service, EventDetail::Noted { text: note.text.clone() }));
    }
    events
}

fn has_rollout_changed(old: Option<&Rollout>, new: &Rollout) -> bool {
    old.is_none_or(|old| {
        (old.to, old.state) != (new.to, new.state)
            || (old.message != new.message && new.state != RolloutState::Completed)
    })
}
