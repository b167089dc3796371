//! When each node was last seen, and which endpoints its balancers follow.
//!
//! Each manager knows this of its own sessions and reports it to the leader, which knows it of all. It never goes
//! through Raft: only the resulting up and down do.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_model::NodeId;
use cluster_pb::peer::v1::HeardNode;
use tokio::sync::watch;

/// What one worker takes to come back after its manager was lost, when thousands do. Two managers on two
/// cores that hold a million tasks took 2.4 to 3.6 ms for each (`cargo xtask bench scale --shape 9`).
const COMING_BACK: Duration = Duration::from_millis(4);
/// Its silence is excused no longer than so many leases.
const LEASES_MAX: u32 = 2;
/// Ages are reported in milliseconds and with a delay, so the same moment seems a little newer when reported again.
const SAME_MOMENT: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
struct Sighting {
    at: Instant,
    endpoints: u64,
    /// Seen by a session of this manager, to be reported to the leader.
    own: bool,
    /// Not reported yet.
    fresh: bool,
    /// The manager that reported it, if that is not this one.
    through: Option<NodeId>,
    /// Until when its silence does not count: it has lost its manager, together with others.
    excused_until: Option<Instant>,
}

impl Sighting {
    fn at(at: Instant, endpoints: u64) -> Self {
        Self { at, endpoints, own: false, fresh: false, through: None, excused_until: None }
    }
}

pub struct LiveNodes {
    nodes: Mutex<HashMap<NodeId, Sighting>>,
    /// The newest stream of each reporting manager.
    streams: Mutex<HashMap<NodeId, u64>>,
    /// Counts changes of acknowledged versions, to wake waiting loops.
    acknowledged: watch::Sender<u64>,
}

impl Default for LiveNodes {
    fn default() -> Self {
        let (nodes, streams) = (Mutex::default(), Mutex::default());
        Self { nodes, streams, acknowledged: watch::Sender::new(0) }
    }
}

impl LiveNodes {
    /// A session of this manager received a message from its node.
    pub fn seen(&self, node: NodeId) {
        self.update(node, |seen| seen.at = Instant::now());
    }

    /// A worker's balancers follow endpoints of a version.
    pub fn acknowledged(&self, node: NodeId, endpoints: u64) {
        self.update(node, |seen| {
            seen.at = Instant::now();
            seen.endpoints = endpoints;
        });
        self.acknowledged.send_modify(|count| *count += 1);
    }

    fn update(&self, node: NodeId, edit: impl FnOnce(&mut Sighting)) {
        let mut nodes = lock(&self.nodes);
        let seen = nodes.entry(node).or_insert_with(|| Sighting::at(Instant::now(), 0));
        edit(seen);
        seen.own = true;
        seen.fresh = true;
        seen.through = None;
        seen.excused_until = None;
    }

    /// Records the nodes that another manager reported.
    pub fn reported(&self, manager: NodeId, reported: &[HeardNode]) {
        let now = Instant::now();
        let mut nodes = lock(&self.nodes);
        for entry in reported {
            let Ok(node) = entry.node_id.parse::<NodeId>() else { continue };
            let at = now.checked_sub(Duration::from_millis(entry.age_ms)).unwrap_or(now);
            let seen =
                Sighting { through: Some(manager), ..Sighting::at(at, entry.endpoints_version) };
            match nodes.get_mut(&node) {
                // A node that moved here since is better known here.
                Some(known) if known.at > at => {}
                // A manager that was lost for a moment repeats itself: its workers are still to come.
                Some(known) if known.excused_until.is_some() && known.at + SAME_MOMENT > at => {
                    known.endpoints = seen.endpoints;
                }
                _ => drop(nodes.insert(node, seen)),
            }
        }
        drop(nodes);
        self.acknowledged.send_modify(|count| *count += 1);
    }

    /// What has not been reported to the leader yet; with `all`, all nodes of this manager.
    pub fn digest(&self, all: bool) -> Vec<HeardNode> {
        let now = Instant::now();
        let mut nodes = lock(&self.nodes);
        let unreported = nodes.iter_mut().filter(|(_, seen)| seen.own && (all || seen.fresh));
        unreported
            .map(|(node, seen)| {
                seen.fresh = false;
                let age = now.saturating_duration_since(seen.at).as_millis();
                HeardNode {
                    node_id: node.to_string(),
                    age_ms: u64::try_from(age).unwrap_or(u64::MAX),
                    endpoints_version: seen.endpoints,
                }
            })
            .collect()
    }

    pub fn last_seen(&self, node: NodeId) -> Option<Instant> {
        lock(&self.nodes).get(&node).map(|seen| seen.at)
    }

    /// A manager opens a stream of reports; the end of an older stream then is no sign of its loss.
    pub fn stream_opened(&self, manager: NodeId) -> u64 {
        let mut streams = lock(&self.streams);
        let newest = streams.entry(manager).or_default();
        *newest += 1;
        *newest
    }

    /// A manager's newest stream is silent since `since`, so its workers have to find another manager. Few manage
    /// that within their lease; the more there are, the longer it takes, and for that long they are not declared
    /// down. Returns how many they are.
    pub fn lost(&self, manager: NodeId, stream: u64, since: Instant, lease: Duration) -> usize {
        if lock(&self.streams).get(&manager) != Some(&stream) {
            return 0;
        }
        let mut nodes = lock(&self.nodes);
        let theirs = nodes.values_mut().filter(|seen| seen.through == Some(manager));
        excuse(theirs.collect(), since, lease)
    }

    /// These nodes had sessions with the previous leader. This one leads since `since` and has not seen them yet.
    pub fn orphaned(&self, orphans: &[NodeId], since: Instant, lease: Duration) -> usize {
        let mut nodes = lock(&self.nodes);
        for node in orphans {
            nodes.entry(*node).or_insert_with(|| Sighting::at(since, 0));
        }
        let orphans: HashSet<NodeId> = orphans.iter().copied().collect();
        let theirs = nodes.iter_mut().filter(|(node, _)| orphans.contains(node));
        excuse(theirs.map(|(_, seen)| seen).collect(), since, lease)
    }

    /// Until when a node's silence does not count.
    pub fn excused_until(&self, node: NodeId) -> Option<Instant> {
        lock(&self.nodes).get(&node)?.excused_until
    }

    /// The lowest version that all of these nodes have acknowledged.
    pub fn acknowledged_by_all(&self, among: impl Iterator<Item = NodeId>) -> u64 {
        let nodes = lock(&self.nodes);
        let version = |node| nodes.get(&node).map_or(0, |seen| seen.endpoints);
        among.map(version).min().unwrap_or(u64::MAX)
    }

    /// Drops what is known of nodes that are no longer in the cluster.
    pub fn retain(&self, known: impl Fn(NodeId) -> bool) {
        lock(&self.nodes).retain(|node, _| known(*node));
    }

    pub fn watch_acknowledged(&self) -> watch::Receiver<u64> {
        self.acknowledged.subscribe()
    }
}

fn excuse(nodes: Vec<&mut Sighting>, since: Instant, lease: Duration) -> usize {
    let count = nodes.len();
    let all = COMING_BACK.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
    let until = since + all.min(lease * LEASES_MAX);
    for seen in nodes {
        seen.excused_until = seen.excused_until.max(Some(until));
        // Once is enough: a manager may be lost again before its workers are seen.
        seen.through = None;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_reported_once_and_the_leader_keeps_the_newest() {
        let (follower, leader) = (LiveNodes::default(), LiveNodes::default());
        let node = NodeId(7);
        follower.acknowledged(node, 5);
        let digest = follower.digest(false);
        assert_eq!(digest.len(), 1);
        assert!(follower.digest(false).is_empty());
        assert_eq!(follower.digest(true).len(), 1);
        leader.reported(NodeId(2), &digest);
        assert_eq!(leader.acknowledged_by_all([node].into_iter()), 5);
        assert_eq!(leader.acknowledged_by_all([node, NodeId(8)].into_iter()), 0);
        // A stale report does not move the time back.
        let old = HeardNode { node_id: node.to_string(), age_ms: 60_000, endpoints_version: 1 };
        leader.reported(NodeId(2), &[old]);
        assert_eq!(leader.acknowledged_by_all([node].into_iter()), 5);
        assert!(leader.digest(true).is_empty(), "what others saw is not ours to report");
    }

    #[test]
    fn the_more_workers_lose_their_manager_the_longer_their_silence_is_excused() {
        let lease = Duration::from_secs(3);
        let leader = LiveNodes::default();
        let report = |manager, nodes: std::ops::Range<u64>, age_ms| {
            let entry =
                |id| HeardNode { node_id: NodeId(id).to_string(), age_ms, endpoints_version: 0 };
            leader.reported(NodeId(manager), &nodes.map(entry).collect::<Vec<_>>());
        };
        let [first, second, third] = [1, 2, 3].map(|manager| leader.stream_opened(NodeId(manager)));
        let since = Instant::now();
        report(1, 100..103, 0);
        report(2, 1_000..2_000, 100);
        report(3, 3_000..6_000, 0);
        let excused = |node| leader.excused_until(NodeId(node)).map(|until| until - since);
        assert_eq!(leader.lost(NodeId(1), first, since, lease), 3);
        assert_eq!(leader.lost(NodeId(2), second, since, lease), 1_000);
        assert_eq!(leader.lost(NodeId(3), third, since, lease), 3_000);
        assert_eq!(excused(100), Some(Duration::from_millis(12)));
        assert_eq!(excused(1_500), Some(Duration::from_secs(4)));
        assert_eq!(excused(5_000), Some(Duration::from_secs(6)), "two leases at most");

        // Back for a moment, it repeats its report; that is nothing new, and losing it again changes nothing.
        let again = leader.stream_opened(NodeId(2));
        report(2, 1_000..2_000, 100 + u64::try_from(since.elapsed().as_millis()).unwrap());
        assert_eq!(excused(1_500), Some(Duration::from_secs(4)));
        assert_eq!(leader.lost(NodeId(2), again, since + lease, lease), 0);
        assert_eq!(excused(1_500), Some(Duration::from_secs(4)));

        // Seen again, by any manager: its silence counts from then on.
        leader.seen(NodeId(100));
        report(1, 1_500..1_501, 0);
        assert_eq!((excused(100), excused(1_500)), (None, None));
        // The end of an older stream does not affect the newer one.
        let newer = leader.stream_opened(NodeId(1));
        assert_eq!(leader.lost(NodeId(1), first, since, lease), 0);
        assert_eq!(
            leader.lost(NodeId(1), newer, since, lease),
            1,
            "the node that it reported last"
        );

        // A leader that has just begun knows nobody.
        assert_eq!(leader.orphaned(&[NodeId(7_000), NodeId(7_001)], since, lease), 2);
        assert_eq!(excused(7_000), Some(Duration::from_millis(8)));
    }
}
