//! Backs up the cluster state next to the volume backups, so that the target and its key are enough to restore the
//! whole cluster.
//!
//! This module has no task or timer of its own, and nothing runs in a cluster without a backup target. *On failure* the
//! reason is recorded in the state, and `cluster info` shows it.

mod local_disk;
mod sandbox;
mod schedule;
mod storage;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use cluster_archive::ArchiveHeader;
use cluster_daemon::{error_chain, unix_time_ms};
use cluster_model::alerts::WarningKind;
use cluster_model::secrets::FileKind;
use cluster_model::volume::backup_hosts;
use cluster_model::volume::change::DataChange;
use cluster_model::volume::protection::{DataSettings, state_repository};
use cluster_model::{Command, State};
use cluster_raft::StateView;
use cluster_restic::{
    RepositoryTarget, ResticError, ResticRepository, ResticSnapshot, check_mounted,
};
use tokio::task::JoinSet;

pub use self::sandbox::temporary_directory;
use self::schedule::{BackupSchedule, StateFingerprint};
use crate::backup_passwords::for_state;
use crate::context::ManagerContext;

/// Name of the file in each restic snapshot. Its format is the one that `recover --from-snapshot` reads.
pub const STATE_FILE: &str = "state.snapshot";
/// The backup method that marks a restic snapshot as a backup of the cluster state.
pub const STATE_METHOD: &str = "state";
/// Another cluster counts as a second writer to the backup target for this long after it has stored its state there.
const SECOND_WRITER_WINDOW_MS: u64 = 2 * 60 * 60 * 1000;
const FIRST_BACKUP_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Runs the state backups. Only a leader starts one, but it is finished and recorded under any leader. Dropping this stops
/// restic.
#[derive(Default)]
pub struct StateBackups {
    schedule: BackupSchedule,
    /// The running backup, if any. Its result shows whether it succeeded.
    running: JoinSet<bool>,
    /// The [`StateFingerprint::target_access`] with which the running backup was started.
    access_hash: u64,
    /// Since when the target has had no backup of the state at all.
    unprotected_since: Option<Instant>,
    /// The start of the leadership to which the schedule belongs.
    leader_since: Option<Instant>,
}

impl StateBackups {
    /// Starts a backup if one is due. Call this about every second.
    pub fn poll(&mut self, context: &ManagerContext, view: &StateView) {
        let settings = view.state.data_settings();
        context.health.set_warning(
            WarningKind::StateBackupOverdue,
            self.first_backup_warning(settings, Instant::now()),
        );
        let may_start = !settings.backup_to.is_empty() && context.is_leader();
        if settings.backup_to.is_empty() {
            context.health.set_warning(WarningKind::BackupStateKey, None);
            context.health.set_warning(WarningKind::BackupSecondWriter, None);
            context.health.set_warning(WarningKind::BackupTargetLocal, None);
        }
        if !may_start && self.running.is_empty() {
            return;
        }
        let (fingerprint, now_ms) = (compute_fingerprint(&view.state), context.clock.now_ms());
        if let Some(result) = self.running.try_join_next() {
            self.schedule.record_result(result.unwrap_or(false), now_ms);
        }
        if fingerprint.target_access != self.access_hash {
            self.running.abort_all();
        }
        // A new leader lacks the warnings that a backup finds, and its predecessor's backup may have failed.
        let leader_since = context.health.leader_since();
        if self.running.is_empty()
            && std::mem::replace(&mut self.leader_since, leader_since) != leader_since
        {
            self.schedule = BackupSchedule::default();
        }
        if self.running.is_empty() && may_start && self.schedule.start_if_due(fingerprint, now_ms) {
            self.access_hash = fingerprint.target_access;
            self.running.spawn(store_and_record(context.clone(), view.clone(), now_ms));
        }
    }

    fn first_backup_warning(&mut self, settings: &DataSettings, now: Instant) -> Option<String> {
        let is_unprotected = !settings.backup_to.is_empty() && settings.state_backup_at_ms == 0;
        self.unprotected_since = is_unprotected.then(|| self.unprotected_since.unwrap_or(now));
        (now - self.unprotected_since? >= FIRST_BACKUP_TIMEOUT).then(|| {
            "the backup of the cluster's state is overdue: none has succeeded since the target was set; \
             `clusterctl cluster snapshot save FILE` saves the state meanwhile"
                .to_owned()
        })
    }
}

/// Returns the content of the secret that holds the backup target's credentials.
pub fn backup_credentials<'a>(state: &'a State, settings: &DataSettings) -> Option<&'a [u8]> {
    let secret = state.file(FileKind::Secret, &settings.backup_credentials)?;
    Some(secret.contents.get(&secret.newest_version())?.expose())
}

fn compute_fingerprint(state: &State) -> StateFingerprint {
    let [mut access, mut backups, mut specs] = [(); 3].map(|()| DefaultHasher::new());
    let settings = state.data_settings();
    (&settings.backup_to, backup_credentials(state, settings)).hash(&mut access);
    // Back up soon after `separate_passwords` changes: a cluster that is recovered from an earlier state would give
    // workers the backup key again.
    settings.separate_passwords.hash(&mut backups);
    for (_, volume) in state.volumes() {
        let newest = volume.parts.values().filter_map(|part| part.backups.last.as_ref());
        newest.for_each(|backup| backup.id.hash(&mut backups));
    }
    // The audit trail has every change by a user. The leader makes revisions too, for followed tags and rollbacks.
    state.audit_trail().end_cursor().0.hash(&mut specs);
    state.services().for_each(|service| (service.id, service.revision).hash(&mut specs));
    StateFingerprint {
        target_access: access.finish(),
        backups: backups.finish(),
        specs: specs.finish(),
    }
}

async fn store_and_record(context: ManagerContext, view: StateView, at_ms: u64) -> bool {
    let target = view.state.data_settings().backup_to.clone();
    let error =
        Box::pin(store(&context, view)).await.err().map(|error| error_chain(error.as_ref()));
    match &error {
        None => tracing::debug!(target, "backed up the cluster state"),
        Some(reason) => tracing::warn!(reason, "failed to back up the cluster state"),
    }
    let succeeded = error.is_none();
    let change = DataChange::StateBackedUp { target, error };
    context.propose(Command::ChangeData { change, at_ms }).await.is_ok() && succeeded
}

async fn store(context: &ManagerContext, view: StateView) -> anyhow::Result<()> {
    let settings = view.state.data_settings();
    let credentials = backup_credentials(&view.state, settings).unwrap_or_default();
    let target = RepositoryTarget::new(&state_repository(&settings.backup_to), credentials)?;
    let directory = target.local_path().and_then(Path::parent).map(Path::to_owned);
    let local_warning = context
        .background_executor
        .run(move || local_disk::system_disk_warning(&directory?))
        .await?;
    context.health.set_warning(WarningKind::BackupTargetLocal, local_warning);
    let target_to_check = target.clone();
    if let Some(directory) =
        context.background_executor.run(move || target_to_check.check_persistent()).await??
    {
        sandbox::refuse_private_tmp(&directory.to_string_lossy())?;
    }
    if let Some(path) = target.local_path() {
        let must_exist = match settings.state_backup_at_ms {
            0 => path.parent().filter(|_| view.state.backup_target_has_backups()),
            _ => Some(path),
        };
        let (path, must_exist) = (path.to_owned(), must_exist.map(Path::to_owned));
        let check = move || check_mounted(&path, must_exist.as_deref(), "the leader");
        context.background_executor.run(check).await??;
    }
    let key = settings.backup_key.clone().context("the cluster has no key for backups")?;
    let separate_passwords = settings.separate_passwords;
    let cluster_id = view.state.cluster().context("there is no cluster")?.id.to_string();
    let host = backup_hosts::host_name(&cluster_id, &settings.recoveries_ms);
    let (repository, snapshots) =
        Box::pin(open_repository(target, key.expose(), separate_passwords)).await?;
    let second_writer = second_writer_warning(settings, &host, &snapshots, unix_time_ms());
    context.health.set_warning(WarningKind::BackupSecondWriter, second_writer);
    // Serialize in memory, because a file on the manager's disk would be unencrypted.
    let archive = context.background_executor.run(move || {
        let position = (view.term, view.applied_index);
        let header = ArchiveHeader::from_state(
            &view.state,
            position,
            unix_time_ms(),
            env!("CARGO_PKG_VERSION"),
        )?;
        let mut bytes = Vec::new();
        cluster_archive::write(&header, &view.state, &mut bytes)?;
        anyhow::Ok(bytes)
    });
    let archive = archive.await??;
    let stored = Box::pin(storage::store(&repository, &host, &archive, &snapshots)).await;
    let id = stored.map_err(|error| with_advice(&repository, error))?;
    // No other backup is usable without this one, and it is small, so each is read back.
    let mut read_back = Vec::with_capacity(archive.len());
    Box::pin(repository.dump(&id, STATE_FILE, &mut read_back)).await.context("reading it back")?;
    anyhow::ensure!(read_back == archive, "the target returned other data than it was given");
    if separate_passwords {
        let removed = Box::pin(repository.remove_password(key.expose())).await;
        let warning = removed.err().map(|error| {
            format!(
                "the backup key that workers had may still open the state's backups: {}",
                error_chain(&error)
            )
        });
        context.health.set_warning(WarningKind::BackupStateKey, warning);
    }
    Ok(())
}

/// Returns a warning if another cluster has backed up its state to this target recently. Every cluster does so at least
/// once an hour. Backups from before this cluster's recovery do not count.
fn second_writer_warning(
    settings: &DataSettings,
    host: &str,
    snapshots: &[ResticSnapshot],
    now_ms: u64,
) -> Option<String> {
    let recovered_ms = settings.recoveries_ms.last().copied().unwrap_or_default();
    let since_ms = now_ms.saturating_sub(SECOND_WRITER_WINDOW_MS).max(recovered_ms);
    let other = snapshots.iter().rfind(|snapshot| {
        snapshot.method == STATE_METHOD && snapshot.host != host && snapshot.at_ms > since_ms
    })?;
    Some(format!(
        "another cluster writes to the backup target: {} has its state {}; stop that cluster, or give it another \
         target with `clusterctl cluster update --backup-to`",
        settings.backup_to, other.id
    ))
}

/// Opens or creates the repository, and lists its snapshots. With `separate_passwords` it uses only a password derived
/// from the backup key, and never tries the key itself; [`crate::backup_passwords`] explains why.
async fn open_repository(
    target: RepositoryTarget,
    key: &str,
    separate_passwords: bool,
) -> anyhow::Result<(ResticRepository, Vec<ResticSnapshot>)> {
    let with_backup_key = ResticRepository::new(target, key).with_low_priority();
    if !separate_passwords {
        match with_backup_key.open_or_init().await {
            Ok(snapshots) => return Ok((with_backup_key, snapshots)),
            // The cluster was recovered from a state that predates the separate passwords.
            Err(ResticError::WrongPassword { .. }) => {}
            Err(error) => return Err(with_advice(&with_backup_key, error)),
        }
    }
    let repository = with_backup_key.with_password(&for_state(key));
    let snapshots =
        repository.open_or_init().await.map_err(|error| with_advice(&repository, error))?;
    Ok((repository, snapshots))
}

fn with_advice(repository: &ResticRepository, error: ResticError) -> anyhow::Error {
    match (&error, repository.target().local_path()) {
        (ResticError::Denied { .. }, Some(path)) => {
            // The repository is a subdirectory of the path that the user configured.
            anyhow::anyhow!(
                "{error}; {}",
                sandbox::write_access_advice(path.parent().unwrap_or(path))
            )
        }
        (ResticError::Full { .. }, _) => {
            anyhow::anyhow!("{error}; enlarge the target, or lower the --backup-keep of volumes")
        }
        (ResticError::WrongPassword { .. }, _) => anyhow::anyhow!(
            "{error}; if this cluster last used the target with release 0.3.0, move that directory's contents elsewhere"
        ),
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::{ClusterVersion, Envelope, NodeId};

    use super::*;

    #[test]
    fn any_change_by_a_user_triggers_a_backup() {
        let mut state = State::default();
        let mut apply = |index, user: &str, body| {
            let entry = Envelope {
                version: ClusterVersion::CURRENT,
                user: user.to_owned(),
                at_ms: None,
                body,
            };
            cluster_model::apply_entry(&mut state, index, &entry).reply.unwrap();
            compute_fingerprint(&state)
        };
        let before = apply(1, "", Command::RecordEvents { events: Vec::new(), at_ms: 1 });
        let register = Command::RegisterNode { id: NodeId(1), name: "w1".into(), at_ms: 2 };
        assert_eq!(apply(2, "", register), before);
        assert_ne!(
            apply(3, "anna", Command::RemoveNode { id: NodeId(1), force: true, at_ms: 3 }),
            before
        );
    }

    #[test]
    fn first_backup_is_overdue_after_fifteen_minutes() {
        let (mut backups, start) = (StateBackups::default(), Instant::now());
        let mut settings = DataSettings { backup_to: "/backups".into(), ..Default::default() };
        assert_eq!(backups.first_backup_warning(&settings, start), None);
        assert!(backups.first_backup_warning(&settings, start + FIRST_BACKUP_TIMEOUT).is_some());
        settings.state_backup_at_ms = 1;
        assert_eq!(backups.first_backup_warning(&settings, start + FIRST_BACKUP_TIMEOUT), None);
    }
}
