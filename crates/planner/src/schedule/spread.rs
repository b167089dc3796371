//! Topology spreading: a tree with one level for each spread label, whose leaves are heaps of nodes. A *branch* is the
//! set of nodes with one value of a label, such as one zone.
//!
//! Each branch has a share of the tasks that is proportional to its weight, the CPU capacity of its usable nodes. Nodes
//! without the label form one additional branch.
//!
//! The next task goes to the branch that is furthest below its share. Among the branches with capacity, that is the
//! branch with the smallest `(2 × tasks + 1) / weight` (the Sainte-Laguë method, which yields rounded shares). Tasks
//! are placed one at a time, so a share never shrinks because the service grew, new tasks rebalance an uneven service
//! as far as they can, and a full branch is skipped.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeSet, BinaryHeap};
use std::rc::Rc;

use cluster_model::fit::PlacementObstacle;

use super::candidate::CandidateNode;
use super::classes::SpreadTopology;
use super::rank::NodeScore;

/// The tree of spread branches. The root is branch 0.
pub(super) struct SpreadTree {
    branches: Vec<SpreadBranch>,
    /// `None` if the root is the only branch.
    topology: Option<Rc<SpreadTopology>>,
}

struct SpreadBranch {
    parent: usize,
    share: BranchShare,
    /// The branch's nodes that have capacity, best first.
    heap: BinaryHeap<Reverse<NodeScore>>,
    /// The child branches that may have capacity, starting with the one that is furthest below its share.
    children: BTreeSet<(BranchShare, usize)>,
}

/// A branch's number of tasks relative to its weight.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BranchShare {
    pub tasks: u32,
    pub weight: u64,
}

impl BranchShare {
    fn add(&mut self, more: BranchShare) {
        self.tasks += more.tasks;
        self.weight = self.weight.saturating_add(more.weight);
    }
}

impl Ord for BranchShare {
    fn cmp(&self, other: &Self) -> Ordering {
        let cross_product = |left: &BranchShare, right: &BranchShare| {
            (2 * u128::from(left.tasks) + 1) * u128::from(right.weight)
        };
        cross_product(self, other).cmp(&cross_product(other, self))
    }
}

impl PartialOrd for BranchShare {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for BranchShare {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for BranchShare {}

/// The decision about the best remaining node for one task.
pub(super) enum NodeChoice {
    Accept,
    /// Accept the node only if no other node has an equal score.
    Fallback,
    /// Skip the node for this task.
    Skip,
    /// Exclude the node for all tasks of the group.
    Exclude,
}

impl SpreadTree {
    /// Creates a tree with a single leaf that contains all nodes.
    pub fn flat(heap: BinaryHeap<Reverse<NodeScore>>) -> Self {
        Self { branches: vec![SpreadBranch { heap, ..SpreadBranch::new(0) }], topology: None }
    }

    /// Builds the tree. Nodes that do not meet the constraints, are down or are drained count in no branch, because
    /// their tasks are going to move.
    pub fn new(
        topology: Rc<SpreadTopology>,
        nodes: &[CandidateNode<'_>],
        scores: Vec<NodeScore>,
        service_tasks: &[u32],
        meets_constraints: &[bool],
    ) -> Self {
        let mut branches: Vec<SpreadBranch> =
            topology.parents.iter().copied().map(SpreadBranch::new).collect();
        let weigh_by_cpu = nodes
            .iter()
            .zip(meets_constraints)
            .filter(|(candidate, is_match)| candidate.state_obstacle.is_none() && **is_match)
            .all(|(candidate, _)| candidate.capacity.cpu_nanos > 0);
        let entries =
            nodes.iter().zip(service_tasks).zip(&topology.leaf_of_node).zip(meets_constraints);
        for (((candidate, tasks), leaf), _) in entries.filter(|(_, is_match)| **is_match) {
            let weight = match candidate.state_obstacle {
                None if weigh_by_cpu => candidate.capacity.cpu_nanos,
                None => 1,
                Some(_) => 0,
            };
            let is_unavailable = matches!(
                candidate.state_obstacle,
                Some(
                    PlacementObstacle::Down
                        | PlacementObstacle::Drained
                        | PlacementObstacle::Unknown
                )
            );
            branches[*leaf]
                .share
                .add(BranchShare { tasks: if is_unavailable { 0 } else { *tasks }, weight });
        }
        // Add each branch's share to its parent. Parents have lower indexes than their children.
        for index in (1..branches.len()).rev() {
            let SpreadBranch { parent, share, .. } = branches[index];
            branches[parent].share.add(share);
        }
        let mut tree = Self { branches, topology: Some(topology) };
        for score in scores {
            tree.push(score);
        }
        tree
    }

    /// Adds a node that has capacity.
    pub fn push(&mut self, score: NodeScore) {
        let mut index = self.leaf(score.index());
        self.branches[index].heap.push(Reverse(score));
        while index != 0 {
            let SpreadBranch { parent, share, .. } = self.branches[index];
            if !self.branches[parent].children.insert((share, index)) {
                return;
            }
            index = parent;
        }
    }

    fn leaf(&self, node_index: usize) -> usize {
        self.topology.as_ref().map_or(0, |topology| topology.leaf_of_node[node_index])
    }

    /// Removes and returns the best node that `decide` accepts.
    pub fn pop_best(&mut self, decide: &mut dyn FnMut(usize) -> NodeChoice) -> Option<NodeScore> {
        self.pop_best_below(0, decide)
    }

    fn pop_best_below(
        &mut self,
        index: usize,
        decide: &mut dyn FnMut(usize) -> NodeChoice,
    ) -> Option<NodeScore> {
        if self.branches[index].children.is_empty() {
            return pop_best_from_heap(&mut self.branches[index].heap, decide);
        }
        let mut children = std::mem::take(&mut self.branches[index].children);
        let mut found = None;
        let mut empty = Vec::new();
        for entry in &children {
            found = self.pop_best_below(entry.1, decide);
            if found.is_some() {
                break;
            }
            if self.branches[entry.1].is_empty() {
                empty.push(*entry);
            }
        }
        for entry in empty {
            children.remove(&entry);
        }
        self.branches[index].children = children;
        found
    }

    /// Counts a new task in all branches that contain the node.
    pub fn count_task(&mut self, node_index: usize) {
        let mut index = self.leaf(node_index);
        while index != 0 {
            let SpreadBranch { parent, share, .. } = self.branches[index];
            self.branches[parent].children.remove(&(share, index));
            let branch = &mut self.branches[index];
            branch.share.tasks += 1;
            let entry = (branch.share, index);
            if !branch.is_empty() {
                self.branches[parent].children.insert(entry);
            }
            index = parent;
        }
    }

    /// Returns the shares of a node's branches, the outermost first.
    pub fn shares(&self, node_index: usize) -> Vec<BranchShare> {
        let mut index = self.leaf(node_index);
        let mut shares = Vec::new();
        while index != 0 {
            shares.push(self.branches[index].share);
            index = self.branches[index].parent;
        }
        shares.reverse();
        shares
    }
}

impl SpreadBranch {
    fn new(parent: usize) -> Self {
        let (share, children) = (BranchShare::default(), BTreeSet::new());
        Self { parent, share, heap: BinaryHeap::new(), children }
    }

    fn is_empty(&self) -> bool {
        self.heap.is_empty() && self.children.is_empty()
    }
}

fn pop_best_from_heap(
    heap: &mut BinaryHeap<Reverse<NodeScore>>,
    decide: &mut dyn FnMut(usize) -> NodeChoice,
) -> Option<NodeScore> {
    let mut skipped = Vec::new();
    let best_first = std::iter::from_fn(|| heap.pop().map(|Reverse(score)| (score, score.index())));
    let found = choose_first_accepted(best_first, &mut skipped, decide);
    heap.extend(skipped.into_iter().map(|(score, _)| Reverse(score)));
    found.map(|(score, _)| score)
}

/// Returns the first accepted item. A fallback is returned only if no item with an equal score is accepted. Items that
/// were visited and remain usable for other tasks are added to `skipped`.
pub(super) fn choose_first_accepted<T: Copy>(
    best_first: impl Iterator<Item = (NodeScore, T)>,
    skipped: &mut Vec<(NodeScore, T)>,
    mut decide: impl FnMut(T) -> NodeChoice,
) -> Option<(NodeScore, T)> {
    let mut fallback: Option<(NodeScore, T)> = None;
    for (score, item) in best_first {
        if fallback.is_some_and(|(first, _)| !score.ties_with(first)) {
            skipped.push((score, item));
            break;
        }
        match decide(item) {
            NodeChoice::Accept => {
                skipped.extend(fallback);
                return Some((score, item));
            }
            NodeChoice::Fallback if fallback.is_none() => fallback = Some((score, item)),
            NodeChoice::Fallback | NodeChoice::Skip => skipped.push((score, item)),
            NodeChoice::Exclude => {}
        }
    }
    fallback
}
