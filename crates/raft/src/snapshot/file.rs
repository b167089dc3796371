//! An open snapshot file, and the cleanup of temporary files.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile};

/// An open snapshot file.
#[derive(Clone)]
pub struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) len: u64,
    /// Deletes the temporary file on drop. `None` once the store has made the file its current snapshot.
    _cleanup: Option<Arc<TmpFileGuard>>,
}

impl SnapshotFile {
    pub(super) fn from_complete_file(path: PathBuf, file: Arc<dyn DiskFile>, len: u64) -> Self {
        Self { path, file, len, _cleanup: None }
    }

    /// Creates an empty temporary file. It is deleted when the last clone is dropped, unless the store makes it the
    /// current snapshot.
    pub(super) fn create_tmp(disk: &Arc<dyn Disk>, path: PathBuf) -> io::Result<Self> {
        // Create the guard first: on a full disk, `create` can fail after it has added the directory entry.
        let guard = TmpFileGuard { disk: disk.clone(), path: path.clone() };
        let file = disk.create(&path, 0)?;
        Ok(Self { path, file, len: 0, _cleanup: Some(Arc::new(guard)) })
    }

    /// Returns a placeholder for the case that no snapshot exists.
    pub(crate) fn placeholder() -> Self {
        Self::from_complete_file(PathBuf::new(), Arc::new(PlaceholderFile), 0)
    }
}

impl std::fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} bytes", self.path.display(), self.len)
    }
}

/// Deletes a temporary file that did not become the current snapshot because it was incomplete, corrupted or not
/// needed.
pub(super) struct TmpFileGuard {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl Drop for TmpFileGuard {
    fn drop(&mut self) {
        let Err(error) = self.disk.remove(&self.path) else { return };
        // A file that became the current snapshot has been renamed, so `NotFound` is expected.
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove a temporary snapshot file");
        }
    }
}

struct PlaceholderFile;

impl DiskFile for PlaceholderFile {
    fn read_at(&self, _buffer: &mut [u8], _offset: u64) -> io::Result<()> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn write_at(&self, _bytes: &[u8], _offset: u64) -> io::Result<()> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(0)
    }
}
