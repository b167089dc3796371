//! Changes of services that wait for other services. They are queued by `service`, and made by the planner.

use cluster_model::command::ServiceChange;
use cluster_model::{Command, Reply, ServiceId, State};
use cluster_pb::control::v1 as pb;
use cluster_planner::queue::pending;
use cluster_wire::queue::queued_change;
use cluster_wire::{Code, Failure};

use crate::context::Context;

pub async fn list_queued_changes(
    context: &Context,
    request: pb::ListQueuedChangesRequest,
) -> Result<pb::ListQueuedChangesResponse, Failure> {
    let view = context.read(request.stale).await?;
    let state = &view.state;
    let changes = state.queue().map(|queued| queued_change(queued, pending(state, queued)));
    Ok(pb::ListQueuedChangesResponse { changes: changes.collect(), index: view.applied_index })
}

pub async fn withdraw_queued_changes(
    context: &Context,
    request: pb::WithdrawQueuedChangesRequest,
) -> Result<pb::WithdrawQueuedChangesResponse, Failure> {
    // Only what is queued enters the log, which bounds the command by the queue.
    let state = context.read(false).await?.state;
    let is_queued = |(name, _): &(String, u64)| state.queued(name).is_some();
    let changes: Vec<_> = request.changes.into_iter().filter(is_queued).collect();
    drop(state);
    if changes.is_empty() {
        return Ok(pb::WithdrawQueuedChangesResponse { withdrawn: 0 });
    }
    let withdrawn = match context.propose(Command::WithdrawChanges { changes }).await? {
        (_, Reply::Counted { taken, .. }) => taken,
        _ => 0,
    };
    tracing::info!(count = withdrawn, "queued changes withdrawn");
    Ok(pb::WithdrawQueuedChangesResponse { withdrawn })
}

/// Withdraws the queued creation of a service, and returns the id that the service would have had. If it returns `None`,
/// this manager's state is current, and has the service if it was created meanwhile.
pub async fn withdraw_creation(
    context: &Context,
    name: &str,
    version: Option<u64>,
) -> Result<Option<ServiceId>, Failure> {
    let state = context.read(false).await?.state;
    let queued = state.queued(name).filter(|it| matches!(it.change, ServiceChange::Create { .. }));
    let Some(queued) = queued.filter(|_| state.service_named(name).is_none()) else {
        return Ok(None);
    };
    let changes = vec![(name.to_owned(), version.unwrap_or(queued.version))];
    let (_, reply) = context.propose(Command::WithdrawChanges { changes }).await?;
    Ok(matches!(reply, Reply::Counted { taken: 1.., .. }).then(|| queued.change.id()))
}

/// Refuses to remove a volume that a queued change mounts, because the service would start with an empty one.
pub fn refuse_if_mounted(state: &State, volume: &str) -> Result<(), Failure> {
    let mut waiting = state.queue().filter(|it| it.is_waiting() && state.volume(volume).is_some());
    let user = waiting.find(|it| it.change.spec().task.volumes().any(|name| name == volume));
    let Some(queued) = user else { return Ok(()) };
    let message = format!(
        "volume `{volume}` is used by the queued change of service {}, which `clusterctl stack cancel` withdraws",
        queued.name()
    );
    Err(Failure::new(Code::VolumeInUse, message))
}
