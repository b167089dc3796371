//! Stores the state beside the backups of volumes, so that a target and its key bring the whole cluster back.
//!
//! It has no task or timer of its own: in a cluster without a target nothing runs. *On failure* the reason goes into
//! the state, where `cluster info` finds it.

mod local_disk;
mod sandbox;
mod schedule;
mod storage;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;

use anyhow::Context as _;
use cluster_archive::Header;
use cluster_daemon::{chain, date_ms};
use cluster_model::alerts::WarningKind;
use cluster_model::secrets::FileKind;
use cluster_model::volume::backup_hosts;
use cluster_model::volume::change::DataChange;
use cluster_model::volume::protection::{DataSettings, state_repository};
use cluster_model::{Command, State};
use cluster_raft::View;
use cluster_restic::{Error, Repository, Snapshot, Target, check_mounted};
use tokio::task::JoinSet;

pub use self::sandbox::temporary_directory;
use self::schedule::{Marks, Schedule};
use crate::backup_passwords::for_state;
use crate::context::Context;

/// In each snapshot: what `recover --from-snapshot` reads.
pub const FILE: &str = "state.snapshot";
pub const METHOD: &str = "state";
/// Another cluster counts as a writer for this long after it has stored its state.
const SECOND_WRITER_MS: u64 = 2 * 60 * 60 * 1000;

/// Of one term of leadership. Dropping it ends restic.
#[derive(Default)]
pub struct StateBackups {
    schedule: Schedule,
    /// At most one; whether it went well.
    running: JoinSet<bool>,
    /// [`Marks::access`] of that one.
    access: u64,
}

impl StateBackups {
    /// Begins one if it is due. To be called about every second.
    pub fn look(&mut self, context: &Context, view: &View) {
        let settings = view.state.data_settings();
        if settings.backup_to.is_empty() && self.running.is_empty() {
            context.wellbeing.set_warning(WarningKind::BackupStateKey, None);
            context.wellbeing.set_warning(WarningKind::BackupSecondWriter, None);
            context.wellbeing.set_warning(WarningKind::BackupTargetLocal, None);
            return;
        }
        let (marks, now_ms) = (marks(&view.state), context.clock.now_ms());
        if let Some(ended) = self.running.try_join_next() {
            self.schedule.ended(ended.unwrap_or(false), now_ms);
        }
        if marks.access != self.access {
            self.running.abort_all();
        }
        if self.running.is_empty()
            && !settings.backup_to.is_empty()
            && self.schedule.begins(marks, now_ms)
        {
            self.access = marks.access;
            self.running.spawn(store_and_record(context.clone(), view.clone(), now_ms));
        }
    }
}

/// The content of the secret that the settings name.
pub fn credentials<'a>(state: &'a State, settings: &DataSettings) -> Option<&'a [u8]> {
    let secret = state.file(FileKind::Secret, &settings.backup_credentials)?;
    Some(secret.contents.get(&secret.newest())?.expose())
}

fn marks(state: &State) -> Marks {
    let [mut access, mut backups, mut wishes] = [(); 3].map(|()| DefaultHasher::new());
    let settings = state.data_settings();
    (&settings.backup_to, credentials(state, settings)).hash(&mut access);
    // A cluster that is recovered from an earlier state would give workers the backup key again.
    settings.separate_passwords.hash(&mut backups);
    for (_, volume) in state.volumes() {
        let newest = volume.parts.values().filter_map(|part| part.backups.last.as_ref());
        newest.for_each(|backup| backup.id.hash(&mut backups));
        let protection = &volume.spec.protection;
        (volume.id, volume.spec.size_bytes, &protection.restore_command).hash(&mut wishes);
    }
    for service in state.services() {
        (service.id, service.revision, service.removed).hash(&mut wishes);
    }
    state.files().for_each(|(_, _, file)| (file.id, file.newest()).hash(&mut wishes));
    Marks { access: access.finish(), backups: backups.finish(), wishes: wishes.finish() }
}

async fn store_and_record(context: Context, view: View, at_ms: u64) -> bool {
    let target = view.state.data_settings().backup_to.clone();
    let error = Box::pin(store(&context, view)).await.err().map(|error| chain(error.as_ref()));
    match &error {
        None => tracing::debug!(target, "the state was stored with the backups"),
        Some(reason) => tracing::warn!(reason, "the state was not stored with the backups"),
    }
    let went_well = error.is_none();
    let change = DataChange::StateBackedUp { target, error };
    context.propose(Command::ChangeData { change, at_ms }).await.is_ok() && went_well
}

async fn store(context: &Context, view: View) -> anyhow::Result<()> {
    let settings = view.state.data_settings();
    let credentials = credentials(&view.state, settings).unwrap_or_default();
    let target = Target::new(&state_repository(&settings.backup_to), credentials)?;
    let directory = target.path().and_then(Path::parent).map(Path::to_owned);
    let local = context.background.run(move || local_disk::warning(&directory?)).await?;
    context.wellbeing.set_warning(WarningKind::BackupTargetLocal, local);
    let checked = target.clone();
    if let Some(directory) = context.background.run(move || checked.check_persistent()).await?? {
        sandbox::refuse_private_tmp(&directory.to_string_lossy())?;
    }
    if let Some(path) = target.path() {
        let with_backups = match settings.state_backup_at_ms {
            0 => path.parent().filter(|_| view.state.target_has_backups()),
            _ => Some(path),
        };
        let (path, with_backups) = (path.to_owned(), with_backups.map(Path::to_owned));
        let check = move || check_mounted(&path, with_backups.as_deref(), "the leader");
        context.background.run(check).await??;
    }
    let key = settings.backup_key.clone().context("the cluster has no key for backups")?;
    let is_separate = settings.separate_passwords;
    let cluster = view.state.cluster().context("there is no cluster")?.id.to_string();
    let host = backup_hosts::host(&cluster, &settings.recoveries_ms);
    let (repository, earlier) = Box::pin(open(target, key.expose(), is_separate)).await?;
    let second_writer = second_writer(settings, &host, &earlier, date_ms());
    context.wellbeing.set_warning(WarningKind::BackupSecondWriter, second_writer);
    // In memory: on the manager's disk it would lie in the clear.
    let saved = context.background.run(move || {
        let at = (view.term, view.applied_index);
        let header = Header::of(&view.state, at, date_ms(), env!("CARGO_PKG_VERSION"))?;
        let mut bytes = Vec::new();
        cluster_archive::write(&header, &view.state, &mut bytes)?;
        anyhow::Ok(bytes)
    });
    let saved = saved.await??;
    let stored = Box::pin(storage::store(&repository, &host, &saved, &earlier)).await;
    stored.map_err(|error| explained(&repository, error))?;
    if is_separate {
        let removed = Box::pin(repository.remove_password(key.expose())).await;
        let warning = removed.err().map(|error| {
            format!(
                "the backup key that workers had may still open the state's backups: {}",
                chain(&error)
            )
        });
        context.wellbeing.set_warning(WarningKind::BackupStateKey, warning);
    }
    Ok(())
}

/// Returns a warning if another cluster has stored its state lately. Every cluster does so at least once an hour. States
/// from before this cluster's recovery do not count.
fn second_writer(
    settings: &DataSettings,
    host: &str,
    stored: &[Snapshot],
    date_ms: u64,
) -> Option<String> {
    let recovered_ms = settings.recoveries_ms.last().copied().unwrap_or_default();
    let since_ms = date_ms.saturating_sub(SECOND_WRITER_MS).max(recovered_ms);
    let other =
        stored.iter().rfind(|it| it.method == METHOD && it.host != host && it.at_ms > since_ms)?;
    Some(format!(
        "another cluster writes to the backup target: {} has its state {}; stop that cluster, or give it another \
         target with `clusterctl cluster update --backup-to`",
        settings.backup_to, other.id
    ))
}

/// Opens or creates the repository, and lists it. With separate passwords it never tries the key itself;
/// [`crate::backup_passwords`] explains why.
async fn open(
    target: Target,
    key: &str,
    is_separate: bool,
) -> anyhow::Result<(Repository, Vec<Snapshot>)> {
    let shared = Repository::new(target, key).stepping_back();
    if !is_separate {
        match shared.open().await {
            Ok(earlier) => return Ok((shared, earlier)),
            // The cluster was recovered from a state that is older than the separation.
            Err(Error::WrongPassword { .. }) => {}
            Err(error) => return Err(explained(&shared, error)),
        }
    }
    let repository = shared.with_password(&for_state(key));
    let earlier = repository.open().await.map_err(|error| explained(&repository, error))?;
    Ok((repository, earlier))
}

fn explained(repository: &Repository, error: Error) -> anyhow::Error {
    match (&error, repository.target().path()) {
        (Error::Denied { .. }, Some(path)) => {
            // The repository is a subdirectory of the path that the user configured.
            anyhow::anyhow!(
                "{error}; {}",
                sandbox::write_access_advice(path.parent().unwrap_or(path))
            )
        }
        (Error::Full { .. }, _) => {
            anyhow::anyhow!("{error}; enlarge the target, or lower the --backup-keep of volumes")
        }
        (Error::WrongPassword { .. }, _) => anyhow::anyhow!(
            "{error}; if this cluster last used the target with release 0.3.0, move that directory's contents elsewhere"
        ),
        _ => error.into(),
    }
}
