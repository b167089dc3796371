//! The handler of `cluster rebalance`. The client repeats its call for each move, so the request needs no stored state.

use cluster_model::{ClusterVersion, NodeId, State, Task};
use cluster_pb::control::v1 as pb;
use cluster_planner::rebalance::{RebalanceRequest, TaskMove, move_in_progress};
use cluster_wire::{ApiError, Code};

use crate::context::ManagerContext;
use crate::leader::rebalancing::start_move;

const MAX_LISTED: usize = 100;

pub async fn rebalance(
    context: &ManagerContext,
    request: pb::RebalanceRequest,
) -> Result<pb::RebalanceResponse, ApiError> {
    if context.rights.is_limited_to_stacks() {
        return Err(ApiError::new(Code::NotPermitted, "rebalancing moves the tasks of all stacks"));
    }
    let view = context.read(false).await?;
    if view.state.version() < ClusterVersion::V0_5 {
        return Err(ApiError::new(Code::NotUnderstood, "not all managers support rebalancing"));
    }
    let (state, index, now_ms, is_dry_run) =
        (view.state, view.applied_index, context.clock.now_ms(), request.dry_run);
    // A service with a moving task is left out of a plan, which would then look complete.
    if is_dry_run && move_in_progress(&state, now_ms).is_some() {
        return Err(ApiError::new(Code::NotNow, "an earlier move has not finished"));
    }
    let since_index = if request.since_index == 0 { index } else { request.since_index };
    let request =
        RebalanceRequest { moves_single_replicas: request.moves_single_replicas, since_index };
    let search = context.background_executor.run(move || {
        let describe =
            |next: &TaskMove| move_to_pb(&state, &next.task, Some(next.to), next.interrupts);
        let (mut next, mut moves) = (None, Vec::new());
        if is_dry_run {
            moves.extend(request.forecast(&state, now_ms, MAX_LISTED).iter().map(describe));
        } else if let Some(new) = move_in_progress(&state, now_ms) {
            let old = new.extras.overlaps_with.and_then(|old| state.task(old)).unwrap_or(new);
            moves.push(move_to_pb(&state, old, new.node, false));
        } else if !request.moves_single_replicas
            || !state.services().any(|service| request.has_failed(&state, service))
        {
            next = request.next_move(&state, now_ms);
            moves.extend(next.iter().map(describe));
        }
        let failed =
            state.services().filter(|service| request.has_failed(&state, service)).take(MAX_LISTED);
        (
            next,
            pb::RebalanceResponse {
                moves,
                failed_services: failed.map(|service| service.spec.name.clone()).collect(),
                index,
            },
        )
    });
    let (next, response) =
        search.await.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    if let Some(next) = next {
        start_move(context, &next).await?;
    }
    Ok(response)
}

fn move_to_pb(state: &State, task: &Task, to: Option<NodeId>, interrupts: bool) -> pb::TaskMove {
    let name = |node: Option<NodeId>| {
        node.and_then(|id| state.node(id)).map(|node| node.name.clone()).unwrap_or_default()
    };
    pb::TaskMove {
        service_name: state
            .service(task.service)
            .map(|service| service.spec.name.clone())
            .unwrap_or_default(),
        slot: task.slot,
        from_node_name: name(task.node),
        to_node_name: name(to),
        interrupts,
    }
}
