//! What nodes have in common: labels that constraints and spread levels name are read once for all
//! nodes, not again for each group of tasks.
//!
//! Nodes are known by their place among the candidates, which does not change within a pass.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;

use cluster_model::Node;
use cluster_model::constraint::{Constraint, Key};

use super::candidate::Candidate;

/// Keys, and lists of levels, that are remembered. Where each service has its own there is little to
/// share.
const KNOWN_MAX: usize = 32;

#[derive(Default)]
pub(super) struct Classes<'a> {
    by_key: Vec<(Key, Class<'a>)>,
    forests: Vec<(Vec<Key>, Rc<Forest>)>,
}

/// Nodes by what they have under one key.
struct Class<'a> {
    /// One node of each kind.
    examples: Vec<&'a Node>,
    kind_of: Vec<usize>,
}

/// The branches that spread levels make of the nodes.
pub(super) struct Forest {
    /// Of each branch the one it belongs to, which comes before it. The root is branch 0.
    pub parents: Vec<usize>,
    /// Of each node the innermost branch.
    pub leaf_of: Vec<usize>,
}

impl<'a> Classes<'a> {
    /// Which nodes meet all constraints.
    pub fn meet(&mut self, constraints: &[Constraint], nodes: &[Candidate<'a>]) -> Vec<bool> {
        let mut all = vec![true; nodes.len()];
        for constraint in constraints {
            if is_unique(&constraint.key) {
                for (meets, candidate) in all.iter_mut().zip(nodes) {
                    *meets = *meets && constraint.holds(candidate.node);
                }
                continue;
            }
            let class = self.class(&constraint.key, nodes);
            let good: Vec<bool> =
                class.examples.iter().map(|node| constraint.holds(node)).collect();
            for (meets, kind) in all.iter_mut().zip(&class.kind_of) {
                *meets &= good[*kind];
            }
        }
        all
    }

    fn class(&mut self, key: &Key, nodes: &[Candidate<'a>]) -> &Class<'a> {
        let known = self.by_key.iter().position(|(known, _)| known == key);
        let at = known.unwrap_or_else(|| {
            if self.by_key.len() >= KNOWN_MAX {
                self.by_key.clear();
            }
            self.by_key.push((key.clone(), Class::of(key, nodes)));
            self.by_key.len() - 1
        });
        &self.by_key[at].1
    }

    pub fn forest(&mut self, levels: &[Key], nodes: &[Candidate<'a>]) -> Rc<Forest> {
        if let Some((_, forest)) = self.forests.iter().find(|(known, _)| known == levels) {
            return forest.clone();
        }
        if self.forests.len() >= KNOWN_MAX {
            self.forests.clear();
        }
        let forest = Rc::new(Forest::of(levels, nodes));
        self.forests.push((levels.to_vec(), forest.clone()));
        forest
    }
}

/// Each node has its own, so there is nothing to share.
fn is_unique(key: &Key) -> bool {
    match key {
        Key::NodeId | Key::NodeHostname | Key::NodeIp => true,
        Key::NodeRole
        | Key::MachineRole
        | Key::PlatformOs
        | Key::PlatformArch
        | Key::NodeLabel(_)
        | Key::EngineLabel(_) => false,
    }
}

impl<'a> Class<'a> {
    fn of(key: &Key, nodes: &[Candidate<'a>]) -> Self {
        let mut class = Self { examples: Vec::new(), kind_of: Vec::with_capacity(nodes.len()) };
        // An empty label is not the same as none.
        let mut kinds: BTreeMap<(bool, Cow<'a, str>), usize> = BTreeMap::new();
        for Candidate { node, .. } in nodes {
            let kind = kinds.entry((key.exists(node), key.value(node))).or_insert_with(|| {
                class.examples.push(node);
                class.examples.len() - 1
            });
            class.kind_of.push(*kind);
        }
        class
    }
}

impl Forest {
    /// Nodes without a label are one more branch.
    fn of(levels: &[Key], nodes: &[Candidate<'_>]) -> Self {
        let mut forest = Self { parents: vec![0], leaf_of: Vec::with_capacity(nodes.len()) };
        let mut named: BTreeMap<(usize, Cow<'_, str>), usize> = BTreeMap::new();
        for candidate in nodes {
            let leaf = levels.iter().fold(0, |at, key| {
                *named.entry((at, key.value(candidate.node))).or_insert_with(|| {
                    forest.parents.push(at);
                    forest.parents.len() - 1
                })
            });
            forest.leaf_of.push(leaf);
        }
        forest
    }
}
