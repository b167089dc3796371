//! Volumes as objects of their own. Those that come with a service are in `service::needs`.

mod backup_sets;
pub mod backups;
pub mod btrfs;
pub mod copies;
mod protection;
pub mod restores;

use std::collections::BTreeMap;

use cluster_model::volume::change::{DataChange, PartAt};
use cluster_model::volume::moving::Source;
use cluster_model::volume::{Part, PartName, Volume};
use cluster_model::{Availability, Command, NodeId, Service, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_planner::data::group::Groups;
use cluster_planner::transfers;
use cluster_wire::spec::{volume_spec_from_pb, volume_spec_to_pb};
use cluster_wire::{Code, Failure};

use crate::context::Context;
use crate::dispatch::volumes::{Measured, measure};
use crate::ids::mint;
use crate::lookup::{self, AnyNode};

/// A failed move is tried again after a minute where it is still wanted.
const TROUBLE_SHOWN_MS: u64 = 10 * 60 * 1000;

pub async fn list_volumes(
    context: &Context,
    request: pb::ListVolumesRequest,
) -> Result<pb::ListVolumesResponse, Failure> {
    let view = context.read(request.stale).await?;
    let state = &view.state;
    let measured = match request.measured {
        true => measure(&context.dispatch.images, state).await,
        false => BTreeMap::new(),
    };
    let now_ms = context.clock.now_ms();
    let uncopied = cluster_planner::data::uncopied_companions(state);
    let shown = |(name, volume)| shown(state, name, volume, &measured, &uncopied, now_ms);
    let mut volumes: Vec<pb::Volume> = state.volumes().map(shown).collect();
    volumes.extend(plain(state));
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(pb::ListVolumesResponse { volumes, index: view.applied_index })
}

/// The volumes that can cause a warning: those that have data or ask for backups.
pub fn with_possible_warnings(state: &State, measured: &Measured, now_ms: u64) -> Vec<pb::Volume> {
    let uncopied = cluster_planner::data::uncopied_companions(state);
    let volumes = state
        .volumes()
        .filter(|(_, it)| !it.parts.is_empty() || it.spec.protection.backup_every_ms > 0);
    volumes.map(|(name, it)| shown(state, name, it, measured, &uncopied, now_ms)).collect()
}

pub async fn create_volume(
    context: &Context,
    request: pb::CreateVolumeRequest,
) -> Result<pb::CreateVolumeResponse, Failure> {
    let pb::CreateVolumeRequest { name, spec, from_node, from_path, live } = request;
    let spec = spec.unwrap_or_default();
    let names_copies = spec.protection.as_ref().is_some_and(|asked| asked.copies > 0);
    let settings = context.raft.look(|view| view.state.data_settings().clone());
    let spec = volume_spec_from_pb(spec)?.completed(&settings, names_copies);
    context.raft.look(|view| btrfs::admit(&view.state, &name, &spec))?;
    let from = match from_node.as_str() {
        "" => None,
        text => {
            let state = context.read(false).await?.state;
            let is_folder = from_path.starts_with('/') && !from_path.contains("/../");
            if !is_folder || spec.is_mounted() {
                let problem = "write the absolute path of a folder on that node";
                return Err(Failure::invalid_field("from_path", problem));
            }
            let node = worker(&state, text)?;
            if spec.protection.needs_btrfs() {
                btrfs::admit_on(&state, &name, node)?;
            }
            Some((Source { node, path: from_path }, mint()))
        }
    };
    let (name, at_ms) = (&name, context.clock.now_ms());
    let command = match (from, live) {
        (from, false) => Command::CreateVolume { name: name.clone(), spec, from, at_ms },
        (Some((source, ticket)), true) => {
            let (name, spec) = (name.clone(), Box::new(spec));
            Command::ChangeData {
                change: DataChange::ImportLive { name, spec, source, ticket },
                at_ms,
            }
        }
        (None, true) => {
            return Err(Failure::invalid_field("live", "needs a folder to import"));
        }
    };
    context.propose(command).await?;
    tracing::info!(name, "volume created");
    Ok(pb::CreateVolumeResponse {})
}

pub async fn update_volume(
    context: &Context,
    request: pb::UpdateVolumeRequest,
) -> Result<pb::UpdateVolumeResponse, Failure> {
    let pb::UpdateVolumeRequest { name, spec } = request;
    let spec = spec.unwrap_or_default();
    let asked = spec.protection.as_ref().map(|asked| asked.copies);
    let mut spec = volume_spec_from_pb(spec)?;
    let state = context.read(false).await?.state;
    if let Some(volume) = state.volume(&name) {
        let kept = &volume.spec.protection;
        match asked {
            // Programs of earlier releases send a volume back without what they do not know.
            None => spec.protection = kept.clone(),
            Some(0) => spec.protection.second_copy = kept.second_copy,
            Some(_) => {}
        }
        btrfs::admit(&state, &name, &spec)?;
        spec = protection::sized(context, &state, &name, volume, spec).await?;
    }
    drop(state);
    context.propose(Command::UpdateVolume { name, spec }).await?;
    Ok(pb::UpdateVolumeResponse {})
}

pub async fn finish_volume(
    context: &Context,
    request: pb::FinishVolumeRequest,
) -> Result<pb::FinishVolumeResponse, Failure> {
    change(context, DataChange::FinishImport { name: request.volume }).await?;
    Ok(pb::FinishVolumeResponse {})
}

async fn change(context: &Context, change: DataChange) -> Result<(), Failure> {
    Box::pin(context.change_data(change)).await.map(drop)
}

fn part_at<'a>(state: &'a State, volume: &str, part: &str) -> Result<(PartAt, &'a Part), Failure> {
    let part = find_part(state, volume, part)?;
    let kept = state.volume(volume).and_then(|volume| volume.parts.get(&part));
    let kept = kept.ok_or_else(|| Failure::not_found("volume", volume))?;
    Ok((PartAt { volume: volume.to_owned(), part, epoch: kept.epoch }, kept))
}

pub async fn remove_volume(
    context: &Context,
    request: pb::RemoveVolumeRequest,
) -> Result<pb::RemoveVolumeResponse, Failure> {
    let (name, at_ms) = (request.name, context.clock.now_ms());
    refuse_plain(context, &name).await?;
    context.raft.look(|view| super::queue::refuse_if_mounted(&view.state, &name))?;
    context.propose(Command::RemoveVolume { name: name.clone(), at_ms }).await?;
    tracing::info!(name, "volume removed with its data");
    Ok(pb::RemoveVolumeResponse {})
}

pub async fn move_volume(
    context: &Context,
    request: pb::MoveVolumeRequest,
) -> Result<pb::MoveVolumeResponse, Failure> {
    let pb::MoveVolumeRequest { volume, part, node } = request;
    refuse_plain(context, &volume).await?;
    let state = context.read(false).await?.state;
    let part = find_part(&state, &volume, &part)?;
    let to = match node.as_str() {
        "" => None,
        text => Some(worker(&state, text)?),
    };
    let shown = format!("{volume}/{}", part_name(&state, part));
    let stays = |why| Failure::new(Code::NotNow, format!("{shown} stays where it is: {why}"));
    let at_ms = context.clock.now_ms();
    let command = |volume, part| Command::MovePart { volume, part, to, ticket: mint(), at_ms };
    let own = state.volume(&volume).and_then(|it| it.parts.get(&part));
    let own = own.ok_or_else(|| Failure::not_found("volume", &volume))?;
    let others = transfers::companions(&state, &Groups::of(&state), &volume, part);
    // Scripts for 0.3.0 name each volume of a task in turn, and the first command has already dealt with all of them.
    let is_repeated = !others.is_empty() && !matches!(part, PartName::Node(_)) && is_done(own, to);
    let (mut commands, mut companions) = (Vec::new(), Vec::new());
    if !is_repeated {
        if let Some(why) = to.and_then(|to| objection(&state, &volume, part, to)) {
            return Err(stays(why));
        }
        commands.push(command(volume.clone(), part));
    }
    // All are checked before any starts, because the task cannot run with only some of its volumes.
    for (other, _) in others.into_iter().filter(|(_, other)| moves_along(own, other, to)) {
        let next = command(other.volume.clone(), other.part);
        let why =
            to.and_then(|to| objection(&state, &other.volume, other.part, to)).or_else(|| {
                let applied = cluster_model::apply(&mut state.clone(), u64::MAX, &next);
                applied.reply.err().map(|refusal| refusal.to_string())
            });
        if let Some(why) = why {
            return Err(stays(format!("its task also needs {other}: {why}")));
        }
        commands.push(next);
        companions.push(format!("{}/{}", other.volume, part_name(&state, other.part)));
    }
    let home = node_name(&state, own.home);
    for command in commands {
        context.propose(command).await?;
    }
    tracing::info!(part = shown, node, "a volume's data moves");
    Ok(pb::MoveVolumeResponse { part: shown, companions, home })
}

/// Whether the part is on `to` or on its way there. Without `to`, whether it has no move to cancel.
fn is_done(part: &Part, to: Option<NodeId>) -> bool {
    match (&part.transfer, to) {
        (Some(transfer), _) => Some(transfer.to) == to,
        (None, Some(to)) => part.home == to && part.is_settled(),
        (None, None) => true,
    }
}

/// Whether `other`, a companion of `own`, moves to `to` too. Without `to`, whether its move is cancelled too.
fn moves_along(own: &Part, other: &Part, to: Option<NodeId>) -> bool {
    let target = |part: &Part| part.transfer.as_ref().map(|transfer| transfer.to);
    match to {
        Some(to) => other.home != to,
        None => target(other).is_some() && target(other) == target(own),
    }
}

pub async fn reset_volume(
    context: &Context,
    request: pb::ResetVolumeRequest,
) -> Result<pb::ResetVolumeResponse, Failure> {
    let pb::ResetVolumeRequest { volume, part } = request;
    refuse_plain(context, &volume).await?;
    let state = context.read(false).await?.state;
    let part = find_part(&state, &volume, &part)?;
    let shown = format!("{volume}/{}", part_name(&state, part));
    let at_ms = context.clock.now_ms();
    context.propose(Command::ResetPart { volume, part, at_ms }).await?;
    tracing::info!(part = shown, "a volume's data was given up");
    Ok(pb::ResetVolumeResponse { part: shown })
}

async fn refuse_plain(context: &Context, name: &str) -> Result<(), Failure> {
    let state = context.read(false).await?.state;
    if !state.is_plain_volume(name) {
        return Ok(());
    }
    let message = format!(
        "volume `{name}` was made by an earlier release: a folder of each node that used it, which only \
         removing the node or the folder ends"
    );
    Err(Failure::new(Code::NotNow, message))
}

fn worker(state: &State, text: &str) -> Result<NodeId, Failure> {
    match lookup::any_node(state, text)? {
        AnyNode::Worker(node) => Ok(node.id),
        AnyNode::Manager(..) => {
            let problem = format!("`{text}` is a manager, which runs no tasks");
            Err(Failure::invalid_field("node", problem))
        }
    }
}

/// Why a user's move would leave tasks waiting. `apply` checks the move itself.
fn objection(state: &State, volume: &str, part: PartName, to: NodeId) -> Option<String> {
    let node = state.node(to)?;
    let is_refused = state.is_down(to) || node.spec.availability == Availability::Drain;
    if is_refused { None } else { transfers::objection(state, volume, part, to) }
}

fn find_part(state: &State, name: &str, part: &str) -> Result<PartName, Failure> {
    let volume = state.volume(name).ok_or_else(|| Failure::not_found("volume", name))?;
    let names = || {
        let names = volume.parts.keys().map(|part| format!("{name}/{}", part_name(state, *part)));
        names.take(5).collect::<Vec<_>>().join(", ")
    };
    let mut parts = volume.parts.keys();
    match (part, parts.next(), parts.next()) {
        ("", Some(only), None) => return Ok(*only),
        ("", None, _) => {
            let message = format!("no task has used volume `{name}` yet, so it has no data");
            return Err(Failure::new(Code::NotNow, message));
        }
        ("", ..) => {
            let problem = format!("volume `{name}` has several; name one of {}", names());
            return Err(Failure::invalid_field("part", problem));
        }
        _ => {}
    }
    let node = state.node_named(part).map(PartName::Node);
    let found = node.or_else(|| part.parse().ok()).filter(|part| volume.parts.contains_key(part));
    found.ok_or_else(|| {
        let message = match names() {
            // To name the parts here would lead a user who wants to delete it to the live data.
            _ if part.contains('~') => format!(
                "`{name}/{part}` names set-aside data, which only `clusterctl volume restore` and, from \
                 0.4.0 on, `clusterctl volume rm` accept"
            ),
            known if known.is_empty() => {
                format!("no task has used volume `{name}` yet, so it has no part")
            }
            known => format!("volume `{name}` has no part `{part}`; its parts are: {known}"),
        };
        Failure::new(Code::NotFound, message)
    })
}

/// As people call it.
fn part_name(state: &State, part: PartName) -> String {
    match part {
        PartName::Node(node) => node_name(state, node),
        part => part.to_string(),
    }
}

fn node_name(state: &State, node: NodeId) -> String {
    state.node(node).map_or_else(|| node.to_string(), |node| node.name.clone())
}

fn users(state: &State, name: &str) -> Vec<String> {
    let users = state.users_of_volume(name).map(|service: &Service| service.spec.name.clone());
    users.collect()
}

/// Why a part did not reach another node. Shown while its node is drained, for a while after a manual move, and
/// always for an import, whose data is nowhere else.
fn trouble<'a>(state: &State, part: &'a Part, now_ms: u64) -> Option<&'a str> {
    let home = state.node(part.home);
    let is_drained = home.is_some_and(|home| home.spec.availability == Availability::Drain);
    let trouble = part.trouble.as_ref()?;
    let is_shown = part.epoch == 0 || is_drained || now_ms < trouble.at_ms + TROUBLE_SHOWN_MS;
    is_shown.then_some(trouble.message.as_str())
}

fn shown(
    state: &State,
    name: &str,
    volume: &Volume,
    measured: &Measured,
    uncopied: &BTreeMap<(String, PartName), Vec<String>>,
    now_ms: u64,
) -> pb::Volume {
    let measure =
        |part: &PartName, kept: &Part| measured.get(&(name.to_owned(), *part, kept.epoch));
    let age = |part: &PartName, kept: &Part| {
        measured.get(&(name.to_owned(), *part, kept.second.as_ref()?.epoch))?.age_ms
    };
    let part = |(part, kept): (&PartName, &Part)| pb::VolumePart {
        used_bytes: measure(part, kept).and_then(|part| part.used_bytes),
        size_bytes: measure(part, kept).map_or(0, |part| part.size_bytes),
        lacks_room: measure(part, kept).map(|part| part.lacks_room.clone()).unwrap_or_default(),
        name: part_name(state, *part),
        uncopied_companions: uncopied.get(&(name.to_owned(), *part)).cloned().unwrap_or_default(),
        node: if kept.lost { String::new() } else { node_name(state, kept.home) },
        tasks: u32::try_from(kept.tasks.len()).unwrap_or(u32::MAX),
        moves_to: match &kept.transfer {
            Some(transfer) if transfer.to != kept.home => node_name(state, transfer.to),
            _ => String::new(),
        },
        closed: kept.is_closed(),
        trouble: trouble(state, kept, now_ms).unwrap_or_default().to_owned(),
        incoming: kept.epoch == 0,
        node_down: state.is_away(kept),
        of_node: matches!(part, PartName::Node(_)),
        ..protection::shown(state, volume, kept, age(part, kept), now_ms)
    };
    pb::Volume {
        name: name.to_owned(),
        spec: Some(volume_spec_to_pb(&volume.spec)),
        created_at_ms: volume.created_at_ms,
        parts: volume.parts.iter().map(part).collect(),
        services: users(state, name),
        plain: false,
        owner: volume.owner.clone(),
    }
}

/// Those that are no objects: what is known of them are the homes of slots.
fn plain(state: &State) -> Vec<pb::Volume> {
    let mut plain: BTreeMap<String, pb::Volume> = BTreeMap::new();
    let known = |name: &str| -> pb::Volume {
        pb::Volume {
            name: name.to_owned(),
            spec: Some(types::VolumeSpec::default()),
            services: users(state, name),
            plain: true,
            ..pb::Volume::default()
        }
    };
    let services = state.services().filter(|service| !service.removed);
    for name in services.flat_map(|service| service.spec.task.volumes()) {
        if state.volume(name).is_none() && !plain.contains_key(name) {
            plain.insert(name.to_owned(), known(name));
        }
    }
    for (name, service, slot, home) in state.plain_parts() {
        if state.volume(name).is_some() {
            continue;
        }
        let volume = plain.entry(name.to_owned()).or_insert_with(|| known(name));
        let (name, node) = (format!("{service}.{slot}"), node_name(state, home));
        volume.parts.push(pb::VolumePart { name, node, ..pb::VolumePart::default() });
    }
    plain.into_values().collect()
}

#[cfg(test)]
mod tests {
    use cluster_model::volume::moving::Trouble;
    use cluster_model::{NodeDescription, NodeSpec, apply};

    use super::*;

    #[test]
    fn a_move_that_failed_is_shown_while_it_is_wanted_and_not_for_ever() {
        let (mut state, home) = (State::default(), NodeId(1));
        let mut write = |command| {
            let index = state.node(home).map_or(1, |node| node.version + 1);
            apply(&mut state, index, &command).reply.expect("it is taken");
            state.clone()
        };
        write(Command::RegisterNode { id: home, name: "w1".into(), at_ms: 1 });
        let description = Box::new(NodeDescription { healthy: true, ..Default::default() });
        let active = write(Command::NodeReady { id: home, description, at_ms: 1 });
        let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
        let version = active.node(home).expect("it is there").version;
        let drained = write(Command::UpdateNode { id: home, version, spec, at_ms: 1 });

        let trouble_at = |at_ms| Trouble { to: NodeId(2), at_ms, message: "no rsync".into() };
        let part = Part { trouble: Some(trouble_at(1000)), ..Part::new(home, 1) };
        let is_shown =
            |state, part: &Part, after_ms| trouble(state, part, 1000 + after_ms).is_some();
        assert!(
            is_shown(&active, &part, 1000) && is_shown(&drained, &part, 100 * TROUBLE_SHOWN_MS)
        );
        assert!(!is_shown(&active, &part, TROUBLE_SHOWN_MS), "the drain was taken back");
        let incoming = Part { epoch: 0, ..part };
        assert!(is_shown(&active, &incoming, 100 * TROUBLE_SHOWN_MS));
    }
}
