//! Protects two kinds of files while `import docker --back` copies data: files that the user changed after the
//! migration, and the migration's own progress files.
//!
//! Each path is checked immediately before it is overwritten or deleted, and a changed path is moved into a backup
//! directory next to it. After an interrupted copy, a half-written file looks like an edited file, so it is backed up
//! too.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::changes::change_time_ms;

/// The name of each backup directory is this prefix followed by a number.
const BACKUP_DIR_PREFIX: &str = ".clusterctl-saved-";

/// Decides which target files a mirror run must back up or skip. The default value protects nothing.
#[derive(Default)]
pub struct ChangeProtection {
    since_ms: Option<u64>,
    excluded: Vec<PathBuf>,
    /// The device, inode number and modification time of unchanged files with several hard links. When the copy
    /// replaces one link, the file's ctime advances, so without this record its other links would look changed by the
    /// user.
    unchanged_links: BTreeSet<(u64, u64, i64, i64)>,
    /// Directories that may have been renamed after `since_ms`. A rename does not update the ctime of the files inside,
    /// so all of them count as changed.
    renamed_dirs: BTreeSet<PathBuf>,
}

impl ChangeProtection {
    /// Files that changed after `since_ms` are backed up. The `excluded` files are neither written nor deleted.
    pub fn new(since_ms: Option<u64>, excluded: Vec<PathBuf>) -> Self {
        Self { since_ms, excluded, ..Self::default() }
    }

    /// Whether `path` is an excluded file or one of its ancestors.
    pub(super) fn contains_excluded(&self, path: &Path) -> bool {
        self.excluded.iter().any(|file| file.starts_with(path))
    }

    /// Returns whether this entry has changed. It must be called for each entry before the copy modifies it.
    pub(super) fn record_and_check_change(&mut self, path: &Path, metadata: &Metadata) -> bool {
        let Some(since_ms) = self.since_ms else { return false };
        if path.ancestors().any(|dir| self.renamed_dirs.contains(dir)) {
            return true;
        }
        let is_changed = change_time_ms(metadata) > since_ms;
        let (seconds, nanoseconds) = (metadata.mtime(), metadata.mtime_nsec());
        if metadata.is_dir() {
            // Adding or removing an entry sets mtime and ctime to the same value, while a rename updates only ctime.
            if is_changed && (seconds, nanoseconds) != (metadata.ctime(), metadata.ctime_nsec()) {
                self.renamed_dirs.insert(path.to_owned());
            }
            return is_changed;
        }
        let link_id = (metadata.dev(), metadata.ino(), seconds, nanoseconds);
        if !is_changed && metadata.nlink() > 1 {
            self.unchanged_links.insert(link_id);
        }
        is_changed && !self.unchanged_links.contains(&link_id)
    }

    /// Whether `path` or anything below it has changed.
    pub(super) fn has_changes(&mut self, path: &Path) -> io::Result<bool> {
        if self.since_ms.is_none() {
            return Ok(false);
        }
        let mut pending = vec![path.to_owned()];
        while let Some(path) = pending.pop() {
            let metadata = fs::symlink_metadata(&path)?;
            if self.record_and_check_change(&path, &metadata) {
                return Ok(true);
            }
            if metadata.is_dir() {
                for entry in fs::read_dir(&path)? {
                    pending.push(entry?.path());
                }
            }
        }
        Ok(false)
    }
}

/// Whether `name` is the name of a backup directory. The copy neither writes nor deletes such a directory.
pub(super) fn is_backup_dir(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(BACKUP_DIR_PREFIX.as_bytes())
}

/// Moves `path` into a backup directory, and returns that directory. The directory has the same parent as `path`, so
/// that the rename crosses no mount point and the parent's permissions still apply. An earlier backup is never
/// replaced.
pub(super) fn move_to_backup(path: &Path) -> io::Result<PathBuf> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    for number in 1..=u16::MAX {
        let dir = path.with_file_name(format!("{BACKUP_DIR_PREFIX}{number}"));
        match fs::create_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
        let backup = dir.join(name);
        if fs::symlink_metadata(&dir)?.is_dir() && fs::symlink_metadata(&backup).is_err() {
            fs::rename(path, backup)?;
            return Ok(dir);
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}
