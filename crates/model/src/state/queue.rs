//! Queued changes in the state.

use std::sync::Arc;

use super::State;
use crate::ingress::Routing;
use crate::queue::QueuedChange;

impl State {
    /// In the order of their services' names, also those that were given up.
    pub fn queue(&self) -> impl Iterator<Item = &QueuedChange> {
        self.tables.queue.values().map(Arc::as_ref)
    }

    pub fn queued(&self, service: &str) -> Option<&QueuedChange> {
        self.tables.queue.get(service).map(Arc::as_ref)
    }

    /// Whether the queue is the same in another view.
    pub fn has_queue_of(&self, other: &State) -> bool {
        let mark = |queued: &QueuedChange| (queued.version, queued.is_waiting());
        self.queue().map(mark).eq(other.queue().map(mark))
    }

    pub(crate) fn put_queued(&mut self, queued: QueuedChange) {
        self.volume_tables_mut().queue.insert(queued.name().to_owned(), Arc::new(queued));
    }

    pub(crate) fn remove_queued(&mut self, service: &str) {
        self.volume_tables_mut().queue.remove(service);
        self.set_queued_routing(service, None);
    }

    pub(crate) fn set_queued_routing(&mut self, service: &str, routing: Option<&Routing>) {
        if self.queued_routing(service).map(Arc::as_ref) != routing {
            self.edit_ingress(|tables| match routing {
                Some(new) => tables.queued.insert(service.to_owned(), Arc::new(new.clone())),
                None => tables.queued.remove(service),
            });
        }
    }
}
