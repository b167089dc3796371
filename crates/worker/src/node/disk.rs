//! Room on the disk with the data folder. A node without any takes no new tasks, and what fails
//! there meanwhile is the node's failure, not the task's.

use std::path::Path;
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use tokio::time::MissedTickBehavior;

use super::health::Health;

const PERIOD: Duration = Duration::from_secs(5);
/// Less than this is no room, or less than a hundredth of a small disk.
const LITTLE_BYTES: u64 = 100 << 20;
/// With less, most programs fail.
const NONE_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Room {
    free: u64,
    total: u64,
    /// New files can be made. Some file systems have no fixed number of them.
    takes_files: bool,
}

impl Room {
    fn of(folder: &Path) -> Option<Self> {
        let space = statvfs(folder).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(space.fragment_size());
        Some(Self {
            free: bytes(space.blocks_available()),
            total: bytes(space.blocks()),
            takes_files: space.files() == 0 || space.files_available() > 0,
        })
    }

    fn is_none(self) -> bool {
        self.free < NONE_BYTES || !self.takes_files
    }

    /// Where it was little, twice as much must be free until it is enough again.
    fn is_little(self, was_little: bool) -> bool {
        let least = LITTLE_BYTES.min(self.total / 100).max(NONE_BYTES);
        self.is_none() || self.free < if was_little { 2 * least } else { least }
    }
}

/// Most programs that write fail now.
pub fn is_full(folder: &Path) -> bool {
    Room::of(folder).is_some_and(Room::is_none)
}

/// Keeps the node's health informed. Never ends.
pub async fn watch(folder: &Path, health: &Health) {
    let mut tick = tokio::time::interval(PERIOD);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut little = false;
    loop {
        tick.tick().await;
        let asked = folder.to_owned();
        let Ok(Some(room)) = cluster_daemon::blocking(move || Room::of(&asked)).await else {
            continue;
        };
        let is_little = room.is_little(little);
        if is_little != little {
            little = is_little;
            tracing::warn!(free = room.free, little, "room on the disk");
        }
        let detail = || match room.takes_files {
            true => format!("{} MiB are free", room.free >> 20),
            false => "it has no room for more files".to_owned(),
        };
        health.disk(
            little.then(|| format!("the disk with {} is full: {}", folder.display(), detail())),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_full_before_nothing_is_left_and_until_there_is_room_again() {
        const MIB: u64 = 1 << 20;
        let room = |free, total| Room { free, total, takes_files: true };
        assert!(!room(100 * MIB, 1 << 40).is_little(false));
        assert!(room(99 * MIB, 1 << 40).is_little(false));
        assert!(room(150 * MIB, 1 << 40).is_little(true));
        assert!(!room(200 * MIB, 1 << 40).is_little(true));
        // Disks of a lab are small.
        assert!(!room(6 * MIB, 512 * MIB).is_little(false));
        assert!(room(5 * MIB, 512 * MIB).is_little(false));
        assert!(Room { takes_files: false, ..room(1 << 40, 1 << 40) }.is_little(false));
    }
}
