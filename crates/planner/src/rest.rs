//! Services at rest: seen in one walk over their tasks, so that a pass over many of them, or over one
//! with many tasks of which one changed, costs little.

use cluster_model::service::RolloutState;
use cluster_model::spec::Mode;
use cluster_model::{Availability, Desired, Node, NodeState, Service, State, Task};

use crate::volumes;

/// No node is silent or drained, so nothing has to leave any.
pub(crate) fn is_calm(state: &State) -> bool {
    state.all_nodes_take_tasks() || state.nodes().all(is_good)
}

fn is_good(node: &Node) -> bool {
    node.state != NodeState::Down && node.spec.availability != Availability::Drain
}

/// Each slot of a replicated service holds one task and nothing else, of the present revision, wanted
/// and not over, on a node where it may stay and has its data; and no rollout is under way. No stage has anything to
/// do or to wait for then; debug builds run them all the same, and check.
pub(crate) fn is_at_rest(state: &State, service: &Service, calm: bool) -> bool {
    let Mode::Replicated { replicas } = service.mode() else { return false };
    let rolling = service.rollout.as_ref().is_some_and(|r| r.state != RolloutState::Completed);
    if rolling || service.removed || service.spec.job.schedule.is_some() {
        return false;
    }
    let spec = service.task_spec(service.revision);
    let anywhere = spec.is_some_and(|spec| spec.placement.constraints.is_empty());
    let (mut count, mut last_slot) = (0u32, None);
    let rests = |task: &Task| {
        let alone = last_slot.replace(task.slot) != Some(task.slot);
        let wanted = task.desired == Desired::Running && !task.status.state.is_terminal();
        let plain = task.revision == service.revision && task.extras.beside.is_none();
        count += 1;
        if !(alone && wanted && plain && task.extras.target.is_none()) || count > replicas {
            return false;
        }
        let Some(node) = task.node.filter(|_| !(calm && anywhere)) else { return true };
        let stays = |node: &Node| is_good(node) && service.may_stay(task.revision, node);
        state.node(node).is_some_and(stays)
    };
    if !state.tasks_of_service(service.id).all(rests) || count != replicas {
        return false;
    }
    // Mostly there are no volumes, and then tasks are not asked one by one.
    let unbound = || state.tasks_of_service(service.id).any(|task| state.has_unbound_volume(task));
    // What waits for a node may wait for its data to get to one.
    let waits = || state.tasks_of_service(service.id).any(|task| task.node.is_none());
    let moves = || {
        let names = spec.into_iter().flat_map(|spec| spec.volumes());
        let mut volumes = names.filter_map(|name| state.volume(name));
        volumes.any(|volume| volume.parts.values().any(|part| part.transfer.is_some()))
    };
    let closed = || {
        let mut tasks = state.tasks_of_service(service.id);
        state.has_had_protection()
            && tasks.any(|task| volumes::closed(state, service, task).is_some())
    };
    !(spec.is_some_and(|spec| spec.uses_volumes()) && (moves() || waits() || unbound() || closed()))
}
