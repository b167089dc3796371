//! Lists volumes, and converts them into their protobuf form.

use std::collections::BTreeMap;

use cluster_model::volume::{Part, PartName, Volume};
use cluster_model::{NodeAvailability, Service, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_wire::ApiError;
use cluster_wire::spec::volume_spec_to_pb;

use super::{backups, node_name, part_name, protection};
use crate::access::masks;
use crate::context::ManagerContext;
use crate::dispatch::volumes::{PartMeasurements, measure_parts, measure_size_limited_parts};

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
    use cluster_model::{Command, NodeDescription, NodeId, NodeSpec, apply};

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
