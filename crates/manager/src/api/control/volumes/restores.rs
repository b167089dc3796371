//! Cancels restores, and removes set-aside data.

use cluster_model::volume::change::{DataChange, PartChange};
use cluster_pb::control::v1 as pb;
use cluster_planner::data::group::Groups;
use cluster_wire::{Code, Failure};

use super::{change, part_at, refuse_plain};
use crate::context::Context;

pub async fn cancel_restore(
    context: &Context,
    request: pb::CancelRestoreRequest,
) -> Result<pb::CancelRestoreResponse, Failure> {
    refuse_plain(context, &request.volume).await?;
    let state = context.read(false).await?.state;
    let (named, part) = part_at(&state, &request.volume, &request.part)?;
    if part.restore.is_none() {
        return Err(Failure::new(Code::NotNow, format!("{named} is not being restored")));
    }
    // A task cannot start while any of its parts is restored, and must not get parts of different ages.
    let group = Groups::of(&state).with(&named.volume, named.part).map(|it| it.parts.clone());
    let (mut restores, mut response) = (Vec::new(), pb::CancelRestoreResponse::default());
    for at in group.unwrap_or_else(|| vec![named]) {
        let part = state.volume(&at.volume).and_then(|volume| volume.parts.get(&at.part));
        let Some(restore) = part.and_then(|part| part.restore.as_ref()) else { continue };
        if restore.is_dump() && !restore.is_needed {
            let warning =
                format!("the task may have read some of the dump; check the data of {at}");
            response.warnings.push(warning);
        }
        response.parts.push(at.to_string());
        restores.push((at, restore.ticket));
    }
    change(context, DataChange::CancelRestores { restores }).await?;
    tracing::info!(parts = ?response.parts, "restores were cancelled");
    Ok(response)
}

pub async fn remove_set_aside(
    context: &Context,
    request: pb::RemoveSetAsideRequest,
) -> Result<pb::RemoveSetAsideResponse, Failure> {
    let pb::RemoveSetAsideRequest { volume, part, number } = request;
    refuse_plain(context, &volume).await?;
    let state = context.read(false).await?.state;
    let (at, _) = part_at(&state, &volume, &part)?;
    let name = format!("{at}~{number}");
    change(context, DataChange::Part { at, change: PartChange::RemoveAside { number } }).await?;
    tracing::info!(name, "set-aside data was removed");
    Ok(pb::RemoveSetAsideResponse { name })
}
