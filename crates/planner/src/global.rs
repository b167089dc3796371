//! Global services, which have one slot for each eligible node.
//!
//! A node gets a slot when it is ready, active and meets the constraints of the service's current revision. It loses
//! its task when it is drained or removed or no longer meets the constraints, and that task is not replaced elsewhere.
//! A node that is paused or unreachable keeps its task and gets no new one. A slot's tasks are pinned to its node,
//! their *target*; `apply` refuses a second slot for the same node.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::spec::ServiceMode;
use cluster_model::task::RescheduleCause;
use cluster_model::{
    DesiredState, JobOutcome, NewTask, Node, NodeAvailability, NodeId, NodeState, Service, Task,
    TaskReason,
};

use crate::slots::{ServicePlanInput, Slot, StageSteps};

/// The relation of a node to a global service.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NodeEligibility {
    /// The node should have a task.
    Eligible,
    /// The node keeps its task but gets no new one, for example because it is paused.
    KeepOnly,
    /// The node keeps its task until the task is declared lost.
    Unreachable,
    Ineligible(RescheduleCause),
}

pub(crate) fn plan(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    let no_node_matches = !view.state.nodes().any(|node| meets_constraints(view, node));
    for slot in view.slots.iter() {
        if !retire_slot(view, &slot, no_node_matches, steps) {
            return;
        }
    }
    if accepts_new_nodes(view) {
        create_missing_tasks(view, steps);
    }
}

/// Returns the number of eligible nodes that have no task.
pub(crate) fn count_vacant_nodes(view: &ServicePlanInput<'_>) -> usize {
    let slots = slots_by_node(view);
    eligible_nodes(view)
        .filter(|node| !slots.get(&node.id).is_some_and(|slot| is_satisfied(view, slot)))
        .count()
}

fn eligible_nodes<'a>(view: &ServicePlanInput<'a>) -> impl Iterator<Item = &'a Node> {
    view.state.nodes().filter(|node| eligibility(view, Some(node)) == NodeEligibility::Eligible)
}

fn slots_by_node<'a>(view: &ServicePlanInput<'a>) -> BTreeMap<NodeId, Slot<'a>> {
    view.slots.iter().filter_map(|slot| Some((target_node(&slot)?, slot))).collect()
}

/// Returns whether the slot is occupied or has completed, so that its node needs no new task.
fn is_satisfied<'a>(view: &ServicePlanInput<'a>, slot: &Slot<'a>) -> bool {
    view.is_occupied(slot) || view.completed_task(slot).is_some()
}

/// Returns whether the slot's node currently accepts no new task, so that its task must not be replaced. The slot is
/// reconsidered when the node is active and ready.
pub(crate) fn is_node_unavailable(view: &ServicePlanInput<'_>, slot: &Slot<'_>) -> bool {
    target_node(slot).is_some_and(|id| {
        let node = view.state.node(id);
        matches!(eligibility(view, node), NodeEligibility::KeepOnly | NodeEligibility::Unreachable)
    })
}

/// Returns whether the slot's node is still in the cluster. The history of such a slot is kept.
pub(crate) fn has_known_node(view: &ServicePlanInput<'_>, slot: &Slot<'_>) -> bool {
    target_node(slot).is_some_and(|id| view.state.node(id).is_some())
}

/// Returns the node to which a slot belongs.
fn target_node(slot: &Slot<'_>) -> Option<NodeId> {
    slot.tasks().find_map(|task| task.extras.pinned_node)
}

fn eligibility(view: &ServicePlanInput<'_>, node: Option<&Node>) -> NodeEligibility {
    let Some(node) = node else { return NodeEligibility::Ineligible(RescheduleCause::NodeRemoved) };
    let is_match = meets_constraints(view, node);
    // A task stays if only the role of its host changed. If a user changes the role constraint, a rollout starts, and
    // then the task must go.
    let is_rolling = view.service.rollout.as_ref().is_some_and(|rollout| !rollout.state.is_over());
    let may_keep = || !is_rolling && view.service.spec.task.placement.allows_existing_task(node);
    match (node.spec.availability, node.state) {
        (NodeAvailability::Drain, _) if !stays_until_reboot(view.service, node) => {
            NodeEligibility::Ineligible(RescheduleCause::NodeDrained)
        }
        // A node in the state `Unknown` has not sent its description yet.
        (_, NodeState::Unknown) => NodeEligibility::Unreachable,
        _ if !is_match && !may_keep() => {
            NodeEligibility::Ineligible(RescheduleCause::ConstraintsNotMet)
        }
        (_, NodeState::Down) => NodeEligibility::Unreachable,
        _ if !is_match => NodeEligibility::KeepOnly,
        (NodeAvailability::Pause | NodeAvailability::Drain, NodeState::Ready) => {
            NodeEligibility::KeepOnly
        }
        (NodeAvailability::Active, NodeState::Ready) => NodeEligibility::Eligible,
    }
}

/// Whether a drain with `keeps_volumes` leaves the service's task on the node. Clients reach a task on the host's own ports
/// until their cached DNS records have expired.
pub(crate) fn stays_until_reboot(service: &Service, node: &Node) -> bool {
    let task = &service.spec.task;
    node.spec.drain.keeps_volumes
        && (!task.host_ports.is_empty() || task.container.options.uses_host_network())
}

/// Returns whether the node meets the constraints of the service's current revision.
fn meets_constraints(view: &ServicePlanInput<'_>, node: &Node) -> bool {
    view.service
        .task_spec(view.service.revision)
        .is_some_and(|spec| spec.placement.allows_node(node))
}

/// Stops the slot's tasks if its node may not keep them. Returns false if the stage's quota is used up. If no node at
/// all meets the constraints, as after a typo, no task is stopped here: the rollout detects the mistake within its own
/// limits.
fn retire_slot(
    view: &ServicePlanInput<'_>,
    slot: &Slot<'_>,
    no_node_matches: bool,
    steps: &mut StageSteps,
) -> bool {
    let node = target_node(slot).and_then(|id| view.state.node(id));
    // A task that the rollout created with the new constraints has no node, and keeps waiting for one that matches.
    let stays = |task: &Task| {
        task.node.is_none()
            || node.is_some_and(|node| view.service.task_may_stay_on(task.revision, node))
    };
    let (desired, cause) = match eligibility(view, node) {
        NodeEligibility::Ineligible(RescheduleCause::ConstraintsNotMet)
            if no_node_matches && slot.active_task().is_some_and(stays) =>
        {
            return true;
        }
        NodeEligibility::Eligible | NodeEligibility::KeepOnly => return true,
        NodeEligibility::Unreachable => (DesiredState::Shutdown, RescheduleCause::NodeDown),
        NodeEligibility::Ineligible(cause) => (DesiredState::Remove, cause),
    };
    // A completed task is kept as long as its node exists, so that the job does not run on that node again.
    let completed_id = view
        .completed_task(slot)
        .filter(|_| cause != RescheduleCause::NodeRemoved)
        .map(|task| task.id);
    let mut leaving = slot
        .tasks()
        .filter(|task| Some(task.id) != completed_id)
        .filter(|task| match desired {
            DesiredState::Remove => task.desired != DesiredState::Remove,
            // On an unreachable node, only tasks that are lost or never started are stopped. Tasks that may still run
            // there are kept.
            _ => task.should_run() && !task.holds_resources(),
        })
        .peekable();
    if leaving.peek().is_none() {
        return true;
    }
    if !steps.take_quota() {
        return false;
    }
    for task in leaving {
        steps.set_desired(task, desired, TaskReason::Reschedule(cause));
    }
    true
}

/// Returns whether the service still starts tasks on new nodes. A failed job does not. A successful job runs on each
/// node that joins, unless a schedule launched it: then the next launch covers that node.
fn accepts_new_nodes(view: &ServicePlanInput<'_>) -> bool {
    match view.service.spec.mode {
        ServiceMode::Global => true,
        ServiceMode::GlobalJob => match view.service.run.outcome {
            JobOutcome::Unfinished => true,
            JobOutcome::Succeeded => view.service.parent.is_none(),
            JobOutcome::Failed | JobOutcome::TimedOut => false,
        },
        ServiceMode::Replicated { .. } | ServiceMode::ReplicatedJob { .. } => false,
    }
}

/// Creates a task for each eligible node that has none. A slot keeps its number while any of its tasks is in the state;
/// new slots get the lowest free numbers.
fn create_missing_tasks(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    let slots = slots_by_node(view);
    let taken: BTreeSet<u32> = view.slots.iter().map(|slot| slot.number()).collect();
    let mut free = (1u32..).filter(|number| !taken.contains(number));
    for node in eligible_nodes(view) {
        let slot = slots.get(&node.id);
        if slot.is_some_and(|slot| is_satisfied(view, slot)) {
            continue;
        }
        let Some(number) = slot.map(Slot::number).or_else(|| free.next()) else { return };
        if !steps.take_quota() {
            return;
        }
        let reason = match slot.and_then(Slot::newest_task) {
            // The restart attempts were exhausted under an older revision; the current revision gets new attempts.
            Some(last) if last.reason == TaskReason::Exhausted => TaskReason::Update,
            _ => TaskReason::ScaleUp,
        };
        let alive = slot.is_some_and(|slot| slot.has_alive_task(None));
        let desired = if alive { DesiredState::Ready } else { DesiredState::Running };
        let task = NewTask { desired, target: Some(node.id), ..NewTask::new(number, reason) };
        steps.create_task(view.service.revision, task);
    }
}
