//! Handlers for cancelling restores and removing set-aside data, which is earlier content that was kept when it was
//! replaced.

use cluster_model::volume::change::{DataChange, PartChange};
use cluster_pb::control::v1 as pb;
use cluster_planner::data::group::PartGroups;
use cluster_wire::{ApiError, Code};

use super::{locate_part, propose_data_change, require_usable_volume};
use crate::context::ManagerContext;

pub async fn cancel_restore(
    context: &ManagerContext,
    request: pb::CancelRestoreRequest,
) -> Result<pb::CancelRestoreResponse, ApiError> {
    require_usable_volume(context, &request.volume).await?;
    let state = context.read(false).await?.state;
    super::backups::reject_volume_of_branch(&state, &request.volume)?;
    let (requested, part) = locate_part(&state, &request.volume, &request.part)?;
    if part.restore.is_none() {
        return Err(ApiError::new(Code::NotNow, format!("{requested} is not being restored")));
    }
    // Cancel the restores of all parts that are mounted together with this one: a task cannot start while any of its
    // parts is being restored, and must not get data from different points in time.
    let group_parts = PartGroups::from_state(&state)
        .group_of(&requested.volume, requested.part)
        .map(|found| found.parts.clone());
    let (mut restores, mut response) = (Vec::new(), pb::CancelRestoreResponse::default());
    for at in group_parts.unwrap_or_else(|| vec![requested]) {
        let part = state.volume(&at.volume).and_then(|volume| volume.parts.get(&at.part));
        let Some(restore) = part.and_then(|part| part.restore.as_ref()) else { continue };
        if restore.is_dump() && !restore.has_no_other_data || restore.dump.failed_loads > 0 {
            let warning = format!(
                "the task may have read some of the dump, and serves clients again; check the data of {at}"
            );
            response.warnings.push(warning);
        }
        response.parts.push(at.to_string());
        restores.push((at, restore.operation_id));
    }
    propose_data_change(context, DataChange::CancelRestores { restores }).await?;
    tracing::info!(parts = ?response.parts, "restores were cancelled");
    Ok(response)
}

pub async fn remove_set_aside(
    context: &ManagerContext,
    request: pb::RemoveSetAsideRequest,
) -> Result<pb::RemoveSetAsideResponse, ApiError> {
    let pb::RemoveSetAsideRequest { volume, part, number } = request;
    require_usable_volume(context, &volume).await?;
    let state = context.read(false).await?.state;
    let (at, _) = locate_part(&state, &volume, &part)?;
    let name = format!("{at}~{number}");
    propose_data_change(
        context,
        DataChange::Part { at, change: PartChange::RemoveAside { number } },
    )
    .await?;
    tracing::info!(name, "set-aside data was removed");
    Ok(pb::RemoveSetAsideResponse { name })
}
