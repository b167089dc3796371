//! Backs up the volumes of one task as a set, and chooses a complete set for a restore. The backup of each volume is a
//! *member* of the set, and has its own operation id.
//!
//! *Flow.* All repositories are opened, all snapshots are taken while the tasks' containers are frozen (paused), and
//! the members are uploaded one after another. Members without btrfs are read directly, because the managers keep their
//! tasks stopped until this worker reports the result.
//!
//! *On failure* of one upload, the earlier uploads are removed and all members report the error. The retention policy
//! is applied to complete sets only, so repeated failures cannot evict the last complete set. If this worker dies
//! instead, an incomplete set remains, which restores skip. The next attempt has a different timestamp, so the members
//! of the two sets are never mixed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cluster_daemon::{error_chain, unix_time_ms};
use cluster_model::volume::backup_hosts::is_same_or_ancestor;
use cluster_model::volume::backups::BackupMethod;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::back_up_part::Work;
use cluster_restic::{
    NewSnapshotMetadata, ResticError, ResticRepository, ResticSnapshot, SnapshotSet,
};
use futures::FutureExt as _;
use tokio::sync::Semaphore;

use super::create::{OpenRepository, StoredBackup, free_target_space};
use super::error::{BackupError, error_message};
use super::source::{self, BackupSource};
use super::{BackupJob, repository_from_pb, same_result_for_all};
use crate::storage::file_systems::FileSystemKind;
use crate::storage::freeze;
use crate::storage::mount_refs::MountRef;
use crate::storage::subvolumes::{CopySubvolumes, SubvolumeKind};
use crate::unwind::blocking;

/// Timeout for removing a member of a failed set. The backup target may be unreachable, and stopped tasks are waiting
/// for the job's result.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The files of one member of a backup set, captured at the same moment as the other members.
pub(super) struct BackupSetMember {
    source: BackupSource,
    set: SnapshotSet,
}

struct MountedCopy {
    mount_ref: Arc<MountRef>,
    kind: Option<FileSystemKind>,
}

/// Returns the requested backups that belong to a set, grouped by set.
pub(super) fn group_orders_by_set(work: &pb::VolumeWork) -> Vec<Vec<pb::BackUpPart>> {
    let mut sets: BTreeMap<&[String], Vec<pb::BackUpPart>> = BTreeMap::new();
    for item in work.back_up.iter().filter(|item| !item.set.is_empty()) {
        sets.entry(item.set.as_slice()).or_default().push(item.clone());
    }
    sets.into_values().collect()
}

impl BackupJob {
    pub(super) async fn execute_set(
        &self,
        items: &[pb::BackUpPart],
        permits: &Semaphore,
    ) -> Vec<pb::FinishedWork> {
        let outcome = Box::pin(self.back_up_set(items, permits)).await;
        let members = items.first().map(|item| item.set.join(", ")).unwrap_or_default();
        match outcome {
            Ok(finished) => {
                tracing::info!(members, "backup set job finished");
                finished
            }
            Err(error) => {
                tracing::warn!(members, %error, "backup set job failed");
                same_result_for_all(&operation_ids(items), &error.to_string())
            }
        }
    }

    async fn back_up_set(
        &self,
        items: &[pb::BackUpPart],
        permits: &Semaphore,
    ) -> Result<Vec<pb::FinishedWork>, BackupError> {
        // `item.set` names all members of the set, so an order is missing if the lengths differ.
        if items.iter().any(|item| item.set.len() != items.len()) {
            return Err(BackupError::SetMemberCancelled);
        }
        let _permit =
            self.until_cancelled(async { Ok::<_, BackupError>(permits.acquire().await) }).await?;
        let mut repositories = Vec::new();
        for item in items {
            repositories.push(
                Box::pin(self.open_repository(item))
                    .await
                    .map_err(|cause| member_error(item, cause))?,
            );
        }
        if items.iter().any(|item| item.work == i32::from(Work::Open)) {
            return Ok(same_result_for_all(&operation_ids(items), ""));
        }
        let (mut copies, mut on_btrfs) = (Vec::new(), Vec::new());
        for item in items {
            let copy =
                Box::pin(self.mount(item)).await.map_err(|cause| member_error(item, cause))?;
            if copy.kind == Some(FileSystemKind::Btrfs) {
                on_btrfs.push(self.volumes.subvolumes(copy.mount_ref.copy_dir()));
            }
            copies.push(copy);
        }
        let stored = match Box::pin(self.snapshot_members(items, &copies, &on_btrfs)).await {
            Ok(members) => Box::pin(self.upload_all(items, &mut repositories, &members)).await,
            Err(error) => Err(error),
        };
        let operation_id = self.operation_id;
        for subvolumes in on_btrfs {
            if let Err(error) =
                blocking(move || subvolumes.delete(SubvolumeKind::Backup, operation_id)).await
            {
                tracing::warn!(
                    error = error_chain(&error),
                    "failed to delete the snapshot that a backup read"
                );
            }
        }
        drop(copies);
        let (stored, mut finished) = (stored?, Vec::new());
        for ((item, opened), stored) in items.iter().zip(repositories).zip(stored) {
            let mut backup = None;
            let outcome = Box::pin(self.finalize(item, opened, stored, &mut backup)).await;
            let error = error_message(outcome);
            finished.push(pb::FinishedWork {
                ticket: item.ticket,
                error,
                backup,
                is_partly_loaded: false,
            });
        }
        Ok(finished)
    }

    async fn mount(&self, item: &pb::BackUpPart) -> Result<MountedCopy, BackupError> {
        let (mount_ref, format) = self.acquire_copy(item.from.as_ref())?;
        // Only a member without btrfs must wait for its containers to exit. A btrfs member is read from a snapshot.
        if item.stopped && !format.btrfs {
            let detached = self.volumes.attachments.wait_detached(mount_ref.copy_dir());
            self.until_cancelled(detached.map(Ok::<_, BackupError>)).await?;
        }
        let (volumes, ref_clone, operation_id) =
            (self.volumes.clone(), mount_ref.clone(), self.operation_id);
        let kind =
            blocking(move || source::mount(&volumes, &ref_clone, format, operation_id)).await?;
        Ok(MountedCopy { mount_ref, kind })
    }

    /// Takes the snapshots of all members. The caller must delete them, even after a failure.
    async fn snapshot_members(
        &self,
        items: &[pb::BackUpPart],
        copies: &[MountedCopy],
        on_btrfs: &[CopySubvolumes],
    ) -> Result<Vec<BackupSetMember>, BackupError> {
        let (volumes, operation_id) = (self.volumes.clone(), self.operation_id);
        let (started, at_ms) = (SystemTime::now(), unix_time_ms());
        let take_snapshot =
            move |copy: &CopySubvolumes| source::snapshot(&volumes, copy, operation_id);
        let taken = freeze::snapshot(
            &self.volumes,
            on_btrfs,
            SubvolumeKind::Backup,
            operation_id,
            take_snapshot,
        )
        .await;
        taken.map_err(|error| BackupError::Io(error).context("taking the snapshots of its set"))?;
        let mut members = Vec::new();
        for (item, copy) in items.iter().zip(copies) {
            let (volumes, mount_ref, kind) =
                (self.volumes.clone(), copy.mount_ref.clone(), copy.kind);
            let inspect = move || {
                source::inspect_source(&volumes, mount_ref.copy_dir(), kind, operation_id, started)
            };
            let source =
                blocking(inspect).await.map_err(|cause| member_error(item, cause.into()))?;
            members.push(BackupSetMember {
                source,
                set: SnapshotSet { at_ms, members: item.set.clone() },
            });
        }
        Ok(members)
    }

    async fn upload_all(
        &self,
        items: &[pb::BackUpPart],
        repositories: &mut [OpenRepository],
        members: &[BackupSetMember],
    ) -> Result<Vec<StoredBackup>, BackupError> {
        let mut backups = Vec::new();
        for (index, (item, member)) in items.iter().zip(members).enumerate() {
            let uploaded =
                Box::pin(self.upload(item, &mut repositories[index], Some(member))).await;
            match uploaded {
                Ok(stored) => backups.push(stored),
                Err(failure) => {
                    Box::pin(remove_members(repositories, &backups)).await;
                    if failure.is_target_full() {
                        Box::pin(self.free_space_of_others(items, repositories, item)).await;
                    }
                    return Err(member_error(item, failure));
                }
            }
        }
        Ok(backups)
    }

    pub(super) async fn store_member(
        &self,
        member: &BackupSetMember,
        repository: &ResticRepository,
        host: &str,
    ) -> Result<StoredBackup, BackupError> {
        let BackupSetMember { source, set } = member;
        let method =
            if source.is_snapshot { BackupMethod::Snapshot } else { BackupMethod::Stopped };
        let metadata = NewSnapshotMetadata { host, method: method.name(), is_set_aside: false };
        let storing =
            Box::pin(repository.store_set_member(metadata, set, &source.dir, source.size.bytes));
        let id = self.until_cancelled(storing).await?;
        Ok(StoredBackup { id, size: source.size, method })
    }

    /// Applies the retention policy to the repositories of the members that did not fail. All members share one backup
    /// target, so if the user has lowered the retention of any member, that member's space must be freed before the
    /// next attempt.
    async fn free_space_of_others(
        &self,
        items: &[pb::BackUpPart],
        repositories: &[OpenRepository],
        failed: &pb::BackUpPart,
    ) {
        for (item, OpenRepository { repository, host, existing }) in items.iter().zip(repositories)
        {
            if item.ticket == failed.ticket {
                continue;
            }
            let freeing = Box::pin(free_target_space(repository, host, item, existing));
            if let Err(error) = self.until_cancelled(freeing).await {
                tracing::warn!(%error, "failed to free space for a backup set");
            }
        }
    }

    /// Returns the id of the backup to restore, or an empty id for the newest. Each member of a set chooses
    /// independently, and all select the newest complete set. `from.partners` has the repositories of the other volumes
    /// that the same tasks use.
    pub(super) async fn choose_backup(
        &self,
        from: &pb::FromBackup,
        own_repository: &ResticRepository,
        host: &str,
    ) -> Result<String, BackupError> {
        if !from.id.is_empty() || from.partners.is_empty() {
            return Ok(from.id.clone());
        }
        let mut backups = self.until_cancelled(own_repository.snapshots()).await?;
        backups.retain(|snapshot| {
            is_same_or_ancestor(&snapshot.host, host)
                && !snapshot.is_set_aside
                && snapshot.method.parse::<BackupMethod>().is_ok()
        });
        for (name, config) in &from.partners {
            if !backups.iter().any(|backup| backup.set_members.contains(name)) {
                continue;
            }
            let partner_repository = repository_from_pb(&self.volumes.node, Some(config))?.0;
            let listed = self.until_cancelled(Box::pin(list_if_present(&partner_repository))).await;
            let partner_backups =
                listed.map_err(|cause| cause.context(format!("reading the backups of {name}")))?;
            backups.retain(|backup| {
                let is_same_set = |snapshot: &ResticSnapshot| {
                    snapshot.at_ms == backup.at_ms && snapshot.set_members == backup.set_members
                };
                !backup.set_members.contains(name) || partner_backups.iter().any(is_same_set)
            });
        }
        // Without any complete set, the newest backup is better than no data.
        Ok(backups.pop().map(|backup| backup.id).unwrap_or_default())
    }
}

async fn list_if_present(
    repository: &ResticRepository,
) -> Result<Vec<ResticSnapshot>, ResticError> {
    match repository.snapshots().await {
        Err(ResticError::Missing { .. }) => Ok(Vec::new()),
        listed => listed,
    }
}

/// Removes the members of a set that has failed. This is best effort, because restores skip incomplete sets.
async fn remove_members(repositories: &[OpenRepository], stored: &[StoredBackup]) {
    for (opened, stored) in repositories.iter().zip(stored) {
        let removing = Box::pin(opened.repository.forget_by_id(std::slice::from_ref(&stored.id)));
        if !matches!(tokio::time::timeout(REMOVE_TIMEOUT, removing).await, Ok(Ok(()))) {
            tracing::warn!(id = stored.id, "failed to remove a member of an incomplete backup set");
        }
    }
}

fn operation_ids(items: &[pb::BackUpPart]) -> Vec<u64> {
    items.iter().map(|item| item.ticket).collect()
}

/// Adds the name of the failed member to the error, because all members of the set report it.
fn member_error(item: &pb::BackUpPart, error: BackupError) -> BackupError {
    let copy = item.from.as_ref().and_then(|from| from.copy.clone()).unwrap_or_default();
    error.context(format!("member {}/{} of the backup set failed", copy.volume, copy.part))
}
