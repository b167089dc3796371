//! Makes a backup, and forgets those that are no longer kept.

use std::path::Path;
use std::time::SystemTime;

use cluster_daemon::{chain, date_ms};
use cluster_model::volume::backups::Method;
use cluster_model::volume::restoring::ASIDE_MS;
use cluster_pb::control::v1::Backup;
use cluster_pb::dispatcher::v1 as pb;
use cluster_restic::{Error, Keep, Label, Repository, Snapshot, check_mounted};
use futures::FutureExt as _;

use super::check::{larger_size_advice, volume_capacity};
use super::error::BackupError;
use super::sets::Member;
use super::source::{self, Size};
use super::{Job, command, damage, repository};
use crate::storage::subvolumes::Shelf;
use crate::transfer::mtime;
use crate::unwind::blocking;

/// A backup that was just made.
pub(super) struct Stored {
    pub id: String,
    pub size: Size,
    pub method: Method,
}

/// A repository that was opened and listed.
pub(super) struct Opened {
    pub repository: Repository,
    pub host: String,
    /// The backups that it had before.
    pub earlier: Vec<Snapshot>,
}

impl Job {
    /// `made` has the backup, also if what follows it fails.
    pub(super) async fn back_up(
        &self,
        item: &pb::BackUpPart,
        made: &mut Option<Backup>,
    ) -> Result<(), BackupError> {
        let mut opened = Box::pin(self.open(item)).await?;
        let stored = Box::pin(self.upload(item, &mut opened, None)).await?;
        Box::pin(self.conclude(item, opened, stored, made)).await
    }

    /// Creates the repository if this is its first backup.
    pub(super) async fn open(&self, item: &pb::BackUpPart) -> Result<Opened, BackupError> {
        let node = &self.volumes.node;
        let (repository, host) = repository(node, item.repository.as_ref())?;
        let repository = if item.stopped { repository } else { repository.stepping_back() };
        if let Some(folder) = repository.target().path() {
            let with_backups = directory_with_backups(folder, item).map(Path::to_owned);
            let (folder, name) = (folder.to_owned(), node.name.clone());
            let check = move || check_mounted(&folder, with_backups.as_deref(), &name);
            self.while_wanted(blocking(check)).await?;
        }
        let target = repository.target().clone();
        self.while_wanted(blocking(move || target.check_persistent())).await?;
        let listed = self.while_wanted(repository.open()).await;
        // Also after a failure, because the repository may lack this worker's password.
        self.while_wanted(super::ownership::share_keys(&repository).map(Ok::<_, BackupError>))
            .await?;
        let earlier = listed?;
        Ok(Opened { repository, host: host.to_owned(), earlier })
    }

    /// Stores the backup, and tries again if the target was full and space could be freed.
    pub(super) async fn upload(
        &self,
        item: &pb::BackUpPart,
        opened: &mut Opened,
        member: Option<&Member>,
    ) -> Result<Stored, BackupError> {
        let Opened { repository, host, earlier } = opened;
        let (repository, host) = (&*repository, host.as_str());
        let upload = match Box::pin(self.store(item, repository, host, member)).await {
            Err(error) if error.is_target_full() => Box::new(error),
            other => return other,
        };
        match self.while_wanted(free_space(repository, host, item, earlier)).await {
            Ok(true) => {}
            Ok(false) => return Err(BackupError::StillFull(upload)),
            Err(error) => return Err(BackupError::FreeSpace { upload, source: Box::new(error) }),
        }
        *earlier = self.while_wanted(repository.snapshots()).await?;
        Box::pin(self.store(item, repository, host, member)).await
    }

    /// Applies the retention after a backup was stored, and checks that the backup would fit its volume.
    pub(super) async fn conclude(
        &self,
        item: &pb::BackUpPart,
        opened: Opened,
        stored: Stored,
        made: &mut Option<Backup>,
    ) -> Result<(), BackupError> {
        let Opened { repository, host, earlier } = opened;
        let (host, Stored { id, size, method }) = (host.as_str(), stored);
        if damage::is_marked(&earlier) {
            return Err(BackupError::Untrusted { id, remedy: damage::remedy(&repository, item) });
        }
        let name = method.name().to_owned();
        *made = Some(Backup { id, bytes: size.bytes, method: name, ..Backup::default() });
        let forgotten = self.while_wanted(apply_retention(&repository, host, item, &earlier)).await;
        forgotten.map_err(|why| why.context("the backup was made, but older ones stay"))?;
        let Some(limit) = volume_capacity(item).filter(|_| method != Method::Dump) else {
            return Ok(());
        };
        // Managers repeat a failed backup every few minutes, so only the first one that is too large reports it.
        let previous = earlier.iter().rfind(|it| it.host == host && !it.is_set_aside);
        if size.bytes <= limit || previous.is_some_and(|it| it.bytes > limit) {
            return Ok(());
        }
        let has_holes = self.while_wanted(repository.restores_holes()).await?;
        let needed = if has_holes { size.without_holes } else { size.bytes };
        if needed > limit {
            let advice = larger_size_advice(item.from.as_ref(), needed);
            return Err(BackupError::StoredTooLarge { advice });
        }
        Ok(())
    }

    async fn store(
        &self,
        item: &pb::BackUpPart,
        repository: &Repository,
        host: &str,
        member: Option<&Member>,
    ) -> Result<Stored, BackupError> {
        if let Some(member) = member {
            return Box::pin(self.store_member(member, repository, host)).await;
        }
        if item.command.is_empty() {
            return Box::pin(self.store_files(item, repository, host)).await;
        }
        let node = &self.volumes.node;
        let label = Label { host, method: Method::Dump.name(), is_set_aside: false };
        let dump = Box::pin(command::store(node, &item.task_id, &item.command, repository, label));
        let (id, bytes) = self.while_wanted(dump).await?;
        Ok(Stored { id, size: Size { bytes, without_holes: bytes }, method: Method::Dump })
    }

    async fn store_files(
        &self,
        item: &pb::BackUpPart,
        repository: &Repository,
        host: &str,
    ) -> Result<Stored, BackupError> {
        let (claim, form) = self.claim(item.from.as_ref())?;
        if item.stopped {
            let idle = self.volumes.holds.idle(claim.copy());
            self.while_wanted(idle.map(Ok::<_, BackupError>)).await?;
        }
        let (volumes, claimed, ticket) = (self.volumes.clone(), claim.clone(), self.ticket);
        let source = blocking(move || source::open(&volumes, &claimed, form, ticket)).await?;
        let method = match (source.is_snapshot, item.stopped) {
            (true, _) => Method::Snapshot,
            (false, true) => Method::Stopped,
            (false, false) => Method::InUse,
        };
        let label = Label { host, method: method.name(), is_set_aside: false };
        let since = mtime::doubtful_since(SystemTime::now());
        let storing = Box::pin(repository.store_folder(label, &source.folder, source.size.bytes));
        let stored = self.while_wanted(storing).await;
        if method == Method::InUse {
            let folder = source.folder.clone();
            if let Err(error) = blocking(move || source::mark_recent_files(&folder, since)).await {
                tracing::warn!(
                    error = chain(&error),
                    "failed to mark recently changed files for the next backup"
                );
            }
        }
        if source.is_snapshot {
            let subvolumes = self.volumes.subvolumes(claim.copy());
            if let Err(error) = blocking(move || subvolumes.delete(Shelf::Backup, ticket)).await {
                tracing::warn!(
                    error = chain(&error),
                    "the snapshot that a backup read stays for now"
                );
            }
        }
        Ok(Stored { id: stored?, size: source.size, method })
    }
}

/// Returns the innermost directory that must exist because the managers know of backups in it.
fn directory_with_backups<'a>(repository: &'a Path, item: &pb::BackUpPart) -> Option<&'a Path> {
    if !item.newest.is_empty() {
        return Some(repository);
    }
    // The repository of a part is TARGET/volumes/VOLUME/PART.
    repository.ancestors().nth(3).filter(|_| item.target_has_backups)
}

async fn apply_retention(
    repository: &Repository,
    host: &str,
    item: &pb::BackUpPart,
    earlier: &[Snapshot],
) -> Result<(), Error> {
    let applied = match forget(repository, host, item, earlier).await {
        // Pruning may take long, and stopped tasks wait for the report. The weekly check prunes for them.
        Ok(true) if !item.stopped => repository.prune().await,
        other => other.map(drop),
    };
    match applied {
        // The leader may be adding a password, or somebody restores. The weekly check reports a lock that stays.
        Err(error @ Error::Locked { .. }) => {
            tracing::warn!(%error, "the retention is postponed until the next backup");
            Ok(())
        }
        other => other,
    }
}

/// Applies the retention to a full target, and deletes what the failed upload left there. Every rule of a retention
/// keeps the newest backup. Returns whether a backup was removed, so that another attempt may succeed.
pub(super) async fn free_space(
    repository: &Repository,
    host: &str,
    item: &pb::BackUpPart,
    earlier: &[Snapshot],
) -> Result<bool, Error> {
    if damage::is_marked(earlier) {
        return Err(Error::Damaged {
            said: "no backup is removed until it is replaced".to_owned(),
        });
    }
    let has_removed = forget(repository, host, item, earlier).await?;
    repository.prune_without_repacking().await?;
    Ok(has_removed)
}

/// Returns whether a backup was removed.
async fn forget(
    repository: &Repository,
    host: &str,
    item: &pb::BackUpPart,
    earlier: &[Snapshot],
) -> Result<bool, Error> {
    let pb::KeepBackups { last, hourly, daily, weekly, monthly, yearly } =
        item.keep.unwrap_or_default();
    let mut is_less = false;
    if earlier.iter().any(|snapshot| snapshot.host == host) {
        is_less =
            repository.forget(host, Keep { last, hourly, daily, weekly, monthly, yearly }).await?;
    }
    let has_had_its_time = |snapshot: &&Snapshot| {
        snapshot.host == host
            && snapshot.is_set_aside
            && date_ms().saturating_sub(snapshot.at_ms) > ASIDE_MS
    };
    let over: Vec<String> =
        earlier.iter().filter(has_had_its_time).map(|over| over.id.clone()).collect();
    if !over.is_empty() {
        repository.remove(&over).await?;
        is_less = true;
    }
    Ok(is_less)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_backup_needs_the_target_directory_only_if_that_has_other_backups() {
        let repository = Path::new("/share/volumes/db/1");
        let needed = |newest: &str, target_has_backups: bool| {
            let newest = newest.to_owned();
            let item = pb::BackUpPart { newest, target_has_backups, ..Default::default() };
            directory_with_backups(repository, &item)
        };
        assert_eq!(needed("", false), None);
        assert_eq!(needed("", true), Some(Path::new("/share")));
        assert_eq!(needed("0123abcd", false), Some(repository));
    }
}
