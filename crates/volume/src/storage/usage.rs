//! Measures the disk usage of volumes on request. A *copy* is a part's data on this node.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster_pb::dispatcher::v1 as pb;

use super::image_files::{self, ImageUsage};
use crate::orders::copy_from_pb;
use crate::volumes::LocalVolumes;

/// Total time limit for scanning the files of all copies.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);
/// Volumes with a size are measured regularly, so the scan of their files gives up after this many.
const MAX_SCANNED_FILES: u64 = 20_000;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// Measures the requested copies that exist on this node. Blocking.
pub fn measure(volumes: &LocalVolumes, parts: Vec<pb::SizedPart>) -> Vec<pb::MeasuredPart> {
    let deadline = Instant::now() + SCAN_TIMEOUT;
    let measured = parts.into_iter().filter_map(|part| {
        let dir = volumes.node.dirs.copy_dir(&copy_from_pb(part.copy.clone()?).ok()?);
        if !dir.exists() {
            return None;
        }
        let unmeasured = pb::MeasuredPart { copy: part.copy, ..pb::MeasuredPart::default() };
        if part.size_bytes == 0 {
            return Some(pb::MeasuredPart {
                used_bytes: disk_usage(&dir, deadline, &mut { u64::MAX }).ok(),
                ..unmeasured
            });
        }
        let usage = image_files::measure_usage(&dir, part.size_bytes).ok().flatten()?;
        let live_bytes = || {
            let data_dir = volumes.subvolumes(&dir).data_path();
            disk_usage(&data_dir, deadline, &mut { MAX_SCANNED_FILES }).ok()
        };
        // `lacks_room` is the reason why the image cannot grow, and `age_ms` is the replication lag.
        Some(pb::MeasuredPart {
            used_bytes: Some(task_bytes(&usage, live_bytes)),
            image_bytes: usage.image_bytes.unwrap_or(0),
            image_used_bytes: usage.image_bytes.map_or(0, |_| usage.used_bytes),
            missing_reserve_bytes: usage.missing_reserve_bytes,
            size_bytes: usage.size_bytes,
            lacks_room: usage.resize_blocker.unwrap_or_default().to_owned(),
            age_ms: volumes.replication.lag_ms(&dir),
            ..unmeasured
        })
    });
    measured.collect()
}

/// Returns how much of its size a volume has used. That is its live data, unless older versions of the data leave the task
/// less room than the rest of the size.
fn task_bytes(usage: &ImageUsage, live_bytes: impl FnOnce() -> Option<u64>) -> u64 {
    let Some(image_bytes) = usage.image_bytes else { return usage.used_bytes };
    let unavailable = usage.size_bytes.saturating_sub(image_bytes - usage.used_bytes);
    // If the live data is unknown, old blocks must not make the volume look almost full.
    let live = live_bytes().unwrap_or(usage.size_bytes / 5 * 4);
    // Clones share their blocks, so the files can add up to more than the used space.
    live.max(unavailable).min(usage.used_bytes)
}

/// Returns the disk space that a directory tree occupies.
fn disk_usage(dir: &Path, deadline: Instant, files_left: &mut u64) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        if Instant::now() > deadline || *files_left == 0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
        *files_left -= 1;
        let entry = entry?;
        let metadata = match entry.metadata() {
            // Running tasks may delete files during the scan.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        // Each hard link of a file counts for an equal share of its size.
        bytes += metadata.blocks() * STAT_BLOCK_BYTES
            / if metadata.is_dir() { 1 } else { metadata.nlink().max(1) };
        if metadata.is_dir() {
            bytes += disk_usage(&entry.path(), deadline, files_left)?;
        }
    }
    Ok(bytes)
}
