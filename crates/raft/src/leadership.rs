//! This manager's view of the leadership, and the task that publishes that view and Raft's fatal errors.

use std::time::Duration;

use cluster_model::NodeId;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;

use super::config::RaftTiming;
use super::types::{Metrics, Raft};

/// Interval at which a leader checks that it still has a quorum.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(500);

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

fn current_leadership(metrics: &Metrics, quorum_timeout: Duration) -> LeadershipState {
    let is_only_voter = metrics.membership_config.voter_ids().count() == 1;
    let has_quorum = is_only_voter
        || metrics.last_quorum_acked.is_none_or(|acked_at| acked_at.elapsed() < quorum_timeout);
    let is_leader = metrics.current_leader == Some(metrics.id) && metrics.running_state.is_ok();
    LeadershipState {
        term: metrics.current_term,
        leader: current_leader(metrics),
        this_node_leads_and_caught_up: is_leader && is_caught_up(metrics) && has_quorum,
    }
}

/// Returns whether this manager leads a group that has no other member, not even a learner.
fn leads_alone(metrics: &Metrics) -> bool {
    metrics.state.is_leader() && metrics.membership_config.nodes().all(|(id, _)| *id == metrics.id)
}

/// Publishes the leadership and the first fatal error until Raft stops. `failures` receives the fatal errors of the log
/// and of the state machine.
///
/// This task also stops openraft's heartbeat timer while the leader is alone, because the timer
/// would cause most of the CPU usage of an idle manager.
pub(crate) async fn watch_leadership(
    raft: Raft,
    timing: RaftTiming,
    leadership: watch::Sender<LeadershipState>,
    fatal_error: watch::Sender<Option<String>>,
    mut failures: [watch::Receiver<Option<String>>; 2],
) {
    let mut metrics = raft.metrics();
    let quorum_timeout = timing.election_max * 4;
    loop {
        let (current, is_alone, raft_error) = {
            let metrics = metrics.borrow_watched();
            let raft_error = metrics.running_state.clone().err();
            (current_leadership(&metrics, quorum_timeout), leads_alone(&metrics), raft_error)
        };
        // Each call of `tick` publishes the metrics again, which would wake this loop at once.
        if raft.runtime_config().is_tick_enabled() == is_alone {
            raft.runtime_config().tick(!is_alone);
        }
        let failure_reason =
            failures.iter_mut().find_map(|failure| failure.borrow_and_update().clone());
        if let Some(reason) = failure_reason.or_else(|| raft_error.map(|error| error.to_string())) {
            leadership.send_modify(|published| published.this_node_leads_and_caught_up = false);
            fatal_error.send_replace(Some(reason));
            return;
        }
        let leads = current.this_node_leads_and_caught_up;
        leadership.send_if_modified(|published| {
            let changed = *published != current;
            if changed {
                tracing::info!(term = current.term, leader = ?current.leader, leads, "leadership changed");
                *published = current;
            }
            changed
        });
        let [log_failure, apply_failure] = &mut failures;
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() {
                leadership.send_modify(|published| published.this_node_leads_and_caught_up = false);
                return;
            },
            Ok(()) = log_failure.changed() => {},
            Ok(()) = apply_failure.changed() => {},
            () = tokio::time::sleep(QUORUM_CHECK_INTERVAL), if leads && !is_alone => {},
        }
    }
}
