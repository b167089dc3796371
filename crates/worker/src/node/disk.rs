//! Monitors free space on the data directory's disk. A node with a full disk accepts no new tasks, and failures during
//! that time are attributed to the node rather than to the task.

use std::path::Path;
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use tokio::time::MissedTickBehavior;

use super::health::NodeHealth;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Free space below this threshold is low. On a small disk, the threshold is 1% of its size instead.
const LOW_SPACE_BYTES: u64 = 100 << 20;
/// With less free space than this, most programs fail.
const FULL_DISK_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DiskSpace {
    pub free: u64,
    pub total: u64,
    /// Whether new files can be created. Always true on file systems without a fixed number of inodes.
    pub has_free_inodes: bool,
}

impl DiskSpace {
    pub fn read(dir: &Path) -> Option<Self> {
        let stat = statvfs(dir).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
        Some(Self {
            free: bytes(stat.blocks_available()),
            total: bytes(stat.blocks()),
            has_free_inodes: stat.files() == 0 || stat.files_available() > 0,
        })
    }

    pub fn is_full(self) -> bool {
        self.free < FULL_DISK_BYTES || !self.has_free_inodes
    }

    /// Returns whether space will soon be low, or has not recovered from that.
    pub fn is_short(self) -> bool {
        self.is_low(true)
    }

    /// Returns whether space is low. For hysteresis, a disk that was low needs twice the threshold to recover.
    fn is_low(self, was_low: bool) -> bool {
        let threshold = LOW_SPACE_BYTES.min(self.total / 100).max(FULL_DISK_BYTES);
        self.is_full() || self.free < if was_low { 2 * threshold } else { threshold }
    }
}

/// Returns whether the disk that contains `dir` is so full that most writes fail.
pub fn is_full(dir: &Path) -> bool {
    DiskSpace::read(dir).is_some_and(DiskSpace::is_full)
}

/// Polls the free space and updates the node's health. Never returns.
pub async fn watch(dir: &Path, health: &NodeHealth) {
    let mut tick = tokio::time::interval(POLL_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Whether the most recent poll found little free space.
    let mut low_space = false;
    loop {
        tick.tick().await;
        let path = dir.to_owned();
        let Ok(Some(space)) = cluster_daemon::run_blocking(move || DiskSpace::read(&path)).await
        else {
            continue;
        };
        let is_low_now = space.is_low(low_space);
        if is_low_now != low_space {
            low_space = is_low_now;
            tracing::warn!(free = space.free, low_space, "low disk space state changed");
        }
        let detail = || {
            if space.has_free_inodes {
                format!("{} MiB are free", space.free >> 20)
            } else {
                "it has no room for more files".to_owned()
            }
        };
        health.set_disk_error(
            low_space.then(|| format!("the disk with {} is full: {}", dir.display(), detail())),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_threshold_has_hysteresis() {
        const MIB: u64 = 1 << 20;
        let space = |free, total| DiskSpace { free, total, has_free_inodes: true };
        assert!(!space(100 * MIB, 1 << 40).is_low(false));
        assert!(space(99 * MIB, 1 << 40).is_low(false));
        assert!(space(150 * MIB, 1 << 40).is_low(true));
        assert!(!space(200 * MIB, 1 << 40).is_low(true));
        // On a small disk, the threshold is 1% of its size.
        assert!(!space(6 * MIB, 512 * MIB).is_low(false));
        assert!(space(5 * MIB, 512 * MIB).is_low(false));
        assert!(DiskSpace { has_free_inodes: false, ..space(1 << 40, 1 << 40) }.is_low(false));
    }
}
