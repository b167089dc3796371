//! Tracks the version of each manager, so that the leader appends only commands that all of them can apply.
//!
//! *Flow:* each manager reports its version in every response to an append. The leader includes all known versions in
//! its appends, so that the next leader knows them too. The leader checks these versions for every command that is
//! newer than the cluster's version.
//!
//! *Guarantees:* unless a manager is downgraded, no reachable manager receives a command that it does not support.
//!
//! *On failure:* a manager that was downgraded, or was never reachable, stops at the first unsupported command and logs
//! the reason. The leader does not wait for such a manager, because that would block the whole cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::{ClusterVersion, NodeId};
use tokio::time::Instant;

/// Maximum time that a command newer than the cluster's version waits for a manager that has never reported its
/// version.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The last reported version of each manager. Clones share their state.
#[derive(Clone)]
pub(crate) struct PeerVersions {
    own_id: NodeId,
    own_version: ClusterVersion,
    others: Arc<Mutex<BTreeMap<u64, PeerVersion>>>,
}

#[derive(Clone, Copy)]
enum PeerVersion {
    Reported(ClusterVersion),
    /// The manager has not reported a version. The value is the time at which its version was first needed.
    UnknownSince(Instant),
}

/// The reason why the leader does not append a command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VersionConflict {
    #[error(
        "manager {id} at {address} runs an older program, which does not understand this command (version {needed}, it \
         knows up to {known})"
    )]
    Older { id: NodeId, address: String, needed: ClusterVersion, known: ClusterVersion },
    #[error("manager {id} at {address} has not reported its version yet")]
    Unknown { id: NodeId, address: String },
}

impl PeerVersions {
    pub(crate) fn new(own_id: NodeId, own_version: ClusterVersion) -> Self {
        Self { own_id, own_version, others: Arc::default() }
    }

    pub(crate) fn own_version(&self) -> ClusterVersion {
        self.own_version
    }

    pub(crate) fn record(&self, id: u64, version: u32) {
        lock(&self.others).insert(id, PeerVersion::Reported(version.into()));
    }

    pub(crate) fn forget(&self, id: NodeId) {
        lock(&self.others).remove(&id.0);
    }

    /// Records the versions that the leader sent.
    pub(crate) fn record_all(&self, versions: &BTreeMap<u64, u32>) {
        let others = versions.iter().filter(|(id, _)| **id != self.own_id.0);
        others.for_each(|(id, version)| self.record(*id, *version));
    }

    /// Returns all known versions, including that of this manager.
    pub(crate) fn known_versions(&self) -> BTreeMap<u64, u32> {
        let others = lock(&self.others);
        let reported = others.iter().filter_map(|(id, version)| match version {
            PeerVersion::Reported(version) => Some((*id, u32::from(*version))),
            PeerVersion::UnknownSince(_) => None,
        });
        reported.chain([(self.own_id.0, self.own_version.into())]).collect()
    }

    pub(crate) fn reported_version(&self, id: NodeId) -> Option<ClusterVersion> {
        match lock(&self.others).get(&id.0) {
            _ if id == self.own_id => Some(self.own_version),
            Some(PeerVersion::Reported(version)) => Some(*version),
            Some(PeerVersion::UnknownSince(_)) | None => None,
        }
    }

    /// Returns the reported version. A manager that has reported none within `REPORT_TIMEOUT` is assumed to have this
    /// manager's version.
    pub(crate) fn assumed_version(&self, id: NodeId) -> Option<ClusterVersion> {
        self.reported_version(id).or_else(|| {
            match lock(&self.others)
                .entry(id.0)
                .or_insert(PeerVersion::UnknownSince(Instant::now()))
            {
                PeerVersion::Reported(version) => Some(*version),
                PeerVersion::UnknownSince(since) => {
                    (since.elapsed() >= REPORT_TIMEOUT).then_some(self.own_version)
                }
            }
        })
    }

    /// Checks that one manager can apply a command of the version `needed`.
    pub(crate) fn check_supports(
        &self,
        id: NodeId,
        address: String,
        needed: ClusterVersion,
    ) -> Result<(), VersionConflict> {
        match self.assumed_version(id) {
            Some(known) if known >= needed => Ok(()),
            Some(known) => Err(VersionConflict::Older { id, address, needed, known }),
            None => Err(VersionConflict::Unknown { id, address }),
        }
    }
}
