//! The subvolume layout of a copy on btrfs. A *copy* is the data of one part on this node. A
//! *round* is one replicated snapshot.
//!
//! | subvolume | content |
//! | --- | --- |
//! | `data` | the live data that tasks mount; a second copy has none |
//! | `snapshots/NUMBER` | the part as it was before an update |
//! | `aside/NUMBER` | data that was replaced and set aside |
//! | `shipped/ROUND` | a replication round |
//! | `backup/OPERATION_ID` | the snapshot that a backup reads |
//!
//! *Guarantee.* Each operation may be interrupted and repeated, and `data` is never replaced before it is preserved
//! under another name. The copy must be mounted, and the caller must hold a mount reference. All calls block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cluster_model::volume::restore::ASIDE_RETENTION_MS;
use cluster_runtime::safe_path::volume_staging_path;
use nix::fcntl::{Flock, FlockArg};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};

use super::file_systems::{FileSystemSpace, FileSystems};

/// Name of the subvolume that is about to replace `data`. After the exchange, it holds the old data.
const STAGING_NAME: &str = ".data.next";
pub(super) const SET_ASIDE_DIR: &str = "aside";
/// Holds the snapshots that are being received.
pub(crate) const INCOMING_DIR: &str = "incoming";

/// The purpose of a numbered subvolume. Each kind has its own directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubvolumeKind {
    PreUpdate,
    SetAside,
    Round,
    Backup,
}

/// The metadata of `data`, which its snapshots inherit. Later releases may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataHistory {
    /// The revision of each service that last wrote the data, with the most recent service last.
    pub writers: Vec<ServiceRevision>,
    /// The newest pre-update snapshot. Inside such a snapshot, this describes the snapshot itself.
    pub snapshot: SnapshotInfo,
    /// Marks a completed [`CopySubvolumes::replace`], as `COPY~NUMBER` of the data that was set aside. The number alone
    /// would be ambiguous, because a restore can carry this metadata into another volume.
    #[serde(rename = "replaced")]
    pub replace_marker: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceRevision {
    pub service: String,
    pub revision: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotInfo {
    pub number: u64,
    pub at_ms: u64,
    /// The revision that wrote the snapshot's data.
    #[serde(rename = "of")]
    pub written_by: ServiceRevision,
    /// The revision of the update before which the snapshot was taken.
    pub before_revision: u32,
}

#[derive(Clone)]
pub struct CopySubvolumes {
    file_systems: Arc<dyn FileSystems>,
    copy_dir: PathBuf,
}

impl CopySubvolumes {
    pub fn new(file_systems: &Arc<dyn FileSystems>, copy_dir: &Path) -> Self {
        Self { file_systems: file_systems.clone(), copy_dir: copy_dir.to_owned() }
    }

    pub fn copy_dir(&self) -> &Path {
        &self.copy_dir
    }

    pub fn data_path(&self) -> PathBuf {
        self.copy_dir.join("data")
    }

    pub fn path(&self, kind: SubvolumeKind, number: u64) -> PathBuf {
        self.directory(kind).join(number.to_string())
    }

    /// Returns the directory for this kind of subvolume, and creates it if it is missing.
    pub fn ensure_dir(&self, kind: SubvolumeKind) -> io::Result<PathBuf> {
        let dir = self.directory(kind);
        fs::create_dir_all(&dir).map(|()| dir)
    }

    /// Returns the numbers of the subvolumes of this kind, in ascending order.
    pub fn list(&self, kind: SubvolumeKind) -> io::Result<Vec<u64>> {
        let paths = super::image_files::list_dir(&self.directory(kind))?;
        let number = |path: &PathBuf| path.file_name()?.to_str()?.parse().ok();
        let mut numbers: Vec<u64> = paths.iter().filter_map(number).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Takes a read-only snapshot of `data`.
    pub fn snapshot(&self, kind: SubvolumeKind, number: u64) -> io::Result<PathBuf> {
        self.ensure_dir(kind)?;
        let path = self.path(kind, number);
        self.file_systems.snapshot(&self.data_path(), &path, false).map(|()| path)
    }

    /// Deletes a subvolume. A missing subvolume is not an error.
    pub fn delete(&self, kind: SubvolumeKind, number: u64) -> io::Result<()> {
        self.file_systems.delete_subvolume(&self.path(kind, number))
    }

    pub fn space(&self) -> io::Result<FileSystemSpace> {
        self.file_systems.space(&self.copy_dir)
    }

    /// Estimates the space that deleting this subvolume would free.
    pub fn exclusive_bytes(&self, kind: SubvolumeKind, number: u64) -> io::Result<u64> {
        self.file_systems.exclusive_bytes(&self.path(kind, number))
    }

    /// Waits until the space of deleted subvolumes is free.
    pub fn reclaim_space(&self) -> io::Result<()> {
        self.file_systems.reclaim(&self.copy_dir)
    }

    /// Returns the newest round that was received completely. An interrupted round is still writable, and is skipped.
    pub fn newest_complete_round(&self) -> io::Result<Option<u64>> {
        for round in self.list(SubvolumeKind::Round)?.into_iter().rev() {
            if self.file_systems.is_read_only(&self.path(SubvolumeKind::Round, round))? {
                return Ok(Some(round));
            }
        }
        Ok(None)
    }

    /// Creates `data` if it is missing. A second copy is promoted from its newest round. A new copy gets an empty
    /// subvolume, which its first task populates and renames.
    pub fn ensure_data(&self) -> io::Result<()> {
        let data = self.data_path();
        if data.try_exists()? {
            return Ok(());
        }
        let _lock = self.lock_exclusive()?;
        if data.try_exists()? {
            return Ok(());
        }
        match self.newest_complete_round()? {
            Some(round) => {
                self.file_systems.snapshot(&self.path(SubvolumeKind::Round, round), &data, true)
            }
            None if volume_staging_path(&data).try_exists()? => Ok(()),
            None => self.file_systems.create_subvolume(&volume_staging_path(&data)),
        }
    }

    /// Renames `data` to `aside/NUMBER`, if it exists.
    pub fn set_aside(&self, number: u64) -> io::Result<()> {
        let _lock = self.lock_exclusive()?;
        if !self.data_path().try_exists()? {
            return Ok(());
        }
        self.ensure_dir(SubvolumeKind::SetAside)?;
        self.touch_data()?;
        let aside = self.path(SubvolumeKind::SetAside, number);
        renameat_with(CWD, self.data_path(), CWD, aside, RenameFlags::NOREPLACE)?;
        self.file_systems.sync(&self.copy_dir)
    }

    /// Deletes `data` with any nested subvolumes. The managers order this only if the primary copy, on another node,
    /// has all the files in `data`.
    pub fn delete_data(&self) -> io::Result<()> {
        let _lock = self.lock_exclusive()?;
        self.file_systems.delete_recursively(&self.data_path())?;
        self.file_systems.sync(&self.copy_dir)
    }

    /// Preserves `data` as `aside/NUMBER`, and replaces it with a snapshot of `source`. Repeating a completed call
    /// changes nothing, even after later writes.
    pub fn replace(&self, source: &Path, number: u64) -> io::Result<()> {
        let _lock = self.lock_exclusive()?;
        let (data, staging) = (self.data_path(), self.copy_dir.join(STAGING_NAME));
        // Earlier releases replaced data that had a nested subvolume. The only copy of that subvolume is then in the
        // staging subvolume.
        if let Some(nested) = self.file_systems.find_nested_subvolume(&staging)? {
            return Err(io::Error::other(format!(
                "an earlier rollback left the btrfs subvolume {} on the volume's node: save its files, and remove it \
                 with `btrfs subvolume delete`",
                self.copy_dir.join(nested).display()
            )));
        }
        self.file_systems.delete_subvolume(&staging)?;
        if self.has_replaced(number)? {
            return self.file_systems.sync(&self.copy_dir);
        }
        if let Some(nested) = self.file_systems.find_nested_subvolume(&data)? {
            return Err(io::Error::other(format!(
                "`{}` in it is a btrfs subvolume, which cannot be set aside: replace it by a directory",
                nested.strip_prefix("data/").unwrap_or(&nested)
            )));
        }
        self.file_systems.snapshot(source, &staging, true)?;
        // Snapshot numbers continue from the current data, not from the source.
        let snapshot = self.history(&data)?.snapshot;
        let replace_marker = self.replace_marker(number);
        self.set_history(
            &staging,
            &DataHistory { snapshot, replace_marker, ..self.history(&staging)? },
        )?;
        if data.try_exists()? {
            // An interrupted attempt may have left this snapshot. It contains nothing that `data` lacks.
            self.delete(SubvolumeKind::SetAside, number)?;
            self.touch_data()?;
            self.snapshot(SubvolumeKind::SetAside, number)?;
            // The exchange is atomic, because a copy without `data` would be mistaken for a second copy.
            renameat_with(CWD, &staging, CWD, &data, RenameFlags::EXCHANGE)?;
            // A failure is only logged, because the data has been replaced, and an error would make the managers assume
            // that it is unchanged. The next replacement deletes the staging subvolume again.
            if let Err(error) = self.file_systems.delete_subvolume(&staging) {
                tracing::warn!(%error, path = %staging.display(), "failed to delete replaced data");
            }
        } else {
            fs::rename(&staging, &data)?;
        }
        self.file_systems.sync(&self.copy_dir)
    }

    /// Returns whether [`Self::replace`] has completed with this number.
    pub fn has_replaced(&self, number: u64) -> io::Result<bool> {
        Ok(self.history(&self.data_path())?.replace_marker == self.replace_marker(number))
    }

    /// Deletes the set-aside data whose number is in `removed` (by a user), or that has expired and is not in `kept`.
    /// Returns whether any data was deleted. A failed deletion is only logged, so that it does not block snapshots and
    /// replication.
    pub fn prune_set_aside(&self, kept: &[u64], removed: &[u64]) -> io::Result<bool> {
        let mut has_deleted = false;
        for number in self.list(SubvolumeKind::SetAside)? {
            let has_expired = !kept.contains(&number)
                && self.set_aside_age(number)? >= Duration::from_millis(ASIDE_RETENTION_MS);
            if !has_expired && !removed.contains(&number) {
                continue;
            }
            let path = self.path(SubvolumeKind::SetAside, number);
            match self.file_systems.delete_recursively(&path) {
                Ok(()) => has_deleted = true,
                Err(error) => {
                    tracing::warn!(%error, path = %path.display(), "failed to delete set-aside data");
                }
            }
        }
        Ok(has_deleted)
    }

    /// Returns the time since this data was set aside.
    pub fn set_aside_age(&self, number: u64) -> io::Result<Duration> {
        let ctime = self.path(SubvolumeKind::SetAside, number).metadata()?.ctime();
        let set_aside_at =
            SystemTime::UNIX_EPOCH + Duration::from_secs(ctime.max(0).unsigned_abs());
        Ok(set_aside_at.elapsed().unwrap_or_default())
    }

    /// Reads a subvolume's history. A missing or unreadable history counts as empty, so that it never prevents a task
    /// from using its data.
    pub fn history(&self, subvolume: &Path) -> io::Result<DataHistory> {
        if !subvolume.try_exists()? {
            return Ok(DataHistory::default());
        }
        let metadata = self.file_systems.read_metadata(subvolume)?;
        Ok(metadata.and_then(|metadata| serde_json::from_slice(&metadata).ok()).unwrap_or_default())
    }

    /// Writes a subvolume's history durably.
    pub fn set_history(&self, subvolume: &Path, history: &DataHistory) -> io::Result<()> {
        self.file_systems.write_metadata(subvolume, &serde_json::to_vec(history)?)
    }

    /// Takes the lock for creating or replacing `data`. Shims take the same lock when they populate it.
    pub(crate) fn lock_exclusive(&self) -> io::Result<Flock<File>> {
        let root = File::open(&self.copy_dir)?;
        Flock::lock(root, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into())
    }

    fn replace_marker(&self, number: u64) -> String {
        let parts_dir = self.copy_dir.ancestors().nth(2).unwrap_or(&self.copy_dir);
        format!(
            "{}~{number}",
            self.copy_dir.strip_prefix(parts_dir).unwrap_or(&self.copy_dir).display()
        )
    }

    /// Updates the ctime of `data`, from which [`Self::set_aside_age`] counts.
    fn touch_data(&self) -> io::Result<()> {
        fs::set_permissions(self.data_path(), self.data_path().metadata()?.permissions())
    }

    fn directory(&self, kind: SubvolumeKind) -> PathBuf {
        self.copy_dir.join(match kind {
            SubvolumeKind::PreUpdate => "snapshots",
            SubvolumeKind::SetAside => SET_ASIDE_DIR,
            SubvolumeKind::Round => "shipped",
            SubvolumeKind::Backup => "backup",
        })
    }
}

#[cfg(test)]
mod tests;
