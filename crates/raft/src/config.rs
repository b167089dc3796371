//! Settings of a manager's consensus.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::Background;
use cluster_model::ClusterVersion;
use cluster_model::mutants::{Mutant, is};
use cluster_model::{ClusterId, NodeId};
use openraft::SnapshotPolicy;

use super::cipher::Keyring;
use super::disk::{Disk, OsDisk};
use super::log::LogSettings;

/// What `RaftNode::start` needs to know.
#[derive(Debug, Clone)]
pub struct RaftConfig {
    /// Folder for log and snapshots; used by this manager only.
    pub dir: PathBuf,
    /// This manager.
    pub node_id: NodeId,
    /// Its cluster; files of another one are refused.
    pub cluster_id: ClusterId,
    /// Where the other managers reach this one.
    pub advertise: String,
    /// How long things may take.
    pub timing: Timing,
    /// Sizes of the log.
    pub log: LogSettings,
    /// Entries between two snapshots; up to a quarter more, since managers write at different moments.
    pub snapshot_every: u64,
    /// Bytes of commands after which a snapshot is made even if there are few entries: a plan for
    /// thousands of tasks is one.
    pub snapshot_bytes: u64,
    /// Entries kept behind a snapshot for followers that are a little late.
    pub keep_entries: u64,
    /// What log and snapshots are encrypted with; none writes them in the clear.
    pub keys: Option<Keyring>,
    /// Where log and snapshots are.
    pub disk: Arc<dyn Disk>,
    /// Where snapshots are written.
    pub background: Background,
    /// Who runs consensus.
    pub threads: Threads,
    /// The version that this manager reports. Tests lower it to act as an older release.
    pub(crate) version: ClusterVersion,
}

/// On which threads consensus runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Threads {
    /// On its own, so that nothing else can delay heartbeats, and with a thread that writes the
    /// log.
    Own,
    /// On the caller's runtime, without any other thread: nothing but the program decides what
    /// happens next, which simulations need.
    Callers,
}

impl RaftConfig {
    /// The defaults for a manager.
    pub fn new(dir: PathBuf, cluster_id: ClusterId, node_id: NodeId, advertise: String) -> Self {
        Self {
            dir,
            node_id,
            cluster_id,
            advertise,
            timing: Timing::default().slowed_down(test_slowdown()),
            log: LogSettings::default(),
            snapshot_every: 8_000,
            snapshot_bytes: 16 << 20,
            keep_entries: 4_000,
            keys: None,
            disk: Arc::new(OsDisk),
            background: Background::default(),
            threads: Threads::Own,
            version: ClusterVersion::CURRENT,
        }
    }
}

/// Periods and patience.
///
/// A follower lets the old leader's lease (`election_max`) pass and then waits
/// `election_min..election_max` more, so a new leader is there after about twice that.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The leader is heard at least this often.
    pub heartbeat: Duration,
    /// Shortest silence after which a follower stands for election.
    pub election_min: Duration,
    /// Longest such silence, and the length of a leader's lease.
    pub election_max: Duration,
    /// How long a proposal looks for a leader that takes it, in all.
    pub propose: Duration,
    /// How long the group may be without a leader, or a leader without its majority, before a
    /// call fails and says so.
    pub majority: Duration,
    /// How long a new manager may take to learn the log.
    pub learn: Duration,
    /// How long other managers may take, after the first contact, to say what they know of one that starts.
    pub recall: Duration,
    /// Until a snapshot that could not be written is tried again.
    pub snapshot_again: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(250),
            election_max: Duration::from_millis(400),
            propose: Duration::from_secs(10),
            majority: Duration::from_millis(2_500),
            learn: Duration::from_secs(30),
            recall: Duration::from_secs(2),
            snapshot_again: Duration::from_secs(60),
        }
    }
}

impl Timing {
    pub(crate) fn slowed_down(self, factor: u32) -> Self {
        Self {
            heartbeat: self.heartbeat * factor,
            election_min: self.election_min * factor,
            election_max: self.election_max * factor,
            propose: self.propose * factor,
            majority: self.majority * factor,
            learn: self.learn * factor,
            recall: self.recall * factor,
            snapshot_again: self.snapshot_again,
        }
    }
}

/// The factor by which the labs of tests lengthen timeouts on an emulated machine, where several managers would
/// otherwise hold elections all the time. Release builds ignore it, because the workers' lease must grow with the election
/// timeout: a deposed leader renews leases until it notices that it has lost its majority.
fn test_slowdown() -> u32 {
    cluster_daemon::test_slowdown_from("CLUSTER_TEST_RAFT_SLOWDOWN")
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl RaftConfig {
    pub(crate) fn openraft(&self) -> Result<openraft::Config, openraft::ConfigError> {
        openraft::Config {
            cluster_name: self.cluster_id.to_string(),
            heartbeat_interval: millis(self.timing.heartbeat),
            election_timeout_min: millis(self.timing.election_min),
            election_timeout_max: millis(self.timing.election_max),
            // A manager that was merely slow asks first, instead of deposing a working leader.
            enable_pre_vote: Some(true),
            // Not before `recall` is sure.
            enable_elect: false,
            // A restarted leader stands for election like anyone: its state may be behind.
            enable_leader_restore: Some(false),
            // A leader that lost its majority falls silent now and then. Those that still hear it could not
            // vote for another one otherwise, although they may be a majority with others.
            quorum_loss_probe_interval: (!is(Mutant::LeaderWithoutMajority))
                .then(|| millis(self.timing.election_max * 5 / 2)),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.own_snapshot_every()),
            max_in_snapshot_log_to_keep: self.keep_entries,
            purge_batch_size: (self.keep_entries / 4).max(1),
            install_snapshot_timeout: 60_000,
            max_payload_entries: 512,
            api_channel_size: Some(8_192),
            backoff: "50ms 100ms ...500ms".to_owned(),
            ..openraft::Config::default()
        }
        .validate()
    }
}
