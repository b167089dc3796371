//! Sends workers the endpoints of published ports, the networks and the routes.
//!
//! *Flow*: the router loop keeps one encoded [`EndpointSnapshot`] up to date. Each session selects the entries that its
//! worker needs with an [`EndpointScope`], and sends the difference to its previous selection. A slow session therefore
//! skips snapshots. A new session sends only the [buckets](cluster_wire::endpoint_buckets) whose digests differ from the
//! worker's.
//!
//! Two snapshots may have the same version, because it is not raised when a volume restore hides tasks from the
//! endpoints, when some properties of a node or service change, when a rollout begins or ends, or when the cluster becomes large.
//!
//! A task is *withdrawn* once no worker has endpoints that list it. Only sessions whose tasks wait for their withdrawal are
//! notified.

mod delta;
mod messages;
mod pacing;
mod scope;
mod snapshot;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::State;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

pub use self::delta::EndpointDelta;
use self::pacing::SnapshotPacing;
pub use self::scope::{EndpointScope, EndpointView};
pub use self::snapshot::EndpointSnapshot;
use super::{ingress, networks};

/// Maximum number of sessions in each queue that compute a delta before other tasks get a turn. A snapshot wakes all sessions at once,
/// and heartbeats would otherwise wait for thousands of them.
const MAX_CONCURRENT_DELTAS: usize = 4;

/// Shares the current snapshot with all sessions.
pub struct EndpointFeed {
    snapshots: watch::Sender<Arc<EndpointSnapshot>>,
    /// Number of nodes up to which every worker receives all entries.
    full_endpoints_max_nodes: usize,
    /// Sessions queue here for a new snapshot.
    pub snapshot_permits: Semaphore,
    /// Sessions queue here for a new task or role, which thus does not wait until all workers have the last snapshot.
    pub scope_permits: Semaphore,
    pacing: Mutex<SnapshotPacing>,
    acked_by_all: watch::Sender<u64>,
    /// Whether more than one node serves routes. The dispatcher's router loop computes this once for all sessions.
    pub has_several_ingress_nodes: AtomicBool,
}

impl EndpointFeed {
    pub fn new(full_endpoints_max_nodes: usize) -> Self {
        Self {
            snapshots: watch::Sender::default(),
            full_endpoints_max_nodes,
            snapshot_permits: Semaphore::new(MAX_CONCURRENT_DELTAS),
            scope_permits: Semaphore::new(MAX_CONCURRENT_DELTAS),
            pacing: Mutex::new(SnapshotPacing::starting_at(Instant::now())),
            acked_by_all: watch::Sender::new(0),
            has_several_ingress_nodes: AtomicBool::new(false),
        }
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<EndpointSnapshot>> {
        self.snapshots.subscribe()
    }

    pub fn subscriber_count(&self) -> usize {
        self.snapshots.receiver_count()
    }

    /// Returns whether the two states have the same snapshot.
    pub fn has_same_snapshot(&self, old: &State, new: &State) -> bool {
        new.has_same_endpoints(old)
            && networks::has_same_entries(old, new)
            && ingress::has_same_rollouts(old, new)
            && self.is_large(old) == self.is_large(new)
    }

    /// Replaces the snapshot of `old` with that of `new`. `has_restores` may be false if no volume of `new` is being restored,
    /// which saves a scan of all volumes.
    pub fn publish(&self, old: &State, new: &State, has_restores: bool) {
        let mut snapshot = EndpointSnapshot::clone(&self.snapshots.borrow());
        snapshot.update(old, new, has_restores);
        snapshot.is_large = self.is_large(new);
        *lock(&self.pacing) = SnapshotPacing::starting_at(Instant::now());
        self.snapshots.send_replace(Arc::new(snapshot));
    }

    /// Records that a session has moved from an older snapshot to the current one.
    pub fn record_examined(&self) {
        lock(&self.pacing).examined_at = Instant::now();
    }

    pub fn next_snapshot_at(&self) -> Instant {
        lock(&self.pacing).next_snapshot_at(self.subscriber_count())
    }

    fn is_large(&self, state: &State) -> bool {
        state.node_count() > self.full_endpoints_max_nodes
    }

    /// Returns the endpoints version that every live worker has acknowledged, as far as this manager knows.
    pub fn version_acked_by_all(&self) -> u64 {
        *self.acked_by_all.borrow()
    }

    pub fn watch_acked_by_all(&self) -> watch::Receiver<u64> {
        self.acked_by_all.subscribe()
    }

    /// Waits until every live worker has acknowledged the version. Returns false after the timeout.
    pub async fn wait_for_acks(&self, version: u64, timeout: Duration) -> bool {
        let mut acked = self.watch_acked_by_all();
        tokio::time::timeout(timeout, acked.wait_for(|acked| *acked >= version)).await.is_ok()
    }

    /// Raises the acknowledged version, which never decreases.
    pub fn raise_acked_by_all(&self, version: u64) {
        self.acked_by_all.send_if_modified(|current| {
            let is_higher = version > *current;
            *current = version.max(*current);
            is_higher
        });
    }
}

#[cfg(test)]
mod tests;
