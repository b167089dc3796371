//! Queued changes in the state.

use std::sync::Arc;

use super::State;
use crate::ingress::RoutingSpec;
use crate::queue::QueuedChange;

impl State {
    /// Returns all queued changes, including failed changes, ordered by service name.
    pub fn queue(&self) -> impl Iterator<Item = &QueuedChange> {
        self.tables.queue.values().map(Arc::as_ref)
    }

    pub fn queued_change(&self, service: &str) -> Option<&QueuedChange> {
        self.tables.queue.get(service).map(Arc::as_ref)
    }

    /// Whether another snapshot of the state has the same queue.
    pub fn has_same_queue(&self, other: &State) -> bool {
        let fingerprint = |queued: &QueuedChange| (queued.version, queued.is_waiting());
        self.queue().map(fingerprint).eq(other.queue().map(fingerprint))
    }

    pub(crate) fn put_queued(&mut self, queued: QueuedChange) {
        self.tables_mut_marking_volumes().queue.insert(queued.name().to_owned(), Arc::new(queued));
    }

    pub(crate) fn remove_queued(&mut self, service: &str) {
        self.tables_mut_marking_volumes().queue.remove(service);
        self.set_queued_routing(service, None);
    }

    pub(crate) fn set_queued_routing(&mut self, service: &str, routing: Option<&RoutingSpec>) {
        if self.queued_routing(service).map(Arc::as_ref) != routing {
            self.edit_ingress(|tables| match routing {
                Some(new) => tables.queued.insert(service.to_owned(), Arc::new(new.clone())),
                None => tables.queued.remove(service),
            });
        }
    }
}
