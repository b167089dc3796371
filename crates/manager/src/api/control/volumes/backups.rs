//! Backups of volumes, restores, and the cluster's settings for them.

use std::time::Duration;

use cluster_daemon::chain;
use cluster_model::State;
use cluster_model::cluster::Secret;
use cluster_model::volume::backups::Work;
use cluster_model::volume::change::{DataChange, Earlier, PartAt, PartChange};
use cluster_model::volume::protection::{DataSettings, Form, Protection};
use cluster_model::volume::{PartName, Per, VolumeSpec};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::restore_volume_request::Source;
use cluster_pb::dispatcher::v1::{ImageRequest, image_request::Ask};
use cluster_planner::data::group::Groups;
use cluster_planner::data::{backup_sets, backups, node_for_restore};
use cluster_restic::{Invalid, Target};
use cluster_wire::backups::is_dump;
use cluster_wire::{Code, Failure};

use super::{btrfs, change, find_part, part_at, refuse_plain, worker};
use crate::backup_passwords;
use crate::context::Context;
use crate::dispatch::volumes::repository;
use crate::ids::{self, mint};
use crate::leader::state_backup::{credentials, temporary_directory};

/// For a worker to read the list of a repository.
const LISTING: Duration = Duration::from_secs(25);

pub async fn get_data_settings(
    context: &Context,
    request: pb::GetDataSettingsRequest,
) -> Result<pb::GetDataSettingsResponse, Failure> {
    let view = context.read(request.stale).await?;
    Ok(pb::GetDataSettingsResponse { index: view.applied_index, ..data_settings(&view.state) })
}

pub fn data_settings(state: &State) -> pb::GetDataSettingsResponse {
    let kept = state.data_settings().clone();
    let settings = pb::DataSettings {
        backup_to: kept.backup_to,
        backup_credentials: kept.backup_credentials,
        volume_copies: 1 + u32::from(kept.second_copy),
    };
    pb::GetDataSettingsResponse {
        settings: Some(settings),
        state_backup_at_ms: kept.state_backup_at_ms,
        state_backup_error: kept.state_backup_error.unwrap_or_default(),
        index: 0,
    }
}

pub async fn update_data_settings(
    context: &Context,
    request: pb::UpdateDataSettingsRequest,
) -> Result<pb::UpdateDataSettingsResponse, Failure> {
    let pb::UpdateDataSettingsRequest { backup_to, backup_credentials, volume_copies } = request;
    if volume_copies.is_some_and(|copies| !(1..=2).contains(&copies)) {
        return Err(Failure::invalid_field("volume_copies", "write 1 or 2"));
    }
    if backup_to.is_some() || backup_credentials.is_some() {
        let state = context.read(false).await?.state;
        let mut settings = state.data_settings().clone();
        settings.backup_to = backup_to.clone().unwrap_or(settings.backup_to);
        settings.backup_credentials =
            backup_credentials.clone().unwrap_or(settings.backup_credentials);
        check_target(&state, &settings)?;
        // A path that an earlier release accepted stays valid.
        let is_new = settings.backup_to != state.data_settings().backup_to;
        if let Some(directory) = temporary_directory(&settings.backup_to).filter(|_| is_new) {
            let problem = format!(
                "backups in {directory} would be lost, because systemd deletes a manager's files \
                 there when it stops; choose another directory"
            );
            return Err(Failure::invalid_field("backup_to", problem));
        }
        // This precedes the first target, so that no worker ever receives the key. It fails while a manager is too old
        // or silent, and the leader then does it later.
        if settings.backup_key.is_none()
            && !settings.backup_to.is_empty()
            && let Err(failure) = change(context, DataChange::SeparatePasswords).await
        {
            tracing::info!(reason = %failure, "workers receive the backup key for now");
        }
    }
    let second_copy = volume_copies.map(|copies| copies == 2);
    let key = Secret::new(ids::request_id() + &ids::request_id());
    if let Some(next) = &backup_to {
        Box::pin(remember_target(context, next)).await?;
    }
    change(context, DataChange::Settings { backup_to, backup_credentials, second_copy, key })
        .await?;
    tracing::info!("settings for the data of volumes changed");
    Ok(pb::UpdateDataSettingsResponse {})
}

/// Records which parts have backups at the present target, so that they do not start empty after the loss of their node.
async fn remember_target(context: &Context, next: &str) -> Result<(), Failure> {
    let state = context.read(false).await?.state;
    let has_backups = state
        .volumes()
        .any(|(_, volume)| volume.parts.values().any(|part| part.backups.last.is_some()));
    if !has_backups || state.data_settings().backup_to == next {
        return Ok(());
    }
    match change(context, DataChange::RememberBackupTarget).await {
        // The target can also be changed while a manager still runs 0.3.0.
        Err(failure) if failure.code == Code::NotUnderstood => Ok(()),
        other => other,
    }
}

/// Refuses now what restic would be refused at the first backup. What `apply` refuses is left to it.
fn check_target(state: &State, settings: &DataSettings) -> Result<(), Failure> {
    let credentials = credentials(state, settings);
    let is_missing = credentials.is_none() && !settings.backup_credentials.is_empty();
    if settings.backup_to.is_empty()
        || is_missing
        || cluster_model::validate::data_settings(settings).is_err()
    {
        return Ok(());
    }
    Target::new(&settings.backup_to, credentials.unwrap_or_default()).map(drop).map_err(|invalid| {
        let field = if invalid == Invalid::Address { "backup_to" } else { "backup_credentials" };
        Failure::invalid_field(field, invalid)
    })
}

pub async fn get_backup_key(
    context: &Context,
    _: pb::GetBackupKeyRequest,
) -> Result<pb::GetBackupKeyResponse, Failure> {
    let state = context.read(false).await?.state;
    let key = state.data_settings().backup_key.as_ref().ok_or_else(no_target)?;
    context.record_reading("the key of backups");
    Ok(pb::GetBackupKeyResponse { key: key.expose().to_owned() })
}

pub async fn back_up_volume(
    context: &Context,
    request: pb::BackUpVolumeRequest,
) -> Result<pb::BackUpVolumeResponse, Failure> {
    let state = with_target(context, &request.volume).await?;
    let (at, part) = part_at(&state, &request.volume, &request.part)?;
    let work = if request.verify { Work::Verify } else { Work::Backup };
    if let Some(run) = part.backups.run.as_ref().filter(|run| run.work == work) {
        let partners = run.set.iter().filter(|it| **it != at).map(PartAt::to_string).collect();
        return Ok(pb::BackUpVolumeResponse { part: at.to_string(), ticket: run.ticket, partners });
    }
    let not_now = |why: String| Failure::new(Code::NotNow, format!("{at} {why}"));
    let ticket = mint();
    let run =
        backups::run_for(&state, &at, work, ticket, context.clock.now_ms()).map_err(not_now)?;
    if run.stops && backups::is_busy(&state, run.node) {
        return Err(not_now(
            "would be stopped while its node makes another backup; try later".into(),
        ));
    }
    let group = Groups::of(&state).with(&at.volume, at.part).cloned().unwrap_or_default();
    let partners = backup_sets::partners(&state, &group, &at, work).map_err(not_now)?;
    change(context, backup_sets::begin(&state, &at, run, &partners)).await?;
    // While a manager is too old for sets, the part is backed up alone.
    let set = context.raft.look(|view| {
        let part = view.state.volume(&at.volume)?.parts.get(&at.part)?;
        Some(part.backups.run.as_ref()?.set.clone())
    });
    let partners = set.iter().flatten().filter(|it| **it != at).map(PartAt::to_string).collect();
    Ok(pb::BackUpVolumeResponse { part: at.to_string(), ticket, partners })
}

pub async fn list_backups(
    context: &Context,
    request: pb::ListBackupsRequest,
) -> Result<pb::ListBackupsResponse, Failure> {
    let state = with_target(context, &request.volume).await?;
    let name = backed_up_part(&state, &request.volume, &request.part)?;
    let part = state.volume(&request.volume).and_then(|volume| volume.parts.get(&name));
    let node = backups::readers(&state, part).next().ok_or_else(no_worker)?;
    let repository = repository(&state, &request.volume, name);
    let address = repository.address.clone();
    let ask = ImageRequest { ask: Some(Ask::ListBackups(repository)), ..Default::default() };
    let failed = |why: &str| Failure::new(Code::NotNow, format!("reading {address}: {why}"));
    let nodes = [node];
    let list = || async {
        let answers = context.dispatch.images.ask_everywhere(&nodes, &ask, LISTING).await;
        let reply = answers.into_iter().find_map(|answer| answer.reply);
        reply.ok_or_else(|| failed("the worker did not answer in time"))
    };
    let mut reply = Box::pin(list()).await?;
    if !reply.error.is_empty() && Box::pin(add_worker_password(&state, &address)).await {
        reply = Box::pin(list()).await?;
    }
    if !reply.error.is_empty() {
        return Err(failed(&reply.error));
    }
    let part = format!("{}/{name}", request.volume);
    Ok(pb::ListBackupsResponse {
        part,
        backups: reply.backups,
        repository: address,
        foreign_ids: reply.foreign_backup_ids,
    })
}

/// The leader adds the workers' password only for parts that exist, so a repository that 0.3.0 created for a removed
/// volume gets it here. Returns whether the password was missing and is there now.
async fn add_worker_password(state: &State, address: &str) -> bool {
    let settings = state.data_settings();
    let repository = backup_passwords::repository(state, address).ok();
    let Some(repository) = repository.filter(|_| settings.separate_passwords) else { return false };
    let password = backup_passwords::for_workers(settings);
    match tokio::time::timeout(LISTING, repository.add_password(&password)).await {
        Ok(Ok(is_added)) => is_added,
        Ok(Err(error)) => {
            tracing::warn!(
                address,
                error = chain(&error),
                "failed to add a password to a backup repository"
            );
            false
        }
        Err(_) => false,
    }
}

pub async fn restore_volume(
    context: &Context,
    request: pb::RestoreVolumeRequest,
) -> Result<pb::RestoreVolumeResponse, Failure> {
    refuse_plain(context, &request.volume).await?;
    let state = context.read(false).await?.state;
    let (from, ticket) = (earlier(&state, &request)?, mint());
    let node = (!request.node.is_empty()).then(|| worker(&state, &request.node)).transpose()?;
    if !request.partners.is_empty() {
        let (part, restore) = super::backup_sets::restore(&state, &request, node, ticket)?;
        change(context, restore).await?;
        tracing::info!(part, "the volumes of a backup set are being restored");
        return Ok(pb::RestoreVolumeResponse { part, ticket });
    }
    if request.as_volume.is_empty() {
        let (at, kept) =
            part_at(&state, &request.volume, &request.part).map_err(|mut failure| {
                if matches!(from, Earlier::Backup { .. }) && failure.code != Code::InvalidField {
                    failure.message += "; restore its backup into a new volume with --as";
                }
                failure
            })?;
        let (part, home_is_off) = (at.to_string(), request.home_is_off);
        let form = state.volume(&at.volume).and_then(|volume| volume.next_form(kept));
        if let Some(node) = node.filter(|_| form == Some(Form::Btrfs)) {
            btrfs::admit_on(&state, &at.volume, node)?;
        }
        let node = node.or_else(|| beside_others(&state, &at));
        let restore = PartChange::Restore { from, node, home_is_off, ticket };
        change(context, DataChange::Part { at, change: restore }).await?;
        tracing::info!(part, "a volume's data is being restored");
        return Ok(pb::RestoreVolumeResponse { part, ticket });
    }
    let (name, volume) = (request.as_volume, request.volume);
    let part = backed_up_part(&state, &volume, &request.part)?;
    let of = state.volume(&volume);
    // It is there to be looked at: neither copied nor backed up until somebody says so.
    let spec = VolumeSpec {
        per: (part == PartName::All).then_some(Per::All),
        size_bytes: of.map_or(0, |of| of.spec.size_bytes),
        protection: Protection {
            snapshots: of.map(|of| of.spec.protection.snapshots_kept()).filter(|kept| *kept > 0),
            ..Protection::default()
        },
        ..VolumeSpec::default()
    };
    let kept = of.and_then(|of| of.parts.get(&part));
    let has_room = |id: &_| {
        let free = state.node(*id).and_then(|node| state.free_volume_bytes(node));
        free.is_none_or(|free| free >= spec.size_bytes.into())
    };
    btrfs::admit(&state, &name, &spec)?;
    let admit = |node| match spec.protection.needs_btrfs() {
        true => btrfs::admit_on(&state, &name, node),
        false => Ok(()),
    };
    let suits = |node: &_| has_room(node) && admit(*node).is_ok();
    let node = node.or_else(|| backups::readers(&state, kept).find(suits));
    let node = node.ok_or_else(no_worker)?;
    admit(node)?;
    let shown = format!("{name}/{}", if part == PartName::All { part } else { PartName::Slot(1) });
    let spec = Box::new(spec);
    change(context, DataChange::RestoreAs { name, spec, volume, part, from, node, ticket }).await?;
    Ok(pb::RestoreVolumeResponse { part: shown, ticket })
}

/// A node for a part whose home is away, if there is one now; else the planner finds one later.
pub(super) fn beside_others(state: &State, at: &PartAt) -> Option<cluster_model::NodeId> {
    let volume = state.volume(&at.volume)?;
    volume.parts.get(&at.part).filter(|part| state.is_away(part))?;
    node_for_restore(state, Groups::of(state).with(&at.volume, at.part)?, volume.spec.size_bytes)
}

pub(super) fn earlier(
    state: &State,
    request: &pb::RestoreVolumeRequest,
) -> Result<Earlier, Failure> {
    let backup = match &request.source {
        Some(Source::Snapshot(number)) => return Ok(Earlier::Snapshot(*number)),
        Some(Source::SetAside(number)) => return Ok(Earlier::Aside(*number)),
        Some(Source::Backup(backup)) => backup,
        None => {
            return Err(Failure::invalid_field(
                "source",
                "name a backup, a snapshot or what was set aside",
            ));
        }
    };
    if state.data_settings().backup_to.is_empty() {
        return Err(no_target());
    }
    if !(8..=64).contains(&backup.id.len()) || !backup.id.chars().all(|c| c.is_ascii_hexdigit()) {
        return Err(Failure::invalid_field(
            "backup.id",
            "write one that `clusterctl volume backups` lists",
        ));
    }
    let own = state.volume(&request.volume).map(|it| &it.spec.protection.restore_command);
    let mut commands = [Some(&request.restore_command), own].into_iter().flatten();
    let command = match is_dump(&backup.method) {
        true => commands.find(|command| !command.is_empty()).cloned().ok_or_else(|| {
            Failure::invalid_field(
                "restore_command",
                "this backup is a dump; name the command that reads it",
            )
        })?,
        false => String::new(),
    };
    Ok(Earlier::Backup { id: backup.id.clone(), command })
}

/// A part that may have backups, also one that is gone.
fn backed_up_part(state: &State, volume: &str, part: &str) -> Result<PartName, Failure> {
    find_part(state, volume, part).or_else(|failure| {
        let is_name = cluster_model::validate::name("volume", volume).is_ok();
        part.parse().ok().filter(|_| is_name).ok_or(failure)
    })
}

async fn with_target(context: &Context, volume: &str) -> Result<State, Failure> {
    refuse_plain(context, volume).await?;
    let state = context.read(false).await?.state;
    if state.data_settings().backup_to.is_empty() { Err(no_target()) } else { Ok(state) }
}

fn no_target() -> Failure {
    let message =
        "backups have nowhere to go; name a place with `clusterctl cluster update --backup-to`";
    Failure::new(Code::NotNow, message)
}

fn no_worker() -> Failure {
    Failure::new(Code::NotNow, "no worker of this release is ready and has the room for that")
}
