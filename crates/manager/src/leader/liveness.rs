//! Declares nodes down when their lease, which each heartbeat renews, expires. Only that transition goes through Raft.
//!
//! A node's [pause allowance](cluster_model::pause_allowance) is added to its lease. A worker that has announced its restart
//! gets the largest allowance.
//!
//! Missed heartbeats do not count if the managers may have caused them:
//!
//! - If a manager's threads run 300 ms late, or it has a backlog of handshakes for that long, workers are credited the
//!   lost time (at most two leases), plus a full lease.
//! - A manager whose process was paused closes no worker sessions. If it is the leader, it waits for two leases before
//!   it counts missed heartbeats.
//! - The workers of a lost manager share a grace period of 4 ms per worker, and of at most two leases.
//!
//! These grace periods end after 45 s (or one lease, if that is longer), and the node then has one more lease. During an
//! overload, this [limit](grace_limit) is extended to at most 10 minutes while other silent nodes keep returning. If the
//! leader was paused for more than half of the 45 s, all leases restart.
//!
//! When the lease duration is reduced, every ready node starts a new lease. Otherwise a gap between heartbeats that the
//! old duration allowed could mark the node as down.
//!
//! Rejected alternatives: a grace period only for as long as other workers are reconnecting (workers of the remaining
//! managers were still declared down), and a rate limit on declaring nodes down (a failed rack would have to wait).

mod grace_limit;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_model::pause_allowance::MAX_WORKER_ALLOWANCE_MS;
use cluster_model::{Command, NodeId, NodeState, PlanStep, State};
use cluster_planner::ReconcilePlan;
use cluster_planner::liveness::{self, NodeLease};

use self::grace_limit::{BASE_GRACE_LIMIT, GraceLimit};
use crate::context::ManagerContext;
use crate::dispatch::contact::check_interval;

const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Grace period in leases after this process was paused, and the longest grace period after managers were overloaded.
/// All workers may have moved to other managers by then, and may reconnect at the same time.
const GRACE_LEASES: u32 = 2;
/// Delay before a new leader looks for orphans: workers whose session was with the previous leader. By then the other
/// managers have reported their live nodes and each worker has sent a heartbeat, so only orphans are still missing.
const ORPHAN_CHECK_DELAY: Duration = Duration::from_millis(1500);

/// Runs the lease checks. A new leader has not seen any node yet, so each node counts as seen at `since`.
pub async fn run(context: ManagerContext, since: Instant) -> anyhow::Result<()> {
    let mut leases = LeaseTracker::new(since);
    let inherited_silences = context.dispatch.live_nodes.silences();
    loop {
        // Read the time first: if this process is paused after this point, leases are still checked against this time.
        let (now, clock) = (Instant::now(), context.clock.reading());
        let now_ms = clock.at_ms(now);
        let view = context.raft.view();
        let Some(cluster) = view.state.cluster() else {
            tokio::time::sleep(check_interval(&view.state)).await;
            continue;
        };
        let lease_ms = cluster.lease_ms;
        leases.update(&view.state, now);
        leases.set_lease_duration(lease_ms, now);
        let (lease, live_nodes) = (Duration::from_millis(lease_ms), &context.dispatch.live_nodes);
        let orphan_delay = ORPHAN_CHECK_DELAY.min(lease / 2);
        if let Some(orphans) =
            leases.take_orphans(now, orphan_delay, |node| live_nodes.last_seen(node))
        {
            let workers = live_nodes.grant_grace_to_orphans(&orphans, leases.since, lease);
            tracing::debug!(workers, "workers not seen since this manager became the leader");
        }
        let grace = lease * GRACE_LEASES;
        let after_pause =
            context.dispatch.leader_contact.resumed_at().map(|resumed| resumed + grace);
        let after_overload = context.health.overload_grace_deadline(grace);
        let is_overloaded = after_overload.is_some_and(|end| now < end + lease);
        let grace_limit =
            leases.update_grace_limit(is_overloaded, now, |node| live_nodes.last_seen(node));
        let silences = Mutex::new(BTreeMap::new());
        let node_lease = |node: NodeId| {
            let seen = leases.last_seen(node, live_nodes.last_seen(node));
            let after_manager_loss =
                live_nodes.grace_until(node).and_then(|until| until.checked_sub(lease));
            let start = effective_lease_start(
                seen,
                [after_pause, after_manager_loss, after_overload],
                grace_limit.max(lease),
            );
            let [last_heartbeat_ms, start_ms] = [seen, start].map(|instant| clock.at_ms(instant));
            // Only a late node needs its allowance, which spares the lookups for thousands of others.
            let is_late = now - seen.min(now) > lease / 2;
            let full_ms = is_late.then(|| view.state.node(node)).flatten().map_or(0, |late| {
                if view.state.is_worker_being_upgraded(node, now_ms) {
                    cluster_model::maintenance::UPGRADE_ALLOWANCE_MS
                } else if live_nodes.is_restarting(node) {
                    cluster.pause_allowance_ms.unwrap_or(MAX_WORKER_ALLOWANCE_MS)
                } else {
                    cluster.node_allowance_ms(late, now_ms)
                }
            });
            // A new leader grants a new lease, but only the rest of the allowance.
            let inherited = inherited_silences.get(&node).filter(|_| seen <= leases.since);
            let silent_since = inherited.map_or(seen, |since| seen.min(*since));
            if full_ms > 0 || inherited.is_some() {
                lock(&silences).insert(node, silent_since);
            }
            let allowance_ms =
                full_ms.saturating_sub(start_ms.saturating_sub(clock.at_ms(silent_since)));
            Some(NodeLease { last_heartbeat_ms, start_ms, allowance_ms })
        };
        // Usually no node is late, and then no lease can expire within half of its duration.
        let late_before = now.checked_sub(lease / 2).unwrap_or(now).max(leases.since);
        let plan = if live_nodes.are_all_seen_after(leases.lease_starts.keys(), late_before) {
            ReconcilePlan { wake_at_ms: Some(now_ms + lease_ms / 2), ..ReconcilePlan::default() }
        } else {
            liveness::plan(&view.state, &node_lease, lease_ms, now_ms)
        };
        live_nodes.set_silences(std::mem::take(&mut lock(&silences)));
        if !plan.changes.is_empty() {
            declare_down(&context, plan.changes).await;
        }
        // The check also repeats without a due lease, because a node that becomes ready starts a new one.
        let tick = context.clock.next_tick(check_interval(&view.state));
        let wake_at =
            plan.wake_at_ms.map_or(tick, |at_ms| tick.min(clock.instant_at(at_ms).into()));
        tokio::time::sleep_until(wake_at.max(tokio::time::Instant::now() + MIN_CHECK_INTERVAL))
            .await;
    }
}

/// Returns the effective start of the lease of a node that was last seen at `seen`. Until the latest of `grace_ends`,
/// the managers may have caused its missed heartbeats. The lease starts at most `limit` after `seen`.
fn effective_lease_start(
    seen: Instant,
    grace_ends: [Option<Instant>; 3],
    limit: Duration,
) -> Instant {
    let latest = grace_ends.into_iter().flatten().fold(seen, Instant::max);
    latest.min(seen + limit)
}

async fn declare_down(context: &ManagerContext, changes: Vec<PlanStep>) {
    let proposed = changes.clone();
    let at_ms = context.clock.now_ms();
    match context.propose(Command::Plan { at_ms, changes }).await {
        Ok(_) => {
            for change in &proposed {
                if let PlanStep::NodeDown { node, message, .. } = change {
                    tracing::warn!(node_id = %node, reason = %message, "node down");
                }
            }
        }
        Err(failure) => tracing::warn!(reason = %failure, "failed to declare nodes down"),
    }
}

/// Tracks when the lease of each ready node began. A node that becomes ready through another manager may appear as
/// ready in the state before that manager has reported it.
struct LeaseTracker {
    /// The time at which nodes that this leader has not seen yet count as seen.
    since: Instant,
    updated_at: Instant,
    lease_starts: BTreeMap<NodeId, Instant>,
    /// The state of the last update, or `None` before the first one.
    state: Option<State>,
    /// The cluster's lease duration as last seen, or 0 before the first check.
    lease_ms: u64,
    /// Whether the nodes that were connected to the previous leader have been determined.
    orphans_taken: bool,
    grace_limit: GraceLimit,
}

impl LeaseTracker {
    fn new(since: Instant) -> Self {
        Self {
            since,
            updated_at: since,
            lease_starts: BTreeMap::new(),
            state: None,
            lease_ms: 0,
            orphans_taken: false,
            grace_limit: GraceLimit::default(),
        }
    }

    fn update(&mut self, state: &State, now: Instant) {
        // Restart all leases if this process was paused for so long that most of the maximum grace period is used up.
        if now.saturating_duration_since(self.updated_at) > BASE_GRACE_LIMIT / 2 {
            *self = Self::new(now);
        }
        self.updated_at = now;
        let start = if self.state.is_none() { self.since } else { now };
        let previous = self.state.replace(state.clone()).unwrap_or_default();
        for id in state.nodes_changed_since(&previous) {
            if state.node(id).is_some_and(|node| node.state == NodeState::Ready) {
                self.lease_starts.entry(id).or_insert(start);
            } else {
                self.lease_starts.remove(&id);
            }
        }
    }

    /// Restarts all leases if their length was reduced.
    fn set_lease_duration(&mut self, lease_ms: u64, now: Instant) {
        if lease_ms < std::mem::replace(&mut self.lease_ms, lease_ms) {
            self.lease_starts.values_mut().for_each(|start| *start = now);
        }
    }

    /// Returns the ready nodes that no manager has seen since this manager became the leader. They are returned only
    /// once.
    fn take_orphans(
        &mut self,
        now: Instant,
        orphan_delay: Duration,
        seen: impl Fn(NodeId) -> Option<Instant>,
    ) -> Option<Vec<NodeId>> {
        if self.orphans_taken || now < self.since + orphan_delay {
            return None;
        }
        self.orphans_taken = true;
        let ready = self.lease_starts.keys().copied();
        Some(ready.filter(|node| seen(*node).is_none_or(|at| at < self.since)).collect())
    }

    /// Returns the longest grace period of a node. The nodes are examined only during an overload.
    fn update_grace_limit(
        &mut self,
        is_overloaded: bool,
        now: Instant,
        seen: impl Fn(NodeId) -> Option<Instant>,
    ) -> Duration {
        if !is_overloaded {
            self.grace_limit = GraceLimit::default();
            return BASE_GRACE_LIMIT;
        }
        let ready = self.lease_starts.keys();
        let last_seen = ready.map(|node| (*node, self.last_seen(*node, seen(*node)))).collect();
        self.grace_limit.update(last_seen, now)
    }

    fn last_seen(&self, node: NodeId, seen: Option<Instant>) -> Instant {
        let start = self.lease_starts.get(&node).copied().unwrap_or(self.since);
        seen.map_or(start, |seen| seen.max(start))
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::NodeDescription;

    use super::*;

    fn state_with(ready: &[u64]) -> State {
        let mut state = State::default();
        for (index, id) in (1..).step_by(2).zip(ready) {
            let register =
                Command::RegisterNode { id: NodeId(*id), name: format!("n{id}"), at_ms: 0 };
            let description = Box::new(NodeDescription::default());
            let ready_command = Command::NodeReady { id: NodeId(*id), description, at_ms: 0 };
            cluster_model::apply(&mut state, index, &register).reply.unwrap();
            cluster_model::apply(&mut state, index + 1, &ready_command).reply.unwrap();
        }
        state
    }

    #[test]
    fn lease_starts_when_node_becomes_ready() {
        let since = Instant::now();
        let later = since + Duration::from_secs(20);
        let (old, new) = (NodeId(1), NodeId(2));
        let mut leases = LeaseTracker::new(since);
        leases.update(&state_with(&[1]), since + Duration::from_millis(5));
        leases.update(&state_with(&[1, 2]), later);
        assert_eq!(leases.last_seen(old, None), since);
        assert_eq!(leases.last_seen(new, None), later);
        // A heartbeat counts if it is newer than the start of the lease.
        let seen = later + Duration::from_secs(1);
        assert_eq!(leases.last_seen(new, Some(seen)), seen);
        assert_eq!(leases.last_seen(new, Some(since)), later);
        // A node that goes down and comes back starts a new lease.
        leases.update(&state_with(&[2]), later);
        leases.update(&state_with(&[1, 2]), seen);
        assert_eq!(leases.last_seen(old, None), seen);
    }

    #[test]
    fn long_pause_restarts_all_leases() {
        let since = Instant::now();
        let mut leases = LeaseTracker::new(since);
        let node = NodeId(1);
        leases.update(&state_with(&[1]), since);
        leases.update(&state_with(&[1]), since + BASE_GRACE_LIMIT / 2);
        assert_eq!(
            leases.last_seen(node, Some(since)),
            since,
            "a shorter pause is treated as overload"
        );
        let resumed_at = since + BASE_GRACE_LIMIT * 2;
        leases.update(&state_with(&[1]), resumed_at);
        assert_eq!(leases.last_seen(node, Some(since)), resumed_at);
    }

    #[test]
    fn only_shortening_the_lease_restarts_it() {
        let since = Instant::now();
        let (node, later) = (NodeId(1), since + Duration::from_secs(20));
        let mut leases = LeaseTracker::new(since);
        leases.update(&state_with(&[1]), since);
        for lease_ms in [30_000, 30_000, 60_000] {
            leases.set_lease_duration(lease_ms, later);
            assert_eq!(leases.last_seen(node, Some(since)), since);
        }
        leases.set_lease_duration(3_000, later);
        leases.update(&state_with(&[1]), later + MIN_CHECK_INTERVAL);
        leases.set_lease_duration(3_000, later + MIN_CHECK_INTERVAL);
        assert_eq!(leases.last_seen(node, Some(since)), later);
    }

    #[test]
    fn grace_period_is_capped() {
        let lease = Duration::from_secs(3);
        let seen = Instant::now();
        let after = |seconds| Some(seen + Duration::from_secs(seconds));
        let grace = |grace_ends| effective_lease_start(seen, grace_ends, BASE_GRACE_LIMIT) - seen;
        assert_eq!(grace([None; 3]), Duration::ZERO);
        assert_eq!(grace([seen.checked_sub(lease), None, None]), Duration::ZERO, "long ago");
        assert_eq!(grace([after(1), after(6), after(2)]), Duration::from_secs(6));
        // The managers stay overloaded, and one of them is paused repeatedly.
        assert_eq!(grace([after(600), None, after(599)]), BASE_GRACE_LIMIT);
    }

    #[test]
    fn unreported_nodes_are_orphans_of_previous_leader() {
        let since = Instant::now();
        let mut leases = LeaseTracker::new(since);
        leases.update(&state_with(&[1, 2, 3]), since);
        let seen = |node: NodeId| match node.0 {
            1 => Some(since + Duration::from_secs(1)),
            2 => since.checked_sub(Duration::from_secs(1)),
            _ => None,
        };
        assert_eq!(
            leases.take_orphans(since + ORPHAN_CHECK_DELAY / 2, ORPHAN_CHECK_DELAY, seen),
            None
        );
        let orphans = leases.take_orphans(since + ORPHAN_CHECK_DELAY, ORPHAN_CHECK_DELAY, seen);
        assert_eq!(orphans, Some(vec![NodeId(2), NodeId(3)]));
        assert_eq!(
            leases.take_orphans(since + ORPHAN_CHECK_DELAY * 2, ORPHAN_CHECK_DELAY, seen),
            None,
            "once"
        );
    }
}
