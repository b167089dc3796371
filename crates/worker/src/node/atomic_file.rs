//! Reads and atomically replaces small files: a reader sees either the old or the new content. All functions block.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use cluster_daemon::fs_util;

/// Files are readable only by their owner, because environment variables may contain secrets.
const MODE: u32 = 0o600;

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error(transparent)]
    Write(#[from] fs_util::FsError),
    #[error("{action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Returns a function that adds the action and the path to an I/O error.
pub(crate) fn io_context(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> FileError + use<> {
    let path = path.to_owned();
    move |source| FileError::Io { action, path, source }
}

/// Atomically replaces `path`. The new content is durable when this returns.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    Ok(fs_util::write_atomic(path, bytes, MODE)?)
}

/// Atomically replaces `path` without an fsync. The content survives a process crash, but perhaps not a power loss.
pub(crate) fn replace_unsynced(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let temporary = PathBuf::from(temporary);
    fs::write(&temporary, bytes).map_err(io_context("writing", &temporary))?;
    fs::rename(&temporary, path).map_err(io_context("replacing", path))
}

/// Parses only the `version` field of a JSON file, because a newer release may have changed the other fields.
pub(crate) fn parse_version(json: &[u8]) -> Result<u32, serde_json::Error> {
    #[derive(serde::Deserialize)]
    struct VersionHeader {
        version: u32,
    }
    serde_json::from_slice::<VersionHeader>(json).map(|file| file.version)
}

/// Reads a file. Returns `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>, FileError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_context("reading", path)(error)),
    }
}
