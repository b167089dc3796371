//! Restores a backup: files go into a new, unused copy, and a dump goes to a restore command in the task.
//!
//! A *copy* is one instance of a volume's data on this node. Before a dump overwrites the current data, that data is
//! *set aside*: saved as a snapshot or as another dump, so that the restore can be undone.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use cluster_model::volume::backups::BackupMethod;
use cluster_pb::dispatcher::v1 as pb;
use cluster_restic::{
    NewSnapshotMetadata, ResticError, ResticRepository, ResticSnapshot, SNAPSHOT_DIR_NAME,
};
use cluster_runtime::safe_path::volume_staging_path;
use futures::FutureExt as _;

use super::check::{ensure_free_space, larger_size_advice};
use super::command::{self, DumpCommand};
use super::error::BackupError;
use super::journal::{self, RestoreStep};
use super::{BackupJob, cleanup, find_backup, isolation, repository_from_pb};
use crate::storage::file_systems::{FileSystemKind, StorageFormat};
use crate::storage::image_files;
use crate::storage::mount_refs::MountRef;
use crate::storage::subvolumes::{DataHistory, SubvolumeKind};
use crate::unwind::blocking;
use crate::volumes::LocalVolumes;

impl BackupJob {
    pub(super) async fn restore(
        &self,
        item: &pb::RestorePart,
        from: &pb::FromBackup,
    ) -> Result<(), BackupError> {
        let node = &self.volumes.node;
        let (dirs, operation_id) = (node.dirs.clone(), self.operation_id);
        match blocking(move || journal::last_step(&dirs, operation_id)).await? {
            Some(RestoreStep::Done) => return Ok(()),
            Some(RestoreStep::Started) => {
                return Err(BackupError::Interrupted { node: node.name.clone() });
            }
            None => {}
        }
        let (repository, host) = repository_from_pb(node, from.repository.as_ref())?;
        let chosen_id = Box::pin(self.choose_backup(from, &repository, host)).await?;
        let (backup, method) =
            self.until_cancelled(find_backup(&repository, host, &chosen_id)).await?;
        let id = &backup.id;
        match (method == BackupMethod::Dump, from.command.is_empty()) {
            (true, true) => Err(BackupError::MissingRestoreCommand(id.clone())),
            (false, false) => Err(BackupError::UnexpectedCommand(id.clone())),
            (true, false) => self.restore_dump(item, from, (&repository, host), id).await,
            (false, true) => self.restore_files(item, &repository, &backup).await,
        }?;
        self.record_step(RestoreStep::Done).await
    }

    /// Runs a branch's mask. It needs no journal, because a mask must be repeatable.
    pub(super) async fn mask(&self, mask: &pb::MaskData) -> Result<(), BackupError> {
        let node = &self.volumes.node;
        if isolation::is_sandboxed(node, &mask.task_id).await? {
            return Err(BackupError::RestoreInSandbox);
        }
        let _guard = isolation::ensure_isolated(&self.volumes, &mask.task_id).await?;
        let mut command = DumpCommand::start(node, &mask.task_id, &mask.command, false).await?;
        let result = self.until_cancelled(command.wait_for_mask()).await;
        command.terminate().await;
        result
    }

    async fn record_step(&self, step: RestoreStep) -> Result<(), BackupError> {
        let (dirs, operation_id) = (self.volumes.node.dirs.clone(), self.operation_id);
        Ok(blocking(move || journal::record(&dirs, operation_id, step)).await?)
    }

    async fn restore_files(
        &self,
        item: &pb::RestorePart,
        repository: &ResticRepository,
        backup: &ResticSnapshot,
    ) -> Result<(), BackupError> {
        let (mount_ref, format) = self.acquire_copy(item.to.as_ref())?;
        // Files need a new copy. A nonzero `set_aside`, the number for the set-aside data, orders a restore in place.
        if item.set_aside != 0
            || self.volumes.attachments.wait_detached(mount_ref.copy_dir()).now_or_never().is_none()
        {
            return Err(BackupError::CopyInUse);
        }
        let (volumes, ref_clone, bytes) = (self.volumes.clone(), mount_ref.clone(), backup.bytes);
        let restore_dir =
            blocking(move || prepare_copy(&volumes, &ref_clone, format, bytes)).await?;
        // After a failure, the managers order the incomplete copy to be discarded.
        let restoring =
            Box::pin(repository.restore(&backup.id, &restore_dir)).map(|restored| match restored {
                Err(source @ ResticError::Full { .. }) if format.size_bytes > 0 => {
                    let advice = larger_size_advice(item.to.as_ref(), bytes);
                    Err(BackupError::VolumeFull { source, advice })
                }
                other => Ok(other?),
            });
        self.until_cancelled(restoring).await?;
        let volumes = self.volumes.clone();
        Ok(blocking(move || finalize_copy(&volumes, mount_ref.copy_dir(), format)).await?)
    }

    async fn restore_dump(
        &self,
        item: &pb::RestorePart,
        from: &pb::FromBackup,
        (repository, host): (&ResticRepository, &str),
        id: &str,
    ) -> Result<(), BackupError> {
        let node = &self.volumes.node;
        if isolation::is_sandboxed(node, &from.task_id).await? {
            return Err(BackupError::RestoreInSandbox);
        }
        // The task is isolated from its network clients first, so that the set-aside data contains every acknowledged
        // write.
        let _guard = isolation::ensure_isolated(&self.volumes, &from.task_id).await?;
        let set_aside_error = |error: BackupError| {
            error.context("nothing was restored, as the present data cannot be kept")
        };
        if item.set_aside != 0 {
            let (mount_ref, _) = self.acquire_copy(item.to.as_ref())?;
            let (subvolumes, number) =
                (self.volumes.subvolumes(mount_ref.copy_dir()), item.set_aside);
            let set_aside_data = move || {
                // The snapshot of an interrupted attempt lacks later writes, so it is replaced.
                subvolumes.delete(SubvolumeKind::SetAside, number)?;
                subvolumes.snapshot(SubvolumeKind::SetAside, number)
            };
            blocking(set_aside_data).await.map_err(|error| set_aside_error(error.into()))?;
        } else if !from.backup_command.is_empty() {
            let metadata =
                NewSnapshotMetadata { host, method: BackupMethod::Dump.name(), is_set_aside: true };
            let dump = command::store_dump(
                node,
                &from.task_id,
                &from.backup_command,
                repository,
                metadata,
            );
            self.until_cancelled(dump).await.map_err(set_aside_error)?;
        }
        self.record_step(RestoreStep::Started).await?;
        let mut command = DumpCommand::start(node, &from.task_id, &from.command, true).await?;
        let fed = self.until_cancelled(command.feed_dump(repository, id)).await;
        command.terminate().await;
        fed.map_err(|error| BackupError::DumpPartlyRead(Box::new(error)))
    }
}

/// Removes the leftovers of an earlier attempt, and returns the directory in which restic creates
/// [`SNAPSHOT_DIR_NAME`]. Blocking.
fn prepare_copy(
    volumes: &LocalVolumes,
    mount_ref: &MountRef,
    format: StorageFormat,
    bytes: u64,
) -> io::Result<PathBuf> {
    let (node, copy_dir) = (&volumes.node, mount_ref.copy_dir());
    let file_systems = &node.file_systems;
    file_systems.destroy(copy_dir)?;
    cleanup::remove_dir_if_exists(copy_dir)?;
    cleanup::remove_dir_if_exists(&volume_staging_path(copy_dir))?;
    if format.size_bytes == 0 {
        ensure_free_space(node.dirs.root(), &node.name, bytes)?;
        return fs::create_dir_all(volume_staging_path(copy_dir))
            .map(|()| volume_staging_path(copy_dir));
    }
    image_files::ensure_data_dir(&image_files::open(file_systems, mount_ref, format)?)?;
    Ok(copy_dir.to_owned())
}

/// Moves the restored files into place, and syncs them to disk. Blocking.
fn finalize_copy(volumes: &LocalVolumes, copy_dir: &Path, format: StorageFormat) -> io::Result<()> {
    let file_systems = &volumes.node.file_systems;
    if format.size_bytes == 0 {
        fs::rename(volume_staging_path(copy_dir).join(SNAPSHOT_DIR_NAME), copy_dir)?;
        fs::remove_dir(volume_staging_path(copy_dir))?;
        return Ok(nix::unistd::syncfs(File::open(copy_dir)?)?);
    }
    if file_systems.kind(copy_dir)? == Some(FileSystemKind::Btrfs) {
        // The history metadata was restored with the files, so its `replace_marker` marker still names set-aside data
        // of the copy that was backed up. The marker does not apply to this new copy, and is cleared.
        let subvolumes = volumes.subvolumes(copy_dir);
        let history = DataHistory {
            replace_marker: String::new(),
            ..subvolumes.history(&subvolumes.data_path())?
        };
        subvolumes.set_history(&subvolumes.data_path(), &history)?;
    }
    file_systems.sync(copy_dir)?;
    // This makes the image file's directory entry durable.
    Ok(nix::unistd::syncfs(File::open(copy_dir.parent().unwrap_or(copy_dir))?)?)
}
