//! Errors of a manager's log and snapshot files, with messages that an operator can act on.
//!
//! Errors about a file name that file. No error is retried: a manager that cannot trust or append to its files stops,
//! and the other managers continue without it.

use std::io;
use std::path::{Path, PathBuf};

use cluster_model::{ClusterId, NodeId};

/// A failure of the log or snapshot files.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// A file system operation failed.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// The operation, as a verb phrase.
        action: &'static str,
        /// The affected file or directory.
        path: PathBuf,
        /// The error from the operating system.
        source: io::Error,
    },
    /// Data that was written durably has changed on disk.
    #[error("{} is damaged at offset {offset}: {detail}", path.display())]
    Corrupted {
        /// The corrupted file.
        path: PathBuf,
        /// The offset of the first bad record or block.
        offset: u64,
        /// A description of the check that failed.
        detail: &'static str,
    },
    /// A file is shorter than when it was created.
    #[error("{} was cut short: it holds {len} of {expected} bytes", path.display())]
    Truncated {
        /// The truncated file.
        path: PathBuf,
        /// The file's current length.
        len: u64,
        /// The file's original length.
        expected: u64,
    },
    /// A required log segment does not exist.
    #[error("{} is missing, and later parts of the log exist", path.display())]
    MissingSegment {
        /// The missing file.
        path: PathBuf,
    },
    /// A newer release wrote this file.
    #[error(
        "{} is from a newer version (format {found}, this program knows up to {known}); start the newer program",
        path.display()
    )]
    NewerVersion {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest format version that this binary reads.
        known: u32,
    },
    /// A newer release proposed this command.
    #[error(
        "the command at log index {index} is from a newer version (version {found}, this \
         program knows up to {known}); start the newer program on this manager, the others go on \
         meanwhile"
    )]
    NewerCommand {
        /// The log index of the command.
        index: u64,
        /// The version of the command.
        found: cluster_model::ClusterVersion,
        /// The newest version that this binary supports.
        known: cluster_model::ClusterVersion,
    },
    /// A command in the log cannot be decoded.
    #[error("cannot decode the command at log index {index}")]
    InvalidCommand {
        /// The log index of the command.
        index: u64,
        /// The error of the decoder.
        source: cluster_model::format::FormatError,
    },
    /// The file was written by a member of another cluster.
    #[error(
        "{} belongs to another cluster ({}, expected {}); use the data directory of this cluster",
        path.display(), ClusterId(*found), ClusterId(*expected)
    )]
    OtherCluster {
        /// The file.
        path: PathBuf,
        /// The cluster id in the file's header.
        found: u64,
        /// The id of this manager's cluster.
        expected: u64,
    },
    /// The file was written by another manager of the same cluster.
    #[error(
        "{} belongs to another manager ({}, this is {}); two managers must not share files",
        path.display(), NodeId(*found), NodeId(*expected)
    )]
    OtherNode {
        /// The file.
        path: PathBuf,
        /// The manager id in the file's header.
        found: u64,
        /// The id of this manager.
        expected: u64,
    },
    /// Another process has locked the directory.
    #[error("{} is in use by another process; one data directory serves one manager", path.display())]
    DirLocked {
        /// The lock file.
        path: PathBuf,
    },
    /// The log has stopped because of an earlier failure.
    #[error("the log of this manager has stopped: {reason}")]
    Stopped {
        /// The first failure, with its causes.
        reason: String,
    },
    /// The keyring lacks the data key of an encrypted file.
    #[error(
        "{} is encrypted with data key {key_id:016x}, which keys.json of the data directory does not \
         hold; put that file back, or join again with an empty data directory",
        path.display()
    )]
    MissingKey {
        /// The encrypted file.
        path: PathBuf,
        /// The id of the missing key.
        key_id: u64,
    },
    /// A stored membership, or the metadata of a snapshot, cannot be encoded or decoded.
    #[error("cannot read {detail} at log index {index}")]
    InvalidPayload {
        /// A description of the payload.
        detail: &'static str,
        /// The log index of the payload.
        index: u64,
        /// The error of the codec.
        source: super::codec::CodecError,
    },
}

impl StorageError {
    pub(crate) fn io<'a>(
        action: &'static str,
        path: &'a Path,
    ) -> impl FnOnce(io::Error) -> Self + 'a {
        move |source| Self::Io { action, path: path.to_path_buf(), source }
    }

    pub(crate) fn corrupted(path: &Path, offset: u64, detail: &'static str) -> Self {
        Self::Corrupted { path: path.to_path_buf(), offset, detail }
    }

    /// Formats the error and all its causes on one line, for callers that store only text.
    pub fn chain(&self) -> String {
        cluster_daemon::error_chain(self)
    }
}

impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        Self::other(error.chain())
    }
}
