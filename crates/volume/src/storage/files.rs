//! Small state files that are replaced atomically. Blocking.

use std::path::{Path, PathBuf};
use std::{fs, io};

#[derive(Debug, thiserror::Error)]
#[error("reading {}", path.display())]
struct ReadError {
    path: PathBuf,
    source: io::Error,
}

/// Reads a file, or returns `None` if it does not exist.
pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(io::Error::other(ReadError { path: path.to_owned(), source })),
    }
}

/// Replaces a file atomically and durably.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    cluster_daemon::fs_util::write_atomic(path, bytes, 0o600).map_err(io::Error::other)
}
