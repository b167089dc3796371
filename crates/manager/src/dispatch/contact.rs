//! Tracks whether this manager is in contact with the leader. If the manager is partitioned, its workers' heartbeats
//! reach no leader, and the workers would be marked down. The manager therefore closes their sessions early enough for
//! them to reach another manager before their leases expire.
//!
//! The same loop detects overload. It does almost no work, so a late tick means that the threads that serve workers are
//! busy. Each tick also samples the backlog of new connections.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_identity::LogRateLimiter;
use cluster_model::State;
use cluster_raft::RaftNode;
use tokio::sync::watch;

use super::table::SessionTable;
use crate::clock::ClusterClock;
use crate::health::HealthTracker;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const SINGLE_SERVER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of sessions that are closed per check, or an eighth of all sessions if that is more. Sessions are closed in
/// batches because overload may be the reason for the lost contact, and a mass reconnect would prolong it. Closing all
/// sessions still takes less time than the leader's grace period for these workers (`live_nodes`).
const CLOSE_BATCH_SIZE: usize = 250;
const CLOSE_BATCH_DIVISOR: usize = 8;
/// A check that is this late indicates that this process was stalled, and that the leader's responses may be waiting
/// unread.
const STALL_THRESHOLD: Duration = Duration::from_millis(750);
/// A longer time without a leader is an outage, and no election.
const MAX_ELECTION_TIME: Duration = Duration::from_secs(30);
const LOST_CONTACT_REASON: &str = "this manager has lost contact with the leader";

/// Returns the interval of the checks for overload and for expired leases. With one manager and one worker, nothing can
/// fail over, so the checks are less frequent. They still notice every stall that is long enough to let a lease expire.
pub fn check_interval(state: &State) -> Duration {
    let is_single_server = state.cluster().is_some_and(|cluster| {
        let has_long_lease =
            Duration::from_millis(cluster.lease_ms) >= SINGLE_SERVER_CHECK_INTERVAL * 3;
        cluster.managers.len() == 1 && state.nodes().nth(1).is_none() && has_long_lease
    });
    if is_single_server { SINGLE_SERVER_CHECK_INTERVAL } else { CHECK_INTERVAL }
}

pub struct LeaderContact {
    /// The last time that this manager was the leader with a quorum, or received a response from the leader.
    last_contact: watch::Sender<Instant>,
    /// The last time that this process resumed after a stall, because it was paused or got no CPU time.
    resumed_at: Mutex<Option<Instant>>,
    outage_end: Mutex<Option<Instant>>,
}

impl Default for LeaderContact {
    fn default() -> Self {
        Self {
            last_contact: watch::Sender::new(Instant::now()),
            resumed_at: Mutex::default(),
            outage_end: Mutex::default(),
        }
    }
}

impl LeaderContact {
    pub fn record_contact(&self) {
        let (now, mut outage_end) = (Instant::now(), lock(&self.outage_end));
        if now - self.last_contact.send_replace(now).min(now) > MAX_ELECTION_TIME {
            *outage_end = Some(now);
        }
    }

    /// Returns the end of the last long time without a leader. Only a leader may call this.
    pub fn outage_end(&self) -> Option<Instant> {
        self.record_contact();
        *lock(&self.outage_end)
    }

    pub fn watch(&self) -> watch::Receiver<Instant> {
        self.last_contact.subscribe()
    }

    pub fn resumed_at(&self) -> Option<Instant> {
        *lock(&self.resumed_at)
    }

    /// Closes the sessions that have been open for two thirds of a lease without this manager reaching a leader. A
    /// worker that finds no better manager may reconnect, and its new session then stays open for the same period.
    /// While the cluster has no leader, workers thus move slowly between managers, and are connected when a leader is
    /// elected.
    pub async fn run(
        &self,
        raft: &RaftNode,
        sessions: &SessionTable,
        health: &HealthTracker,
        clock: &ClusterClock,
    ) -> anyhow::Result<()> {
        let mut log_limiter = LogRateLimiter::default();
        loop {
            let next_tick = clock.next_tick(raft.with_view(|view| check_interval(&view.state)));
            let is_overloaded = health.record_tick(next_tick.into_std());
            if let Some(suppressed) =
                is_overloaded.then(|| log_limiter.try_acquire(Instant::now())).flatten()
            {
                tracing::warn!(
                    suppressed,
                    "this manager is overloaded; nodes are not marked down while their heartbeats may be unread"
                );
            }
            tokio::time::sleep_until(next_tick).await;
            let now = Instant::now();
            if now.saturating_duration_since(next_tick.into_std()) > STALL_THRESHOLD {
                tracing::warn!("this manager was stalled");
                *lock(&self.resumed_at) = Some(now);
            }
            if raft.leadership().borrow().this_node_leads_and_caught_up {
                self.record_contact();
            }
            let state = raft.view().state;
            let Some(cluster) = state.cluster().filter(|cluster| cluster.managers.len() > 1) else {
                continue;
            };
            let timeout = Duration::from_millis(cluster.lease_ms / 3 * 2);
            let Some(cutoff) = Instant::now().checked_sub(timeout) else { continue };
            let last_contact = Some(*self.last_contact.borrow());
            if last_contact.max(self.resumed_at()) < Some(cutoff) {
                let batch_size =
                    CLOSE_BATCH_SIZE.max(sessions.count().div_ceil(CLOSE_BATCH_DIVISOR));
                let closed = sessions.close_opened_before(cutoff, LOST_CONTACT_REASON, batch_size);
                if closed > 0 {
                    tracing::warn!(
                        sessions = closed,
                        "no contact with a leader; closing sessions so that workers try other managers"
                    );
                }
            }
        }
    }
}
