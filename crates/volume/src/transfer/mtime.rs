//! Prepares the destination of a volume transfer after each round (one run of rsync), so that the last round leaves
//! identical bytes on both sides.
//!
//! rsync skips files with the same size and mtime. While a container writes, a file may change without a new mtime:
//! within the same clock tick, or through mapped memory that the kernel has not written back yet. Files that were
//! recently modified when a round started therefore get their mtime reset at the destination, so that the next round
//! compares them by content.
//!
//! Later rounds write in place, which affects all hard links of a file, even if they have become separate files at the
//! source. Each file therefore keeps only one link, and rsync recreates the other links.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;

use crate::storage::files;

/// Time during which a write may not show in the mtime. The kernel writes dirty pages back within 35 seconds.
const WRITEBACK_MARGIN: Duration = Duration::from_secs(60);

/// Returns the Unix time in seconds from which mtimes are unreliable: newer files may have changed while they were
/// copied.
pub fn unreliable_since(started: SystemTime) -> i64 {
    let since =
        started.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(WRITEBACK_MARGIN);
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

/// Returns the path of the marker file that exists during a round into this directory. The file contains the time from
/// which the round's mtimes are unreliable.
pub fn marker_path(copy_dir: &Path) -> PathBuf {
    copy_dir.with_extension("round")
}

/// An rsync round at the destination. Its methods block.
#[derive(Clone)]
pub struct RsyncRound {
    pub copy_dir: PathBuf,
    /// The directory that rsync writes to.
    pub data_dir: PathBuf,
    /// Unix time in seconds from which mtimes are unreliable (see [`unreliable_since`]). It is `None` for the last
    /// round, during which no task writes.
    pub unreliable_since: Option<i64>,
}

impl RsyncRound {
    /// Finishes an interrupted round, if there is one, and writes the marker for this round.
    pub fn begin(&self) -> io::Result<()> {
        let marker = marker_path(&self.copy_dir);
        if let Some(content) = files::read(&marker)? {
            let since = String::from_utf8_lossy(&content).parse().unwrap_or(i64::MIN);
            Self { unreliable_since: Some(since), ..self.clone() }.end()?;
        }
        let Some(since) = self.unreliable_since else { return Ok(()) };
        files::replace(&marker, since.to_string().as_bytes())
    }

    /// Resets unreliable mtimes, and syncs all data to disk.
    pub fn end(&self) -> io::Result<()> {
        if let Some(since) = self.unreliable_since {
            reset_for_next_round(&self.data_dir, since, &mut BTreeSet::new())?;
        }
        nix::unistd::syncfs(fs::File::open(&self.data_dir)?)?;
        if self.unreliable_since.is_some() {
            fs::remove_file(marker_path(&self.copy_dir))?;
        }
        fs::File::open(self.copy_dir.parent().unwrap_or(&self.copy_dir))?.sync_all()
    }
}

/// Resets the mtime of recent files, and removes all hard links of a file except the first. `seen_inodes` holds the
/// files whose first link was visited.
fn reset_for_next_round(dir: &Path, since: i64, seen_inodes: &mut BTreeSet<u64>) -> io::Result<()> {
    let mut entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    // This is rsync's traversal order. rsync sends a file in full if its first link is missing.
    entries.sort_by_cached_key(|entry| {
        (entry.file_type().is_ok_and(|entry| entry.is_dir()), entry.file_name())
    });
    for entry in entries {
        let metadata = match entry.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        if metadata.is_dir() {
            reset_for_next_round(&entry.path(), since, seen_inodes)?;
        } else if seen_inodes.contains(&metadata.ino()) {
            fs::remove_file(entry.path())?;
        } else if metadata.is_file() {
            if metadata.nlink() > 1 {
                seen_inodes.insert(metadata.ino());
            }
            if metadata.mtime() >= since {
                let (epoch, flags) = (TimeSpec::new(0, 0), UtimensatFlags::NoFollowSymlink);
                utimensat(AT_FDCWD, &entry.path(), &epoch, &epoch, flags)?;
            }
        }
    }
    Ok(())
}
