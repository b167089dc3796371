//! Handlers for service changes that wait for other services. The `service` module queues them, and the planner applies
//! them.

use cluster_model::command::ServiceChange;
use cluster_model::{ApplyReply, Command, ServiceId, State};
use cluster_pb::control::v1 as pb;
use cluster_planner::queue::pending_dependencies;
use cluster_wire::queue::queued_change_to_pb;
use cluster_wire::{ApiError, Code};

use crate::context::ManagerContext;

pub async fn list_queued_changes(
    context: &ManagerContext,
    request: pb::ListQueuedChangesRequest,
) -> Result<pb::ListQueuedChangesResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let state = &view.state;
    let changes = state
        .queue()
        .filter(|queued| context.rights.covers_labels(&queued.change.spec().labels))
        .map(|queued| queued_change_to_pb(queued, pending_dependencies(state, queued)));
    Ok(pb::ListQueuedChangesResponse { changes: changes.collect(), index: view.applied_index })
}

pub async fn withdraw_queued_changes(
    context: &ManagerContext,
    request: pb::WithdrawQueuedChangesRequest,
) -> Result<pb::WithdrawQueuedChangesResponse, ApiError> {
    // Changes that are not in the queue are filtered out, so the queue's size bounds the command's size.
    let state = context.read(false).await?.state;
    let is_queued = |(name, _): &(String, u64)| state.queued_change(name).is_some();
    let changes: Vec<_> = request.changes.into_iter().filter(is_queued).collect();
    drop(state);
    if changes.is_empty() {
        return Ok(pb::WithdrawQueuedChangesResponse { withdrawn: 0 });
    }
    let withdrawn = match context.propose(Command::WithdrawChanges { changes }).await? {
        (_, ApplyReply::Counted { taken, .. }) => taken,
        _ => 0,
    };
    tracing::info!(count = withdrawn, "queued changes withdrawn");
    Ok(pb::WithdrawQueuedChangesResponse { withdrawn })
}

/// Withdraws the queued creation of a service, and returns the id that the service would have had. Returns `None` if
/// there was nothing to withdraw. This manager's state is then up to date, so the caller finds the service there if it
/// was created in the meantime.
pub async fn withdraw_creation(
    context: &ManagerContext,
    name: &str,
    version: Option<u64>,
) -> Result<Option<ServiceId>, ApiError> {
    let state = context.read(false).await?.state;
    let queued = state.queued_change(name).filter(|entry| {
        matches!(entry.change, ServiceChange::Create { .. })
            && context.rights.covers_labels(&entry.change.spec().labels)
    });
    let Some(queued) = queued.filter(|_| state.service_named(name).is_none()) else {
        return Ok(None);
    };
    let changes = vec![(name.to_owned(), version.unwrap_or(queued.version))];
    let (_, reply) = context.propose(Command::WithdrawChanges { changes }).await?;
    Ok(matches!(reply, ApplyReply::Counted { taken: 1.., .. }).then(|| queued.change.id()))
}

/// Rejects the removal of a volume that a queued change mounts, because the service would start with an empty volume.
pub fn reject_if_mounted(state: &State, volume: &str) -> Result<(), ApiError> {
    let mut waiting =
        state.queue().filter(|entry| entry.is_waiting() && state.volume(volume).is_some());
    let mounting =
        waiting.find(|entry| entry.change.spec().task.volumes().any(|name| name == volume));
    let Some(queued) = mounting else { return Ok(()) };
    let message = format!(
        "volume `{volume}` is used by the queued change of service {}, which `clusterctl stack cancel` withdraws",
        queued.name()
    );
    Err(ApiError::new(Code::VolumeInUse, message))
}
