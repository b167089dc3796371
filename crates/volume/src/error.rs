//! Errors of mounts and transfers.

use std::io;
use std::path::PathBuf;

use cluster_daemon::error_chain;

use crate::orders::InvalidCopy;
use crate::unwind::PanicError;

pub(crate) const RSYNC_NOT_INSTALLED: &str =
    "rsync is not installed there: install the package rsync";

#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error(
        "the data of {part} is missing on this node: put it back into {}, or start empty with `clusterctl volume \
         reset {part}`",
        dir.display()
    )]
    PartDataMissing { part: String, dir: PathBuf },
    #[error("volume {name}: preparing its directory")]
    PrepareDirectory {
        name: String,
        #[source]
        source: io::Error,
    },
    #[error("volume {name}: mounting {subpath} of it")]
    Subpath {
        name: String,
        subpath: String,
        #[source]
        source: io::Error,
    },
    #[error("volume {name}: finding the address of {host}")]
    ResolveHost {
        name: String,
        host: String,
        #[source]
        source: io::Error,
    },
    #[error("volume {name} cannot be mounted: {reason}")]
    Mount { name: String, reason: String },
}

/// Failure of a data transfer. The message includes all causes, because it is sent to the managers as one string.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("{}", error_chain(.0))]
    Io(#[from] io::Error),
    #[error(transparent)]
    InvalidCopy(#[from] InvalidCopy),
    #[error(transparent)]
    Panic(#[from] PanicError),
    #[error("its data is missing: {} is not there", .0.display())]
    DataMissing(PathBuf),
    #[error("{path}: {source}")]
    Unreadable { path: String, source: io::Error },
    #[error("{path}: the worker of {node} was started with --allow-bind for other directories")]
    PathNotAllowed { path: String, node: String },
    #[error("{path} on {node} is not a directory")]
    NotADirectory { path: String, node: String },
    #[error("{RSYNC_NOT_INSTALLED}")]
    RsyncNotInstalled,
    #[error("rsync is not started with {}", .0.join(" "))]
    ForbiddenRsyncOptions(Vec<String>),
    #[error("the stdin or stdout of rsync is not piped")]
    RsyncPipesMissing,
    /// Holds the first line of rsync's error output, or its exit status.
    #[error("{0}")]
    RsyncFailed(String),
    #[error("the other node has no {0}")]
    InvalidPeerAddress(&'static str),
    #[error("the connection to the other node: {}", error_chain(.0))]
    Connection(#[source] io::Error),
    #[error("the worker of the other node went away")]
    PeerClosed,
    #[error("the other node did not confirm that it has the data")]
    ReceiptNotConfirmed,
    /// Holds the error message that the receiving worker sent.
    #[error("{0}")]
    Remote(String),
    #[error("the other worker sent a message that this release does not support: {0}")]
    UnknownRequest(#[source] serde_json::Error),
    #[error("{node} has no order to receive this data")]
    NoWorkOrder { node: String },
    #[error("{node} has an order to receive this data from another node")]
    WrongSender { node: String },
    #[error("{node} no longer has an order to receive this data")]
    Cancelled { node: String },
    #[error("on {node}: {source}")]
    OnNode { node: String, source: Box<Self> },
}

impl TransferError {
    /// Classifies a failure to start rsync.
    pub(crate) fn from_spawn(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::NotFound {
            Self::RsyncNotInstalled
        } else {
            Self::Io(error)
        }
    }
}
