//! Ranks the nodes that can accept a task.
//!
//! The criteria are, in order: spread levels, affinities, and the strategy. Spread prefers the fewest tasks of the
//! service, then the fewest tasks overall. Bin-pack prefers the highest utilization after the placement (the larger of
//! the CPU and memory shares), then the most tasks. Ties go to the lower node id, which is the order of the candidates.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::spec::{AffinityTarget, Placement, PlacementStrategy, Resources};
use cluster_model::{NodeId, ServiceId, State, TaskId, TaskSpec, fit};

use super::TaskGroup;
use super::candidate::CandidateNode;
use super::classes::NodeClassCache;
use super::history::NodeFailureCounts;
use super::spread::{BranchShare, NodeChoice, SpreadTree};

/// Shares are counted in parts per million.
const PPM: u128 = 1_000_000;

/// The score of a node for one task. Smaller is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeScore {
    /// The negated sum of the weights of the affinities that the node satisfies.
    pub affinity: i32,
    /// The strategy's first criterion: the node's tasks of the service (spread), or its inverted utilization
    /// (bin-pack).
    pub primary: u32,
    /// The strategy's second criterion: the node's total number of tasks, inverted for bin-pack.
    pub secondary: u32,
    index: u32,
}

impl NodeScore {
    /// Returns the score under the spread strategy without affinities, for callers that do not need the node's index.
    pub fn spread(service_tasks: u32, tasks: u32) -> Self {
        NodeScore { affinity: 0, primary: service_tasks, secondary: tasks, index: 0 }
    }

    pub fn index(self) -> usize {
        self.index as usize
    }

    /// Returns whether the scores differ only in the node's index.
    pub fn ties_with(self, other: NodeScore) -> bool {
        (self.affinity, self.primary, self.secondary)
            == (other.affinity, other.primary, other.secondary)
    }
}

/// The nodes that can take a group's tasks, best first.
pub(super) struct NodeRanking<'a> {
    spec: &'a TaskSpec,
    strategy: PlacementStrategy,
    service_tasks: Vec<u32>,
    /// The affinity score of each candidate. Empty if the service has no affinities.
    affinity_scores: Vec<i32>,
    /// The weight of the service's affinity to itself, which applies once a node gets its first task of the service.
    self_affinity: i32,
    tree: SpreadTree,
    /// Indexes of the nodes that were excluded for the whole group.
    excluded_nodes: Vec<usize>,
    /// Nodes that are a last resort because the revision keeps failing there.
    pub failing_nodes: Vec<NodeId>,
    /// The service has tasks that have ended or are stopping.
    pub has_ended_tasks: bool,
}

impl<'a> NodeRanking<'a> {
    pub fn new(
        state: &State,
        group: &TaskGroup<'a>,
        nodes: &[CandidateNode<'a>],
        classes: &mut NodeClassCache<'a>,
        now_ms: u64,
    ) -> Self {
        let spec = group.spec;
        let mut service_tasks = vec![0u32; nodes.len()];
        let ServiceHistory { failing_nodes, has_ended_tasks } =
            scan_siblings(state, group, now_ms, |node| {
                if let Some(index) = node_index(nodes, node) {
                    service_tasks[index] += 1;
                }
            });
        let (affinity_scores, self_affinity) = score_affinities(state, group.service, spec, nodes);
        let mut ranking = Self {
            spec,
            strategy: strategy(state, spec),
            service_tasks,
            affinity_scores,
            self_affinity,
            tree: SpreadTree::flat([].into()),
            excluded_nodes: Vec::new(),
            failing_nodes,
            has_ended_tasks,
        };
        let Placement { constraints, spread_over: levels, .. } = &spec.placement;
        let mut eligible = classes.match_constraints(constraints, nodes);
        if spec.min_worker_version() > ClusterVersion::V0_1
            || state.uses_encrypted_network(spec)
            || state.uses_volume_objects(spec)
        {
            for (is_eligible, candidate) in eligible.iter_mut().zip(nodes) {
                *is_eligible =
                    *is_eligible && fit::capability_obstacle(state, candidate.node, spec).is_none();
            }
        }
        let feasible =
            nodes.iter().enumerate().zip(&eligible).filter_map(|((index, node), is_eligible)| {
                let fits = *is_eligible
                    && node.state_obstacle.is_none()
                    && node.resource_obstacle(spec).is_none();
                fits.then(|| ranking.score(index, node))
            });
        ranking.tree = if levels.is_empty() {
            SpreadTree::flat(feasible.map(Reverse).collect())
        } else {
            let topology = classes.topology(levels, nodes);
            SpreadTree::new(topology, nodes, feasible.collect(), &ranking.service_tasks, &eligible)
        };
        ranking
    }

    /// Returns a node's score, which does not include its spread branches.
    #[inline]
    pub fn score(&self, index: usize, candidate: &CandidateNode<'_>) -> NodeScore {
        let (primary, secondary) = match self.strategy {
            PlacementStrategy::Spread => (self.service_tasks[index], candidate.task_count),
            PlacementStrategy::BinPack => (
                u32::MAX - utilization_with_task(candidate, self.spec),
                u32::MAX - candidate.task_count,
            ),
        };
        let affinity = self.affinity_scores.get(index).copied().unwrap_or(0);
        NodeScore { affinity, primary, secondary, index: u32::try_from(index).unwrap_or(u32::MAX) }
    }

    /// Removes and returns the best node that `decide` accepts.
    pub fn pop_best(&mut self, decide: &mut dyn FnMut(usize) -> NodeChoice) -> Option<NodeScore> {
        let excluded = &mut self.excluded_nodes;
        self.tree.pop_best(&mut |index| {
            let verdict = decide(index);
            if matches!(verdict, NodeChoice::Exclude) {
                excluded.push(index);
            }
            verdict
        })
    }

    /// Updates the ranking after a task of the group was added to `candidate`.
    pub fn record_placement(&mut self, index: usize, candidate: &CandidateNode<'_>) {
        self.service_tasks[index] += 1;
        if self.service_tasks[index] == 1
            && let Some(affinity) = self.affinity_scores.get_mut(index)
        {
            *affinity -= self.self_affinity;
        }
        self.tree.count_task(index);
        if candidate.resource_obstacle(self.spec).is_none() {
            self.tree.push(self.score(index, candidate));
        }
    }

    /// Puts an excluded node back, because it may fit one particular task.
    pub fn restore(&mut self, index: usize, candidate: &CandidateNode<'_>) {
        if let Some(position) = self.excluded_nodes.iter().position(|excluded| *excluded == index) {
            self.excluded_nodes.swap_remove(position);
            self.tree.push(self.score(index, candidate));
        }
    }

    pub fn strategy(&self) -> PlacementStrategy {
        self.strategy
    }

    /// Returns the shares of a node's branches, the outermost first.
    pub fn shares(&self, index: usize) -> Vec<BranchShare> {
        self.tree.shares(index)
    }

    pub fn service_tasks(&self, index: usize) -> u32 {
        self.service_tasks[index]
    }
}

pub(super) fn strategy(state: &State, spec: &TaskSpec) -> PlacementStrategy {
    let cluster =
        || state.cluster().map_or(PlacementStrategy::default(), |cluster| cluster.strategy);
    spec.placement.strategy.unwrap_or_else(cluster)
}

/// A summary of a service's ended tasks.
pub(super) struct ServiceHistory {
    /// Nodes that are a last resort because the revision keeps failing there.
    pub failing_nodes: Vec<NodeId>,
    /// The service has tasks that have ended or are stopping.
    pub has_ended_tasks: bool,
}

/// Scans the tasks of a group's service. Calls `on_node` with the node of each active task, except the tasks that the
/// group's tasks replace.
pub(super) fn scan_siblings(
    state: &State,
    group: &TaskGroup<'_>,
    now_ms: u64,
    mut on_node: impl FnMut(NodeId),
) -> ServiceHistory {
    let mut failures = NodeFailureCounts::default();
    let mut has_ended_tasks = false;
    let replaced: BTreeSet<TaskId> =
        group.tasks.iter().filter_map(|task| task.extras.overlaps_with).collect();
    for task in state.tasks_of_service(group.service) {
        if Some(task.id) == group.excluded_task {
            continue;
        }
        if !task.fills_slot() {
            has_ended_tasks = true;
            failures.record(task, group.revision, now_ms);
        } else if let Some(node) = task.node.filter(|_| !replaced.contains(&task.id)) {
            on_node(node);
        }
    }
    ServiceHistory { failing_nodes: failures.into_failing_nodes(), has_ended_tasks }
}

/// Returns the index of a node among the candidates, which are sorted by id.
pub(super) fn node_index(nodes: &[CandidateNode<'_>], node: NodeId) -> Option<usize> {
    nodes.binary_search_by_key(&node, |candidate| candidate.node.id).ok()
}

/// Returns the affinity score of each node, and the weight of the service's affinity to itself.
fn score_affinities(
    state: &State,
    service: ServiceId,
    spec: &TaskSpec,
    nodes: &[CandidateNode<'_>],
) -> (Vec<i32>, i32) {
    let affinities = &spec.placement.affinities;
    if affinities.is_empty() {
        return (Vec::new(), 0);
    }
    let mut scores = vec![0i32; nodes.len()];
    let mut self_weight = 0;
    for affinity in affinities {
        let weight = i32::from(affinity.weight);
        match &affinity.target {
            AffinityTarget::Node(condition) => {
                for (score, candidate) in scores.iter_mut().zip(nodes) {
                    *score -= if condition.matches_node(candidate.node) { weight } else { 0 };
                }
            }
            AffinityTarget::Service(name) => {
                let Some(other) = state.service_named(name) else { continue };
                if other == service {
                    self_weight += weight;
                }
                let mut runs_service = vec![false; nodes.len()];
                for task in state.tasks_of_service(other).filter(|task| task.fills_slot()) {
                    if let Some(index) = task.node.and_then(|node| node_index(nodes, node)) {
                        runs_service[index] = true;
                    }
                }
                for (score, runs_service) in scores.iter_mut().zip(runs_service) {
                    *score -= if runs_service { weight } else { 0 };
                }
            }
        }
    }
    (scores, self_weight)
}

/// Returns the larger of a node's reserved shares of CPU and memory once it has the task, in millionths.
pub(super) fn utilization_with_task(candidate: &CandidateNode<'_>, spec: &TaskSpec) -> u32 {
    let Resources { cpu_nanos, memory_bytes } = candidate.capacity;
    let share = |used: u64, requested: u64, capacity: u64| {
        let reserved = u128::from(used) + u128::from(requested);
        reserved * PPM / u128::from(capacity.max(1))
    };
    let requested = spec.reservations;
    let cpu = share(candidate.used.cpu_nanos, requested.cpu_nanos, cpu_nanos);
    let memory = share(candidate.used.memory_bytes, requested.memory_bytes, memory_bytes);
    u32::try_from(cpu.max(memory).min(PPM)).unwrap_or(u32::MAX)
}
