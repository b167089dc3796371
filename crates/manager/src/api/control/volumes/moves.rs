//! Moves a part of a volume, with its companions, to another node.

use cluster_model::volume::{Part, PartName};
use cluster_model::{Command, NodeAvailability, NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_planner::data::group::PartGroups;
use cluster_planner::transfers;
use cluster_wire::{ApiError, Code};

use super::{find_part, find_worker, node_name, part_name, require_usable_volume};
use crate::context::ManagerContext;
use crate::ids::random_id;

pub async fn move_volume(
    context: &ManagerContext,
    request: pb::MoveVolumeRequest,
) -> Result<pb::MoveVolumeResponse, ApiError> {
    let node = request.node.clone();
    let (response, commands) = move_commands(context, request).await?;
    for command in commands {
        context.propose(command).await?;
    }
    tracing::info!(part = response.part, node, "volume move requested");
    Ok(response)
}

/// Returns the commands that move a part and its companions, and the response for the case that they are applied.
pub async fn move_commands(
    context: &ManagerContext,
    request: pb::MoveVolumeRequest,
) -> Result<(pb::MoveVolumeResponse, Vec<Command>), ApiError> {
    let pb::MoveVolumeRequest { volume, part, node } = request;
    require_usable_volume(context, &volume).await?;
    let state = context.read(false).await?.state;
    let part = find_part(&state, &volume, &part)?;
    let to = match node.as_str() {
        "" => None,
        name_or_id => Some(find_worker(&state, name_or_id)?),
    };
    let part_label = format!("{volume}/{}", part_name(&state, part));
    let move_error =
        |reason| ApiError::new(Code::NotNow, format!("{part_label} stays where it is: {reason}"));
    let at_ms = context.clock.now_ms();
    let move_command =
        |volume, part| Command::MovePart { volume, part, to, operation_id: random_id(), at_ms };
    let stored_part = state.volume(&volume).and_then(|stored| stored.parts.get(&part));
    let stored_part = stored_part.ok_or_else(|| ApiError::not_found("volume", &volume))?;
    let companion_parts =
        transfers::companion_parts(&state, &PartGroups::from_state(&state), &volume, part);
    // A move includes the part's companions. Scripts written for 0.3.0 still move each volume of a task in turn, so
    // their later requests repeat a move that is already recorded, and must not fail.
    let is_repeated = !companion_parts.is_empty()
        && !matches!(part, PartName::Node(_))
        && is_move_recorded(stored_part, to);
    let (mut commands, mut companions) = (Vec::new(), Vec::new());
    if !is_repeated {
        if let Some(reason) = to.and_then(|to| move_blocker(&state, &volume, part, to)) {
            return Err(move_error(reason));
        }
        commands.push(move_command(volume.clone(), part));
    }
    // All moves are checked before any starts, because the task cannot run with only some of its volumes.
    for (other, _) in
        companion_parts.into_iter().filter(|(_, other)| moves_along(stored_part, other, to))
    {
        let command = move_command(other.volume.clone(), other.part);
        let reason =
            to.and_then(|to| move_blocker(&state, &other.volume, other.part, to)).or_else(|| {
                let applied = cluster_model::apply(&mut state.clone(), u64::MAX, &command);
                applied.reply.err().map(|rejection| rejection.to_string())
            });
        if let Some(reason) = reason {
            return Err(move_error(format!("its task also needs {other}: {reason}")));
        }
        commands.push(command);
        companions.push(format!("{}/{}", other.volume, part_name(&state, other.part)));
    }
    let home = node_name(&state, stored_part.home);
    Ok((pb::MoveVolumeResponse { part: part_label, companions, home }, commands))
}

/// Whether the part is already on `to` or moving there. `to` is `None` in a request to cancel a move, and the result is
/// then true if the part is not moving.
fn is_move_recorded(part: &Part, to: Option<NodeId>) -> bool {
    match (&part.transfer, to) {
        (Some(transfer), _) => Some(transfer.to) == to,
        (None, Some(to)) => part.home == to && part.is_settled(),
        (None, None) => true,
    }
}

/// Whether the companion `other` also has to move to `to` with the part `requested`. `to` is `None` in a request to
/// cancel a move, and the result is then true if both parts are moving to the same node.
fn moves_along(requested: &Part, other: &Part, to: Option<NodeId>) -> bool {
    let target = |part: &Part| part.transfer.as_ref().map(|transfer| transfer.to);
    match to {
        Some(to) => other.home != to,
        None => target(other).is_some() && target(other) == target(requested),
    }
}

/// Returns the reason why a requested move would leave tasks pending. `apply` validates the move itself.
fn move_blocker(state: &State, volume: &str, part: PartName, to: NodeId) -> Option<String> {
    let node = state.node(to)?;
    let is_unavailable =
        state.is_node_down(to) || node.spec.availability == NodeAvailability::Drain;
    if is_unavailable { None } else { transfers::why_destination_unfit(state, volume, part, to) }
}
