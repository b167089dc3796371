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
mod moves;
mod protection;
mod reads;
pub mod restores;

use cluster_model::volume::change::{DataChange, PartAtEpoch};
use cluster_model::volume::transfer::ImportLocation;
use cluster_model::volume::{Part, PartName};
use cluster_model::{Command, NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::spec::volume_spec_from_pb;
use cluster_wire::{ApiError, Code};

pub use self::moves::{move_commands, move_volume};
pub use self::reads::{list_volumes, volumes_that_may_warn};
use crate::context::ManagerContext;
use crate::ids::random_id;
use crate::lookup::{self, AnyNode};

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
