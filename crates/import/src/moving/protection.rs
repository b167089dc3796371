//! Protects two kinds of files from the copy of `import docker --back`: files that the user changed after the move, and
//! the move's own progress files.
//!
//! Each path is checked immediately before it is overwritten or deleted, and a changed one is renamed into a folder
//! beside it. After an interrupted copy, a half-written file looks like an edited one, so it is saved too.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::changes::change_time_ms;

/// The folders with saved files have this name, followed by a number.
const SAVED_PREFIX: &str = ".clusterctl-saved-";

/// The default protects nothing.
#[derive(Default)]
pub struct Protection {
    since_ms: Option<u64>,
    excluded: Vec<PathBuf>,
    /// The device, inode number and modification time of unchanged files with several hard links. The copy itself
    /// advances their change time when it handles the first link.
    unchanged_links: BTreeSet<(u64, u64, i64, i64)>,
    /// Folders that may have been renamed into place, which leaves the change times of their files as they were.
    renamed_folders: BTreeSet<PathBuf>,
}

impl Protection {
    /// Files that changed after `since_ms` are saved. The `excluded` files are neither written nor deleted.
    pub fn new(since_ms: Option<u64>, excluded: Vec<PathBuf>) -> Self {
        Self { since_ms, excluded, ..Self::default() }
    }

    /// Whether `path` is an excluded file, or a folder above one.
    pub(super) fn covers_excluded(&self, path: &Path) -> bool {
        self.excluded.iter().any(|file| file.starts_with(path))
    }

    /// Returns whether this entry has changed. It must be called for each entry before the copy modifies it.
    pub(super) fn observe(&mut self, path: &Path, metadata: &Metadata) -> bool {
        let Some(since_ms) = self.since_ms else { return false };
        if path.ancestors().any(|folder| self.renamed_folders.contains(folder)) {
            return true;
        }
        let is_changed = change_time_ms(metadata) > since_ms;
        let (seconds, nanoseconds) = (metadata.mtime(), metadata.mtime_nsec());
        if metadata.is_dir() {
            // Adding or removing an entry gives both times the same value.
            if is_changed && (seconds, nanoseconds) != (metadata.ctime(), metadata.ctime_nsec()) {
                self.renamed_folders.insert(path.to_owned());
            }
            return is_changed;
        }
        let link = (metadata.dev(), metadata.ino(), seconds, nanoseconds);
        if !is_changed && metadata.nlink() > 1 {
            self.unchanged_links.insert(link);
        }
        is_changed && !self.unchanged_links.contains(&link)
    }

    /// Whether `path` or anything below it has changed.
    pub(super) fn has_changes(&mut self, path: &Path) -> io::Result<bool> {
        if self.since_ms.is_none() {
            return Ok(false);
        }
        let mut pending = vec![path.to_owned()];
        while let Some(path) = pending.pop() {
            let metadata = fs::symlink_metadata(&path)?;
            if self.observe(&path, &metadata) {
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

/// Whether this is the name of a folder with saved files. The copy neither writes nor deletes such a folder.
pub(super) fn is_saved_folder(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(SAVED_PREFIX.as_bytes())
}

/// Renames `path` into a folder for saved files, and returns that folder. It is in the same parent, so that the rename
/// crosses no mount point and the parent's permissions still apply. A file that was saved earlier is never replaced.
pub(super) fn save(path: &Path) -> io::Result<PathBuf> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    for number in 1..=u16::MAX {
        let folder = path.with_file_name(format!("{SAVED_PREFIX}{number}"));
        match fs::create_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
        let saved = folder.join(name);
        if fs::symlink_metadata(&folder)?.is_dir() && fs::symlink_metadata(&saved).is_err() {
            fs::rename(path, saved)?;
            return Ok(folder);
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}
