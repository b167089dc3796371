//! Restores a part (one instance of a volume) from data on this node: a snapshot, or data that was *set aside*, which
//! means kept for a limited time after it was replaced. A *copy* is the data of a part on one node.
//!
//! *Guarantee.* The source is not modified, and the part's current data is set aside before it is replaced. *On
//! failure* of this worker the restore runs again, which is safe because it is idempotent.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use cluster_pb::dispatcher::v1 as pb;
use tokio::task::{AbortHandle, JoinSet};

use super::error::{BackupError, error_message};
use crate::orders::{InvalidCopy, decode_required_copy};
use crate::storage::file_systems::{FileSystemKind, FileSystems, StorageFormat};
use crate::storage::mount_refs::MountRef;
use crate::storage::subvolumes::{CopySubvolumes, SubvolumeKind};
use crate::unwind::{blocking, catch_panic};
use crate::volumes::LocalVolumes;

/// Runs the local restores that the managers request. Never returns.
pub(crate) async fn run(volumes: &Arc<LocalVolumes>) {
    let mut desired = volumes.desired.subscribe();
    let mut running = JoinSet::new();
    let mut started: BTreeMap<u64, AbortHandle> = BTreeMap::new();
    loop {
        let requested = desired.borrow_and_update().restore.clone();
        started.retain(|operation_id, handle| {
            let is_requested = requested.iter().any(|item| item.ticket == *operation_id);
            if !is_requested {
                handle.abort();
            }
            is_requested
        });
        while running.try_join_next().is_some() {}
        for item in requested {
            let Some(pb::restore_part::Source::Copy(from)) = item.source.clone() else { continue };
            let (volumes, operation_id) = (volumes.clone(), item.ticket);
            let is_running = started.get(&operation_id).is_some_and(|handle| !handle.is_finished());
            if is_running || volumes.is_finished(operation_id) {
                continue;
            }
            let job = async move {
                let outcome = catch_panic(restore(&volumes, &item, &from)).await;
                let error = error_message(outcome.unwrap_or_else(|panic| Err(panic.into())));
                match error.as_str() {
                    "" => tracing::info!("restored earlier data of a volume"),
                    error => tracing::warn!(error, "failed to restore earlier data of a volume"),
                }
                volumes.record_finished(pb::FinishedWork {
                    ticket: operation_id,
                    error,
                    ..Default::default()
                });
            };
            started.insert(operation_id, running.spawn(job));
        }
        // The sender is part of `volumes`, so the channel is never closed.
        let _ = desired.changed().await;
    }
}

async fn restore(
    volumes: &LocalVolumes,
    item: &pb::RestorePart,
    from: &pb::FromCopy,
) -> Result<(), BackupError> {
    let stored = item.to.clone().ok_or(InvalidCopy::Absent)?;
    let format = StorageFormat { size_bytes: stored.size_bytes, btrfs: stored.btrfs };
    let to_dir = volumes.node.dirs.copy_dir(&decode_required_copy(&stored.copy)?);
    volumes.attachments.wait_detached(&to_dir).await;
    let mut candidates = Vec::new();
    for copy in &from.copies {
        let dir = volumes.node.dirs.copy_dir(&decode_required_copy(&Some(copy.clone()))?);
        let is_in_use = dir == to_dir || is_live_copy(&volumes.desired.borrow(), copy);
        candidates.push(CandidateCopy {
            mount_ref: volumes.mount_refs.acquire(dir, item.ticket),
            is_in_use,
        });
    }
    let (file_systems, from) = (volumes.node.file_systems.clone(), from.clone());
    let source = blocking(move || find_source(&file_systems, candidates, &from)).await?;
    if source.mount_ref.copy_dir() == to_dir {
        let (subvolumes, number) = (volumes.subvolumes(&to_dir), item.set_aside);
        let replace = move || {
            let RestoreSource { path, mount_ref: _mount_ref, .. } = source;
            subvolumes.replace(&path, number)
        };
        return Ok(blocking(replace).await?);
    }
    if item.set_aside != 0 {
        return Err(BackupError::WrongSource);
    }
    if source.was_live_data {
        // A container that the managers have abandoned may still be stopping.
        volumes.attachments.wait_detached(source.mount_ref.copy_dir()).await;
    }
    let to_ref = Arc::new(volumes.mount_refs.acquire(to_dir, item.ticket));
    let data = volumes.open(&to_ref, format).await?;
    Ok(volumes.node.file_systems.copy_files(&source.path, &data).await?)
}

/// Returns whether the copy is the part that tasks use (listed in `sizes`) or its second copy, a replica (listed in
/// `hold`). Such a copy has not been set aside as a whole, so its current data must never be used as the source of a
/// restore.
fn is_live_copy(work: &pb::VolumeWork, copy: &pb::PartCopy) -> bool {
    let primaries = work.sizes.iter().map(|part| &part.copy);
    primaries.chain(work.hold.iter().map(|part| &part.copy)).any(|used| used.as_ref() == Some(copy))
}

/// A copy directory that may contain the data to restore. The directory is named by the copy's epoch (generation
/// number) and is renamed when the epoch changes, so there can be several candidates.
struct CandidateCopy {
    mount_ref: MountRef,
    is_in_use: bool,
}

struct RestoreSource {
    path: PathBuf,
    mount_ref: MountRef,
    /// The source is a directory that tasks mounted, not a read-only snapshot, so a container may still write to it.
    was_live_data: bool,
}

/// Finds the snapshot or set-aside data. An entire copy that is no longer in use can itself be the set-aside data.
/// Blocking.
fn find_source(
    file_systems: &Arc<dyn FileSystems>,
    candidates: Vec<CandidateCopy>,
    from: &pb::FromCopy,
) -> io::Result<RestoreSource> {
    let (subvolume_kind, number, description) = match from.snapshot {
        0 => (SubvolumeKind::SetAside, from.set_aside, "what was set aside as number"),
        number => (SubvolumeKind::PreUpdate, number, "snapshot"),
    };
    let missing = || io::Error::other(format!("{description} {number} is no longer on its node"));
    for CandidateCopy { mount_ref, is_in_use } in candidates {
        let may_be_set_aside = subvolume_kind == SubvolumeKind::SetAside && !is_in_use;
        let Some(kind) = file_systems.kind(mount_ref.copy_dir())? else {
            // An empty directory may be the former mount point of a disk image.
            let has_files = fs::read_dir(mount_ref.copy_dir())
                .is_ok_and(|mut entries| entries.next().is_some());
            if has_files && may_be_set_aside {
                return Ok(RestoreSource {
                    path: mount_ref.copy_dir().to_owned(),
                    mount_ref,
                    was_live_data: true,
                });
            }
            continue;
        };
        file_systems.mount(
            &mount_ref,
            StorageFormat { size_bytes: 0, btrfs: kind == FileSystemKind::Btrfs },
        )?;
        let subvolumes = CopySubvolumes::new(file_systems, mount_ref.copy_dir());
        let path = subvolumes.path(subvolume_kind, number);
        if kind == FileSystemKind::Btrfs && path.try_exists()? {
            return Ok(RestoreSource { path, mount_ref, was_live_data: false });
        }
        if !may_be_set_aside {
            break;
        }
        if subvolumes.data_path().try_exists()? {
            return Ok(RestoreSource {
                path: subvolumes.data_path(),
                mount_ref,
                was_live_data: true,
            });
        }
        // A second copy has no `data`, only replicated snapshots (rounds).
        let round = subvolumes.newest_complete_round()?.ok_or_else(missing)?;
        let path = subvolumes.path(SubvolumeKind::Round, round);
        return Ok(RestoreSource { path, mount_ref, was_live_data: false });
    }
    Err(missing())
}

#[cfg(test)]
mod tests;
