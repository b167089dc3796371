//! Enforces the size of a volume whose image has [`headroom`].
//!
//! While the task's files exceed the size, a preallocated file outside its subvolume takes all free space of the image.
//! That file only grows until the task's files fit again, so the excess does not accumulate. Quotas would be exact but
//! stall writes, and shrinking the image would relocate data.
//!
//! *On failure*: each check decides from the disk alone, so the next one completes or removes an unfinished ballast.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use tokio::time::MissedTickBehavior;

use super::{headroom, image};
use crate::volumes::file_systems::FileSystems;
use crate::volumes::rounds::{blocking, named};
use crate::volumes::{Volumes, btrfs, is_mounted, measuring};

const FILE_NAME: &str = "ballast";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A check is followed by a pause of this multiple of its duration, which bounds the cost of volumes with many files.
const PAUSE_FACTOR: u32 = 3;
const MEASURE_TIMEOUT: Duration = Duration::from_secs(600);
/// The smallest allocation. The ballast leaves less than twice as much free.
const STEP_MIN: u64 = 1 << 20;

/// Checks each volume whose home this node is, independently of the others. Does not end.
pub async fn run(volumes: &Volumes) {
    let mut tick = tokio::time::interval(POLL_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut checks, mut busy) = (FuturesUnordered::new(), BTreeSet::<PathBuf>::new());
    loop {
        tokio::select! {
            biased;
            Some(copy) = checks.next() => {
                busy.remove::<PathBuf>(&copy);
            }
            _ = tick.tick() => {
                let parts = volumes.wanted.borrow().sizes.clone();
                for part in parts {
                    let Ok(copy) = named(&part.copy) else { continue };
                    let copy = volumes.node.data.part(&copy);
                    if busy.insert(copy.clone()) {
                        checks.push(check(volumes, copy, part.size_bytes));
                    }
                }
            }
        }
    }
}

async fn check(volumes: &Volumes, copy: PathBuf, size_bytes: u64) -> PathBuf {
    let (file_systems, folder) = (volumes.node.parts.file_systems.clone(), copy.clone());
    let begun = tokio::time::Instant::now();
    if let Err(error) = blocking(move || enforce(&*file_systems, &folder, size_bytes)).await {
        tracing::warn!(%error, copy = %copy.display(), "failed to enforce the size of a volume");
    }
    tokio::time::sleep(begun.elapsed() * PAUSE_FACTOR).await;
    copy
}

/// Adds or removes the ballast. An image without a recorded size is left alone. Blocking.
pub fn enforce(file_systems: &dyn FileSystems, copy: &Path, size_bytes: u64) -> io::Result<()> {
    let image = image(copy);
    let Some(recorded) = headroom::recorded_size(&image) else { return Ok(()) };
    if !is_mounted(copy)? {
        return Ok(());
    }
    headroom::record_size(&image, size_bytes)?;
    let size_bytes = size_bytes.max(recorded);
    // Both measures are upper bounds: the image's usage includes old blocks, and the sum of the files repeats clones.
    let dirty_bytes = btrfs::dirty_bytes(&image).unwrap_or(0);
    if file_systems.space(copy)?.used_bytes() + dirty_bytes > size_bytes
        && files_exceed(copy, size_bytes)
    {
        fill(copy, file_systems.space(copy)?.free_bytes.saturating_sub(bytes(copy)))
    } else {
        remove(copy)
    }
}

/// Files that cannot be measured count as too large, so that a task cannot evade its limit.
fn files_exceed(copy: &Path, size_bytes: u64) -> bool {
    match measuring::used(&copy.join("data"), Instant::now() + MEASURE_TIMEOUT) {
        Ok(file_bytes) => file_bytes > size_bytes,
        Err(error) => {
            tracing::warn!(%error, copy = %copy.display(), "failed to measure a volume's files");
            true
        }
    }
}

fn fill(copy: &Path, free_bytes: u64) -> io::Result<()> {
    if !exists(copy) {
        tracing::info!(copy = %copy.display(), "a volume exceeds its size and is now full");
    }
    let file = File::options().create(true).append(true).open(copy.join(FILE_NAME))?;
    if file.metadata()?.dev() == image(copy).metadata()?.dev() {
        return Err(io::Error::other("the image was unmounted during the check"));
    }
    let signed = |bytes: u64| i64::try_from(bytes).map_err(io::Error::other);
    // The free space is only an estimate, because the task goes on writing.
    let mut step = free_bytes;
    while step >= STEP_MIN {
        let offset = signed(file.metadata()?.len())?;
        match fallocate(&file, FallocateFlags::empty(), offset, signed(step)?) {
            Ok(()) => {}
            Err(Errno::ENOSPC) => step /= 2,
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

/// Succeeds if there is no ballast. Blocking.
pub fn remove(copy: &Path) -> io::Result<()> {
    if !exists(copy) {
        return Ok(());
    }
    tracing::info!(copy = %copy.display(), "removing the ballast of a volume");
    fs::remove_file(copy.join(FILE_NAME))?;
    // The space counts as free only after a commit.
    Ok(nix::unistd::syncfs(File::open(copy)?)?)
}

/// Whether the task's files exceeded the size at the last check. Blocking.
pub fn exists(copy: &Path) -> bool {
    copy.join(FILE_NAME).exists()
}

pub(super) fn bytes(copy: &Path) -> u64 {
    copy.join(FILE_NAME).metadata().map_or(0, |ballast| ballast.len())
}
