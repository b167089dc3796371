//! Handlers for volume backups, restores, and the cluster's backup settings.
//!
//! *Partners* are the other parts that are backed up or restored at the same time.

use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_model::alerts::WarningKind;
use cluster_model::cluster::Secret;
use cluster_model::volume::backups::BackupOperation;
use cluster_model::volume::change::{
    DataChange, KeyRotation, PartAtEpoch, PartChange, RestorePoint,
};
use cluster_model::volume::protection::{
    DataSettings, ProtectionSpec, StorageKind, state_repository,
};
use cluster_model::volume::{PartName, PartScope, VolumeSpec};
use cluster_model::{State, Task};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::restore_volume_request::Source;
use cluster_pb::dispatcher::v1::{ImageRequest, image_request::Ask};
use cluster_planner::data::group::PartGroups;
use cluster_planner::data::{backup_sets, backups, node_for_restore};
use cluster_restic::{InvalidTarget, RepositoryTarget, ResticError, ResticRepository};
use cluster_wire::backups::is_dump;
use cluster_wire::{ApiError, Code};

use super::{
    btrfs, find_part, find_worker, locate_part, propose_data_change, require_usable_volume,
};
use crate::api::control::wake::wake_and_wait;
use crate::backup_passwords;
use crate::context::ManagerContext;
use crate::dispatch::volumes::repository;
use crate::ids::{self, random_id};
use crate::leader::state_backup::{backup_credentials, temporary_directory};
use crate::managers::member_status::list_from_leader;

/// Upper bound for listing the backups of a repository on a worker, or for adding a password to a repository. The
/// caller's timeout usually applies first, and restic is stopped earlier if it makes no progress.
const REPOSITORY_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// A list of volumes must also be quick while the leader is unreachable.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

pub async fn get_data_settings(
    context: &ManagerContext,
    request: pb::GetDataSettingsRequest,
) -> Result<pb::GetDataSettingsResponse, ApiError> {
    let view = context.read(request.stale).await?;
    Ok(pb::GetDataSettingsResponse { index: view.applied_index, ..data_settings(&view.state) })
}

pub fn data_settings(state: &State) -> pb::GetDataSettingsResponse {
    let stored = state.data_settings().clone();
    let settings = pb::DataSettings {
        backup_to: stored.backup_to,
        backup_credentials: stored.backup_credentials,
        volume_copies: 1 + u32::from(stored.second_copy),
    };
    pb::GetDataSettingsResponse {
        settings: Some(settings),
        state_backup_at_ms: stored.state_backup_at_ms,
        state_backup_error: stored.state_backup_error.unwrap_or_default(),
        index: 0,
    }
}

pub async fn update_data_settings(
    context: &ManagerContext,
    request: pb::UpdateDataSettingsRequest,
) -> Result<pb::UpdateDataSettingsResponse, ApiError> {
    let pb::UpdateDataSettingsRequest { backup_to, backup_credentials, volume_copies, rotate_key } =
        request;
    if rotate_key && volume_copies.is_some() {
        return Err(ApiError::invalid_field(
            "volume_copies",
            "change it in a request without `rotate_key`",
        ));
    }
    if volume_copies.is_some_and(|copies| !(1..=2).contains(&copies)) {
        return Err(ApiError::invalid_field("volume_copies", "write 1 or 2"));
    }
    if backup_to.is_some() || backup_credentials.is_some() {
        let state = context.read(false).await?.state;
        let mut settings = state.data_settings().clone();
        settings.backup_to = backup_to.clone().unwrap_or(settings.backup_to);
        settings.backup_credentials =
            backup_credentials.clone().unwrap_or(settings.backup_credentials);
        check_target(&state, &settings)?;
        // A path that an earlier release accepted stays valid.
        let is_new_target = settings.backup_to != state.data_settings().backup_to;
        if let Some(directory) = temporary_directory(&settings.backup_to).filter(|_| is_new_target)
        {
            let problem = format!(
                "backups in {directory} would be lost, because systemd deletes a manager's files \
                 there when it stops; choose another directory"
            );
            return Err(ApiError::invalid_field("backup_to", problem));
        }
        if rotate_key && is_new_target {
            Box::pin(require_empty_target(context, &state, &settings)).await?;
        }
        // Switch to derived repository passwords (see `backup_passwords`) before the first backup target is set, so
        // that no worker ever receives the backup key. The switch fails while a manager is too old or unreachable; the
        // leader then switches later.
        if settings.backup_key.is_none()
            && !settings.backup_to.is_empty()
            && let Err(failure) = propose_data_change(context, DataChange::SeparatePasswords).await
        {
            tracing::info!(reason = %failure, "workers receive the backup key for now");
        }
    }
    let second_copy = volume_copies.map(|copies| copies == 2);
    let key = Secret::new(ids::request_id() + &ids::request_id());
    if rotate_key {
        let backup_to = backup_to.unwrap_or_default();
        let rotation = Box::new(KeyRotation { backup_to, backup_credentials, key });
        propose_data_change(context, DataChange::RotateKey(rotation)).await?;
        tracing::info!("the backup key was rotated");
        return Ok(pb::UpdateDataSettingsResponse {});
    }
    if let Some(new_target) = &backup_to {
        Box::pin(record_former_backup_target(context, new_target)).await?;
    }
    propose_data_change(
        context,
        DataChange::Settings { backup_to, backup_credentials, second_copy, key },
    )
    .await?;
    tracing::info!("volume data settings changed");
    Ok(pb::UpdateDataSettingsResponse {})
}

/// Before the target changes, records which parts have backups at the current target, so that such a part does not
/// start empty after the loss of its node.
async fn record_former_backup_target(
    context: &ManagerContext,
    new_target: &str,
) -> Result<(), ApiError> {
    let state = context.read(false).await?.state;
    let has_backups = state
        .volumes()
        .any(|(_, volume)| volume.parts.values().any(|part| part.backups.last.is_some()));
    if !has_backups || state.data_settings().backup_to == new_target {
        return Ok(());
    }
    propose_data_change(context, DataChange::RememberBackupTarget).await
}

/// Rejects a backup target or credentials with which restic's first backup would fail. Missing credentials and invalid
/// settings pass this check, because `apply` rejects them.
fn check_target(state: &State, settings: &DataSettings) -> Result<(), ApiError> {
    let credentials = backup_credentials(state, settings);
    let lacks_credentials = credentials.is_none() && !settings.backup_credentials.is_empty();
    if settings.backup_to.is_empty()
        || lacks_credentials
        || cluster_model::validate::data_settings(settings).is_err()
    {
        return Ok(());
    }
    RepositoryTarget::new(&settings.backup_to, credentials.unwrap_or_default()).map(drop).map_err(
        |invalid| {
            let field =
                if invalid == InvalidTarget::Address { "backup_to" } else { "backup_credentials" };
            ApiError::invalid_field(field, invalid)
        },
    )
}

/// Checks that the target answers, and has no cluster's backups. A rotation cannot be undone, so this precedes it.
async fn require_empty_target(
    context: &ManagerContext,
    state: &State,
    settings: &DataSettings,
) -> Result<(), ApiError> {
    let refusal = |problem: String| {
        ApiError::invalid_field("backup_to", format!("{problem}; the key is unchanged"))
    };
    let credentials = backup_credentials(state, settings).unwrap_or_default();
    let target = RepositoryTarget::new(&state_repository(&settings.backup_to), credentials);
    let target = target.map_err(|invalid| refusal(invalid.to_string()))?;
    if let Some(dir) = target.local_path().map(std::path::Path::to_owned) {
        let created = context.background_executor.run(move || std::fs::create_dir_all(dir)).await;
        let created = created.map_err(std::io::Error::other).and_then(|created| created);
        created.map_err(|error| refusal(format!("the manager cannot write to it: {error}")))?;
    }
    match ResticRepository::new(target, &ids::request_id()).snapshots().await {
        Err(ResticError::Missing { .. }) => Ok(()),
        Ok(_) | Err(ResticError::WrongPassword { .. }) => Err(refusal(
            "it has backups already, and a new key needs a new, empty target".to_owned(),
        )),
        Err(error) => Err(refusal(error_chain(&error))),
    }
}

/// Whether the target is a directory that the leader warns about, or that no leader can confirm now.
pub(super) async fn may_be_on_node(context: &ManagerContext, state: &State) -> bool {
    let settings = state.data_settings();
    let target = RepositoryTarget::new(&settings.backup_to, &[]);
    if !target.is_ok_and(|target| target.local_path().is_some()) {
        return false;
    }
    let doubts = [WarningKind::BackupTargetLocal, WarningKind::BackupTargetNotShared];
    let list = tokio::time::timeout(LEADER_TIMEOUT, list_from_leader(context)).await;
    list.ok().flatten().is_none_or(|list| {
        let mut warnings = list.leader_warnings.iter();
        warnings.any(|warning| doubts.iter().any(|kind| kind.name() == warning.kind))
    })
}

pub async fn get_backup_key(
    context: &ManagerContext,
    _: pb::GetBackupKeyRequest,
) -> Result<pb::GetBackupKeyResponse, ApiError> {
    let state = context.read(false).await?.state;
    let key = state.data_settings().backup_key.as_ref().ok_or_else(no_target_error)?;
    context.record_secret_read("the key of backups");
    Ok(pb::GetBackupKeyResponse { key: key.expose().to_owned() })
}

pub async fn back_up_volume(
    context: &ManagerContext,
    request: pb::BackUpVolumeRequest,
) -> Result<pb::BackUpVolumeResponse, ApiError> {
    let mut state = read_state_for_backups(context, &request.volume).await?;
    let operation = if request.verify { BackupOperation::Verify } else { BackupOperation::Backup };
    let (at, _) = locate_part(&state, &request.volume, &request.part)?;
    // Once the backup has started, the autoscaler keeps the service awake.
    let mut _keeps_awake = None;
    let sleeper = backups::service_to_wake(&state, &at)
        .filter(|service| !request.verify && context.rights.covers_service(service))
        .map(|service| (service.id, service.spec.name.clone()));
    if let Some((service, name)) = sleeper {
        _keeps_awake = Some(wake_and_wait(context, service, Task::is_serving).await);
        state = context.raft.view().state;
        if !state.tasks_of_service(service).any(Task::is_serving) {
            let message = format!(
                "the backup command of {at} cannot run, because service `{name}` has no ready task; \
                 `clusterctl explain {name}` shows why"
            );
            return Err(ApiError::new(Code::NotNow, message));
        }
    }
    let (at, part) = locate_part(&state, &request.volume, &request.part)?;
    if let Some(run) = part.backups.run.as_ref().filter(|run| run.work == operation) {
        let partners =
            run.set.iter().filter(|member| **member != at).map(PartAtEpoch::to_string).collect();
        return Ok(pb::BackUpVolumeResponse {
            part: at.to_string(),
            ticket: run.operation_id,
            partners,
        });
    }
    let not_now = |reason: String| ApiError::new(Code::NotNow, format!("{at} {reason}"));
    let operation_id = random_id();
    let run = backups::prepare_run(&state, &at, operation, operation_id, context.clock.now_ms())
        .map_err(not_now)?;
    if run.stops_tasks && backups::is_busy(&state, run.node) {
        return Err(not_now(
            "would be stopped while its node makes another backup; try later".into(),
        ));
    }
    let groups = PartGroups::from_state(&state);
    let partners = match groups.group_of(&at.volume, at.part).filter(|_| !request.alone) {
        Some(group) => {
            backup_sets::backup_set_members(&state, group, &at, operation).map_err(not_now)?
        }
        None => Vec::new(),
    };
    propose_data_change(context, backup_sets::start_backup(&state, &at, run, &partners)).await?;
    // While a manager is too old for backup sets, the part is backed up alone.
    let backup_set = context.raft.with_view(|view| {
        let part = view.state.volume(&at.volume)?.parts.get(&at.part)?;
        Some(part.backups.run.as_ref()?.set.clone())
    });
    let partners = backup_set
        .iter()
        .flatten()
        .filter(|member| **member != at)
        .map(PartAtEpoch::to_string)
        .collect();
    Ok(pb::BackUpVolumeResponse { part: at.to_string(), ticket: operation_id, partners })
}

pub async fn list_backups(
    context: &ManagerContext,
    request: pb::ListBackupsRequest,
) -> Result<pb::ListBackupsResponse, ApiError> {
    let state = read_state_for_backups(context, &request.volume).await?;
    let name = parse_backup_part(&state, &request.volume, &request.part)?;
    let part = state.volume(&request.volume).and_then(|volume| volume.parts.get(&name));
    let node = backups::repository_readers(&state, part).next().ok_or_else(no_worker_error)?;
    let repository = repository(&state, &request.volume, name);
    let address = repository.address.clone();
    let list_request =
        ImageRequest { ask: Some(Ask::ListBackups(repository)), ..Default::default() };
    let failed = |reason: &str| ApiError::new(Code::NotNow, format!("reading {address}: {reason}"));
    let nodes = [node];
    let list = || async {
        let responses =
            context.dispatch.images.query_workers(&nodes, &list_request, REPOSITORY_TIMEOUT).await;
        let reply = responses.into_iter().find_map(|response| response.reply);
        reply.ok_or_else(|| failed("the worker disconnected or did not answer; repeat the command"))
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

/// Adds the workers' password to a repository, and returns whether it was added. The leader adds the password only to
/// the repositories of existing parts, so a repository that 0.3.0 created for a since removed volume lacks it.
async fn add_worker_password(state: &State, address: &str) -> bool {
    let settings = state.data_settings();
    let repository = backup_passwords::repository(state, address).ok();
    let Some(repository) = repository.filter(|_| settings.separate_passwords) else { return false };
    let password = backup_passwords::for_workers(settings);
    match tokio::time::timeout(REPOSITORY_TIMEOUT, repository.add_password(&password)).await {
        Ok(Ok(is_added)) => is_added,
        Ok(Err(error)) => {
            tracing::warn!(
                address,
                error = error_chain(&error),
                "failed to add a password to a backup repository"
            );
            false
        }
        Err(_) => false,
    }
}

pub async fn restore_volume(
    context: &ManagerContext,
    request: pb::RestoreVolumeRequest,
) -> Result<pb::RestoreVolumeResponse, ApiError> {
    require_usable_volume(context, &request.volume).await?;
    let state = context.read(false).await?.state;
    reject_volume_of_branch(&state, &request.volume)?;
    request.partners.iter().try_for_each(|other| reject_volume_of_branch(&state, &other.volume))?;
    let (from, operation_id) = (restore_source(&state, &request)?, random_id());
    let node =
        (!request.node.is_empty()).then(|| find_worker(&state, &request.node)).transpose()?;
    if !request.partners.is_empty() {
        let (part, restore) =
            super::backup_sets::build_restore(&state, &request, node, operation_id)?;
        propose_data_change(context, restore).await?;
        tracing::info!(part, "backup set restore requested");
        return Ok(pb::RestoreVolumeResponse { part, ticket: operation_id });
    }
    if request.as_volume.is_empty() {
        let (at, stored) =
            locate_part(&state, &request.volume, &request.part).map_err(|mut failure| {
                if matches!(from, RestorePoint::Backup { .. }) && failure.code != Code::InvalidField
                {
                    failure.message += "; restore its backup into a new volume with --as";
                }
                failure
            })?;
        let (part, home_is_off) = (at.to_string(), request.home_is_off);
        let storage_kind = state.volume(&at.volume).and_then(|volume| volume.next_storage(stored));
        if let Some(node) = node.filter(|_| storage_kind == Some(StorageKind::Btrfs)) {
            btrfs::check_node(&state, &at.volume, node)?;
        }
        let node = node.or_else(|| pick_new_home(&state, &at));
        let restore = PartChange::Restore { from, node, home_is_off, operation_id };
        propose_data_change(context, DataChange::Part { at, change: restore }).await?;
        tracing::info!(part, "volume restore requested");
        return Ok(pb::RestoreVolumeResponse { part, ticket: operation_id });
    }
    let (name, volume) = (request.as_volume, request.volume);
    let part = parse_backup_part(&state, &volume, &request.part)?;
    let source_volume = state.volume(&volume);
    // The new volume is meant for inspection, so it has no second copy or backups until a user enables them.
    let spec = VolumeSpec {
        per: (part == PartName::All).then_some(PartScope::All),
        size_bytes: source_volume.map_or(0, |source_volume| source_volume.spec.size_bytes),
        protection: ProtectionSpec {
            snapshots: source_volume
                .map(|source_volume| source_volume.spec.protection.snapshots_kept())
                .filter(|count| *count > 0),
            ..ProtectionSpec::default()
        },
        ..VolumeSpec::default()
    };
    let source_part = source_volume.and_then(|source_volume| source_volume.parts.get(&part));
    let has_space = |id: &_| {
        let free = state.node(*id).and_then(|node| state.free_volume_bytes(node));
        free.is_none_or(|free| free >= spec.size_bytes.into())
    };
    btrfs::check_volume(&state, &name, &spec)?;
    let check_btrfs = |node| {
        if spec.protection.needs_btrfs() { btrfs::check_node(&state, &name, node) } else { Ok(()) }
    };
    let is_suitable = |node: &_| has_space(node) && check_btrfs(*node).is_ok();
    let node = node.or_else(|| backups::repository_readers(&state, source_part).find(is_suitable));
    let node = node.ok_or_else(no_worker_error)?;
    check_btrfs(node)?;
    let part_label =
        format!("{name}/{}", if part == PartName::All { part } else { PartName::Slot(1) });
    let spec = Box::new(spec);
    propose_data_change(
        context,
        DataChange::RestoreAs { name, spec, volume, part, from, node, operation_id },
    )
    .await?;
    Ok(pb::RestoreVolumeResponse { part: part_label, ticket: operation_id })
}

/// Picks a new node for a part whose home is down or removed. If no node fits now, the planner picks one later.
pub(super) fn pick_new_home(state: &State, at: &PartAtEpoch) -> Option<cluster_model::NodeId> {
    let volume = state.volume(&at.volume)?;
    volume.parts.get(&at.part).filter(|part| state.is_home_down(part))?;
    node_for_restore(
        state,
        PartGroups::from_state(state).group_of(&at.volume, at.part)?,
        volume.spec.size_bytes,
    )
}

pub(super) fn restore_source(
    state: &State,
    request: &pb::RestoreVolumeRequest,
) -> Result<RestorePoint, ApiError> {
    let backup = match &request.source {
        Some(Source::Snapshot(number)) => return Ok(RestorePoint::Snapshot(*number)),
        Some(Source::SetAside(number)) => return Ok(RestorePoint::Aside(*number)),
        Some(Source::Backup(backup)) => backup,
        None => {
            return Err(ApiError::invalid_field(
                "source",
                "name a backup, a snapshot or set-aside data",
            ));
        }
    };
    if state.data_settings().backup_to.is_empty() {
        return Err(no_target_error());
    }
    if !(8..=64).contains(&backup.id.len()) || !backup.id.chars().all(|c| c.is_ascii_hexdigit()) {
        return Err(ApiError::invalid_field(
            "backup.id",
            "write one that `clusterctl volume backups` lists",
        ));
    }
    let configured =
        state.volume(&request.volume).map(|volume| &volume.spec.protection.restore_command);
    let mut commands = [Some(&request.restore_command), configured].into_iter().flatten();
    let command = if is_dump(&backup.method) {
        commands.find(|command| !command.is_empty()).cloned().ok_or_else(|| {
            ApiError::invalid_field(
                "restore_command",
                "this backup is a dump; name the command that reads it",
            )
        })?
    } else {
        String::new()
    };
    Ok(RestorePoint::Backup { id: backup.id.clone(), command })
}

/// Resolves the name of a part that may have backups, even if the part no longer exists.
pub(super) fn parse_backup_part(
    state: &State,
    volume: &str,
    part: &str,
) -> Result<PartName, ApiError> {
    find_part(state, volume, part).or_else(|failure| {
        let is_valid_name = cluster_model::validate::name("volume", volume).is_ok();
        part.parse().ok().filter(|_| is_valid_name).ok_or(failure)
    })
}

pub(super) async fn read_state_for_backups(
    context: &ManagerContext,
    volume: &str,
) -> Result<State, ApiError> {
    require_usable_volume(context, volume).await?;
    let state = context.read(false).await?.state;
    reject_volume_of_branch(&state, volume)?;
    if state.data_settings().backup_to.is_empty() { Err(no_target_error()) } else { Ok(state) }
}

/// The repository with the name of a branch's volume could only have the backups of another stack. Any change of a restore
/// could open the volume before it is masked.
pub(super) fn reject_volume_of_branch(state: &State, volume: &str) -> Result<(), ApiError> {
    let Some((branch, _)) = state.branch_of_volume(volume) else { return Ok(()) };
    let (origin, name) = (&branch.origin, &branch.name);
    let message = format!(
        "volume {volume} belongs to a branch, which has no backups; `clusterctl stack deploy {origin} --branch {name} \
         --reset-data` copies its data again"
    );
    Err(ApiError::new(Code::NotNow, message))
}

fn no_target_error() -> ApiError {
    let message =
        "the cluster has no backup target; set one with `clusterctl cluster update --backup-to`";
    ApiError::new(Code::NotNow, message)
}

fn no_worker_error() -> ApiError {
    ApiError::new(Code::NotNow, "no worker of this release is ready and has the room for that")
}
