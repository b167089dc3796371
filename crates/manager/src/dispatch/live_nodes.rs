//! Tracks when each node was last seen, and which endpoints version its load balancers use.
//!
//! Each manager tracks its own sessions and reports them to the leader, which therefore knows all nodes. This data
//! never goes through Raft: only the resulting transitions between ready and down do.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_model::NodeId;
use cluster_pb::peer::v1::HeardNode;
use tokio::sync::watch;

/// Reconnection time per worker when thousands of workers lose their manager at once. Two managers on two cores that
/// hold a million tasks took 2.4 to 3.6 ms per worker (`cargo xtask bench scale --shape 9`).
const RECONNECT_TIME_PER_WORKER: Duration = Duration::from_millis(4);
/// Maximum grace period for the workers of a lost manager, in leases. A lease is the time for which a worker may miss
/// heartbeats before it is marked down.
const MAX_GRACE_LEASES: u32 = 2;
/// A report gives the time since a node was seen in milliseconds, and arrives with a delay, so a repeated report
/// appears slightly newer. Reports within this tolerance count as the same.
const REPORT_TOLERANCE: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
struct NodeLiveness {
    seen_at: Instant,
    endpoints_version: u64,
    /// Whether the worker has acknowledged all endpoints of its session. Its version then rises with every snapshot that
    /// does not affect it, which a follower reports once for all such nodes.
    is_caught_up: bool,
    /// Whether a session of this manager saw the node, so that this manager reports it to the leader.
    is_local: bool,
    /// Whether the entry has changed since it was last reported.
    is_unreported: bool,
    /// The manager that reported the node, unless it is this manager.
    reported_by: Option<NodeId>,
    /// End of the grace period that the node gets when its manager is lost.
    grace_until: Option<Instant>,
    /// Whether the worker has announced its restart, and has not opened a session since.
    is_restarting: bool,
}

impl NodeLiveness {
    fn seen_at(seen_at: Instant, endpoints_version: u64) -> Self {
        Self {
            seen_at,
            endpoints_version,
            is_caught_up: false,
            is_local: false,
            is_unreported: false,
            reported_by: None,
            grace_until: None,
            is_restarting: false,
        }
    }
}

pub struct LiveNodes {
    nodes: Mutex<HashMap<NodeId, NodeLiveness>>,
    /// Sequence number of the newest report stream of each manager.
    streams: Mutex<HashMap<NodeId, u64>>,
    /// The start of each silence that uses a pause allowance. The leader shares them, so that the next one continues.
    silences: Mutex<BTreeMap<NodeId, Instant>>,
    /// Counts changes of acknowledged versions, to wake waiting loops.
    ack_changes: watch::Sender<u64>,
}

impl Default for LiveNodes {
    fn default() -> Self {
        let (nodes, streams) = (Mutex::default(), Mutex::default());
        Self { nodes, streams, silences: Mutex::default(), ack_changes: watch::Sender::new(0) }
    }
}

impl LiveNodes {
    /// Records that a session of this manager received a message from the node.
    pub fn record_seen(&self, node: NodeId) {
        self.update(node, |entry| entry.seen_at = Instant::now());
    }

    /// Records a new session, in which the worker has not acknowledged any endpoints yet.
    pub fn record_new_session(&self, node: NodeId) {
        self.update(node, |entry| *entry = NodeLiveness::seen_at(Instant::now(), 0));
        self.ack_changes.send_modify(|count| *count += 1);
    }

    /// Records the endpoints version that a worker has reached in a session with this manager. The version never decreases.
    pub fn record_endpoints(&self, node: NodeId, version: u64, is_caught_up: bool) {
        let mut nodes = lock(&self.nodes);
        let Some(entry) = nodes.get_mut(&node).filter(|entry| entry.is_local) else { return };
        let has_risen = version > entry.endpoints_version;
        entry.is_unreported |= entry.is_caught_up != is_caught_up || has_risen && !is_caught_up;
        entry.endpoints_version = entry.endpoints_version.max(version);
        entry.is_caught_up = is_caught_up;
        drop(nodes);
        if has_risen {
            self.ack_changes.send_modify(|count| *count += 1);
        }
    }

    pub fn set_restarting(&self, node: NodeId, is_restarting: bool) {
        self.update(node, |entry| {
            (entry.seen_at, entry.is_restarting) = (Instant::now(), is_restarting)
        });
    }

    pub fn is_restarting(&self, node: NodeId) -> bool {
        lock(&self.nodes).get(&node).is_some_and(|entry| entry.is_restarting)
    }

    pub fn set_silences(&self, silences: BTreeMap<NodeId, Instant>) {
        *lock(&self.silences) = silences;
    }

    pub fn silences(&self) -> BTreeMap<NodeId, Instant> {
        lock(&self.silences).clone()
    }

    fn update(&self, node: NodeId, edit: impl FnOnce(&mut NodeLiveness)) {
        let mut nodes = lock(&self.nodes);
        let entry = nodes.entry(node).or_insert_with(|| NodeLiveness::seen_at(Instant::now(), 0));
        edit(entry);
        entry.is_local = true;
        entry.is_unreported = true;
        entry.reported_by = None;
        entry.grace_until = None;
    }

    /// Records the nodes that another manager reported, and the version that all its caught-up nodes have reached.
    pub fn record_report(&self, manager: NodeId, report: &[HeardNode], caught_up_version: u64) {
        let now = Instant::now();
        let mut nodes = lock(&self.nodes);
        for entry in report {
            let Ok(node) = entry.node_id.parse::<NodeId>() else { continue };
            let seen_at = now.checked_sub(Duration::from_millis(entry.age_ms)).unwrap_or(now);
            let liveness = NodeLiveness {
                reported_by: Some(manager),
                is_restarting: entry.restarting,
                is_caught_up: entry.is_caught_up,
                ..NodeLiveness::seen_at(seen_at, entry.endpoints_version)
            };
            match nodes.get_mut(&node) {
                // The reports of a manager's stream arrive in order, although their delays may suggest otherwise.
                Some(existing) if existing.reported_by == Some(manager) => {
                    *existing = NodeLiveness { seen_at: seen_at.max(existing.seen_at), ..liveness };
                }
                // This manager has newer information, for example because the node has moved here.
                Some(existing) if existing.seen_at > seen_at => {}
                // A manager that was briefly lost repeats its old report. Its workers have yet to reconnect, so their
                // grace period continues.
                Some(existing)
                    if existing.grace_until.is_some()
                        && existing.seen_at + REPORT_TOLERANCE > seen_at =>
                {
                    existing.endpoints_version = liveness.endpoints_version;
                }
                _ => drop(nodes.insert(node, liveness)),
            }
        }
        for entry in nodes.values_mut() {
            if entry.is_caught_up && entry.reported_by == Some(manager) {
                entry.endpoints_version = entry.endpoints_version.max(caught_up_version);
            }
        }
        drop(nodes);
        self.ack_changes.send_modify(|count| *count += 1);
    }

    /// Returns the local nodes that have not been reported to the leader yet, or all local nodes if `all` is set. Also returns
    /// the version that all caught-up nodes have reached.
    pub fn take_report(&self, all: bool) -> (Vec<HeardNode>, u64) {
        let now = Instant::now();
        let mut nodes = lock(&self.nodes);
        let caught_up = nodes.values().filter(|entry| entry.is_local && entry.is_caught_up);
        let caught_up_version = caught_up.map(|entry| entry.endpoints_version).min().unwrap_or(0);
        let unreported =
            nodes.iter_mut().filter(|(_, entry)| entry.is_local && (all || entry.is_unreported));
        let report = unreported
            .map(|(node, entry)| {
                entry.is_unreported = false;
                let age = now.saturating_duration_since(entry.seen_at).as_millis();
                HeardNode {
                    node_id: node.to_string(),
                    age_ms: u64::try_from(age).unwrap_or(u64::MAX),
                    endpoints_version: entry.endpoints_version,
                    restarting: entry.is_restarting,
                    is_caught_up: entry.is_caught_up,
                }
            })
            .collect();
        (report, caught_up_version)
    }

    pub fn last_seen(&self, node: NodeId) -> Option<Instant> {
        lock(&self.nodes).get(&node).map(|entry| entry.seen_at)
    }

    /// Returns whether a message of each of these nodes has reached a manager after `time`.
    pub fn are_all_seen_after<'a>(
        &self,
        mut ids: impl Iterator<Item = &'a NodeId>,
        time: Instant,
    ) -> bool {
        let nodes = lock(&self.nodes);
        ids.all(|node| nodes.get(node).is_some_and(|entry| entry.seen_at > time))
    }

    /// Whether a manager has had a session with the node since this process started. An orphan is seen without one.
    pub fn has_had_session(&self, node: NodeId) -> bool {
        lock(&self.nodes)
            .get(&node)
            .is_some_and(|entry| entry.is_local || entry.reported_by.is_some())
    }

    /// Registers a manager's new report stream and returns its number. From now on, the end of an older stream does not
    /// mean that the manager is lost.
    pub fn register_stream(&self, manager: NodeId) -> u64 {
        // The manager may have restarted, and no longer have sessions with the nodes that it reported.
        for entry in lock(&self.nodes).values_mut() {
            entry.is_caught_up &= entry.reported_by != Some(manager);
        }
        let mut streams = lock(&self.streams);
        let newest = streams.entry(manager).or_default();
        *newest += 1;
        *newest
    }

    /// Starts a grace period for the workers of a manager whose newest stream has been unresponsive since `since`.
    /// These workers have to find another manager. A few workers can do that within their lease, but many take longer,
    /// so they are not marked down during the grace period. Returns the number of workers.
    pub fn record_manager_lost(
        &self,
        manager: NodeId,
        stream_number: u64,
        since: Instant,
        lease: Duration,
    ) -> usize {
        if lock(&self.streams).get(&manager) != Some(&stream_number) {
            return 0;
        }
        let mut nodes = lock(&self.nodes);
        let affected = nodes.values_mut().filter(|entry| entry.reported_by == Some(manager));
        grant_grace_period(affected.collect(), since, lease)
    }

    /// Starts a grace period for nodes that had sessions with the previous leader, and that this manager has not seen
    /// since it became the leader at `since`. Returns their number.
    pub fn grant_grace_to_orphans(
        &self,
        orphans: &[NodeId],
        since: Instant,
        lease: Duration,
    ) -> usize {
        let mut nodes = lock(&self.nodes);
        for node in orphans {
            nodes.entry(*node).or_insert_with(|| NodeLiveness::seen_at(since, 0));
        }
        let orphans: HashSet<NodeId> = orphans.iter().copied().collect();
        let affected = nodes.iter_mut().filter(|(node, _)| orphans.contains(node));
        grant_grace_period(affected.map(|(_, entry)| entry).collect(), since, lease)
    }

    /// Returns the end of the node's grace period, if it has one.
    pub fn grace_until(&self, node: NodeId) -> Option<Instant> {
        lock(&self.nodes).get(&node)?.grace_until
    }

    /// Returns the highest endpoints version that all of these nodes have acknowledged.
    pub fn acknowledged_by_all(&self, ids: impl Iterator<Item = NodeId>) -> u64 {
        let nodes = lock(&self.nodes);
        let version = |node| nodes.get(&node).map_or(0, |entry| entry.endpoints_version);
        ids.map(version).min().unwrap_or(u64::MAX)
    }

    /// Removes the entries of nodes that are no longer in the cluster.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        lock(&self.nodes).retain(|node, _| is_member(*node));
    }

    pub fn watch_acknowledged(&self) -> watch::Receiver<u64> {
        self.ack_changes.subscribe()
    }
}

fn grant_grace_period(nodes: Vec<&mut NodeLiveness>, since: Instant, lease: Duration) -> usize {
    let count = nodes.len();
    let reconnect_time =
        RECONNECT_TIME_PER_WORKER.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
    let until = since + reconnect_time.min(lease * MAX_GRACE_LEASES);
    for entry in nodes {
        entry.grace_until = entry.grace_until.max(Some(until));
        // Grant the grace period only once: the manager may be lost again before its workers are seen.
        entry.reported_by = None;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_reported_once_and_newest_report_wins() {
        let (follower, leader) = (LiveNodes::default(), LiveNodes::default());
        let node = NodeId(7);
        follower.record_new_session(node);
        follower.record_endpoints(node, 5, false);
        let report = follower.take_report(false).0;
        assert_eq!(report.len(), 1);
        assert!(follower.take_report(false).0.is_empty());
        assert_eq!(follower.take_report(true).0.len(), 1);
        leader.record_report(NodeId(2), &report, 0);
        assert_eq!(leader.acknowledged_by_all([node].into_iter()), 5);
        assert_eq!(leader.acknowledged_by_all([node, NodeId(8)].into_iter()), 0);
        // The stale report of the node's previous manager is ignored.
        let old = HeardNode {
            node_id: node.to_string(),
            age_ms: 60_000,
            endpoints_version: 1,
            ..Default::default()
        };
        leader.record_report(NodeId(3), &[old], 0);
        assert_eq!(leader.acknowledged_by_all([node].into_iter()), 5);
        assert!(
            leader.take_report(true).0.is_empty(),
            "nodes of other managers must not be reported"
        );
    }

    #[test]
    fn unaffected_nodes_advance_without_being_reported() {
        let (follower, leader) = (LiveNodes::default(), LiveNodes::default());
        let (manager, affected, unaffected) = (NodeId(1), NodeId(7), NodeId(8));
        // Returns the number of reported nodes, and the leader's version of each node.
        let report = || {
            let (nodes, caught_up_version) = follower.take_report(false);
            leader.record_report(manager, &nodes, caught_up_version);
            let version = |node| leader.acknowledged_by_all([node].into_iter());
            (nodes.len(), version(affected), version(unaffected))
        };
        for node in [affected, unaffected] {
            follower.record_new_session(node);
            follower.record_endpoints(node, 5, true);
        }
        assert_eq!(report(), (2, 5, 5));
        follower.record_endpoints(unaffected, 6, true);
        assert_eq!(report(), (0, 5, 5), "one session has not examined the snapshot yet");
        follower.record_endpoints(affected, 5, false);
        assert_eq!(report(), (1, 5, 6));
        follower.record_endpoints(affected, 6, true);
        assert_eq!(report(), (1, 6, 6));

        // A node whose session has ended stays at its version, and so do the nodes of a restarted manager.
        follower.record_endpoints(unaffected, 0, false);
        follower.record_endpoints(affected, 7, true);
        assert_eq!(report(), (1, 7, 6));
        leader.register_stream(manager);
        leader.record_report(manager, &[], 8);
        assert_eq!(leader.acknowledged_by_all([affected].into_iter()), 7);
    }

    #[test]
    fn grace_period_grows_with_number_of_orphaned_workers() {
        let lease = Duration::from_secs(3);
        let leader = LiveNodes::default();
        let report = |manager, nodes: std::ops::Range<u64>, age_ms| {
            let entry =
                |id| HeardNode { node_id: NodeId(id).to_string(), age_ms, ..Default::default() };
            leader.record_report(NodeId(manager), &nodes.map(entry).collect::<Vec<_>>(), 0);
        };
        let [first, second, third] =
            [1, 2, 3].map(|manager| leader.register_stream(NodeId(manager)));
        let since = Instant::now();
        report(1, 100..103, 0);
        report(2, 1_000..2_000, 100);
        report(3, 3_000..6_000, 0);
        let grace = |node| leader.grace_until(NodeId(node)).map(|until| until - since);
        assert_eq!(leader.record_manager_lost(NodeId(1), first, since, lease), 3);
        assert_eq!(leader.record_manager_lost(NodeId(2), second, since, lease), 1_000);
        assert_eq!(leader.record_manager_lost(NodeId(3), third, since, lease), 3_000);
        assert_eq!(grace(100), Some(Duration::from_millis(12)));
        assert_eq!(grace(1_500), Some(Duration::from_secs(4)));
        assert_eq!(grace(5_000), Some(Duration::from_secs(6)), "two leases at most");

        // The manager returns briefly and repeats its report. Neither that nor losing it again changes the grace
        // period.
        let second_reopened = leader.register_stream(NodeId(2));
        report(2, 1_000..2_000, 100 + u64::try_from(since.elapsed().as_millis()).unwrap());
        assert_eq!(grace(1_500), Some(Duration::from_secs(4)));
        assert_eq!(leader.record_manager_lost(NodeId(2), second_reopened, since + lease, lease), 0);
        assert_eq!(grace(1_500), Some(Duration::from_secs(4)));

        // The grace period ends as soon as any manager sees the node again.
        leader.record_seen(NodeId(100));
        report(1, 1_500..1_501, 0);
        assert_eq!((grace(100), grace(1_500)), (None, None));
        // The end of an older stream does not affect the newer one.
        let newer = leader.register_stream(NodeId(1));
        assert_eq!(leader.record_manager_lost(NodeId(1), first, since, lease), 0);
        assert_eq!(
            leader.record_manager_lost(NodeId(1), newer, since, lease),
            1,
            "the node that it reported last"
        );

        // A new leader has no entries for the previous leader's nodes.
        assert_eq!(leader.grant_grace_to_orphans(&[NodeId(7_000), NodeId(7_001)], since, lease), 2);
        assert_eq!(grace(7_000), Some(Duration::from_millis(8)));
    }
}
