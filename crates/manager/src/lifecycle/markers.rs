//! Marker files in the data directory. Their existence records how far this manager's set-up has progressed.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use cluster_daemon::fs_util;

const FILE_MODE: u32 = 0o600;

/// Records that this manager's log was created.
///
/// A certificate without a log has two explanations. Either a crash interrupted a join before the log was created, and
/// the join may resume, or the log was lost. A manager that lost its log has forgotten its acknowledgements and its
/// votes, so it must never participate again under the same id. This marker distinguishes the two cases: it is written
/// once the log exists, and before any request is served.
pub const LOG_CREATED: MarkerFile =
    MarkerFile { file_name: "begun", content: "the log of this manager was begun\n" };

/// Records that this manager became a member of the cluster.
///
/// `init` and `join` wait for this marker: a certificate alone is not membership, and the join token is needed until
/// the manager is a member.
pub const MEMBER: MarkerFile =
    MarkerFile { file_name: "enrolled", content: "this manager became a member of its cluster\n" };

pub struct MarkerFile {
    file_name: &'static str,
    /// The file's content, which explains it to a person who opens it.
    content: &'static str,
}

impl MarkerFile {
    pub fn is_set(&self, data_dir: &Path) -> io::Result<bool> {
        data_dir.join(self.file_name).try_exists()
    }

    /// Creates the marker if it does not exist. It is durable when this returns.
    pub fn set(&self, data_dir: &Path) -> Result<(), fs_util::FsError> {
        let path = data_dir.join(self.file_name);
        if path.exists() {
            return Ok(());
        }
        fs_util::write_atomic(&path, self.content.as_bytes(), FILE_MODE)
    }

    /// Removes the marker if it exists.
    pub fn clear(&self, data_dir: &Path) -> io::Result<()> {
        match fs::remove_file(data_dir.join(self.file_name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => File::open(data_dir)?.sync_all(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_idempotent_and_independent() {
        let dir = tempfile::tempdir().expect("failed to create a directory");
        let is_set =
            |marker: &MarkerFile| marker.is_set(dir.path()).expect("failed to check the marker");
        assert!(!is_set(&LOG_CREATED));
        LOG_CREATED.set(dir.path()).expect("failed to set the marker");
        LOG_CREATED.set(dir.path()).expect("failed to set the marker again");
        assert!(is_set(&LOG_CREATED) && !is_set(&MEMBER));
        LOG_CREATED.clear(dir.path()).expect("failed to clear the marker");
        LOG_CREATED.clear(dir.path()).expect("failed to clear the marker again");
        assert!(!is_set(&LOG_CREATED));
    }
}
