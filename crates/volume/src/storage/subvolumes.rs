//! What lies where in a copy on btrfs.
//!
//! | subvolume | what |
//! | --- | --- |
//! | `data` | what tasks get; a second copy has none |
//! | `snapshots/NUMBER` | the part as it was before an update |
//! | `aside/NUMBER` | data that was replaced |
//! | `shipped/ROUND` | what a second copy was sent |
//! | `backup/TICKET` | what a backup reads |
//!
//! *Guarantee.* Each step may be cut off and repeated, and `data` is never replaced before it is kept under another
//! name. The copy must be mounted and claimed. Every call blocks.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cluster_model::volume::restoring::ASIDE_MS;
use cluster_runtime::within::unfinished;
use nix::fcntl::{Flock, FlockArg};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};

use super::file_systems::{FileSystems, Space};

/// What is about to be `data`, and then what was.
const NEXT: &str = ".data.next";

/// A folder of numbered subvolumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shelf {
    Snapshots,
    Aside,
    Shipped,
    Backup,
}

/// The note of `data`, and so of each snapshot of it. Later releases may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// The revision of each service whose container had it last, the most recent service last.
    pub writers: Vec<Writer>,
    /// The newest snapshot before an update. In such a snapshot: itself.
    pub snapshot: SnapshotNote,
    /// What was set aside for this. With the copy's name: restores bring notes into other volumes.
    pub replaced: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Writer {
    pub service: String,
    pub revision: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotNote {
    pub number: u64,
    pub at_ms: u64,
    pub of: Writer,
    pub before_revision: u32,
}

#[derive(Clone)]
pub struct Subvolumes {
    file_systems: Arc<dyn FileSystems>,
    copy: PathBuf,
}

impl Subvolumes {
    pub fn new(file_systems: &Arc<dyn FileSystems>, copy: &Path) -> Self {
        Self { file_systems: file_systems.clone(), copy: copy.to_owned() }
    }

    pub fn copy(&self) -> &Path {
        &self.copy
    }

    pub fn data(&self) -> PathBuf {
        self.copy.join("data")
    }

    pub fn path(&self, shelf: Shelf, number: u64) -> PathBuf {
        self.shelf(shelf).join(number.to_string())
    }

    /// Made if it is not there.
    pub fn folder(&self, shelf: Shelf) -> io::Result<PathBuf> {
        let folder = self.shelf(shelf);
        fs::create_dir_all(&folder).map(|()| folder)
    }

    /// The smallest first.
    pub fn list(&self, shelf: Shelf) -> io::Result<Vec<u64>> {
        let paths = super::image_files::read_folder(&self.shelf(shelf))?;
        let number = |path: &PathBuf| path.file_name()?.to_str()?.parse().ok();
        let mut numbers: Vec<u64> = paths.iter().filter_map(number).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Of `data`, read-only.
    pub fn snapshot(&self, shelf: Shelf, number: u64) -> io::Result<PathBuf> {
        self.folder(shelf)?;
        let path = self.path(shelf, number);
        self.file_systems.snapshot(&self.data(), &path, false).map(|()| path)
    }

    /// One that is not there is fine.
    pub fn delete(&self, shelf: Shelf, number: u64) -> io::Result<()> {
        self.file_systems.delete(&self.path(shelf, number))
    }

    pub fn space(&self) -> io::Result<Space> {
        self.file_systems.space(&self.copy)
    }

    /// An estimate of the space that deleting this subvolume would free.
    pub fn exclusive_bytes(&self, shelf: Shelf, number: u64) -> io::Result<u64> {
        self.file_systems.exclusive_bytes(&self.path(shelf, number))
    }

    /// Waits until the room of what was deleted is free.
    pub fn reclaim(&self) -> io::Result<()> {
        self.file_systems.reclaim(&self.copy)
    }

    /// A round that broke off on its way here is still writable.
    pub fn newest_whole_round(&self) -> io::Result<Option<u64>> {
        for round in self.list(Shelf::Shipped)?.into_iter().rev() {
            if self.file_systems.is_read_only(&self.path(Shelf::Shipped, round))? {
                return Ok(Some(round));
            }
        }
        Ok(None)
    }

    /// A second copy becomes the part. A new copy gets the empty subvolume that its first task fills and renames.
    pub fn make_data(&self) -> io::Result<()> {
        let data = self.data();
        if data.try_exists()? {
            return Ok(());
        }
        let _alone = self.alone()?;
        if data.try_exists()? {
            return Ok(());
        }
        match self.newest_whole_round()? {
            Some(round) => {
                self.file_systems.snapshot(&self.path(Shelf::Shipped, round), &data, true)
            }
            None if unfinished(&data).try_exists()? => Ok(()),
            None => self.file_systems.create(&unfinished(&data)),
        }
    }

    /// `data` becomes `aside/NUMBER`, if there is any.
    pub fn set_aside(&self, number: u64) -> io::Result<()> {
        let _alone = self.alone()?;
        if !self.data().try_exists()? {
            return Ok(());
        }
        self.folder(Shelf::Aside)?;
        self.touch_data()?;
        let aside = self.path(Shelf::Aside, number);
        renameat_with(CWD, self.data(), CWD, aside, RenameFlags::NOREPLACE)?;
        self.file_systems.sync(&self.copy)
    }

    /// Deletes `data` with any nested subvolumes. The managers order this only if the home has all of its files.
    pub fn drop_data(&self) -> io::Result<()> {
        let _alone = self.alone()?;
        self.file_systems.delete_recursively(&self.data())?;
        self.file_systems.sync(&self.copy)
    }

    /// Keeps `data` as `aside/NUMBER`, and puts a snapshot of `source` in its place. Once that is done, a repeat
    /// changes nothing, whatever was written since.
    pub fn replace(&self, source: &Path, number: u64) -> io::Result<()> {
        let _alone = self.alone()?;
        let (data, next) = (self.data(), self.copy.join(NEXT));
        // Earlier releases replaced data that had a subvolume, whose only copy is then here.
        if let Some(nested) = self.file_systems.nested(&next)? {
            return Err(io::Error::other(format!(
                "an earlier rollback left the btrfs subvolume {} on the volume's node: save its files, and remove it \
                 with `btrfs subvolume delete`",
                self.copy.join(nested).display()
            )));
        }
        self.file_systems.delete(&next)?;
        if self.has_replaced(number)? {
            return self.file_systems.sync(&self.copy);
        }
        if let Some(nested) = self.file_systems.nested(&data)? {
            return Err(io::Error::other(format!(
                "`{}` in it is a btrfs subvolume, which cannot be set aside: replace it by a folder",
                nested.strip_prefix("data/").unwrap_or(&nested)
            )));
        }
        self.file_systems.snapshot(source, &next, true)?;
        // Numbers of snapshots go on from where they were.
        let snapshot = self.history(&data)?.snapshot;
        let replaced = self.aside_name(number);
        self.set_history(&next, &History { snapshot, replaced, ..self.history(&next)? })?;
        if data.try_exists()? {
            // A try that broke off may have left one, which has nothing that `data` lacks.
            self.delete(Shelf::Aside, number)?;
            self.touch_data()?;
            self.snapshot(Shelf::Aside, number)?;
            // In one step: a copy without `data` would be taken for a second copy.
            renameat_with(CWD, &next, CWD, &data, RenameFlags::EXCHANGE)?;
            // An error would make the managers assume that the data is unchanged. The next replacement retries this.
            if let Err(error) = self.file_systems.delete(&next) {
                tracing::warn!(%error, path = %next.display(), "failed to delete replaced data");
            }
        } else {
            fs::rename(&next, &data)?;
        }
        self.file_systems.sync(&self.copy)
    }

    /// [`Self::replace`] was done with this number.
    pub fn has_replaced(&self, number: u64) -> io::Result<bool> {
        Ok(self.history(&self.data())?.replaced == self.aside_name(number))
    }

    /// Deletes the set-aside data that users `removed`, or that has expired and is not `kept`. Returns whether any was
    /// deleted. A failed deletion is only logged, so that it does not hold up snapshots and second copies.
    pub fn prune_asides(&self, kept: &[u64], removed: &[u64]) -> io::Result<bool> {
        let mut has_deleted = false;
        for number in self.list(Shelf::Aside)? {
            let has_expired = !kept.contains(&number)
                && self.aside_age(number)? >= Duration::from_millis(ASIDE_MS);
            if !has_expired && !removed.contains(&number) {
                continue;
            }
            let path = self.path(Shelf::Aside, number);
            match self.file_systems.delete_recursively(&path) {
                Ok(()) => has_deleted = true,
                Err(error) => {
                    tracing::warn!(%error, path = %path.display(), "failed to delete set-aside data");
                }
            }
        }
        Ok(has_deleted)
    }

    /// How long ago it was set aside.
    pub fn aside_age(&self, number: u64) -> io::Result<Duration> {
        let changed = self.path(Shelf::Aside, number).metadata()?.ctime();
        let changed = SystemTime::UNIX_EPOCH + Duration::from_secs(changed.max(0).unsigned_abs());
        Ok(changed.elapsed().unwrap_or_default())
    }

    /// One that is missing or not understood is empty: data is not kept from its task for that.
    pub fn history(&self, subvolume: &Path) -> io::Result<History> {
        if !subvolume.try_exists()? {
            return Ok(History::default());
        }
        let note = self.file_systems.note(subvolume)?;
        Ok(note.and_then(|note| serde_json::from_slice(&note).ok()).unwrap_or_default())
    }

    /// Durable when this returns.
    pub fn set_history(&self, subvolume: &Path, history: &History) -> io::Result<()> {
        self.file_systems.set_note(subvolume, &serde_json::to_vec(history)?)
    }

    /// Until it is dropped nobody else makes or replaces `data`. Shims take the same lock to fill it.
    pub(crate) fn alone(&self) -> io::Result<Flock<File>> {
        let root = File::open(&self.copy)?;
        Flock::lock(root, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into())
    }

    fn aside_name(&self, number: u64) -> String {
        let parts = self.copy.ancestors().nth(2).unwrap_or(&self.copy);
        format!("{}~{number}", self.copy.strip_prefix(parts).unwrap_or(&self.copy).display())
    }

    /// The time of its last change is what [`Self::aside_age`] counts from.
    fn touch_data(&self) -> io::Result<()> {
        fs::set_permissions(self.data(), self.data().metadata()?.permissions())
    }

    fn shelf(&self, shelf: Shelf) -> PathBuf {
        self.copy.join(match shelf {
            Shelf::Snapshots => "snapshots",
            Shelf::Aside => "aside",
            Shelf::Shipped => "shipped",
            Shelf::Backup => "backup",
        })
    }
}

#[cfg(test)]
mod tests;
