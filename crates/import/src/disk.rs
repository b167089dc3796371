//! Reads the size and modification times of volumes and files from the local file system.
//!
//! Docker reports sizes only for all volumes at once, which takes minutes for large volumes, and never reports the time
//! of the last write.

use std::fs;
use std::time::SystemTime;

use crate::VolumeLocation;

const MAX_SCANNED_ENTRIES: usize = 50_000;

pub struct DiskUsage {
    pub entries: usize,
    pub bytes: u64,
    pub last_write: SystemTime,
    /// False if the scan stopped at the entry limit, so the real size may be larger and the last write later.
    pub is_complete: bool,
}

/// Scans a volume's directory. Returns `None` if the directory is on another host or cannot be read.
pub fn disk_usage(location: &VolumeLocation) -> Option<DiskUsage> {
    // The Docker socket may be forwarded from another host, so `is_local` alone does not prove that the directory is
    // here.
    let local_hostname = fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    if !location.is_local || local_hostname.trim() != location.hostname {
        return None;
    }
    let last_write = fs::metadata(&location.folder).and_then(|stat| stat.modified()).ok()?;
    let mut usage = DiskUsage { entries: 0, bytes: 0, last_write, is_complete: true };
    let mut pending_dirs = vec![location.folder.clone()];
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(dir).ok()?.flatten() {
            if usage.entries == MAX_SCANNED_ENTRIES {
                return Some(DiskUsage { is_complete: false, ..usage });
            }
            // The application may have removed the entry during the scan.
            let Ok(metadata) = entry.metadata() else { continue };
            usage.entries += 1;
            usage.last_write = usage.last_write.max(metadata.modified().ok()?);
            if metadata.is_dir() {
                pending_dirs.push(entry.path())
            } else {
                usage.bytes += metadata.len()
            }
        }
    }
    Some(usage)
}

/// Whether `path` is a regular file that was modified after `time`, an RFC 3339 timestamp from Docker.
pub fn is_file_modified_since(path: &str, time: &str) -> bool {
    let modified =
        fs::metadata(path).ok().filter(fs::Metadata::is_file).and_then(|stat| stat.modified().ok());
    modified
        .zip(humantime::parse_rfc3339(time).ok())
        .is_some_and(|(modified, time)| modified > time)
}
