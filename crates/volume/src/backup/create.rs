//! Creates a backup, and applies the retention policy to older backups.

use std::path::Path;
use std::time::{Duration, SystemTime};

use cluster_daemon::{error_chain, unix_time_ms};
use cluster_model::volume::backups::BackupMethod;
use cluster_model::volume::restore::ASIDE_RETENTION_MS;
use cluster_pb::control::v1::Backup;
use cluster_pb::dispatcher::v1 as pb;
use cluster_restic::{
    NewSnapshotMetadata, ResticError, ResticRepository, ResticSnapshot, SnapshotRetention,
    check_mounted,
};
use futures::FutureExt as _;

use super::check::{larger_size_advice, volume_capacity};
use super::error::BackupError;
use super::sets::BackupSetMember;
use super::source::{self, TreeSize};
use super::{BackupJob, command, damage, repository_from_pb};
use crate::storage::subvolumes::SubvolumeKind;
use crate::transfer::mtime;
use crate::unwind::blocking;

/// Replaces restic's usual limit for a lack of progress while stopped tasks wait for the backup.
const STOPPED_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A backup that was just stored in its repository.
pub(super) struct StoredBackup {
    pub id: String,
    pub size: TreeSize,
    pub method: BackupMethod,
}

/// An open repository, with its list of snapshots.
pub(super) struct OpenRepository {
    pub repository: ResticRepository,
    /// The restic host name of the volume's backups.
    pub host: String,
    /// The snapshots that the repository had before this backup.
    pub existing: Vec<ResticSnapshot>,
}

impl BackupJob {
    /// Creates a backup. Once it is stored, `created` is set, even if a later step fails.
    pub(super) async fn back_up(
        &self,
        item: &pb::BackUpPart,
        created: &mut Option<Backup>,
    ) -> Result<(), BackupError> {
        let mut opened = Box::pin(self.open_repository(item)).await?;
        let stored = Box::pin(self.upload(item, &mut opened, None)).await?;
        Box::pin(self.finalize(item, opened, stored, created)).await
    }

    /// Opens the repository, or creates it if this is its first backup.
    pub(super) async fn open_repository(
        &self,
        item: &pb::BackUpPart,
    ) -> Result<OpenRepository, BackupError> {
        let node = &self.volumes.node;
        let (repository, host) = repository_from_pb(node, item.repository.as_ref())?;
        // `item.stopped` means that tasks were stopped for this backup, and are waiting for it.
        let repository = if item.stopped {
            repository.with_stall_timeout(STOPPED_STALL_TIMEOUT)
        } else {
            repository.with_low_priority()
        };
        if let Some(dir) = repository.target().local_path() {
            let required_dir = directory_with_backups(dir, item).map(Path::to_owned);
            let (dir, node_name) = (dir.to_owned(), node.name.clone());
            let check = move || check_mounted(&dir, required_dir.as_deref(), &node_name);
            self.until_cancelled(blocking(check)).await?;
        }
        let target = repository.target().clone();
        self.until_cancelled(blocking(move || target.check_persistent())).await?;
        let listed = self.until_cancelled(repository.open_or_init()).await;
        // The managers get access to the key files even if opening failed, because the repository may lack this
        // worker's password, which the leader must then add.
        self.until_cancelled(
            super::ownership::grant_managers_key_access(&repository).map(Ok::<_, BackupError>),
        )
        .await?;
        let existing = listed?;
        Ok(OpenRepository { repository, host: host.to_owned(), existing })
    }

    /// Stores the backup, and retries once if the target was full and space could be freed.
    pub(super) async fn upload(
        &self,
        item: &pb::BackUpPart,
        opened: &mut OpenRepository,
        member: Option<&BackupSetMember>,
    ) -> Result<StoredBackup, BackupError> {
        let OpenRepository { repository, host, existing } = opened;
        let (repository, host) = (&*repository, host.as_str());
        let upload = match Box::pin(self.store(item, repository, host, member)).await {
            Err(error) if error.is_target_full() => Box::new(error),
            other => return other,
        };
        match self.until_cancelled(free_target_space(repository, host, item, existing)).await {
            Ok(true) => {}
            Ok(false) => return Err(BackupError::TargetFull(upload)),
            Err(error) => {
                return Err(BackupError::TargetCleanupFailed { upload, source: Box::new(error) });
            }
        }
        *existing = self.until_cancelled(repository.snapshots()).await?;
        Box::pin(self.store(item, repository, host, member)).await
    }

    /// Applies the retention policy after a backup was stored, and checks that the backup would fit its volume.
    pub(super) async fn finalize(
        &self,
        item: &pb::BackUpPart,
        opened: OpenRepository,
        stored: StoredBackup,
        created: &mut Option<Backup>,
    ) -> Result<(), BackupError> {
        let OpenRepository { repository, host, existing } = opened;
        let (host, StoredBackup { id, size, method }) = (host.as_str(), stored);
        if damage::has_damage_marker(&existing) {
            return Err(BackupError::StoredInDamagedRepository {
                id,
                remedy: damage::recovery_hint(&repository, item),
            });
        }
        let method_name = method.name().to_owned();
        *created = Some(Backup { id, bytes: size.bytes, method: method_name, ..Backup::default() });
        let retention =
            self.until_cancelled(apply_retention(&repository, host, item, &existing)).await;
        retention.map_err(|error| error.context("the backup was made, but older ones stay"))?;
        let Some(limit) = volume_capacity(item).filter(|_| method != BackupMethod::Dump) else {
            return Ok(());
        };
        // Managers retry a failed backup every few minutes. To avoid an endless series of retries, the size is not
        // reported as an error if the previous backup was already too large.
        let previous_backup =
            existing.iter().rfind(|snapshot| snapshot.host == host && !snapshot.is_set_aside);
        if size.bytes <= limit || previous_backup.is_some_and(|snapshot| snapshot.bytes > limit) {
            return Ok(());
        }
        let restores_sparse = self.until_cancelled(repository.supports_sparse_restore()).await?;
        let needed = if restores_sparse { size.allocated_bytes } else { size.bytes };
        if needed > limit {
            let advice = larger_size_advice(item.from.as_ref(), needed);
            return Err(BackupError::NewBackupExceedsVolume { advice });
        }
        Ok(())
    }

    async fn store(
        &self,
        item: &pb::BackUpPart,
        repository: &ResticRepository,
        host: &str,
        member: Option<&BackupSetMember>,
    ) -> Result<StoredBackup, BackupError> {
        if let Some(member) = member {
            return Box::pin(self.store_member(member, repository, host)).await;
        }
        if item.command.is_empty() {
            return Box::pin(self.store_files(item, repository, host)).await;
        }
        let node = &self.volumes.node;
        let metadata =
            NewSnapshotMetadata { host, method: BackupMethod::Dump.name(), is_set_aside: false };
        let dump =
            Box::pin(command::store_dump(node, &item.task_id, &item.command, repository, metadata));
        let (id, bytes) = self.until_cancelled(dump).await?;
        Ok(StoredBackup {
            id,
            size: TreeSize { bytes, allocated_bytes: bytes },
            method: BackupMethod::Dump,
        })
    }

    async fn store_files(
        &self,
        item: &pb::BackUpPart,
        repository: &ResticRepository,
        host: &str,
    ) -> Result<StoredBackup, BackupError> {
        let (mount_ref, format) = self.acquire_copy(item.from.as_ref())?;
        if item.stopped {
            let detached = self.volumes.attachments.wait_detached(mount_ref.copy_dir());
            self.until_cancelled(detached.map(Ok::<_, BackupError>)).await?;
        }
        let (volumes, ref_clone, operation_id) =
            (self.volumes.clone(), mount_ref.clone(), self.operation_id);
        let source =
            blocking(move || source::open(&volumes, &ref_clone, format, operation_id)).await?;
        let method = match (source.is_snapshot, item.stopped) {
            (true, _) => BackupMethod::Snapshot,
            (false, true) => BackupMethod::Stopped,
            (false, false) => BackupMethod::InUse,
        };
        let metadata = NewSnapshotMetadata { host, method: method.name(), is_set_aside: false };
        let recent_since = mtime::unreliable_since(SystemTime::now());
        let storing = Box::pin(repository.store_dir(metadata, &source.dir, source.size.bytes));
        let stored = self.until_cancelled(storing).await;
        if method == BackupMethod::InUse {
            let dir = source.dir.clone();
            if let Err(error) =
                blocking(move || source::mark_recent_files(&dir, recent_since)).await
            {
                tracing::warn!(
                    error = error_chain(&error),
                    "failed to mark recently changed files for the next backup"
                );
            }
        }
        if source.is_snapshot {
            let subvolumes = self.volumes.subvolumes(mount_ref.copy_dir());
            if let Err(error) =
                blocking(move || subvolumes.delete(SubvolumeKind::Backup, operation_id)).await
            {
                tracing::warn!(
                    error = error_chain(&error),
                    "failed to delete the snapshot that a backup read"
                );
            }
        }
        Ok(StoredBackup { id: stored?, size: source.size, method })
    }
}

/// Returns the innermost directory that must exist because the managers know of backups in it. `item.newest` is the id
/// of the newest backup that they have recorded for this repository.
fn directory_with_backups<'a>(repository: &'a Path, item: &pb::BackUpPart) -> Option<&'a Path> {
    if !item.newest.is_empty() {
        return Some(repository);
    }
    // The repository is at TARGET/volumes/VOLUME/PART, so this is TARGET.
    repository.ancestors().nth(3).filter(|_| item.target_has_backups)
}

async fn apply_retention(
    repository: &ResticRepository,
    host: &str,
    item: &pb::BackUpPart,
    existing: &[ResticSnapshot],
) -> Result<(), ResticError> {
    let applied = match remove_expired(repository, host, item, existing).await {
        // Pruning may be slow, so it is left to the weekly check if stopped tasks are waiting for this backup to
        // finish.
        Ok(true) if !item.stopped => repository.prune().await,
        other => other.map(drop),
    };
    match applied {
        // The repository may be locked because the leader is adding a password or a restore is running. This is not an
        // error, because the weekly check reports a lock that has become stale.
        Err(error @ ResticError::Locked { .. }) => {
            tracing::warn!(%error, "the retention is postponed until the next backup");
            Ok(())
        }
        other => other,
    }
}

/// Applies the retention policy to a full target, and deletes the data that the failed upload left there. Every
/// retention rule keeps the newest backup. Returns whether a backup was removed, so that a retry may succeed.
pub(super) async fn free_target_space(
    repository: &ResticRepository,
    host: &str,
    item: &pb::BackUpPart,
    existing: &[ResticSnapshot],
) -> Result<bool, ResticError> {
    if damage::has_damage_marker(existing) {
        return Err(ResticError::Damaged {
            message: "no backup is removed until it is replaced".to_owned(),
        });
    }
    let has_removed = remove_expired(repository, host, item, existing).await?;
    repository.prune_without_repacking().await?;
    Ok(has_removed)
}

/// Removes the backups that the retention policy does not keep, and expired set-aside dumps (safety dumps taken before
/// a restore). Returns whether any was removed.
async fn remove_expired(
    repository: &ResticRepository,
    host: &str,
    item: &pb::BackUpPart,
    existing: &[ResticSnapshot],
) -> Result<bool, ResticError> {
    let pb::KeepBackups { last, hourly, daily, weekly, monthly, yearly } =
        item.keep.unwrap_or_default();
    let mut has_removed = false;
    if existing.iter().any(|snapshot| snapshot.host == host) {
        has_removed = repository
            .forget(host, SnapshotRetention { last, hourly, daily, weekly, monthly, yearly })
            .await?;
    }
    let is_expired = |snapshot: &&ResticSnapshot| {
        snapshot.host == host
            && snapshot.is_set_aside
            && unix_time_ms().saturating_sub(snapshot.at_ms) > ASIDE_RETENTION_MS
    };
    let expired: Vec<String> =
        existing.iter().filter(is_expired).map(|expired| expired.id.clone()).collect();
    if !expired.is_empty() {
        repository.forget_by_id(&expired).await?;
        has_removed = true;
    }
    Ok(has_removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_backup_requires_target_dir_only_with_other_backups() {
        let repository = Path::new("/share/volumes/db/1");
        let required_dir = |newest: &str, target_has_backups: bool| {
            let newest = newest.to_owned();
            let item = pb::BackUpPart { newest, target_has_backups, ..Default::default() };
            directory_with_backups(repository, &item)
        };
        assert_eq!(required_dir("", false), None);
        assert_eq!(required_dir("", true), Some(Path::new("/share")));
        assert_eq!(required_dir("0123abcd", false), Some(repository));
    }
}
