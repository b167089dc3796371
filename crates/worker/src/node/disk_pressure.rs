//! Keeps tasks from filling the disk of the data directory, which the worker and often a manager need for their own state.
//!
//! *Flow*: the files that each container has written outside of volumes, its *writable layer*, are measured every minute.
//! When space is short, the layers of exited containers are deleted. If that is not enough, the task with the largest growing
//! layer is *evicted*: it is stopped, and the managers replace it. None of this needs a manager or a free block. A task of a
//! branch is evicted as soon as its layer exceeds a fixed size.
//!
//! A *reserve* file is deleted when a write finds the disk full, so that the remedies which need a few blocks still work.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cluster_daemon::{lock, run_blocking};
use cluster_model::TaskId;
use cluster_model::branch::{CONTAINER_LABEL, WRITABLE_LAYER_BYTES_MAX};
use cluster_runtime::ContainerState;
use nix::fcntl::{FallocateFlags, fallocate};
use tokio::sync::watch;

use super::Node;
use super::data_dir::DataDir;
use super::disk::{self, DiskSpace};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Replaces [`POLL_INTERVAL`] while less than [`FAST_POLL_BYTES`] are free, which a fast writer fills within one interval.
const FAST_POLL_INTERVAL: Duration = Duration::from_secs(1);
const FAST_POLL_BYTES: u64 = 4 << 30;
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between scans while space is short.
const SHORT_SCAN_INTERVAL: Duration = Duration::from_secs(3);
/// The scan of one layer ends after this time, and then gives a lower bound.
const SCAN_TIMEOUT: Duration = Duration::from_secs(2);
/// A layer is worth an eviction if it has this size, or a twentieth of a small disk.
const MIN_EVICTED_BYTES: u64 = 1 << 30;
/// The size of the reserve, unless that is more than 1 % of the disk.
const RESERVE_BYTES: u64 = 32 << 20;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;
/// A layer that has not grown for this long is not the cause of the shortage.
const GROWTH_WINDOW: Duration = Duration::from_secs(150);

type Layers = BTreeMap<TaskId, Layer>;

#[derive(Clone, Copy, Debug)]
struct Layer {
    bytes: u64,
    /// When a scan last found that it had grown.
    grown_at: Option<Instant>,
}

#[derive(Debug, Default)]
pub struct DiskPressure {
    /// The layers of the live containers, or `None` before the first scan.
    layers: Mutex<Option<Layers>>,
    /// The task that was evicted last, and the reason.
    eviction: watch::Sender<Option<(TaskId, String)>>,
}

impl DiskPressure {
    pub fn layer_bytes(&self, task: TaskId) -> u64 {
        lock(&self.layers)
            .as_ref()
            .and_then(|layers| layers.get(&task))
            .map_or(0, |layer| layer.bytes)
    }

    /// Resolves with the reason when the task is evicted.
    pub async fn evicted(&self, task: TaskId) -> String {
        let mut evictions = self.eviction.subscribe();
        loop {
            let latest = evictions.borrow_and_update().clone();
            if let Some((_, reason)) = latest.filter(|(evicted, _)| *evicted == task) {
                return reason;
            }
            // The sender lives as long as `self`.
            let _ = evictions.changed().await;
        }
    }
}

/// Deletes the reserve if the disk is full. Blocking.
pub fn release_reserve_if_full(data: &DataDir) {
    if disk::is_full(data.root()) && fs::remove_file(data.reserve_file()).is_ok() {
        tracing::warn!("the disk is full; released the reserve");
    }
}

/// Measures the layers, and frees space when it is short. Never returns.
pub async fn watch(node: Arc<Node>) {
    let mut scanned_at: Option<Instant> = None;
    loop {
        let data = node.data.clone();
        let Ok(Some(space)) = run_blocking(move || read_space_and_reserve(&data)).await else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        let interval = if space.is_short() { SHORT_SCAN_INTERVAL } else { SCAN_INTERVAL };
        if scanned_at.is_none_or(|at| at.elapsed() >= interval) {
            scan_and_evict(&node, space.is_short()).await;
            scanned_at = Some(Instant::now());
        }
        limit_layers_of_branches(&node).await;
        let is_near = space.free < FAST_POLL_BYTES;
        tokio::time::sleep(if is_near { FAST_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Reads the free space, and creates the reserve if it is missing and the disk has room.
fn read_space_and_reserve(data: &DataDir) -> Option<DiskSpace> {
    let space = DiskSpace::read(data.root())?;
    let (path, bytes) = (data.reserve_file(), RESERVE_BYTES.min(space.total / 100));
    let rest = DiskSpace { free: space.free.saturating_sub(2 * bytes), ..space };
    if !rest.is_short()
        && !path.exists()
        && let Ok(file) = File::create(&path)
        && let Err(error) = fallocate(file, FallocateFlags::empty(), 0, bytes.cast_signed())
    {
        // The empty file stays, so that a file system without this call is not asked again.
        tracing::debug!(%error, "failed to allocate the reserve");
    }
    Some(space)
}

async fn scan_and_evict(node: &Arc<Node>, is_short: bool) {
    let Ok(containers) = node.drivers.runtime.list(&BTreeMap::new()).await else { return };
    let (mut live, mut exited) = (Vec::new(), Vec::new());
    for container in containers {
        let Ok(task) = container.id.as_str().parse::<TaskId>() else { continue };
        let list = if matches!(container.state, ContainerState::Exited(_)) {
            &mut exited
        } else {
            &mut live
        };
        list.push((task, node.data.writable_layer_dir(task)));
    }
    let root = node.data.root().to_owned();
    let scan = run_blocking(move || {
        for (_, layer) in exited.iter().filter(|_| is_short) {
            // The container's logs stay. Its removal deletes whatever this call leaves.
            let _ = fs::remove_dir_all(layer);
        }
        let sizes = live.into_iter().map(|(task, layer)| (task, disk_usage(layer)));
        (sizes.collect::<Vec<_>>(), DiskSpace::read(&root))
    });
    let Ok((sizes, Some(space))) = scan.await else { return };
    let pressure = &node.disk_pressure;
    let mut stored = lock(&pressure.layers);
    let layers = update_layers(stored.as_ref(), &sizes, Instant::now());
    let layers = &*stored.insert(layers);
    // The space of an evicted task is free only after its exit.
    let is_evicting = pressure.eviction.borrow().iter().any(|(task, _)| layers.contains_key(task));
    if let Some((task, bytes)) =
        choose_eviction(layers, space, Instant::now()).filter(|_| !is_evicting)
    {
        let reason = format!(
            "stopped because it was filling the disk of its node: it had written {} MiB outside of volumes, and these \
             files are deleted",
            bytes >> 20
        );
        pressure.eviction.send_replace(Some((task, reason)));
    }
}

async fn limit_layers_of_branches(node: &Node) {
    let filter = [(CONTAINER_LABEL.0.to_owned(), CONTAINER_LABEL.1.to_owned())].into();
    for container in node.drivers.runtime.list(&filter).await.unwrap_or_default() {
        let Ok(task) = container.id.as_str().parse::<TaskId>() else { continue };
        let dirs = [node.data.writable_layer_dir(task), node.data.image_volumes_dir(task)];
        if matches!(container.state, ContainerState::Exited(_)) {
            drop(run_blocking(move || dirs.map(fs::remove_dir_all)).await);
        } else if run_blocking(move || dirs.into_iter().map(disk_usage).sum::<u64>())
            .await
            .is_ok_and(|bytes| bytes > WRITABLE_LAYER_BYTES_MAX)
        {
            let reason = "stopped because it has written more than 1 GiB outside of volumes, which a branch may not";
            node.disk_pressure.eviction.send_replace(Some((task, reason.to_owned())));
        }
    }
}

fn update_layers(previous: Option<&Layers>, sizes: &[(TaskId, u64)], now: Instant) -> Layers {
    let layers = sizes.iter().map(|&(task, bytes)| {
        let grown_at = previous.and_then(|previous| match previous.get(&task) {
            Some(before) if before.bytes >= bytes => before.grown_at,
            _ => Some(now),
        });
        (task, Layer { bytes, grown_at })
    });
    layers.collect()
}

fn choose_eviction(layers: &Layers, space: DiskSpace, now: Instant) -> Option<(TaskId, u64)> {
    let candidates = layers.iter().filter(|(_, layer)| {
        layer.bytes >= MIN_EVICTED_BYTES.min(space.total / 20)
            && layer.grown_at.is_some_and(|at| now - at < GROWTH_WINDOW)
    });
    let largest =
        candidates.map(|(task, layer)| (*task, layer.bytes)).max_by_key(|(_, bytes)| *bytes);
    largest.filter(|_| space.is_short())
}

/// Returns the space that a directory tree occupies. Files that cannot be read, or vanish meanwhile, are left out.
fn disk_usage(dir: PathBuf) -> u64 {
    let (started, mut pending, mut bytes) = (Instant::now(), vec![dir], 0);
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    while let Some(dir) = pending.pop() {
        for entry in entries(&dir).take_while(|_| started.elapsed() < SCAN_TIMEOUT) {
            let Ok(metadata) = entry.metadata() else { continue };
            let links = if metadata.is_dir() { 1 } else { metadata.nlink().max(1) };
            bytes += metadata.blocks() * STAT_BLOCK_BYTES / links;
            pending.extend(metadata.is_dir().then(|| entry.path()));
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_growing_layer_is_evicted_when_space_is_short() {
        const GIB: u64 = 1 << 30;
        let sizes = |bytes: [u64; 3]| (1..).map(TaskId).zip(bytes).collect::<Vec<_>>();
        let start = Instant::now();
        let first = update_layers(None, &sizes([9 * GIB, 2 * GIB, 0]), start);
        let grown = update_layers(Some(&first), &sizes([9 * GIB, 3 * GIB, GIB / 2]), start);
        let evicted = |layers, free, now| {
            let space = DiskSpace { free, total: 40 * GIB, has_free_inodes: true };
            choose_eviction(layers, space, now).map(|(task, _)| task.0)
        };
        assert_eq!(evicted(&first, 0, start), None);
        assert_eq!(evicted(&grown, GIB, start), None);
        assert_eq!(evicted(&grown, 150 << 20, start), Some(2));
        assert_eq!(evicted(&grown, 0, start + GROWTH_WINDOW), None);
    }
}
