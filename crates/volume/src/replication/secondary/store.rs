//! On-disk storage of a volume copy that receives rounds (replicated snapshots). All calls block.
//!
//! A snapshot is received into the staging directory `incoming`. Once it is complete and synced, it is published
//! atomically in `shipped` (rounds) or `snapshots` (pre-update snapshots), and only then are older rounds deleted.
//! After the first round, the copy therefore always has a complete round.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use cluster_model::mutants::{Mutant, is};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use crate::replication::protocol::SnapshotId;
use crate::storage::file_systems::{FileSystemKind, FileSystems, StorageFormat};
use crate::storage::files;
use crate::storage::image_files::{image_path, list_dir};
use crate::storage::mount_refs::MountRef;
use crate::storage::subvolumes::{CopySubvolumes, INCOMING_DIR, SubvolumeKind};
use crate::unwind::blocking;

const STATUS_FILE: &str = "held.json";
const STATUS_VERSION: u32 = 1;

/// Exclusive access to a copy's rounds. The lock is held until this value and all its clones are dropped.
#[derive(Clone)]
pub struct ReplicaStore {
    pub subvolumes: CopySubvolumes,
    pub file_systems: Arc<dyn FileSystems>,
    pub mount_ref: Arc<MountRef>,
    pub _guard: Arc<OwnedMutexGuard<()>>,
}

/// The status that a secondary keeps across restarts. With a missing or unreadable status, the copy counts as late
/// (lagging by more than `max-loss`).
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedStatus {
    version: u32,
    pub is_late: bool,
    /// The copy has all writes up to this time, by this host's wall clock.
    as_of_ms: Option<u64>,
}

impl ReplicaStore {
    /// Runs `work` on a blocking thread. The work finishes, and holds the lock until then, even if the caller is
    /// cancelled.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let store = self.clone();
        blocking(move || work(&store)).await
    }

    pub fn copy_dir(&self) -> &Path {
        self.mount_ref.copy_dir()
    }

    pub fn exists(&self) -> io::Result<bool> {
        Ok(self.file_systems.kind(self.copy_dir())?.is_some())
    }

    pub fn mount(&self, size_bytes: u64) -> io::Result<()> {
        mount(&*self.file_systems, &self.mount_ref, size_bytes)
    }

    /// Renames an earlier copy to this copy's name. The earlier copy's writable data is first set aside (kept under the
    /// number `set_aside`), or deleted if that is 0. The renamed copy therefore has no writable data left from a former
    /// primary, which could be mistaken for current data.
    pub fn adopt_earlier_copy(&self, earlier: &MountRef, set_aside: u64) -> io::Result<()> {
        let (dir, file_systems) = (earlier.copy_dir(), &*self.file_systems);
        // After I/O errors, the file system becomes writable only through a new mount.
        file_systems.unmount(dir)?;
        mount(file_systems, earlier, 0)?;
        let subvolumes = CopySubvolumes::new(&self.file_systems, dir);
        match set_aside {
            0 => subvolumes.delete_data()?,
            number => subvolumes.set_aside(number)?,
        }
        let _ = fs::remove_file(dir.join(STATUS_FILE));
        file_systems.unmount(dir)?;
        fs::rename(image_path(dir), image_path(self.copy_dir()))?;
        // A simulated copy has its contents in this directory; a real mount point is empty.
        fs::rename(dir, self.copy_dir())?;
        File::open(dir.parent().unwrap_or(dir))?.sync_all()
    }

    pub fn incoming_dir(&self) -> PathBuf {
        self.copy_dir().join(INCOMING_DIR)
    }

    fn staged_path(&self, id: SnapshotId) -> PathBuf {
        let (SnapshotId::Round(number) | SnapshotId::Snapshot(number)) = id;
        self.incoming_dir().join(number.to_string())
    }

    /// Deletes everything in the staging directory. This runs before a snapshot is received.
    pub fn clear_incoming(&self) -> io::Result<()> {
        for path in list_dir(&self.incoming_dir())? {
            // An untrusted stream may have left any kind of file.
            if path.symlink_metadata()?.is_dir() {
                self.file_systems.delete_subvolume(&path).or_else(|_| fs::remove_dir_all(&path))?
            } else {
                fs::remove_file(&path)?
            }
        }
        fs::create_dir_all(self.incoming_dir())
    }

    /// Completes a commit that was interrupted between the copies of one round. `sibling_dirs` are the other copies
    /// with the same primary. If one of them has published the round, the round was already durable in this copy too.
    pub fn recover_commit(&self, sibling_dirs: &[PathBuf]) -> io::Result<()> {
        let parse_number = |path: &PathBuf| path.file_name()?.to_str()?.parse().ok();
        for round in
            list_dir(&self.incoming_dir())?.iter().filter_map(parse_number).map(SnapshotId::Round)
        {
            let is_published_in = |other: &PathBuf| {
                round.path(&CopySubvolumes::new(&self.file_systems, other)).exists()
            };
            if sibling_dirs.iter().any(is_published_in) && self.has_snapshot(round)? {
                self.publish(round)?;
            }
        }
        self.clear_incoming()
    }

    /// Returns whether the snapshot is published, or completely received.
    pub fn has_snapshot(&self, id: SnapshotId) -> io::Result<bool> {
        let staged_path = self.staged_path(id);
        let is_dir = staged_path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
        Ok(id.path(&self.subvolumes).try_exists()?
            || is_dir && self.file_systems.is_read_only(&staged_path)?)
    }

    pub fn sync(&self) -> io::Result<()> {
        // This mutant is a deliberate bug that tests switch on, to prove that they detect a missing sync.
        if is(Mutant::AnswerBeforeSync) {
            return Ok(());
        }
        self.file_systems.sync(self.copy_dir())
    }

    /// Publishes a staged snapshot. A read-only subvolume cannot be renamed into another directory, so this takes a
    /// snapshot of it, which keeps the received UUID.
    pub fn publish(&self, id: SnapshotId) -> io::Result<()> {
        let target = id.path(&self.subvolumes);
        if target.try_exists()? {
            return Ok(());
        }
        fs::create_dir_all(target.parent().unwrap_or(&target))?;
        self.file_systems.snapshot(&self.staged_path(id), &target, false)
    }

    /// Deletes all rounds except `kept`. Backups take the same lock while they snapshot the newest round.
    pub fn delete_rounds_except(&self, kept: Option<u64>) -> io::Result<()> {
        let _lock = self.subvolumes.lock_exclusive()?;
        let rounds = self.subvolumes.list(SubvolumeKind::Round)?.into_iter();
        let mut others = rounds.filter(|round| Some(*round) != kept);
        others.try_for_each(|round| self.subvolumes.delete(SubvolumeKind::Round, round))
    }

    /// Ensures free space for a stream. A full send must fit next to the data that it replaces, so the disk image is
    /// grown until that data is deleted.
    pub fn reserve_space(&self, full_send_bytes: Option<u64>, size_bytes: u64) -> io::Result<()> {
        let space = self.subvolumes.space()?;
        let needed = full_send_bytes.map(|bytes| bytes.min(size_bytes) + size_bytes / 4);
        if space.free_bytes >= needed.unwrap_or(space.size_bytes / 4) {
            return Ok(());
        }
        self.subvolumes.reclaim_space()?;
        let has_any = |kind| self.subvolumes.list(kind).is_ok_and(|numbers| !numbers.is_empty());
        let has_set_aside = has_any(SubvolumeKind::SetAside);
        // Set-aside data (replaced data that is kept for a while) occupies space that is free on the primary.
        let needed = needed.filter(|_| has_set_aside || has_any(SubvolumeKind::Round));
        let needed = needed.or(has_set_aside.then_some(size_bytes / 4)).unwrap_or(0);
        match needed.saturating_sub(self.subvolumes.space()?.free_bytes) {
            0 => Ok(()),
            shortfall => self
                .file_systems
                .grow(&self.mount_ref, (space.size_bytes + shortfall).next_multiple_of(32 << 20)),
        }
    }
}

fn mount(file_systems: &dyn FileSystems, mount_ref: &MountRef, size_bytes: u64) -> io::Result<()> {
    match file_systems.mount(mount_ref, StorageFormat { size_bytes, btrfs: true })? {
        FileSystemKind::Btrfs => Ok(()),
        FileSystemKind::Ext4 => {
            Err(io::Error::other(format!("{} is not btrfs", mount_ref.copy_dir().display())))
        }
    }
}

impl SavedStatus {
    pub fn new(is_late: bool, age_ms: Option<u64>) -> Self {
        let as_of_ms = age_ms.and_then(|age_ms| now_ms().checked_sub(age_ms));
        Self { version: STATUS_VERSION, is_late, as_of_ms }
    }

    pub fn age_ms(&self) -> Option<u64> {
        now_ms().checked_sub(self.as_of_ms?)
    }

    pub fn read(copy_dir: &Path) -> Self {
        let status = fs::read(copy_dir.join(STATUS_FILE))
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        status
            .filter(|status: &Self| status.version == STATUS_VERSION)
            .unwrap_or(Self::new(true, None))
    }

    pub fn write(&self, copy_dir: &Path) -> io::Result<()> {
        let path = copy_dir.join(STATUS_FILE);
        files::replace(&path, &serde_json::to_vec(self)?).inspect_err(|_| {
            // The previous file may wrongly claim that the copy is current.
            let _ = fs::remove_file(&path);
        })
    }
}

fn now_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_unreadable_status_counts_as_late() {
        let copy_dir = tempfile::tempdir().expect("a directory");
        assert!(SavedStatus::read(copy_dir.path()).is_late);
        for (text, is_late) in [
            (r#"{"version":1,"is_late":false,"as_of_ms":1000}"#, false),
            (r#"{"version":2,"is_late":false,"as_of_ms":1000}"#, true),
            (r#"{"version":1,"is_late":fa"#, true),
        ] {
            fs::write(copy_dir.path().join(STATUS_FILE), text).expect("written");
            let status = SavedStatus::read(copy_dir.path());
            assert_eq!((status.is_late, status.age_ms().is_none()), (is_late, is_late), "{text}");
        }
    }
}
