//! Assigns each node a keeper: another worker that stores the last log lines of the node's tasks. The keeper is the
//! next ready worker on a ring ordered by node id, and a worker in another zone is preferred.
//!
//! A node's keeper is chosen among its next `KEEPER_CANDIDATES` successors. A node change therefore affects only that
//! many nodes, whatever the size of the cluster, and no worker is the keeper of more nodes than that. Every manager
//! derives the same assignment from the state, and nothing is stored.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_model::{Node, NodeId, NodeState};
use cluster_pb::dispatcher::v1 as pb;

/// Number of successors on the ring among which a node's keeper is chosen.
const KEEPER_CANDIDATES: usize = 16;
/// Number of successors that are queried for a node's lines. It is larger because workers may have joined, returned or
/// changed their zone since the node went down.
const QUERIED_SUCCESSORS: usize = 2 * KEEPER_CANDIDATES;
const ZONE_LABEL: &str = "zone";

/// The workers that can act as keepers, ordered by node id.
#[derive(Default)]
pub struct KeeperRing(Mutex<BTreeMap<NodeId, RingMember>>);

#[derive(Clone, PartialEq)]
struct RingMember {
    zone: Option<String>,
    keeper: pb::Keeper,
}

impl RingMember {
    fn from_node(node: &Node) -> Option<Self> {
        let description = &node.description;
        (node.state == NodeState::Ready).then(|| Self {
            zone: zone(node).cloned(),
            keeper: pb::Keeper {
                node_id: node.id.to_string(),
                address: description.address.clone(),
                mesh_port: description.mesh_port.into(),
                boot: description.boot,
            },
        })
    }
}

impl KeeperRing {
    /// Updates the ring for a node that changed or was removed. Returns the nodes whose keeper may have changed.
    pub fn update(&self, id: NodeId, node: Option<&Node>) -> Vec<NodeId> {
        let (mut ring, member) = (lock(&self.0), node.and_then(RingMember::from_node));
        if ring.get(&id) == member.as_ref() {
            return Vec::new();
        }
        match member {
            Some(member) => ring.insert(id, member),
            None => ring.remove(&id),
        };
        successors(&ring, id).rev().take(KEEPER_CANDIDATES).map(|(id, _)| *id).collect()
    }

    /// Returns the node's keeper, or an empty message if it has none.
    pub fn keeper_for(&self, node: &Node) -> pb::Keeper {
        let ring = lock(&self.0);
        let candidates =
            successors(&ring, node.id).take(KEEPER_CANDIDATES).map(|(_, member)| member);
        let chosen = candidates.min_by_key(|member| member.zone.as_ref() == zone(node));
        chosen.map(|member| member.keeper.clone()).unwrap_or_default()
    }

    /// Returns the workers that may have last lines of a node, even if that node was removed.
    pub fn possible_keepers(&self, node: NodeId) -> Vec<NodeId> {
        successors(&lock(&self.0), node).take(QUERIED_SUCCESSORS).map(|(id, _)| *id).collect()
    }
}

/// Iterates over all other members in ring order, starting after `id`.
fn successors(
    ring: &BTreeMap<NodeId, RingMember>,
    id: NodeId,
) -> impl DoubleEndedIterator<Item = (&NodeId, &RingMember)> {
    ring.range((Excluded(id), Unbounded)).chain(ring.range(..id))
}

fn zone(node: &Node) -> Option<&String> {
    node.spec.labels.get(ZONE_LABEL).or_else(|| node.description.labels.get(ZONE_LABEL))
}

#[cfg(test)]
mod tests {
    use cluster_model::{NodeDescription, NodeSpec};

    use super::*;

    fn node(id: u64, zone: &str) -> Node {
        let description = NodeDescription::default();
        Node {
            id: NodeId(id),
            version: 0,
            created_at_ms: 0,
            name: String::new(),
            spec: NodeSpec {
                labels: [(ZONE_LABEL.into(), zone.into())].into(),
                ..NodeSpec::default()
            },
            description,
            state: NodeState::Ready,
            message: "".into(),
            state_since_ms: 0,
            last_down_ms: 0,
            down_index: 0,
            spec_version: 0,
            pause_allowance: Default::default(),
            host: Default::default(),
            instance: Default::default(),
            is_manager_host: false,
        }
    }

    fn ring(nodes: &[Node]) -> KeeperRing {
        let keepers = KeeperRing::default();
        nodes.iter().for_each(|node| drop(keepers.update(node.id, Some(node))));
        keepers
    }

    #[test]
    fn keeper_is_next_eligible_worker_preferring_other_zones() {
        let keeper_ids = |nodes: &[Node]| -> Vec<u64> {
            let keepers = ring(nodes);
            let id = |node| keepers.keeper_for(node).node_id.parse().map_or(0, |id: NodeId| id.0);
            nodes.iter().map(id).collect()
        };
        assert_eq!(keeper_ids(&[node(1, "a")]), [0]);
        assert_eq!(keeper_ids(&[node(1, "a"), node(2, "a"), node(3, "a")]), [2, 3, 1]);
        let mut nodes = [node(1, "a"), node(2, "a"), node(3, "b"), node(4, "b")];
        assert_eq!(keeper_ids(&nodes), [3, 3, 1, 1]);
        nodes[2].state = NodeState::Down;
        nodes[0].state = NodeState::Down;
        assert_eq!(keeper_ids(&nodes), [4, 4, 2, 2]);
    }

    #[test]
    fn node_change_wakes_few_but_all_affected_nodes() {
        let nodes: Vec<Node> =
            (1..=5000).map(|id| node(id, if id % 40 == 1 { "b" } else { "a" })).collect();
        let keepers = ring(&nodes);
        let all_keepers = || nodes.iter().map(|node| keepers.keeper_for(node)).collect::<Vec<_>>();
        assert_eq!(keepers.update(nodes[7].id, Some(&nodes[7])), []);
        for removed in [1, 2, 41, 5000].map(NodeId) {
            let (before, keeper) =
                (all_keepers(), keepers.keeper_for(&node(removed.0, "a")).node_id);
            let woken = keepers.update(removed, None);
            assert_eq!(woken.len(), KEEPER_CANDIDATES);
            for ((node, before), after) in nodes.iter().zip(before).zip(all_keepers()) {
                let is_member = lock(&keepers.0).contains_key(&node.id);
                assert!(before == after || woken.contains(&node.id) || !is_member, "{}", node.id);
            }
            assert!(keepers.possible_keepers(removed).contains(&keeper.parse().unwrap()));
        }
    }
}
