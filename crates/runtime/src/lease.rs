//! Leases: files that limit how long a container may run, so that it is killed even if its worker is dead or hung.
//!
//! The caller writes the time of the last renewal, from [`now_ms`], into each file. A missing file imposes no limit. An
//! unreadable file counts as expired, because killing a container too early is safer than running it twice.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Minimum number of checks per lease duration. It bounds the time until a new lease file is noticed.
const CHECKS_PER_LEASE: u64 = 5;

/// The lease of a container. Its files may be created and deleted while the container runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Absolute paths of the lease files, preferably on a tmpfs.
    pub files: Vec<PathBuf>,
    /// The container is killed when the renewal time in any of the files is this old.
    pub kill_after_ms: u64,
}

impl Lease {
    /// Returns the delay until the files must be read again, or `None` if the lease has expired. Blocking.
    pub fn next_check_delay(&self) -> Option<Duration> {
        let max_age_ms = self.files.iter().filter_map(|file| age_ms(file)).max().unwrap_or(0);
        let remaining =
            self.kill_after_ms.checked_sub(max_age_ms).filter(|remaining| *remaining > 0)?;
        Some(Duration::from_millis(remaining.min(self.kill_after_ms.div_ceil(CHECKS_PER_LEASE))))
    }
}

/// Returns the milliseconds since the host booted, including time spent in suspend.
pub fn now_ms() -> u64 {
    let to_u64 = |value: i64| u64::try_from(value).unwrap_or(0);
    // Every kernel that runs containers has this clock.
    clock_gettime(ClockId::CLOCK_BOOTTIME)
        .map_or(0, |now| to_u64(now.tv_sec()) * 1000 + to_u64(now.tv_nsec()) / 1_000_000)
}

/// A point in time, in milliseconds since the host booted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootInstant(pub u64);

impl BootInstant {
    pub fn now() -> Self {
        Self(now_ms())
    }

    /// Returns the instant `ms` milliseconds ago, but not earlier than the host's boot.
    pub fn ago(ms: u64) -> Self {
        Self(now_ms().saturating_sub(ms))
    }

    pub fn since_boot_ms(self) -> u64 {
        self.0
    }

    /// Returns the milliseconds that have passed since this instant.
    pub fn elapsed_ms(self) -> u64 {
        now_ms().saturating_sub(self.0)
    }
}

/// Atomically replaces the lease file. The write is not synced to disk: a power failure also ends the container, so the
/// lease need not survive one. Blocking.
pub fn write(file: &Path, renewed_ms: u64) -> io::Result<()> {
    file.parent().map_or(Ok(()), fs::create_dir_all)?;
    let temporary = file.with_file_name(".new");
    fs::write(&temporary, format!("{renewed_ms}\n"))?;
    fs::rename(&temporary, file)
}

/// Returns the time since the renewal that the file records, or `None` if the file does not exist. Blocking.
pub fn age_ms(file: &Path) -> Option<u64> {
    let renewed_ms = match fs::read_to_string(file) {
        Ok(text) => text.trim_end().parse::<u64>().ok(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(_) => None,
    };
    // The clock restarts at each boot. A renewal time in the future therefore comes from an earlier boot, and counts as
    // expired.
    Some(renewed_ms.and_then(|ms| now_ms().checked_sub(ms)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_or_damaged_file_expires_the_lease() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = ["a", "b"].map(|name| dir.path().join(name));
        let lease = Lease { files: vec![first.clone(), second.clone()], kill_after_ms: 5000 };
        assert_eq!(lease.next_check_delay(), Some(Duration::from_secs(1)), "no file, no lease");
        write(&first, now_ms()).unwrap();
        write(&second, now_ms() - 5000).unwrap();
        assert_eq!(lease.next_check_delay(), None);
        write(&second, now_ms()).unwrap();
        assert!(lease.next_check_delay().is_some());
        for text in ["", "soon\n", "-1\n", "18446744073709551615\n"] {
            fs::write(&second, text).unwrap();
            assert_eq!(lease.next_check_delay(), None, "{text:?}");
        }
    }

    /// The format must not change, because shims of earlier releases read it.
    #[test]
    fn lease_file_contains_a_single_number() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a");
        write(&file, 1234).unwrap();
        assert_eq!(fs::read_to_string(file).unwrap(), "1234\n");
    }
}
