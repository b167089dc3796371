//! Leases: files that say until when a container may run, so that it ends also when its worker is dead or hangs.
//!
//! The caller writes into each file the moment of its last renewal, as milliseconds of [`now_ms`]. No file is no lease.
//! A file that cannot be read is one that has ended: to end a container too early is better than to run it twice.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// A file that appears is noticed within this part of a lease.
const LOOKS_PER_LEASE: u64 = 5;

/// What a container may run under. Its files may come and go while it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Absolute paths, best in memory.
    pub files: Vec<PathBuf>,
    /// It is killed so long after the moment in any of them.
    pub kill_after_ms: u64,
}

impl Lease {
    /// How soon the files must be read again; none if the lease has ended. Blocking.
    pub fn next_look(&self) -> Option<Duration> {
        let oldest = self.files.iter().filter_map(|file| age_ms(file)).max().unwrap_or(0);
        let left = self.kill_after_ms.checked_sub(oldest).filter(|left| *left > 0)?;
        Some(Duration::from_millis(left.min(self.kill_after_ms.div_ceil(LOOKS_PER_LEASE))))
    }
}

/// Milliseconds since this machine booted, its sleep included.
pub fn now_ms() -> u64 {
    let whole = |value: i64| u64::try_from(value).unwrap_or(0);
    // Every kernel that runs containers has this clock.
    clock_gettime(ClockId::CLOCK_BOOTTIME)
        .map_or(0, |now| whole(now.tv_sec()) * 1000 + whole(now.tv_nsec()) / 1_000_000)
}

/// A point in time, in milliseconds since the boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(pub u64);

impl Moment {
    pub fn now() -> Self {
        Self(now_ms())
    }

    /// So long ago, or at the boot.
    pub fn ago(ms: u64) -> Self {
        Self(now_ms().saturating_sub(ms))
    }

    pub fn since_boot_ms(self) -> u64 {
        self.0
    }

    /// How long ago that was.
    pub fn elapsed_ms(self) -> u64 {
        now_ms().saturating_sub(self.0)
    }
}

/// Replaces the file in one step. Not synced: after a power cut nothing runs that it could matter for. Blocking.
pub fn write(file: &Path, renewed_ms: u64) -> io::Result<()> {
    file.parent().map_or(Ok(()), fs::create_dir_all)?;
    let temporary = file.with_file_name(".new");
    fs::write(&temporary, format!("{renewed_ms}\n"))?;
    fs::rename(&temporary, file)
}

/// The time since the moment in the file; none if there is no file. Blocking.
pub fn age_ms(file: &Path) -> Option<u64> {
    let renewed_ms = match fs::read_to_string(file) {
        Ok(text) => text.trim_end().parse::<u64>().ok(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(_) => None,
    };
    // A moment that has not come yet is of another boot.
    Some(renewed_ms.and_then(|ms| now_ms().checked_sub(ms)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_file_counts_and_a_damaged_one_has_ended() {
        let folder = tempfile::tempdir().unwrap();
        let [first, second] = ["a", "b"].map(|name| folder.path().join(name));
        let lease = Lease { files: vec![first.clone(), second.clone()], kill_after_ms: 5000 };
        assert_eq!(lease.next_look(), Some(Duration::from_secs(1)), "no file, no lease");
        write(&first, now_ms()).unwrap();
        write(&second, now_ms() - 5000).unwrap();
        assert_eq!(lease.next_look(), None);
        write(&second, now_ms()).unwrap();
        assert!(lease.next_look().is_some());
        for text in ["", "soon\n", "-1\n", "18446744073709551615\n"] {
            fs::write(&second, text).unwrap();
            assert_eq!(lease.next_look(), None, "{text:?}");
        }
    }

    /// Shims of earlier releases read it.
    #[test]
    fn a_file_is_one_number() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("a");
        write(&file, 1234).unwrap();
        assert_eq!(fs::read_to_string(file).unwrap(), "1234\n");
    }
}
