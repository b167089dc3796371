//! The state that the inbound and outbound halves of a session share.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use cluster_model::ServiceId;
use cluster_pb::dispatcher::v1 as pb;

use super::endpoint_progress::EndpointProgress;
use crate::dispatch::table::SessionMailbox;

/// A worker cannot publish more ports than TCP and UDP have.
const MAX_BUSY_SERVICES: usize = 2 << 16;

pub(super) struct SharedSessionState {
    /// Whether the local state is at least as new as any state that the worker received before this session.
    is_current: AtomicBool,
    /// Whether the volume work that was sent last includes a leased part.
    has_leased_part: AtomicBool,
    /// Whether the worker has a task that it stops by itself without acknowledgements.
    has_stop_after_task: AtomicBool,
    pub mailbox: Arc<SessionMailbox>,
    pub endpoint_progress: Mutex<EndpointProgress>,
    /// The services whose published ports have clients on the worker.
    pub busy_services: Mutex<BTreeSet<ServiceId>>,
}

impl SharedSessionState {
    pub fn new(is_current: bool, mailbox: Arc<SessionMailbox>) -> Self {
        Self {
            is_current: AtomicBool::new(is_current),
            has_leased_part: AtomicBool::new(false),
            has_stop_after_task: AtomicBool::new(false),
            mailbox,
            endpoint_progress: Mutex::default(),
            busy_services: Mutex::default(),
        }
    }

    /// Records the worker's busy services, and wakes the outbound half if they have changed.
    pub fn set_busy_services(&self, busy: &pb::BusyServices) {
        let ids = busy.service_ids.iter().filter_map(|id| id.parse().ok());
        let (ids, mut current) = (ids.take(MAX_BUSY_SERVICES).collect(), lock(&self.busy_services));
        if *current != ids {
            *current = ids;
            self.mailbox.wake.notify_one();
        }
    }

    pub fn is_current(&self) -> bool {
        self.is_current.load(Ordering::Acquire)
    }

    /// Records that the leader has confirmed the local state, and wakes the outbound half the first time.
    pub fn mark_current(&self) {
        if !self.is_current.swap(true, Ordering::AcqRel) {
            self.mailbox.wake.notify_one();
        }
    }

    pub fn set_has_leased_part(&self, has_leased_part: bool) {
        self.has_leased_part.store(has_leased_part, Ordering::Release);
    }

    pub fn set_has_stop_after_task(&self, has_task: bool) {
        self.has_stop_after_task.store(has_task, Ordering::Release);
    }

    /// Whether the leader must confirm the local state before a heartbeat is acknowledged.
    pub fn needs_confirmation(&self) -> bool {
        !self.is_current()
            || self.has_leased_part.load(Ordering::Acquire)
            || self.has_stop_after_task.load(Ordering::Acquire)
    }
}
