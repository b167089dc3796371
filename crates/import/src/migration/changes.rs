//! Finds files in a Docker data directory that changed after a migration, and that a rollback (`import docker --back`)
//! would overwrite or delete.

use std::collections::VecDeque;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use cluster_client::Error;

use super::progress::{io_error, unix_ms};

/// Returns up to `limit` paths, relative to `root`, that changed within the last `age_ms`, in breadth-first order.
pub fn changed_within(root: &Path, age_ms: u64, limit: usize) -> Result<Vec<PathBuf>, Error> {
    changed_since(root, unix_ms(SystemTime::now()).saturating_sub(age_ms), limit)
}

fn changed_since(root: &Path, since_ms: u64, limit: usize) -> Result<Vec<PathBuf>, Error> {
    let mut changed = Vec::new();
    let mut pending_dirs = VecDeque::from([PathBuf::new()]);
    while let Some(dir) = pending_dirs.pop_front() {
        let absolute = root.join(&dir);
        let entries = fs::read_dir(&absolute).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut entries = entries.map_err(io_error("reading", &absolute))?;
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            // This does not follow symbolic links.
            let metadata = entry.metadata().map_err(io_error("reading", &entry.path()))?;
            let path = dir.join(entry.file_name());
            if change_time_ms(&metadata) > since_ms {
                changed.push(path.clone());
                if changed.len() >= limit {
                    return Ok(changed);
                }
            }
            if metadata.is_dir() {
                pending_dirs.push_back(path);
            }
        }
    }
    Ok(changed)
}

/// Returns the inode's change time (ctime). Unlike the modification time, it also advances with `mv`, `cp -p` and `tar
/// -x`.
pub(super) fn change_time_ms(metadata: &Metadata) -> u64 {
    u64::try_from(metadata.ctime() * 1000 + metadata.ctime_nsec() / 1_000_000).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_files_are_found_regardless_of_mtime() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let ctime_ms = |name: &str| change_time_ms(&fs::metadata(root.join(name)).unwrap());
        fs::create_dir(root.join(".git")).unwrap();
        for name in [".git/HEAD", "compose.yaml", "untouched"] {
            fs::write(root.join(name), "old").unwrap();
        }
        let migrated_at = ctime_ms("untouched");
        assert!(changed_since(root, migrated_at, 10).unwrap().is_empty());

        // The file system's clock advances in ticks.
        while ctime_ms("compose.yaml") <= migrated_at {
            fs::write(root.join("compose.yaml"), "new").unwrap();
        }
        fs::write(root.join(".git/HEAD"), "new").unwrap();
        let notes = fs::File::create(root.join("notes.txt")).unwrap();
        notes.set_modified(std::time::UNIX_EPOCH).unwrap();
        let expected = ["compose.yaml", "notes.txt", ".git/HEAD"].map(PathBuf::from);
        assert_eq!(changed_since(root, migrated_at, 10).unwrap(), expected);
        assert_eq!(changed_since(root, migrated_at, 2).unwrap(), expected[..2]);
    }

    #[test]
    fn age_is_relative_to_the_local_clock() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("rows"), "old").unwrap();
        assert!(changed_within(dir.path(), 0, 10).unwrap().is_empty());
        assert_eq!(changed_within(dir.path(), u64::MAX, 10).unwrap(), [PathBuf::from("rows")]);
    }
}
