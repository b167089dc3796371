//! Records events. Events of services, tasks and nodes are derived by comparing the object before and after a write, so
//! no code path that changes an object is missed.
//!
//! Events are written directly into the state, so a command that reverts its writes also reverts its events.

mod audit;
mod commands;
mod services;
mod tasks;

use super::ApplyContext;
use crate::event::{Event, EventDetail, EventKind};
use crate::node::{Node, NodeState};

impl ApplyContext<'_> {
    pub(super) fn record_event(&mut self, event: Event) {
        let user = if event.user.is_empty() { self.user.to_owned() } else { event.user };
        let event = Event { user, ..event };
        self.add_to_audit_trail(&event);
        let is_audit_only = matches!(event.detail, EventDetail::Refused { .. });
        if let Some(history) = self.state.events_mut().filter(|_| !is_audit_only) {
            history.evict_expired(self.at_ms);
            history.add(self.index, Event { fields: Vec::new(), ..event });
        }
    }

    /// Records an event about the named object, with the time of the current command.
    pub(super) fn record_object_event(&mut self, kind: EventKind, name: &str, detail: EventDetail) {
        let node = if kind == EventKind::Node { name.to_owned() } else { String::new() };
        self.record_event(Event { node, ..Event::new(self.at_ms, kind, name, detail) });
    }

    /// Builds a volume event. It names the owning service, so that a query for the service includes its volumes.
    pub(super) fn volume_event(&self, name: &str, detail: EventDetail) -> Event {
        let owner =
            self.state.volume(name).and_then(|volume| self.state.service_named(&volume.owner));
        match owner.and_then(|id| self.state.service(id)) {
            Some(owner) => Event {
                name: name.to_owned(),
                ..Event::for_service(self.at_ms, EventKind::Volume, owner, detail)
            },
            None => Event::new(self.at_ms, EventKind::Volume, name, detail),
        }
    }

    /// Records events that managers observed outside the Raft log.
    pub(super) fn record_observed_events(&mut self, events: &[Event]) {
        let last = events.last().zip(self.state.events());
        if last.is_some_and(|(last, history)| !history.has_recent_duplicate(last)) {
            events.iter().for_each(|event| self.record_event(event.clone()));
        }
    }

    /// Records the differences between the stored node and `new`. Must be called before `new` is stored.
    pub(super) fn record_node_events(&mut self, new: &Node) {
        let Some(old) = self.state.node(new.id) else {
            return self.record_object_event(EventKind::Node, &new.name, EventDetail::Joined);
        };
        let state_event = match (old.state, new.state) {
            (NodeState::Down, NodeState::Ready) => Some(EventDetail::Back),
            (NodeState::Down, _) => None,
            (_, NodeState::Down) => Some(EventDetail::Down { why: new.message.clone() }),
            _ => None,
        };
        let health_event =
            match (old.description.unhealthy_reason(), new.description.unhealthy_reason()) {
                (None, Some(reason)) => Some(EventDetail::Unhealthy { why: reason.into() }),
                (Some(_), None) => Some(EventDetail::Healthy),
                _ => None,
            };
        let spec_event = if old.spec.availability == new.spec.availability {
            (old.spec != new.spec).then_some(EventDetail::Changed)
        } else {
            Some(EventDetail::Availability { to: new.spec.availability })
        };
        for detail in [state_event, health_event, spec_event].into_iter().flatten() {
            self.record_object_event(EventKind::Node, &new.name, detail);
        }
    }
}
