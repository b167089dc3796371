//! Declares nodes down when their lease ends. Nothing here goes through Raft but the transition.
//!
//! Silence that managers may have caused does not count. If a manager's threads run 300 ms late, workers get the lost
//! time back, at most two leases, plus a full lease. A manager that was paused dismisses no workers, and as leader
//! waits two leases. The workers of a lost manager get 4 ms each, added up, and at most two leases. After 45 s (or one
//! lease, if longer) silence counts again, so a lost node is replaced within 48 s, unless a pause took over half of
//! that.
//!
//! When the lease is shortened, every ready node starts a new one: silence that was allowed until then does not count.
//!
//! Rejected: excusing workers while others return (workers of the remaining managers were still declared down); a rate
//! limit on declaring nodes down (a failed rack would have to wait).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster_model::{Change, Command, NodeId, NodeState, State};
use cluster_planner::liveness::{self, Lease};

use crate::context::Context;

/// Longest sleep between looks: a node that becomes ready starts a lease.
const LOOK_PERIOD: Duration = Duration::from_millis(250);
const LOOK_PERIOD_MIN: Duration = Duration::from_millis(10);
/// Leases that pass before silence counts again after this process stood still, and at most after managers
/// were busy: all workers may have gone to other managers by then and come back at once.
const LEASES_OF_GRACE: u32 = 2;
/// Managers are blamed for a node's silence for at most this long, or for one lease if that is longer; then the node
/// has one more lease. Kubernetes gives every node 40 to 50 s.
const DOUBT_MAX: Duration = Duration::from_secs(45);
/// By then the other managers have reported their live nodes to a new leader, and each worker has sent a heartbeat.
/// A node that is still missing had its session with the previous leader.
const REPORTED_AFTER: Duration = Duration::from_millis(1500);

/// A new leader has seen no node yet: each counts as seen at `since`.
pub async fn run(context: Context, since: Instant) -> anyhow::Result<()> {
    let mut leases = Leases::new(since);
    loop {
        // Read before anything else: should this process stand still from here on, it judges as of now.
        let (now, clock) = (Instant::now(), context.clock.reading());
        let now_ms = clock.at_ms(now);
        context.dispatch.contact.confirm();
        let view = context.raft.view();
        let Some(lease_ms) = view.state.cluster().map(|cluster| cluster.lease_ms) else {
            tokio::time::sleep(LOOK_PERIOD).await;
            continue;
        };
        leases.look(&view.state, now);
        leases.set_length(lease_ms, now);
        let (lease, live_nodes) = (Duration::from_millis(lease_ms), &context.dispatch.live_nodes);
        let reported_after = REPORTED_AFTER.min(lease / 2);
        if let Some(orphans) =
            leases.orphans(now, reported_after, |node| live_nodes.last_seen(node))
        {
            let workers = live_nodes.orphaned(&orphans, leases.since, lease);
            tracing::debug!(workers, "not seen since this manager leads");
        }
        let grace = lease * LEASES_OF_GRACE;
        let again = context.dispatch.contact.resumed().map(|resumed| resumed + grace);
        let busy = context.wellbeing.in_doubt_until(grace);
        let last_seen = |node: NodeId| {
            let seen = leases.last_seen(node, live_nodes.last_seen(node));
            let excused = live_nodes.excused_until(node).and_then(|until| until.checked_sub(lease));
            let counts_from = counts_from(seen, [again, excused, busy], lease);
            let [heard_ms, counts_from_ms] = [seen, counts_from].map(|moment| clock.at_ms(moment));
            Some(Lease { heard_ms, counts_from_ms })
        };
        let plan = liveness::plan(&view.state, &last_seen, lease_ms, now_ms);
        if !plan.changes.is_empty() {
            declare_down(&context, plan.changes).await;
        }
        let until = plan.wake_at_ms.map(|at_ms| clock.instant_at(at_ms));
        let pause =
            until.map_or(LOOK_PERIOD, |until| until.saturating_duration_since(Instant::now()));
        tokio::time::sleep(pause.clamp(LOOK_PERIOD_MIN, LOOK_PERIOD)).await;
    }
}

/// From when the silence of a node counts that was last seen at `seen`: until the latest of `doubts`, the managers
/// may have caused it.
fn counts_from(seen: Instant, doubts: [Option<Instant>; 3], lease: Duration) -> Instant {
    let latest = doubts.into_iter().flatten().fold(seen, Instant::max);
    latest.min(seen + DOUBT_MAX.max(lease))
}

async fn declare_down(context: &Context, changes: Vec<Change>) {
    let proposed = changes.clone();
    let at_ms = context.clock.now_ms();
    match context.propose(Command::Plan { at_ms, changes }).await {
        Ok(_) => {
            for change in &proposed {
                if let Change::NodeDown { node, message, .. } = change {
                    tracing::warn!(node_id = %node, reason = %message, "node down");
                }
            }
        }
        Err(failure) => tracing::warn!(reason = %failure, "could not declare nodes down"),
    }
}

/// When each ready node's lease began. A node that becomes ready through another manager may be ready here before
/// that manager has reported it.
struct Leases {
    since: Instant,
    looked: Instant,
    ready: BTreeMap<NodeId, Instant>,
    /// The cluster's lease as last seen; 0 before that.
    lease_ms: u64,
    first: bool,
    /// The nodes that lost their manager when this one began to lead have been found.
    asked: bool,
}

impl Leases {
    fn new(since: Instant) -> Self {
        Self {
            since,
            looked: since,
            ready: BTreeMap::new(),
            lease_ms: 0,
            first: true,
            asked: false,
        }
    }

    fn look(&mut self, state: &State, now: Instant) {
        // This process stood still for so long that little is left of what nodes can be excused for.
        if now.saturating_duration_since(self.looked) > DOUBT_MAX / 2 {
            *self = Self::new(now);
        }
        self.looked = now;
        let begin = if self.first { self.since } else { now };
        self.first = false;
        let known = std::mem::take(&mut self.ready);
        self.ready = state
            .nodes()
            .filter(|node| node.state == NodeState::Ready)
            .map(|node| (node.id, known.get(&node.id).copied().unwrap_or(begin)))
            .collect();
    }

    /// Restarts all leases if their length was reduced.
    fn set_length(&mut self, lease_ms: u64, now: Instant) {
        if lease_ms < std::mem::replace(&mut self.lease_ms, lease_ms) {
            self.ready.values_mut().for_each(|begun| *begun = now);
        }
    }

    /// Ready nodes that no manager has seen since this one leads; returned only once.
    fn orphans(
        &mut self,
        now: Instant,
        reported_after: Duration,
        seen: impl Fn(NodeId) -> Option<Instant>,
    ) -> Option<Vec<NodeId>> {
        if self.asked || now < self.since + reported_after {
            return None;
        }
        self.asked = true;
        let ready = self.ready.keys().copied();
        Some(ready.filter(|node| seen(*node).is_none_or(|at| at < self.since)).collect())
    }

    fn last_seen(&self, node: NodeId, seen: Option<Instant>) -> Instant {
        let begun = self.ready.get(&node).copied().unwrap_or(self.since);
        seen.map_or(begun, |seen| seen.max(begun))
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
            let hello = Command::NodeReady { id: NodeId(*id), description, at_ms: 0 };
            cluster_model::apply(&mut state, index, &register).reply.unwrap();
            cluster_model::apply(&mut state, index + 1, &hello).reply.unwrap();
        }
        state
    }

    #[test]
    fn a_node_has_a_lease_from_when_it_is_ready_and_not_from_the_first_election_on() {
        let since = Instant::now();
        let later = since + Duration::from_secs(20);
        let (old, new) = (NodeId(1), NodeId(2));
        let mut leases = Leases::new(since);
        leases.look(&state_with(&[1]), since + Duration::from_millis(5));
        leases.look(&state_with(&[1, 2]), later);
        assert_eq!(leases.last_seen(old, None), since);
        assert_eq!(leases.last_seen(new, None), later);
        // A heartbeat counts if it is newer than the start of the lease.
        let seen = later + Duration::from_secs(1);
        assert_eq!(leases.last_seen(new, Some(seen)), seen);
        assert_eq!(leases.last_seen(new, Some(since)), later);
        // Down and back.
        leases.look(&state_with(&[2]), later);
        leases.look(&state_with(&[1, 2]), seen);
        assert_eq!(leases.last_seen(old, None), seen);
    }

    #[test]
    fn after_a_long_standstill_all_leases_begin_anew() {
        let since = Instant::now();
        let mut leases = Leases::new(since);
        let node = NodeId(1);
        leases.look(&state_with(&[1]), since);
        leases.look(&state_with(&[1]), since + DOUBT_MAX / 2);
        assert_eq!(leases.last_seen(node, Some(since)), since, "that could pass for busy");
        let woken = since + DOUBT_MAX * 2;
        leases.look(&state_with(&[1]), woken);
        assert_eq!(leases.last_seen(node, Some(since)), woken);
    }

    #[test]
    fn shortening_the_lease_restarts_it_and_lengthening_does_not() {
        let since = Instant::now();
        let (node, later) = (NodeId(1), since + Duration::from_secs(20));
        let mut leases = Leases::new(since);
        leases.look(&state_with(&[1]), since);
        for lease_ms in [30_000, 30_000, 60_000] {
            leases.set_length(lease_ms, later);
            assert_eq!(leases.last_seen(node, Some(since)), since);
        }
        leases.set_length(3_000, later);
        leases.look(&state_with(&[1]), later + LOOK_PERIOD);
        leases.set_length(3_000, later + LOOK_PERIOD);
        assert_eq!(leases.last_seen(node, Some(since)), later);
    }

    #[test]
    fn managers_are_no_excuse_for_ever() {
        let lease = Duration::from_secs(3);
        let seen = Instant::now();
        let after = |seconds| Some(seen + Duration::from_secs(seconds));
        let counts = |doubts| counts_from(seen, doubts, lease) - seen;
        assert_eq!(counts([None; 3]), Duration::ZERO);
        assert_eq!(counts([seen.checked_sub(lease), None, None]), Duration::ZERO, "long ago");
        assert_eq!(counts([after(1), after(6), after(2)]), Duration::from_secs(6));
        // They stay busy, and one of them stands still again and again.
        assert_eq!(counts([after(600), None, after(599)]), DOUBT_MAX);
    }

    #[test]
    fn a_node_that_no_manager_reports_belonged_to_the_previous_leader() {
        let since = Instant::now();
        let mut leases = Leases::new(since);
        leases.look(&state_with(&[1, 2, 3]), since);
        let seen = |node: NodeId| match node.0 {
            1 => Some(since + Duration::from_secs(1)),
            2 => since.checked_sub(Duration::from_secs(1)),
            _ => None,
        };
        assert_eq!(leases.orphans(since + REPORTED_AFTER / 2, REPORTED_AFTER, seen), None);
        let orphans = leases.orphans(since + REPORTED_AFTER, REPORTED_AFTER, seen);
        assert_eq!(orphans, Some(vec![NodeId(2), NodeId(3)]));
        assert_eq!(leases.orphans(since + REPORTED_AFTER * 2, REPORTED_AFTER, seen), None, "once");
    }
}
