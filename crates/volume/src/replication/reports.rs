//! The state of second copies (volume replicas) that this node reports to the managers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_pb::dispatcher::v1 as pb;

use super::protocol::PastInstant;

/// The latest replication state on this node, from which the reports to the managers are built.
#[derive(Default)]
pub struct ReplicationReports {
    /// Status of each second copy that this node replicates to, keyed by operation id.
    pub(crate) statuses: Mutex<BTreeMap<u64, pb::ShippedPart>>,
    /// Takeover (failover) results of the second copies on this node, keyed by operation id.
    pub(crate) takeover_results: Mutex<BTreeMap<u64, pb::ReadyPart>>,
    /// The time up to which each second copy on this node has all writes, keyed by its directory.
    pub(crate) as_of: Mutex<BTreeMap<PathBuf, PastInstant>>,
}

impl ReplicationReports {
    /// Returns the statuses that differ from the managers' view, and the results of requested takeovers.
    pub fn report(&self, work: &pb::VolumeWork) -> (Vec<pb::ShippedPart>, Vec<pb::ReadyPart>) {
        let (statuses, results) = (lock(&self.statuses), lock(&self.takeover_results));
        // `ship` has the orders to replicate from this node, each with the status that the managers have recorded
        // (`known`). `hold` has the orders to keep a second copy here.
        let changed = work.ship.iter().filter_map(|item| {
            let status = statuses.get(&item.ticket)?;
            status_differs(status, &item.known.clone().unwrap_or_default()).then(|| status.clone())
        });
        let requested = work.hold.iter().filter_map(|item| {
            results.get(&item.ticket).filter(|result| result.takeover == item.takeover).cloned()
        });
        (changed.collect(), requested.collect())
    }

    /// Returns the replication lag of a second copy on this node: the copy has all writes that are older than this.
    pub fn lag_ms(&self, copy_dir: &Path) -> Option<u64> {
        lock(&self.as_of).get(copy_dir).map(|as_of| as_of.age_ms())
    }
}

/// Returns whether the managers have recorded that the second copy held a complete state of the part.
pub(crate) fn has_been_synced(order: &pb::ShipPart) -> bool {
    order.known.as_ref().is_some_and(|known| known.state() != pb::shipped_part::State::Filling)
}

pub(crate) fn status_differs(status: &pb::ShippedPart, known: &pb::ShippedPart) -> bool {
    (status.state, &status.trouble, status.home_failed)
        != (known.state, &known.trouble, known.home_failed)
}
