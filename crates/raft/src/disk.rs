//! The file operations that the log and the snapshots need. They are behind a trait so that tests can inject power
//! loss, torn writes, a full disk and bit flips.
//!
//! This module has no durability policy: callers decide the order of writes and syncs.

#[cfg(any(test, feature = "testing"))]
pub mod sim;

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// An open file, written and read at offsets.
pub trait DiskFile: Send + Sync + 'static {
    /// Fills `buffer` from `offset`. Reaching the end of the file first is an error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes all previous writes durable across a power loss.
    fn sync(&self) -> io::Result<()>;
    /// Returns the file's length in bytes.
    fn size(&self) -> io::Result<u64>;
}

/// A file system, real or simulated.
pub trait Disk: std::fmt::Debug + Send + Sync + 'static {
    /// Creates `dir` and its parents, and makes their directory entries durable.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns the sorted file names in `dir`.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates or truncates a file and fills it with `len` zeros, so that later writes within it need no allocation.
    fn create(&self, path: &Path, len: u64) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file, replacing the target.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes creations, renames and removals in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns the simulated delay before each batch of log records is written. A real disk returns zero, because its
    /// calls block instead.
    fn latency(&self) -> Duration {
        Duration::ZERO
    }
}

/// The real file system.
#[derive(Debug, Default, Clone, Copy)]
pub struct OsDisk;

struct OsFile(File);

impl DiskFile for OsFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

impl Disk for OsDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let missing_count = dir.ancestors().take_while(|dir| !dir.exists()).count();
        std::fs::create_dir_all(dir)?;
        // Sync the parent of `dir` even if `dir` already existed: an earlier run may have crashed between creating and
        // syncing it.
        for created in dir.ancestors().take(missing_count.max(1)) {
            let parent = created.parent().filter(|parent| !parent.as_os_str().is_empty());
            self.sync_dir(parent.unwrap_or(Path::new(".")))?;
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn create(&self, path: &Path, len: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(path)?;
        // Write zeros instead of using fallocate. Blocks that were already written need no metadata update on
        // fdatasync, and a full disk fails here rather than in the middle of a batch.
        let zeros = vec![0u8; 256 * 1024];
        let mut offset = 0;
        while offset < len {
            let chunk_len =
                usize::try_from(len - offset).map_or(zeros.len(), |left| left.min(zeros.len()));
            file.write_all_at(&zeros[..chunk_len], offset)?;
            offset += chunk_len as u64;
        }
        Ok(Arc::new(OsFile(file)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(Arc::new(OsFile(file)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}
