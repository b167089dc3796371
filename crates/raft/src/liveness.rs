//! Shares the [failure detector](super::failure_detector) among Raft's tasks, and derives from it how long requests wait and
//! what users are told about delays.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cluster_daemon::delays::{RECENT, SLOW_SYNC};
use cluster_daemon::lock;
use cluster_model::NodeId;
use openraft::async_runtime::WatchReceiver as _;

use super::config::{RaftConfig, millis};
use super::failure_detector::{FailureDetector, RaftRole, TICK};
use super::log::RaftLog;
use super::node::RaftNode;
use super::types::Metrics;

/// The leadership counts as unstable after this many elections within ten minutes.
const UNSTABLE_ELECTIONS: usize = 4;

/// Clones share the detector.
#[derive(Clone)]
pub(crate) struct SharedDetector(Arc<Mutex<FailureDetector>>);

impl SharedDetector {
    pub fn new(config: &RaftConfig) -> Self {
        let detector = FailureDetector::new(config.node_id.0, config.timing, Instant::now());
        Self(Arc::new(Mutex::new(detector)))
    }

    /// Runs `action` with the detector and the current time.
    pub fn with<T>(&self, action: impl FnOnce(&mut FailureDetector, Instant) -> T) -> T {
        let mut detector = lock(&self.0);
        let now = Instant::now();
        detector.discount_own_pause(now);
        action(&mut detector, now)
    }

    pub fn observe(&self, metrics: &Metrics, log: &RaftLog) {
        let role = RaftRole {
            term: metrics.current_term,
            leader: metrics.current_leader,
            is_sole_voter: metrics.membership_config.voter_ids().eq([metrics.id]),
            is_alone: super::leadership::leads_alone(metrics),
        };
        let recent_sync = log.sync_times().recent();
        self.with(|detector, now| detector.observe(role, recent_sync, now));
    }
}

/// How this manager's host and its peers have delayed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftDelays {
    /// The slowest fsync of the log in the last minute.
    pub recent_sync: Duration,
    /// The slowest fsync of the last hour, if the disk has been slow.
    pub slow_sync: Option<Duration>,
    /// The longest pause of this process in the last minute.
    pub recent_pause: Duration,
    /// The number and the longest of the last hour's pauses.
    pub pauses: (u32, Duration),
    /// The number of the last hour's elections, if the leadership has been unstable.
    pub elections: Option<usize>,
}

/// This manager's measurements of another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerTiming {
    /// The extra time after which the peer counts as failed.
    pub allowance: Duration,
    /// The round trip of a heartbeat, if this manager has led.
    pub round_trip: Duration,
    /// The peer's slowest fsync of the last minute.
    pub recent_sync: Duration,
}

impl RaftNode {
    /// Returns this manager's own delays.
    pub fn delays(&self) -> RaftDelays {
        let syncs = self.log().sync_times();
        self.detector().with(|detector, now| RaftDelays {
            recent_sync: syncs.recent(),
            slow_sync: syncs.slowest_if_slow(),
            recent_pause: detector.pauses.longest_within(now, RECENT),
            pauses: detector.pauses.pauses(now),
            elections: detector.elections.count_after_burst(now, UNSTABLE_ELECTIONS),
        })
    }

    /// Returns this manager's measurements of a member.
    pub fn peer_timing(&self, id: NodeId) -> PeerTiming {
        self.detector().with(|detector, now| {
            let peer = detector.peers.get(&id.0).cloned().unwrap_or_default();
            let allowance = detector.allowance(id.0, now);
            PeerTiming { allowance, round_trip: peer.round_trip, recent_sync: peer.recent_sync }
        })
    }

    /// Returns whether this manager grants pre-votes.
    pub(crate) fn suspects_failure(&self) -> bool {
        self.detector().observe(&self.raft().metrics().borrow_watched(), self.log());
        self.detector().with(|detector, now| detector.suspects_failure(now))
    }

    pub(crate) fn is_group_working(&self) -> bool {
        self.detector().with(|detector, now| detector.is_group_working(now))
    }

    /// Awaits `work` for the quorum timeout, and beyond that while the group works, but for at most `limit`.
    pub(crate) async fn while_group_works<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let give_up = async {
            tokio::time::sleep(self.timing().quorum_timeout).await;
            while self.is_group_working() {
                tokio::time::sleep(TICK).await;
            }
        };
        tokio::select! {
            biased;
            result = tokio::time::timeout(limit, work) => result.ok(),
            () = give_up => None,
        }
    }

    /// Waits until `index` is applied locally. Returns `false` if the group stops working first.
    pub(crate) async fn catch_up_to(&self, index: u64) -> bool {
        let limit = self.timing().propose_timeout;
        self.while_group_works(limit, self.wait_applied(index, limit)).await == Some(true)
    }

    /// Explains why no leader answers.
    pub(crate) fn describe_missing_leader(&self) -> String {
        let voters: Vec<NodeId> = self
            .members()
            .into_iter()
            .filter(|member| member.voter)
            .map(|member| member.id)
            .collect();
        let mut reachable: Vec<(NodeId, Duration)> = self.detector().with(|detector, now| {
            detector.reachable(now).map(|(id, sync)| (NodeId(id), sync)).collect()
        });
        reachable.retain(|(id, _)| voters.contains(id));
        if reachable.len() * 2 <= voters.len() {
            return "no majority of the managers can be reached".to_owned();
        }
        let slowest =
            reachable.iter().max_by_key(|(_, sync)| *sync).filter(|(_, sync)| *sync > SLOW_SYNC);
        let cause = slowest.map(|(id, sync)| {
            let name =
                self.with_view(|view| Some(view.state.cluster()?.managers.get(id)?.name.clone()));
            let name = name.unwrap_or_else(|| id.to_string());
            format!("; the disk of {name} is slow, and took {} ms for a write", millis(*sync))
        });
        format!(
            "a majority of the managers answers, and is electing a leader{}",
            cause.unwrap_or_default()
        )
    }
}
