//! Evaluates one task as the scheduler would, without placing it. Explanations use this.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use cluster_model::fit::{IncomingTask, PlacementObstacle, PlacementRequest};
use cluster_model::spec::PlacementStrategy;
use cluster_model::{Node, NodeId, ObservedState, State, Task};

use super::candidate::CandidateNode;
use super::classes::NodeClassCache;
use super::messages::ObstacleTally;
use super::rank::{NodeRanking, NodeScore, utilization_with_task};
use super::spread::BranchShare;
use super::{TaskGroup, node_index};

/// The obstacles and scores of the nodes for one task in the current state, not counting the task itself.
pub(crate) struct PlacementInspection<'a> {
    pub tally: ObstacleTally<'a>,
    pub strategy: PlacementStrategy,
    /// Nodes that are a last resort because tasks of the revision keep failing there.
    pub failing_nodes: Vec<&'a Node>,
    /// The task's current node.
    pub current_node: Option<RankedNode<'a>>,
    /// The best of the other suitable nodes, excluding nodes on which the revision was rejected or keeps failing.
    pub best_other_node: Option<RankedNode<'a>>,
}

/// A node with the values that determine its rank.
pub(crate) struct RankedNode<'a> {
    pub node: &'a Node,
    /// The task count and weight of each spread branch (such as a zone or rack) that contains the node, the outermost
    /// level first.
    pub shares: Vec<BranchShare>,
    pub score: NodeScore,
    pub service_tasks: u32,
    pub tasks: u32,
    /// The node's utilization once it has the task, in millionths.
    pub utilization: u32,
}

impl RankedNode<'_> {
    pub fn compare(&self, other: &Self) -> Ordering {
        self.shares.cmp(&other.shares).then(self.score.cmp(&other.score))
    }
}

pub(crate) fn inspect<'a>(
    state: &'a State,
    task: &'a Task,
    now_ms: u64,
) -> Option<PlacementInspection<'a>> {
    inspect_with(state, task, &[], &[], now_ms)
}

/// Like [`inspect`], with capacity reserved for the `incoming` tasks, and with the nodes in `last_resort` ranked last.
pub(crate) fn inspect_with<'a>(
    state: &'a State,
    task: &'a Task,
    incoming: &[(NodeId, IncomingTask<'a>)],
    last_resort: &[NodeId],
    now_ms: u64,
) -> Option<PlacementInspection<'a>> {
    let owner = state.service(task.service)?;
    let spec = owner.placement_spec(task.revision)?;
    let group = TaskGroup {
        service: task.service,
        revision: task.revision,
        priority: owner.spec.priority,
        spec,
        tasks: vec![task],
        excluded_task: Some(task.id),
    };
    let mut nodes: Vec<CandidateNode<'a>> =
        state.nodes_with_usage().map(|(node, usage)| CandidateNode::new(node, usage)).collect();
    for (node, incoming) in incoming {
        if let Some(index) = node_index(&nodes, *node) {
            nodes[index].reserve(*incoming);
        }
    }
    let current = task.node.and_then(|node| node_index(&nodes, node));
    if let Some(candidate) = current.and_then(|index| nodes.get_mut(index)) {
        candidate.remove_task(spec);
    }
    let ranking = NodeRanking::new(state, &group, &nodes, &mut NodeClassCache::default(), now_ms);
    let tally = ObstacleTally::new(state, group.request(task), &nodes);
    let ranked_node = |index: usize| RankedNode {
        node: nodes[index].node,
        shares: ranking.shares(index),
        score: ranking.score(index, &nodes[index]),
        service_tasks: ranking.service_tasks(index),
        tasks: nodes[index].task_count,
        utilization: utilization_with_task(&nodes[index], spec),
    };
    // Nodes that rejected the revision, for example for lack of the image, must not be suggested.
    let rejected = state.tasks_of_service(task.service).filter(|other| {
        other.revision == task.revision && other.status.state == ObservedState::Rejected
    });
    let rejected: BTreeSet<NodeId> = rejected.filter_map(|other| other.node).collect();
    let is_avoided =
        |node: &Node| rejected.contains(&node.id) || ranking.failing_nodes.contains(&node.id);
    let best_other_node = tally
        .suitable_nodes
        .iter()
        .filter_map(|node| node_index(&nodes, node.id))
        .filter(|index| Some(*index) != current && !is_avoided(nodes[*index].node))
        .map(ranked_node)
        .min_by(|first, other| {
            let is_last_resort = |ranked: &RankedNode<'_>| last_resort.contains(&ranked.node.id);
            is_last_resort(first).cmp(&is_last_resort(other)).then_with(|| first.compare(other))
        });
    let failing_nodes = ranking.failing_nodes.iter().filter_map(|node| state.node(*node)).collect();
    let strategy = ranking.strategy();
    Some(PlacementInspection {
        strategy,
        failing_nodes,
        current_node: current.map(ranked_node),
        best_other_node,
        tally,
    })
}

/// Describes the obstacle that keeps a task off its destination node, given the other `incoming` tasks, or returns
/// `None` if it fits. Missing data and a missing network owner are no obstacles, because they can move there too.
pub(crate) fn describe_misfit(
    state: &State,
    node: &Node,
    request: PlacementRequest<'_>,
    incoming: &[IncomingTask<'_>],
) -> Option<String> {
    let mut candidate = CandidateNode::new(node, state.node_usage(node.id));
    incoming.iter().for_each(|task| candidate.reserve(*task));
    let tally = ObstacleTally::new(state, request, std::slice::from_ref(&candidate));
    let is_temporary = |kind: &PlacementObstacle| {
        matches!(kind, PlacementObstacle::VolumeMoving | PlacementObstacle::NoNetworkOwner)
    };
    let obstacle =
        tally.nodes_by_obstacle.keys().copied().find(|obstacle| !is_temporary(obstacle))?;
    Some(tally.describe_single(obstacle))
}

/// Counts the failed tasks of the same revision in the retained history of the task's slot.
pub(crate) fn count_slot_failures(state: &State, task: &Task) -> usize {
    state
        .tasks_of_slot(task.service, task.slot)
        .filter(|other| other.revision == task.revision)
        .filter(|other| {
            matches!(other.status.state, ObservedState::Failed | ObservedState::Rejected)
        })
        .count()
}
