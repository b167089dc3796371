//! Fast path that recognizes a service in steady state with one scan of its tasks. This keeps a pass cheap if it covers
//! many services, or a large service in which one task changed.

use cluster_model::service::RolloutState;
use cluster_model::spec::ServiceMode;
use cluster_model::{DesiredState, Node, NodeAvailability, NodeState, Service, State, Task};

use crate::volumes;

/// Returns whether no node is down or drained, so that no task has to leave its node for that reason.
pub(crate) fn are_all_nodes_usable(state: &State) -> bool {
    state.all_nodes_schedulable() || state.nodes().all(is_usable)
}

fn is_usable(node: &Node) -> bool {
    node.state != NodeState::Down && node.spec.availability != NodeAvailability::Drain
}

/// Returns whether a replicated service needs no reconciliation: no rollout is in progress, and each slot has exactly
/// one task. That task must have the current revision, be meant to run and not have ended, and its node must be allowed
/// to keep it and store its data. No planning stage then has work or a timer. Debug builds run the stages anyway to
/// verify that.
pub(crate) fn is_steady(state: &State, service: &Service, all_nodes_usable: bool) -> bool {
    let ServiceMode::Replicated { replicas } = service.mode() else { return false };
    let is_rolling_out =
        service.rollout.as_ref().is_some_and(|r| r.state != RolloutState::Completed);
    if is_rolling_out || service.removed || service.spec.job.schedule.is_some() {
        return false;
    }
    let spec = service.task_spec(service.revision);
    let is_unconstrained = spec.is_some_and(|spec| spec.placement.constraints.is_empty());
    let (mut count, mut last_slot) = (0u32, None);
    let is_task_steady = |task: &Task| {
        let is_only_task = last_slot.replace(task.slot) != Some(task.slot);
        let should_run = task.desired == DesiredState::Running && !task.status.state.is_terminal();
        let is_current = task.revision == service.revision && task.extras.overlaps_with.is_none();
        count += 1;
        if !(is_only_task && should_run && is_current && task.extras.pinned_node.is_none())
            || count > replicas
        {
            return false;
        }
        let Some(node) = task.node.filter(|_| !(all_nodes_usable && is_unconstrained)) else {
            return true;
        };
        let can_keep_task =
            |node: &Node| is_usable(node) && service.task_may_stay_on(task.revision, node);
        state.node(node).is_some_and(can_keep_task)
    };
    if !state.tasks_of_service(service.id).all(is_task_steady) || count != replicas {
        return false;
    }
    // The remaining checks concern volumes. They are closures, so that the many services without volumes never run
    // them.
    let has_unbound_volume =
        || state.tasks_of_service(service.id).any(|task| state.has_unbound_volume(task));
    // A task without a node may be waiting for its data to move.
    let has_unplaced_task = || state.tasks_of_service(service.id).any(|task| task.node.is_none());
    let has_transfer = || {
        let names = spec.into_iter().flat_map(|spec| spec.volumes());
        let mut volumes = names.filter_map(|name| state.volume(name));
        volumes.any(|volume| volume.parts.values().any(|part| part.transfer.is_some()))
    };
    // A part is a node-local instance of a volume. It is closed if no task may start with it.
    let has_closed_part = || {
        let mut tasks = state.tasks_of_service(service.id);
        state.has_had_protection()
            && tasks.any(|task| volumes::closed_part(state, service, task).is_some())
    };
    !(spec.is_some_and(|spec| spec.uses_volumes())
        && (has_transfer() || has_unplaced_task() || has_unbound_volume() || has_closed_part()))
}
