//! Executes the managers' work orders for volumes, independently of tasks, and tracks their progress. A *copy* is the
//! data of a part on one node.
//!
//! *Flow*: each session sends the complete list of orders. [`run`] executes them, and reports each result until the
//! managers no longer request it. *On failure*: after a restart, this worker executes all orders again, because
//! repeating a transfer is cheap.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::mutants::{Mutant, is};
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::safe_path::volume_staging_path;
use futures::FutureExt as _;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use crate::backup::{revert, snapshots};
use crate::error::TransferError;
use crate::orders::copy_from_pb;
use crate::storage::image_files;
use crate::transfer::{PartSender, mtime};
use crate::unwind::{blocking, catch_panic};
use crate::volumes::{LocalVolumes, transfer_key};

/// Interval for repeating a report, and for retrying a discard.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of concurrent pre-copy transfers, which run while the tasks still write. Further transfers wait, so
/// that a drain of many volumes does not slow every transfer down.
const MAX_CONCURRENT_TRANSFERS: usize = 4;
/// Interval for reallocating images, because tools such as `fstrim` may discard their unused blocks.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(600);
/// Interval between checks whether the disk needs the space of the volumes' reserves.
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Executes transfers, resizes, discards, snapshot pruning and local restores. Never returns.
pub async fn run(volumes: Arc<LocalVolumes>, sender: Arc<dyn PartSender>) {
    // The loops run concurrently, so that a slow deletion does not delay a transfer.
    tokio::join!(
        run_transfers(&volumes, &sender),
        run_maintenance(&volumes),
        watch_disk_space(&volumes),
        snapshots::run(&volumes),
        revert::run(&volumes)
    );
}

async fn run_transfers(volumes: &Arc<LocalVolumes>, sender: &Arc<dyn PartSender>) {
    let mut desired = volumes.desired.subscribe();
    desired.mark_changed();
    let mut running: JoinSet<((u64, bool), Result<(), TransferError>)> = JoinSet::new();
    let mut handles: BTreeMap<(u64, bool), AbortHandle> = BTreeMap::new();
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_TRANSFERS));
    let mut report_timer = tokio::time::interval(RETRY_INTERVAL);
    loop {
        tokio::select! {
                    _ = desired.changed() => {
                        let work = desired.borrow_and_update().clone();
                        handles.retain(|key, handle| {
                            let is_requested = work.send.iter().any(|item| self::transfer_key(item) == *key);
                            if !is_requested {
                                handle.abort();
                            }
                            is_requested
                        });
                        for item in work.send {
                            let key = transfer_key(&item);
                            if handles.contains_key(&key) || volumes.has_transfer_result(&item) {
                                continue;
                            }
                            let (volumes, sender, permits) = (volumes.clone(), sender.clone(), permits.clone());
                            let transfer = async move {
                                // The last round needs no permit, because a stopped task is waiting for it.
                                let _permit = if item.last {
        None
        } else {
        permits.acquire().await.ok()
        };
                                let result = catch_panic(sender.send_part(&volumes, &item)).await;
                                let result = result.unwrap_or_else(|panic| Err(panic.into()));
                                // A mutant is a deliberate bug that tests can switch on, to prove that they detect it.
                                if is(Mutant::ImageRemovedEarly) && item.last && result.is_ok() {
                                    discard(&volumes, item.from.unwrap_or_default()).await;
                                }
                                (key, result)
                            };
                            handles.insert(key, running.spawn(transfer));
                        }
                    }
                    Some(joined) = running.join_next(), if !running.is_empty() => {
                        // An error means that the transfer was aborted because it is no longer requested.
                        let Ok((key, outcome)) = joined else { continue };
                        handles.remove(&key);
                        match &outcome {
                            Ok(()) => tracing::info!(last = key.1, "copied the data of a volume"),
                            Err(error) => tracing::warn!(%error, "failed to copy the data of a volume"),
                        }
                        let mut results = lock(&volumes.results);
                        if outcome.is_ok() {
                            results.record_precopy(key.0);
                        }
                        results.transfer_errors.insert(key, outcome.err().map(|error| error.to_string()).unwrap_or_default());
                        drop(results);
                        volumes.report_pending.notify_one();
                    }
                    _ = report_timer.tick() => {
                        if volumes.report().is_some() {
                            volumes.report_pending.notify_one();
                        }
                    }
                }
    }
}

/// Grows copies to their requested size, and removes the copies that the managers have discarded.
async fn run_maintenance(volumes: &LocalVolumes) {
    let mut desired = volumes.desired.subscribe();
    loop {
        let work = desired.borrow_and_update().clone();
        for part in work.sizes {
            maintain_size(volumes, part).await;
        }
        let mut has_pending_discard = false;
        for copy in work.discard {
            let is_done = lock(&volumes.results).discarded.contains(&copy);
            has_pending_discard |=
                !is_done && (is_referenced(volumes, &copy) || !discard(volumes, copy).await);
        }
        let next_pass = async {
            if has_pending_discard {
                tokio::time::sleep(RETRY_INTERVAL).await
            } else {
                tokio::time::sleep(MAINTENANCE_INTERVAL).await
            }
        };
        tokio::select! {
            _ = desired.changed() => {}
            () = next_pass => {}
        }
    }
}

async fn maintain_size(volumes: &LocalVolumes, part: pb::SizedPart) {
    let Some(Ok(copy)) = part.copy.map(copy_from_pb) else { return };
    let mount_ref = volumes.mount_refs.acquire(volumes.node.dirs.copy_dir(&copy), 0);
    let file_systems = volumes.node.file_systems.clone();
    let resize = move || {
        image_files::ensure_size(&*file_systems, &mount_ref, part.size_bytes)?;
        if let Err(error) = file_systems.trim(mount_ref.copy_dir()) {
            tracing::debug!(%error, "failed to shrink the image of a volume");
        }
        Ok(())
    };
    if let Err(error) = blocking(resize).await {
        tracing::warn!(%error, volume = copy.volume, "failed to allocate the size of a volume");
    }
}

/// Releases the reserves of volumes while the disk is nearly full. Never returns.
async fn watch_disk_space(volumes: &LocalVolumes) {
    let mut desired = volumes.desired.subscribe();
    loop {
        drop(desired.wait_for(|work| !work.sizes.is_empty() || !work.hold.is_empty()).await);
        tokio::time::sleep(DISK_POLL_INTERVAL).await;
        let file_systems = volumes.node.file_systems.clone();
        if let Err(error) = blocking(move || file_systems.release_reserves()).await {
            tracing::info!(%error, "failed to release the reserve of a volume");
            // A failed attempt may have moved much data.
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
    }
}

/// Returns whether the copy has a mount reference, so that its discard must wait. Otherwise a cancelled restore that is
/// still running could recreate the copy after the discard, and the copy would never be removed.
fn is_referenced(volumes: &LocalVolumes, copy: &pb::PartCopy) -> bool {
    copy_from_pb(copy.clone()).is_ok_and(|copy| {
        !volumes.mount_refs.acquire(volumes.node.dirs.copy_dir(&copy), 0).is_exclusive()
    })
}

/// Deletes a copy that the managers explicitly discarded. Returns false if the deletion must be retried.
async fn discard(volumes: &LocalVolumes, copy: pb::PartCopy) -> bool {
    let Ok(decoded) = copy_from_pb(copy.clone()) else { return true };
    let dir = volumes.node.dirs.copy_dir(&decoded);
    // A container that is being stopped may still write to the copy.
    if volumes.attachments.wait_detached(&dir).now_or_never().is_none() {
        return false;
    }
    let file_systems = volumes.node.file_systems.clone();
    let removed = blocking(move || {
        file_systems.destroy(&dir)?;
        let removed = std::fs::remove_dir_all(&dir);
        let _ = std::fs::remove_dir_all(volume_staging_path(&dir));
        let _ = std::fs::remove_file(mtime::marker_path(&dir));
        // This removes the volume's directory only after its last copy.
        let _ = dir.parent().map(std::fs::remove_dir);
        removed
    });
    match removed.await {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, volume = copy.volume, "failed to remove a discarded copy");
            return false;
        }
        _ => {
            tracing::info!(volume = copy.volume, part = copy.part, "removed a discarded copy")
        }
    }
    // The order may have been withdrawn meanwhile, and then no result is reported.
    let is_requested = volumes.desired.borrow().discard.contains(&copy);
    if is_requested {
        lock(&volumes.results).discarded.push(copy);
        volumes.report_pending.notify_one();
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::image_files::fixture::{self, VolumeFixture};

    #[tokio::test(start_paused = true)]
    async fn discard_waits_for_cancelled_restore() {
        let fixture = VolumeFixture::new();
        let (dir, volumes) = (fixture.copy_dir(1), fixture.volumes(fixture.file_systems.clone()));
        std::fs::create_dir(&dir).expect("created");
        let restore_ref = volumes.mount_refs.acquire(dir.clone(), 7);
        volumes.set_desired(pb::VolumeWork {
            discard: vec![fixture::pb_copy(1)],
            ..Default::default()
        });
        tokio::time::timeout(RETRY_INTERVAL * 2, run_maintenance(&volumes))
            .await
            .expect_err("the loop never returns");
        assert!(dir.exists());
        drop(restore_ref);
        tokio::time::timeout(RETRY_INTERVAL * 2, run_maintenance(&volumes))
            .await
            .expect_err("the loop never returns");
        assert!(!dir.exists());
    }
}
