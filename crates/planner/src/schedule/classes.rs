//! Caches equivalence classes of nodes. The labels that constraints and spread levels refer to are read once for all
//! nodes, and not again for each group of tasks.
//!
//! Nodes are identified by their index among the candidates, which does not change within a pass.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;

use cluster_model::Node;
use cluster_model::constraint::{Constraint, ConstraintKey};

use super::candidate::CandidateNode;

/// Maximum number of cached keys, and of cached lists of spread levels. If every service uses different keys, caching
/// gains little.
const MAX_CACHE_ENTRIES: usize = 32;

#[derive(Default)]
pub(super) struct NodeClassCache<'a> {
    by_key: Vec<(ConstraintKey, NodePartition<'a>)>,
    topologies: Vec<(Vec<ConstraintKey>, Rc<SpreadTopology>)>,
}

/// Partitions the nodes by their value for one key.
struct NodePartition<'a> {
    /// One node from each class.
    representatives: Vec<&'a Node>,
    class_of_node: Vec<usize>,
}

/// The tree of branches into which the spread levels (the keys over which a service spreads, such as zone and rack)
/// divide the nodes.
pub(super) struct SpreadTopology {
    /// The parent of each branch, which always has a lower index. The root is branch 0.
    pub parents: Vec<usize>,
    /// The innermost branch of each node.
    pub leaf_of_node: Vec<usize>,
}

impl<'a> NodeClassCache<'a> {
    /// Returns for each node whether it meets all constraints.
    pub fn match_constraints(
        &mut self,
        constraints: &[Constraint],
        nodes: &[CandidateNode<'a>],
    ) -> Vec<bool> {
        let mut matches = vec![true; nodes.len()];
        for constraint in constraints {
            if is_unique_per_node(&constraint.key) {
                for (is_match, candidate) in matches.iter_mut().zip(nodes) {
                    *is_match = *is_match && constraint.matches_node(candidate.node);
                }
                continue;
            }
            let partition = self.partition(&constraint.key, nodes);
            let class_matches: Vec<bool> = partition
                .representatives
                .iter()
                .map(|node| constraint.matches_node(node))
                .collect();
            for (is_match, class_index) in matches.iter_mut().zip(&partition.class_of_node) {
                *is_match &= class_matches[*class_index];
            }
        }
        matches
    }

    fn partition(
        &mut self,
        key: &ConstraintKey,
        nodes: &[CandidateNode<'a>],
    ) -> &NodePartition<'a> {
        let cached = self.by_key.iter().position(|(cached, _)| cached == key);
        let index = cached.unwrap_or_else(|| {
            if self.by_key.len() >= MAX_CACHE_ENTRIES {
                self.by_key.clear();
            }
            self.by_key.push((key.clone(), NodePartition::new(key, nodes)));
            self.by_key.len() - 1
        });
        &self.by_key[index].1
    }

    pub fn topology(
        &mut self,
        levels: &[ConstraintKey],
        nodes: &[CandidateNode<'a>],
    ) -> Rc<SpreadTopology> {
        if let Some((_, topology)) = self.topologies.iter().find(|(cached, _)| cached == levels) {
            return topology.clone();
        }
        if self.topologies.len() >= MAX_CACHE_ENTRIES {
            self.topologies.clear();
        }
        let topology = Rc::new(SpreadTopology::new(levels, nodes));
        self.topologies.push((levels.to_vec(), topology.clone()));
        topology
    }
}

/// Returns whether every node has a different value for the key, so that classes gain nothing.
fn is_unique_per_node(key: &ConstraintKey) -> bool {
    match key {
        ConstraintKey::NodeId | ConstraintKey::NodeHostname | ConstraintKey::NodeIp => true,
        ConstraintKey::NodeRole
        | ConstraintKey::MachineRole
        | ConstraintKey::PlatformOs
        | ConstraintKey::PlatformArch
        | ConstraintKey::NodeLabel(_)
        | ConstraintKey::EngineLabel(_) => false,
    }
}

impl<'a> NodePartition<'a> {
    fn new(key: &ConstraintKey, nodes: &[CandidateNode<'a>]) -> Self {
        let mut partition =
            Self { representatives: Vec::new(), class_of_node: Vec::with_capacity(nodes.len()) };
        // An empty label differs from a missing label.
        let mut class_indexes: BTreeMap<(bool, Cow<'a, str>), usize> = BTreeMap::new();
        for CandidateNode { node, .. } in nodes {
            let class_index =
                class_indexes.entry((key.exists(node), key.value(node))).or_insert_with(|| {
                    partition.representatives.push(node);
                    partition.representatives.len() - 1
                });
            partition.class_of_node.push(*class_index);
        }
        partition
    }
}

impl SpreadTopology {
    /// Builds the tree. Nodes without a level's label form one additional branch.
    fn new(levels: &[ConstraintKey], nodes: &[CandidateNode<'_>]) -> Self {
        let mut topology = Self { parents: vec![0], leaf_of_node: Vec::with_capacity(nodes.len()) };
        let mut branches: BTreeMap<(usize, Cow<'_, str>), usize> = BTreeMap::new();
        for candidate in nodes {
            let leaf = levels.iter().fold(0, |parent, key| {
                *branches.entry((parent, key.value(candidate.node))).or_insert_with(|| {
                    topology.parents.push(parent);
                    topology.parents.len() - 1
                })
            });
            topology.leaf_of_node.push(leaf);
        }
        topology
    }
}
