//! Which worker keeps the last lines of which: the next ready one in the order of ids, one of another zone first.
//!
//! A node looks only at its next few, so the change of a node concerns as few, whatever the size of the cluster, and no
//! worker keeps for more. Every manager derives the same from the state, and nothing is stored.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_model::ClusterVersion;
use cluster_model::{Node, NodeId, NodeState};
use cluster_pb::dispatcher::v1 as pb;

/// Among so many next workers a node's keeper is chosen.
const CHOICE: usize = 16;
/// So many are asked for its lines: since it went away, others may have joined, come back or changed their zone.
const ASKED: usize = 2 * CHOICE;
const ZONE: &str = "zone";

/// The workers that can keep lines.
#[derive(Default)]
pub struct Keepers(Mutex<BTreeMap<NodeId, Member>>);

#[derive(Clone, PartialEq)]
struct Member {
    zone: Option<String>,
    keeper: pb::Keeper,
}

impl Member {
    fn of(node: &Node) -> Option<Self> {
        let told = &node.description;
        (node.state == NodeState::Ready && told.worker.version >= ClusterVersion::V0_3).then(|| {
            Self {
                zone: zone(node).cloned(),
                keeper: pb::Keeper {
                    node_id: node.id.to_string(),
                    address: told.address.clone(),
                    mesh_port: told.mesh_port.into(),
                    boot: told.boot,
                },
            }
        })
    }
}

impl Keepers {
    /// Takes a node that changed or is gone. Returns the nodes that may have another keeper now.
    pub fn follow(&self, id: NodeId, node: Option<&Node>) -> Vec<NodeId> {
        let (mut ring, member) = (lock(&self.0), node.and_then(Member::of));
        if ring.get(&id) == member.as_ref() {
            return Vec::new();
        }
        match member {
            Some(member) => ring.insert(id, member),
            None => ring.remove(&id),
        };
        after(&ring, id).rev().take(CHOICE).map(|(id, _)| *id).collect()
    }

    /// Empty if there is none.
    pub fn of(&self, node: &Node) -> pb::Keeper {
        let ring = lock(&self.0);
        let next = after(&ring, node.id).take(CHOICE).map(|(_, member)| member);
        let chosen = next.min_by_key(|member| member.zone.as_ref() == zone(node));
        chosen.map(|member| member.keeper.clone()).unwrap_or_default()
    }

    /// Those that may have lines of a node, which may have been removed.
    pub fn candidates(&self, node: NodeId) -> Vec<NodeId> {
        after(&lock(&self.0), node).take(ASKED).map(|(id, _)| *id).collect()
    }
}

/// All others, from the next one on.
fn after(
    ring: &BTreeMap<NodeId, Member>,
    id: NodeId,
) -> impl DoubleEndedIterator<Item = (&NodeId, &Member)> {
    ring.range((Excluded(id), Unbounded)).chain(ring.range(..id))
}

fn zone(node: &Node) -> Option<&String> {
    node.spec.labels.get(ZONE).or_else(|| node.description.labels.get(ZONE))
}

#[cfg(test)]
mod tests {
    use cluster_model::{NodeDescription, NodeSpec};

    use super::*;

    fn node(id: u64, zone: &str) -> Node {
        let mut description = NodeDescription::default();
        description.worker.version = ClusterVersion::V0_3;
        Node {
            id: NodeId(id),
            version: 0,
            created_at_ms: 0,
            name: String::new(),
            spec: NodeSpec { labels: [(ZONE.into(), zone.into())].into(), ..NodeSpec::default() },
            description,
            state: NodeState::Ready,
            message: "".into(),
            state_since_ms: 0,
            last_down_ms: 0,
            down_index: 0,
            is_beside_manager: false,
        }
    }

    fn ring(nodes: &[Node]) -> Keepers {
        let keepers = Keepers::default();
        nodes.iter().for_each(|node| drop(keepers.follow(node.id, Some(node))));
        keepers
    }

    #[test]
    fn the_next_able_worker_keeps_and_another_zone_comes_first() {
        let chosen = |nodes: &[Node]| -> Vec<u64> {
            let keepers = ring(nodes);
            let id = |node| keepers.of(node).node_id.parse().map_or(0, |id: NodeId| id.0);
            nodes.iter().map(id).collect()
        };
        assert_eq!(chosen(&[node(1, "a")]), [0]);
        assert_eq!(chosen(&[node(1, "a"), node(2, "a"), node(3, "a")]), [2, 3, 1]);
        let mut nodes = [node(1, "a"), node(2, "a"), node(3, "b"), node(4, "b")];
        assert_eq!(chosen(&nodes), [3, 3, 1, 1]);
        nodes[2].state = NodeState::Down;
        nodes[0].description.worker.version = ClusterVersion::V0_2;
        assert_eq!(chosen(&nodes), [4, 4, 2, 2]);
    }

    #[test]
    fn a_change_among_thousands_wakes_few_and_all_whom_it_concerns() {
        let nodes: Vec<Node> =
            (1..=5000).map(|id| node(id, if id % 40 == 1 { "b" } else { "a" })).collect();
        let keepers = ring(&nodes);
        let all = || nodes.iter().map(|node| keepers.of(node)).collect::<Vec<_>>();
        assert_eq!(keepers.follow(nodes[7].id, Some(&nodes[7])), []);
        for gone in [1, 2, 41, 5000].map(NodeId) {
            let (before, keeper) = (all(), keepers.of(&node(gone.0, "a")).node_id);
            let woken = keepers.follow(gone, None);
            assert_eq!(woken.len(), CHOICE);
            for ((node, before), now) in nodes.iter().zip(before).zip(all()) {
                let is_member = lock(&keepers.0).contains_key(&node.id);
                assert!(before == now || woken.contains(&node.id) || !is_member, "{}", node.id);
            }
            assert!(keepers.candidates(gone).contains(&keeper.parse().unwrap()));
        }
    }
}
