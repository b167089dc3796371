//! The Raft configuration of a manager.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::BackgroundExecutor;
use cluster_model::ClusterVersion;
use cluster_model::{ClusterId, NodeId};
use openraft::SnapshotPolicy;

use super::cipher::Keyring;
use super::disk::{Disk, OsDisk};
use super::log::LogSettings;

/// The configuration for `RaftNode::start`.
#[derive(Debug, Clone)]
pub struct RaftConfig {
    /// Directory for the log and snapshots. No other manager may use it.
    pub dir: PathBuf,
    /// The id of this manager.
    pub node_id: NodeId,
    /// The id of the cluster. Files of another cluster are rejected.
    pub cluster_id: ClusterId,
    /// The address at which other managers reach this manager.
    pub advertise_address: String,
    /// Intervals and timeouts.
    pub timing: RaftTiming,
    /// Segment and cache sizes of the log.
    pub log: LogSettings,
    /// Number of entries between snapshots. Each manager adds up to 25% of jitter, so that the managers do not all
    /// write their snapshots at once.
    pub snapshot_entries: u64,
    /// Number of command bytes that trigger a snapshot. The entry count alone is not enough, because one entry can be
    /// large: a plan for thousands of tasks is a single entry.
    pub snapshot_bytes: u64,
    /// Number of entries retained after a snapshot has covered them, for followers that lag slightly.
    pub keep_entries: u64,
    /// The keys that encrypt the log and snapshots. With `None` they are written in plaintext.
    pub keys: Option<Keyring>,
    /// The file system that stores the log and snapshots.
    pub disk: Arc<dyn Disk>,
    /// The background executor that writes snapshots.
    pub background: BackgroundExecutor,
    /// The threads that Raft runs on.
    pub threading: ThreadingMode,
    /// The version that this manager reports. Tests lower it to act as an older release.
    pub(crate) version: ClusterVersion,
}

/// Selects the threads that Raft runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThreadingMode {
    /// A dedicated runtime, so that no other work can delay heartbeats, and a thread that writes the log.
    Dedicated,
    /// The caller's runtime, without additional threads. This makes scheduling deterministic, as simulations require.
    CallerRuntime,
}

impl RaftConfig {
    /// Creates the default configuration for a manager.
    pub fn new(dir: PathBuf, cluster_id: ClusterId, node_id: NodeId, advertise: String) -> Self {
        Self {
            dir,
            node_id,
            cluster_id,
            advertise_address: advertise,
            timing: RaftTiming::default(),
            log: LogSettings::default(),
            snapshot_entries: 8_000,
            snapshot_bytes: 16 << 20,
            keep_entries: 4_000,
            keys: None,
            disk: Arc::new(OsDisk),
            background: BackgroundExecutor::default(),
            threading: ThreadingMode::Dedicated,
            version: ClusterVersion::CURRENT,
        }
    }
}

/// Intervals and timeouts of Raft.
///
/// A follower waits for the old leader's lease (`election_max`) to expire, and then for another
/// `election_min..election_max`. A failover therefore takes about twice `election_max`. On slow servers,
/// `failure_detector` adds to these times.
#[derive(Debug, Clone, Copy)]
pub struct RaftTiming {
    /// Interval between the leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// Minimum election timeout: the time without contact to the leader after which a follower starts an election.
    pub election_min: Duration,
    /// Maximum election timeout, and the duration of a leader's lease.
    pub election_max: Duration,
    /// Timeout of a proposal, a read or a membership change while the group has a quorum.
    pub propose_timeout: Duration,
    /// Time after which a request fails if the group has no leader, or the leader has no quorum.
    pub quorum_timeout: Duration,
    /// Maximum time for a new manager to replicate the log.
    pub catch_up_timeout: Duration,
    /// Timeout of the start-up check that this manager's log was not restored from an old copy (see
    /// `rollback_detection`). The timeout starts at the first contact with a peer.
    pub rollback_check_timeout: Duration,
    /// Delay before a failed snapshot is retried.
    pub snapshot_retry_delay: Duration,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(100),
            election_min: Duration::from_millis(250),
            election_max: Duration::from_millis(400),
            propose_timeout: Duration::from_secs(30),
            quorum_timeout: Duration::from_millis(2_500),
            catch_up_timeout: Duration::from_secs(30),
            rollback_check_timeout: Duration::from_secs(2),
            snapshot_retry_delay: Duration::from_secs(60),
        }
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl RaftConfig {
    pub(crate) fn to_openraft(&self) -> Result<openraft::Config, openraft::ConfigError> {
        openraft::Config {
            cluster_name: self.cluster_id.to_string(),
            heartbeat_interval: millis(self.timing.heartbeat_interval),
            election_timeout_min: millis(self.timing.election_min),
            election_timeout_max: millis(self.timing.election_max),
            // With pre-vote, a manager that was merely slow does not depose a working leader.
            enable_pre_vote: Some(true),
            // `LeadershipWatcher` enables elections whenever this manager may campaign.
            enable_elect: false,
            // A restarted leader must be elected again, because its state may be stale.
            enable_leader_restore: Some(false),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.jittered_snapshot_entries()),
            max_in_snapshot_log_to_keep: self.keep_entries,
            purge_batch_size: (self.keep_entries / 4).max(1),
            install_snapshot_timeout: 60_000,
            max_payload_entries: 512,
            api_channel_size: Some(8_192),
            backoff: Some("50ms 100ms ...500ms".to_owned()),
            ..openraft::Config::default()
        }
        .validate()
    }
}
