//! Handlers for volumes. Volumes that are created with a service are handled in `service::related_objects`.
//!
//! Terms:
//! - The *epoch* is the generation number of a part's data. It is 0 until an import has finished.
//! - A part's *companions* are the other parts that its tasks mount.
//! - A *plain* volume is a legacy volume: it was created by a release that had no volume objects.

mod backup_sets;
pub mod backups;
pub mod btrfs;
pub mod copies;
pub mod downloads;
mod protection;
pub mod restores;

use std::collections::BTreeMap;

use cluster_model::volume::change::{DataChange, PartAtEpoch};
use cluster_model::volume::transfer::ImportLocation;
use cluster_model::volume::{Part, PartName, Volume};
use cluster_model::{Command, NodeAvailability, NodeId, Service, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_planner::data::group::PartGroups;
use cluster_planner::transfers;
use cluster_wire::spec::{volume_spec_from_pb, volume_spec_to_pb};
use cluster_wire::{ApiError, Code};

use crate::access::masks;
use crate::context::ManagerContext;
use crate::dispatch::volumes::{PartMeasurements, measure_parts, measure_size_limited_parts};
use crate::ids::random_id;
use crate::lookup::{self, AnyNode};

/// Time for which the error of a failed move is shown. A move that is still needed is retried after a minute.
const TRANSFER_ERROR_DISPLAY_MS: u64 = 10 * 60 * 1000;

pub async fn list_volumes(
    context: &ManagerContext,
    request: pb::ListVolumesRequest,
) -> Result<pb::ListVolumesResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let state = &view.state;
    let measurements = if request.measured && request.only_sized {
        measure_size_limited_parts(&context.dispatch.images, state).await
    } else if request.measured {
        measure_parts(&context.dispatch.images, state).await
    } else {
        BTreeMap::new()
    };
    let now_ms = context.clock.now_ms();
    let unreplicated = cluster_planner::data::unreplicated_companions(state);
    let to_pb =
        |(name, volume)| volume_to_pb(state, name, volume, &measurements, &unreplicated, now_ms);
    let mut volumes: Vec<pb::Volume> = state.volumes().map(to_pb).collect();
    volumes.extend(plain_volumes(state));
    volumes.retain(|volume| context.sees_volume(state, &volume.name));
    volumes
        .iter_mut()
        .flat_map(|volume| &mut volume.spec)
        .for_each(|spec| masks::mask_volume(&context.rights, spec));
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let parts = volumes.iter_mut().flat_map(|volume| &mut volume.parts);
    let backed_up: Vec<_> =
        parts.flat_map(|part| &mut part.backups).filter(|backups| backups.last.is_some()).collect();
    if !backed_up.is_empty() && Box::pin(backups::may_be_on_node(context, state)).await {
        backed_up.into_iter().for_each(|backups| backups.may_be_on_node = true);
    }
    Ok(pb::ListVolumesResponse { volumes, index: view.applied_index })
}

/// Returns the volumes that can cause a warning, because they have data or scheduled backups.
pub fn volumes_that_may_warn(
    state: &State,
    measurements: &PartMeasurements,
    now_ms: u64,
) -> Vec<pb::Volume> {
    let unreplicated = cluster_planner::data::unreplicated_companions(state);
    let volumes = state.volumes().filter(|(_, volume)| {
        !volume.parts.is_empty() || volume.spec.protection.backup_every_ms > 0
    });
    volumes
        .map(|(name, volume)| {
            volume_to_pb(state, name, volume, measurements, &unreplicated, now_ms)
        })
        .collect()
}

pub async fn create_volume(
    context: &ManagerContext,
    request: pb::CreateVolumeRequest,
) -> Result<pb::CreateVolumeResponse, ApiError> {
    let pb::CreateVolumeRequest { name, spec, from_node, from_path, live } = request;
    let spec = spec.unwrap_or_default();
    let has_explicit_copies =
        spec.protection.as_ref().is_some_and(|requested| requested.copies > 0);
    let settings = context.raft.with_view(|view| view.state.data_settings().clone());
    let spec = volume_spec_from_pb(spec)?.with_defaults(&settings, has_explicit_copies);
    context.raft.with_view(|view| btrfs::check_volume(&view.state, &name, &spec))?;
    let from = match from_node.as_str() {
        "" => None,
        name_or_id => {
            let state = context.read(false).await?.state;
            let is_valid_path = from_path.starts_with('/') && !from_path.contains("/../");
            if !is_valid_path || spec.is_external() {
                let problem = "write the absolute path of a directory on that node";
                return Err(ApiError::invalid_field("from_path", problem));
            }
            let node = find_worker(&state, name_or_id)?;
            if spec.protection.needs_btrfs() {
                btrfs::check_node(&state, &name, node)?;
            }
            Some((ImportLocation { node, path: from_path }, random_id()))
        }
    };
    let (name, at_ms) = (&name, context.clock.now_ms());
    let command = match (from, live) {
        (from, false) => Command::CreateVolume { name: name.clone(), spec, from, at_ms },
        (Some((source, operation_id)), true) => {
            let (name, spec) = (name.clone(), Box::new(spec));
            Command::ChangeData {
                change: DataChange::ImportLive { name, spec, source, operation_id },
                at_ms,
            }
        }
        (None, true) => {
            return Err(ApiError::invalid_field("live", "needs a directory to import"));
        }
    };
    context.propose(command).await?;
    tracing::info!(name, "volume created");
    Ok(pb::CreateVolumeResponse {})
}

pub async fn update_volume(
    context: &ManagerContext,
    request: pb::UpdateVolumeRequest,
) -> Result<pb::UpdateVolumeResponse, ApiError> {
    context.propose(update_command(context, request).await?).await?;
    Ok(pb::UpdateVolumeResponse {})
}

pub async fn update_command(
    context: &ManagerContext,
    request: pb::UpdateVolumeRequest,
) -> Result<Command, ApiError> {
    let pb::UpdateVolumeRequest { name, spec } = request;
    let spec = spec.unwrap_or_default();
    let requested = spec.protection.as_ref().map(|requested| requested.copies);
    let mut spec = volume_spec_from_pb(spec)?;
    let state = context.read(false).await?.state;
    context.require_own_volume(&state, &name)?;
    if let Some(volume) = state.volume(&name) {
        let current = &volume.spec.protection;
        match requested {
            // Clients of earlier releases send a volume back without the fields that they do not know.
            None => spec.protection = current.clone(),
            Some(0) => spec.protection.second_copy = current.second_copy,
            Some(_) => {}
        }
        btrfs::check_volume(&state, &name, &spec)?;
        spec = protection::with_conversion_size(context, &state, &name, volume, spec).await?;
    }
    Ok(Command::UpdateVolume { name, spec })
}

pub async fn finish_volume(
    context: &ManagerContext,
    request: pb::FinishVolumeRequest,
) -> Result<pb::FinishVolumeResponse, ApiError> {
    propose_data_change(context, DataChange::FinishImport { name: request.volume }).await?;
    Ok(pb::FinishVolumeResponse {})
}

/// Proposes a change to volume data.
async fn propose_data_change(context: &ManagerContext, change: DataChange) -> Result<(), ApiError> {
    Box::pin(context.propose_data_change(change)).await.map(drop)
}

fn locate_part<'a>(
    state: &'a State,
    volume: &str,
    part: &str,
) -> Result<(PartAtEpoch, &'a Part), ApiError> {
    let part = find_part(state, volume, part)?;
    let stored_part = state.volume(volume).and_then(|volume| volume.parts.get(&part));
    let stored_part = stored_part.ok_or_else(|| ApiError::not_found("volume", volume))?;
    Ok((PartAtEpoch { volume: volume.to_owned(), part, epoch: stored_part.epoch }, stored_part))
}

pub async fn remove_volume(
    context: &ManagerContext,
    request: pb::RemoveVolumeRequest,
) -> Result<pb::RemoveVolumeResponse, ApiError> {
    let (name, at_ms) = (request.name, context.clock.now_ms());
    require_usable_volume(context, &name).await?;
    context.raft.with_view(|view| super::queue::reject_if_mounted(&view.state, &name))?;
    context.propose(Command::RemoveVolume { name: name.clone(), at_ms }).await?;
    tracing::info!(name, "volume removed with its data");
    Ok(pb::RemoveVolumeResponse {})
}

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

pub async fn reset_volume(
    context: &ManagerContext,
    request: pb::ResetVolumeRequest,
) -> Result<pb::ResetVolumeResponse, ApiError> {
    let pb::ResetVolumeRequest { volume, part } = request;
    require_usable_volume(context, &volume).await?;
    let state = context.read(false).await?.state;
    let part = find_part(&state, &volume, &part)?;
    let part_label = format!("{volume}/{}", part_name(&state, part));
    let at_ms = context.clock.now_ms();
    context.propose(Command::ResetPart { volume, part, at_ms }).await?;
    tracing::info!(part = part_label, "volume part reset; its data was discarded");
    Ok(pb::ResetVolumeResponse { part: part_label })
}

/// Rejects a legacy volume, and a volume outside the caller's stacks.
async fn require_usable_volume(context: &ManagerContext, name: &str) -> Result<(), ApiError> {
    let state = context.read(false).await?.state;
    context.require_own_volume(&state, name)?;
    if !state.is_legacy_volume(name) {
        return Ok(());
    }
    let message = format!(
        "volume `{name}` was made by an earlier release: a directory of each node that used it, which only \
         removing the node or the directory ends"
    );
    Err(ApiError::new(Code::NotNow, message))
}

fn find_worker(state: &State, text: &str) -> Result<NodeId, ApiError> {
    match lookup::any_node(state, text)? {
        AnyNode::Worker(node) => Ok(node.id),
        AnyNode::Manager(..) => {
            let problem = format!("`{text}` is a manager, which runs no tasks");
            Err(ApiError::invalid_field("node", problem))
        }
    }
}

/// Returns the reason why a requested move would leave tasks pending. `apply` validates the move itself.
fn move_blocker(state: &State, volume: &str, part: PartName, to: NodeId) -> Option<String> {
    let node = state.node(to)?;
    let is_unavailable =
        state.is_node_down(to) || node.spec.availability == NodeAvailability::Drain;
    if is_unavailable { None } else { transfers::why_destination_unfit(state, volume, part, to) }
}

fn find_part(state: &State, name: &str, part: &str) -> Result<PartName, ApiError> {
    let volume = state.volume(name).ok_or_else(|| ApiError::not_found("volume", name))?;
    let names = || {
        let names = volume.parts.keys().map(|part| format!("{name}/{}", part_name(state, *part)));
        names.take(5).collect::<Vec<_>>().join(", ")
    };
    let mut parts = volume.parts.keys();
    match (part, parts.next(), parts.next()) {
        ("", Some(only), None) => return Ok(*only),
        ("", None, _) => {
            let message = format!("no task has used volume `{name}` yet, so it has no data");
            return Err(ApiError::new(Code::NotNow, message));
        }
        ("", ..) => {
            let problem = format!("volume `{name}` has several parts; name one of {}", names());
            return Err(ApiError::invalid_field("part", problem));
        }
        _ => {}
    }
    let node = state.node_named(part).map(PartName::Node);
    let found = node.or_else(|| part.parse().ok()).filter(|part| volume.parts.contains_key(part));
    found.ok_or_else(|| {
        let message = match names() {
            // Listing the parts here would point a user who wants to delete set-aside data to the live data.
            _ if part.contains('~') => format!(
                "`{name}/{part}` names set-aside data, which only `clusterctl volume restore` and, from \
                 0.4.0 on, `clusterctl volume rm` accept"
            ),
            listed if listed.is_empty() => {
                format!("no task has used volume `{name}` yet, so it has no part")
            }
            listed => format!("volume `{name}` has no part `{part}`; its parts are: {listed}"),
        };
        ApiError::new(Code::NotFound, message)
    })
}

/// Returns the name of a part as users write it.
fn part_name(state: &State, part: PartName) -> String {
    match part {
        PartName::Node(node) => node_name(state, node),
        part => part.to_string(),
    }
}

fn node_name(state: &State, node: NodeId) -> String {
    state.node(node).map_or_else(|| node.to_string(), |node| node.name.clone())
}

fn services_using(state: &State, name: &str) -> Vec<String> {
    let users = state.users_of_volume(name).map(|service: &Service| service.spec.name.clone());
    users.collect()
}

/// Returns the error of a part's failed transfer. It is shown while the part's node is draining, for a limited time
/// after a manual move, and always for an import, because the cluster has no other copy of that data.
fn transfer_error<'a>(state: &State, part: &'a Part, now_ms: u64) -> Option<&'a str> {
    let home = state.node(part.home);
    let is_draining = home.is_some_and(|home| home.spec.availability == NodeAvailability::Drain);
    let error = part.transfer_failure.as_ref()?;
    let is_shown =
        part.epoch == 0 || is_draining || now_ms < error.at_ms + TRANSFER_ERROR_DISPLAY_MS;
    is_shown.then_some(error.message.as_str())
}

fn volume_to_pb(
    state: &State,
    name: &str,
    volume: &Volume,
    measurements: &PartMeasurements,
    unreplicated: &BTreeMap<(String, PartName), Vec<String>>,
    now_ms: u64,
) -> pb::Volume {
    let measurement =
        |part: &PartName, stored: &Part| measurements.get(&(name.to_owned(), *part, stored.epoch));
    let second_copy_age_ms = |part: &PartName, stored: &Part| {
        measurements.get(&(name.to_owned(), *part, stored.second.as_ref()?.epoch))?.age_ms
    };
    let part = |(part, stored): (&PartName, &Part)| pb::VolumePart {
        used_bytes: measurement(part, stored).and_then(|part| part.used_bytes),
        size_bytes: measurement(part, stored).map_or(0, |part| part.size_bytes),
        image_bytes: measurement(part, stored).map_or(0, |part| part.image_bytes),
        image_used_bytes: measurement(part, stored).map_or(0, |part| part.image_used_bytes),
        missing_reserve_bytes: measurement(part, stored)
            .map_or(0, |part| part.missing_reserve_bytes),
        lacks_room: measurement(part, stored)
            .map(|part| part.lacks_room.clone())
            .unwrap_or_default(),
        name: part_name(state, *part),
        uncopied_companions: unreplicated
            .get(&(name.to_owned(), *part))
            .cloned()
            .unwrap_or_default(),
        node: if stored.lost { String::new() } else { node_name(state, stored.home) },
        tasks: u32::try_from(stored.tasks.len()).unwrap_or(u32::MAX),
        moves_to: match &stored.transfer {
            Some(transfer) if transfer.to != stored.home => node_name(state, transfer.to),
            _ => String::new(),
        },
        closed: stored.is_closed(),
        trouble: transfer_error(state, stored, now_ms).unwrap_or_default().to_owned(),
        incoming: stored.epoch == 0,
        node_down: state.is_home_down(stored),
        of_node: matches!(part, PartName::Node(_)),
        ..protection::protection_to_pb(
            state,
            volume,
            stored,
            second_copy_age_ms(part, stored),
            now_ms,
        )
    };
    pb::Volume {
        name: name.to_owned(),
        spec: Some(volume_spec_to_pb(&volume.spec)),
        created_at_ms: volume.created_at_ms,
        parts: volume.parts.iter().map(part).collect(),
        services: services_using(state, name),
        plain: false,
        owner: volume.owner.clone(),
    }
}

/// Lists the plain volumes. They have no volume object, so only the home of each slot is known.
fn plain_volumes(state: &State) -> Vec<pb::Volume> {
    let mut plain: BTreeMap<String, pb::Volume> = BTreeMap::new();
    let new_entry = |name: &str| -> pb::Volume {
        pb::Volume {
            name: name.to_owned(),
            spec: Some(types::VolumeSpec::default()),
            services: services_using(state, name),
            plain: true,
            ..pb::Volume::default()
        }
    };
    let services = state.services().filter(|service| !service.removed);
    for name in services.flat_map(|service| service.spec.task.volumes()) {
        if state.volume(name).is_none() && !plain.contains_key(name) {
            plain.insert(name.to_owned(), new_entry(name));
        }
    }
    for (name, service, slot, home) in state.plain_parts() {
        if state.volume(name).is_some() {
            continue;
        }
        let volume = plain.entry(name.to_owned()).or_insert_with(|| new_entry(name));
        let (name, node) = (format!("{service}.{slot}"), node_name(state, home));
        volume.parts.push(pb::VolumePart { name, node, ..pb::VolumePart::default() });
    }
    plain.into_values().collect()
}

#[cfg(test)]
mod tests {
    use cluster_model::volume::transfer::TransferFailure;
    use cluster_model::{NodeDescription, NodeSpec, apply};

    use super::*;

    #[test]
    fn move_error_expires_unless_draining_or_importing() {
        let (mut state, home) = (State::default(), NodeId(1));
        let mut apply_command = |command| {
            let index = state.node(home).map_or(1, |node| node.version + 1);
            apply(&mut state, index, &command).reply.expect("the command is accepted");
            state.clone()
        };
        apply_command(Command::RegisterNode { id: home, name: "w1".into(), at_ms: 1 });
        let description = Box::new(NodeDescription { healthy: true, ..Default::default() });
        let active = apply_command(Command::NodeReady { id: home, description, at_ms: 1 });
        let spec = NodeSpec { availability: NodeAvailability::Drain, ..NodeSpec::default() };
        let version = active.node(home).expect("the node exists").version;
        let drained = apply_command(Command::UpdateNode { id: home, version, spec, at_ms: 1 });

        let error_at = |at_ms| TransferFailure { to: NodeId(2), at_ms, message: "no rsync".into() };
        let part = Part { transfer_failure: Some(error_at(1000)), ..Part::new(home, 1) };
        let is_shown =
            |state, part: &Part, after_ms| transfer_error(state, part, 1000 + after_ms).is_some();
        assert!(
            is_shown(&active, &part, 1000)
                && is_shown(&drained, &part, 100 * TRANSFER_ERROR_DISPLAY_MS)
        );
        assert!(!is_shown(&active, &part, TRANSFER_ERROR_DISPLAY_MS), "the drain was cancelled");
        let importing = Part { epoch: 0, ..part };
        assert!(is_shown(&active, &importing, 100 * TRANSFER_ERROR_DISPLAY_MS));
    }
}
