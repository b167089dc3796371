//! Copies files into and out of containers as tar streams. The shim and `clusterctl` both use this code, so copies in
//! both directions preserve the same attributes: modes, timestamps, symlinks and hard links.
//!
//! Paths are resolved against the root directory of the calling process: the shim calls this crate from inside a
//! container's root, and `clusterctl` calls it on the user's host.

mod list;
mod pack;
#[cfg(test)]
mod tests;
mod unpack;

use std::io;
use std::path::{Path, PathBuf};

pub use list::{DirectoryEntry, EntryKind, LISTED_ENTRIES_MAX, list, parse_listing};
pub use pack::pack;
pub use unpack::{TEMP_FILE_PREFIX, unpack};

/// An I/O error together with the operation and the path that it affected.
#[derive(Debug, thiserror::Error)]
#[error("{action} {}", path.display())]
pub struct CopyError {
    action: &'static str,
    path: PathBuf,
    #[source]
    source: io::Error,
}

fn error_context(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CopyError {
    let path = path.to_owned();
    move |source| CopyError { action, path, source: root_cause(source) }
}

/// Returns the underlying OS error, if there is one, without the context that the `tar` crate wraps around it.
fn root_cause(error: io::Error) -> io::Error {
    let mut cause: &(dyn std::error::Error + 'static) = &error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    match cause.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error) {
        Some(code) => io::Error::from_raw_os_error(code),
        None => error,
    }
}

/// Formats the notice about the number of special files that were skipped.
pub fn skipped_files_notice(count: u64) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} device{plural}, socket{plural} or pipe{plural} left out")
}

/// The type of file that a path resolves to, following symlinks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathKind {
    Directory,
    /// Any existing file that is not a directory.
    File,
    Missing,
}

impl PathKind {
    pub fn from_path(path: &Path) -> Self {
        match std::fs::metadata(path) {
            Ok(metadata) if metadata.is_dir() => Self::Directory,
            Ok(_) => Self::File,
            Err(_) => Self::Missing,
        }
    }
}

/// Maximum number of symlinks to follow, the same as the kernel's limit.
const MAX_SYMLINKS: usize = 40;

/// Returns the path that a write to `path` would reach: follows a symlink chain to its final target, which need not
/// exist.
pub fn resolve_symlinks(path: &Path) -> Result<PathBuf, CopyError> {
    let mut target = path.to_owned();
    for _ in 0..=MAX_SYMLINKS {
        let Ok(next) = std::fs::read_link(&target) else { return Ok(target) };
        target = target.parent().unwrap_or(Path::new("")).join(next);
    }
    Err(error_context("following", path)(io::Error::from_raw_os_error(libc::ELOOP)))
}
