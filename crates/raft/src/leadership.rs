//! This manager's view of the leadership, and the task that publishes that view and Raft's fatal errors.

use std::time::Duration;

use cluster_model::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;

use super::failure_detector::TICK;
use super::liveness::SharedDetector;
use super::log::RaftLog;
use super::rollback_detection::RollbackDetector;
use super::state_machine::StatePublisher;
use super::types::{Metrics, Raft};

/// A leader whose fsync takes longer than this hands over.
const HUNG_DISK_TIMEOUT: Duration = Duration::from_secs(20);

/// The current term and leader, as seen by this manager.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LeadershipState {
    /// The current term.
    pub term: u64,
    /// The leader and its address, if one is known.
    pub leader: Option<(NodeId, String)>,
    /// Whether this manager is the leader, has a quorum, and has applied every entry of earlier terms. Only then may it
    /// run the planners, such as the scheduler.
    pub this_node_leads_and_caught_up: bool,
}

/// Returns the leader's id and address from openraft's metrics.
pub(crate) fn current_leader(metrics: &Metrics) -> Option<(NodeId, String)> {
    let id = metrics.current_leader?;
    let node = metrics.membership_config.membership().get_node(&id)?;
    Some((NodeId(id), node.addr.clone()))
}

/// Returns whether this manager has applied an entry of the current term, and thus all entries of earlier terms.
pub(crate) fn is_caught_up(metrics: &Metrics) -> bool {
    metrics.last_applied.is_some_and(|id| id.leader_id.term == metrics.current_term)
}

fn current_leadership(metrics: &Metrics, has_majority: bool) -> LeadershipState {
    let is_leader = metrics.current_leader == Some(metrics.id) && metrics.running_state.is_ok();
    LeadershipState {
        term: metrics.current_term,
        leader: current_leader(metrics),
        this_node_leads_and_caught_up: is_leader && is_caught_up(metrics) && has_majority,
    }
}

/// Returns whether this manager leads a group that has no other member, not even a learner.
pub(crate) fn leads_alone(metrics: &Metrics) -> bool {
    metrics.state.is_leader() && metrics.membership_config.nodes().all(|(id, _)| *id == metrics.id)
}

/// Returns the other voter that has most of this leader's log.
fn best_successor(metrics: &Metrics) -> Option<u64> {
    let matched = metrics.replication.as_ref()?;
    let others = metrics.membership_config.voter_ids().filter(|id| *id != metrics.id);
    others.max_by_key(|id| matched.get(id).copied())
}

/// The task that follows openraft's state.
pub(crate) struct LeadershipWatcher {
    pub raft: Raft,
    pub log: RaftLog,
    pub publisher: StatePublisher,
    pub detector: SharedDetector,
    pub rollback_detector: RollbackDetector,
    pub leadership: watch::Sender<LeadershipState>,
    pub fatal_error: watch::Sender<Option<String>>,
}

impl LeadershipWatcher {
    /// Feeds the failure detector, switches elections on and off, and publishes the leadership and the first fatal error,
    /// until Raft stops.
    pub async fn run(self) {
        let mut metrics = self.raft.metrics();
        let mut failures = [self.log.subscribe_failure(), self.publisher.failure.subscribe()];
        let (mut majority_acked_at, mut membership, mut handover_term) = (None, None, None);
        loop {
            let (current, is_alone, raft_error) = {
                let metrics = metrics.borrow_watched();
                self.detector.observe(&metrics, &self.log);
                let fixed_allowance_ms = self
                    .publisher
                    .view
                    .borrow()
                    .state
                    .cluster()
                    .and_then(|it| it.pause_allowance_ms);
                let has_majority = self.detector.with(|detector, now| {
                    detector.fixed_allowance_ms = fixed_allowance_ms;
                    let acked_at = metrics.last_quorum_acked;
                    if std::mem::replace(&mut majority_acked_at, acked_at) != acked_at
                        && acked_at.is_some()
                    {
                        detector.record_majority_contact(now);
                    }
                    let members = &metrics.membership_config;
                    if membership.replace(*members.log_id()) != Some(*members.log_id()) {
                        detector
                            .set_members(&members.nodes().map(|(id, _)| *id).collect::<Vec<_>>());
                    }
                    detector.has_majority(now)
                });
                let raft_error = metrics.running_state.clone().err();
                (current_leadership(&metrics, has_majority), leads_alone(&metrics), raft_error)
            };
            let next_check = self.set_timers(is_alone);
            let failure_reason =
                failures.iter_mut().find_map(|failure| failure.borrow_and_update().clone());
            if let Some(reason) =
                failure_reason.or_else(|| raft_error.map(|error| error.to_string()))
            {
                self.leadership
                    .send_modify(|published| published.this_node_leads_and_caught_up = false);
                self.fatal_error.send_replace(Some(reason));
                return;
            }
            if self.log.sync_times().pending() > HUNG_DISK_TIMEOUT
                && handover_term.replace(current.term) != Some(current.term)
            {
                self.hand_over();
            }
            self.publish(current);
            let [log_failure, apply_failure] = &mut failures;
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() {
                    self.leadership.send_modify(|published| published.this_node_leads_and_caught_up = false);
                    return;
                },
                Ok(()) = log_failure.changed() => {},
                Ok(()) = apply_failure.changed() => {},
                () = tokio::time::sleep(next_check), if !is_alone => {},
            }
        }
    }

    /// Switches openraft's timers, and returns the time until the next check. A leader that is alone needs no heartbeat
    /// timer, which would cause most of the CPU usage of an idle manager.
    fn set_timers(&self, is_alone: bool) -> Duration {
        let wait = self
            .detector
            .with(|detector, now| detector.campaign_time(now).saturating_duration_since(now));
        let may_campaign = wait.is_zero() && self.rollback_detector.has_passed();
        // Each change publishes the metrics again, which would wake the loop at once.
        let config = self.raft.runtime_config();
        if config.is_tick_enabled() == is_alone {
            config.tick(!is_alone);
        }
        if config.is_elect_enabled() != may_campaign {
            config.elect(may_campaign);
        }
        if wait.is_zero() { TICK } else { wait.min(TICK) }
    }

    fn hand_over(&self) {
        let Some(successor) = best_successor(&self.raft.metrics().borrow_watched()) else { return };
        tracing::warn!("the disk hangs; handing the leadership over");
        let raft = self.raft.clone();
        tokio::spawn(async move { raft.trigger().transfer_leader(successor).await });
    }

    fn publish(&self, current: LeadershipState) {
        self.leadership.send_if_modified(|published| {
            let changed = *published != current;
            if changed {
                let leads = current.this_node_leads_and_caught_up;
                tracing::info!(term = current.term, leader = ?current.leader, leads, "leadership changed");
                *published = current;
            }
            changed
        });
    }
}
