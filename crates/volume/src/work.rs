//! What the managers want done for volumes beside running tasks, and how far it is.
//!
//! *Flow*: each session sends all there is to do; [`run`] does it, and reports what was done until the managers no
//! longer request it. *On failure* of this worker everything is done again: copying twice costs little.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::mutants::{Mutant, is};
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::within::unfinished;
use futures::FutureExt as _;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use crate::backup::{revert, snapshots};
use crate::error::TransferError;
use crate::orders::copy_from_pb;
use crate::storage::image_files;
use crate::transfer::{Carrier, mtime};
use crate::unwind::{blocking, catch_panic};
use crate::volumes::{Volumes, key};

/// How soon a report is repeated.
const REPEAT: Duration = Duration::from_secs(3);
/// First copies made at once. Others wait, so that a drain of many does not make all of them slow.
const COPYING_MAX: usize = 4;
/// How often copies with a size are looked after: others may discard what such a copy does not use.
const KEEPING: Duration = Duration::from_secs(600);

/// Does what is wanted. Does not end.
pub async fn run(volumes: Arc<Volumes>, carrier: Arc<dyn Carrier>) {
    // Removing much data takes long, and holds up nobody who waits for a copy.
    tokio::join!(
        copy(&volumes, &carrier),
        keep_up(&volumes),
        snapshots::run(&volumes),
        revert::run(&volumes)
    );
}

async fn copy(volumes: &Arc<Volumes>, carrier: &Arc<dyn Carrier>) {
    let mut wanted = volumes.wanted.subscribe();
    wanted.mark_changed();
    let mut running: JoinSet<((u64, bool), Result<(), TransferError>)> = JoinSet::new();
    let mut handles: BTreeMap<(u64, bool), AbortHandle> = BTreeMap::new();
    let room = Arc::new(Semaphore::new(COPYING_MAX));
    let mut repeat = tokio::time::interval(REPEAT);
    loop {
        tokio::select! {
            _ = wanted.changed() => {
                let work = wanted.borrow_and_update().clone();
                handles.retain(|key, handle| {
                    let is_wanted = work.send.iter().any(|item| self::key(item) == *key);
                    if !is_wanted {
                        handle.abort();
                    }
                    is_wanted
                });
                for item in work.send {
                    let key = key(&item);
                    if handles.contains_key(&key) || volumes.is_done(&item) {
                        continue;
                    }
                    let (volumes, carrier, room) = (volumes.clone(), carrier.clone(), room.clone());
                    let copy = async move {
                        // For the last one a task has ended.
                        let _place = match item.last {
                            true => None,
                            false => room.acquire().await.ok(),
                        };
                        let carried = catch_panic(carrier.carry(&volumes, &item)).await;
                        let carried = carried.unwrap_or_else(|panic| Err(panic.into()));
                        if is(Mutant::ImageRemovedEarly) && item.last && carried.is_ok() {
                            discard(&volumes, item.from.unwrap_or_default()).await;
                        }
                        (key, carried)
                    };
                    handles.insert(key, running.spawn(copy));
                }
            }
            Some(ended) = running.join_next(), if !running.is_empty() => {
                // One that was no longer wanted.
                let Ok((key, outcome)) = ended else { continue };
                handles.remove(&key);
                match &outcome {
                    Ok(()) => tracing::info!(last = key.1, "data of a volume was copied"),
                    Err(error) => tracing::warn!(%error, "data of a volume was not copied"),
                }
                let mut done = lock(&volumes.done);
                if outcome.is_ok() {
                    done.begin(key.0);
                }
                done.sent.insert(key, outcome.err().map(|error| error.to_string()).unwrap_or_default());
                drop(done);
                volumes.news.notify_one();
            }
            _ = repeat.tick() => {
                if volumes.report().is_some() {
                    volumes.news.notify_one();
                }
            }
        }
    }
}

/// Gives copies the size that they should have, and removes those that were given up.
async fn keep_up(volumes: &Volumes) {
    let mut wanted = volumes.wanted.subscribe();
    loop {
        let work = wanted.borrow_and_update().clone();
        for part in work.sizes {
            keep(volumes, part).await;
        }
        let mut is_left = false;
        for copy in work.discard {
            let is_done = lock(&volumes.done).discarded.contains(&copy);
            is_left |= !is_done && (is_claimed(volumes, &copy) || !discard(volumes, copy).await);
        }
        let again = async {
            match is_left {
                true => tokio::time::sleep(REPEAT).await,
                false => tokio::time::sleep(KEEPING).await,
            }
        };
        tokio::select! {
            _ = wanted.changed() => {}
            () = again => {}
        }
    }
}

async fn keep(volumes: &Volumes, part: pb::SizedPart) {
    let Some(Ok(copy)) = part.copy.map(copy_from_pb) else { return };
    let claim = volumes.claims.claim(volumes.node.data.part(&copy), 0);
    let file_systems = volumes.node.file_systems.clone();
    let keep = move || image_files::keep(&*file_systems, &claim, part.size_bytes);
    if let Err(error) = blocking(keep).await {
        tracing::warn!(%error, volume = copy.volume, "a volume does not get its room");
    }
}

/// A restore that was cancelled may still be creating the copy, which would then stay for good.
fn is_claimed(volumes: &Volumes, copy: &pb::PartCopy) -> bool {
    copy_from_pb(copy.clone())
        .is_ok_and(|copy| !volumes.claims.claim(volumes.node.data.part(&copy), 0).is_only())
}

/// The managers gave this copy up by name. Returns whether nothing is left to do.
async fn discard(volumes: &Volumes, copy: pb::PartCopy) -> bool {
    let Ok(named) = copy_from_pb(copy.clone()) else { return true };
    let folder = volumes.node.data.part(&named);
    // A container that is being stopped writes its last words.
    if volumes.holds.idle(&folder).now_or_never().is_none() {
        return false;
    }
    let file_systems = volumes.node.file_systems.clone();
    let removed = blocking(move || {
        file_systems.close(&folder)?;
        let removed = std::fs::remove_dir_all(&folder);
        let _ = std::fs::remove_dir_all(unfinished(&folder));
        let _ = std::fs::remove_file(mtime::mark(&folder));
        // The volume's own folder goes with the last copy.
        let _ = folder.parent().map(std::fs::remove_dir);
        removed
    });
    match removed.await {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, volume = copy.volume, "a copy that was given up stays for now");
            return false;
        }
        _ => {
            tracing::info!(volume = copy.volume, part = copy.part, "a copy of its data was removed")
        }
    }
    // It may have been taken back meanwhile: then nobody asks what became of it.
    let is_wanted = volumes.wanted.borrow().discard.contains(&copy);
    if is_wanted {
        lock(&volumes.done).discarded.push(copy);
        volumes.news.notify_one();
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::image_files::fixture::{self, Bench};

    #[tokio::test(start_paused = true)]
    async fn copy_is_discarded_only_after_its_cancelled_restore_has_ended() {
        let bench = Bench::new();
        let (folder, volumes) = (bench.copy(1), bench.volumes(bench.file_systems.clone()));
        std::fs::create_dir(&folder).expect("created");
        let restore = volumes.claims.claim(folder.clone(), 7);
        volumes.follow(pb::VolumeWork { discard: vec![fixture::copy(1)], ..Default::default() });
        tokio::time::timeout(REPEAT * 2, keep_up(&volumes)).await.expect_err("it does not end");
        assert!(folder.exists());
        drop(restore);
        tokio::time::timeout(REPEAT * 2, keep_up(&volumes)).await.expect_err("it does not end");
        assert!(!folder.exists());
    }
}
