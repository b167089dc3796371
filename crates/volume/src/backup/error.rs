//! Errors of backups, checks and restores.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use cluster_daemon::error_chain;

use super::isolation::IsolationError;
use crate::error::TransferError;
use crate::orders::InvalidCopy;
use crate::unwind::PanicError;

const PARTIAL_READ_HINT: &str = "the task may have read a part of the dump";

/// Failure of a backup, check or restore. The message includes all causes, because it is sent to the managers as one
/// string.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("the volume has no such backup")]
    UnknownDownload,
    #[error(
        "only an admin may download a backup of an earlier volume with this name, or of another cluster"
    )]
    ForeignDownload,
    #[error("{}", error_chain(.0))]
    Io(#[from] io::Error),
    #[error("{}", error_chain(.0))]
    Restic(#[from] cluster_restic::ResticError),
    #[error("{}", error_chain(.0))]
    InvalidTarget(#[from] cluster_restic::InvalidTarget),
    #[error(transparent)]
    InvalidCopy(#[from] InvalidCopy),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Panic(#[from] PanicError),
    #[error("it was called off")]
    Cancelled,
    #[error("this worker is too old for it")]
    UnsupportedJobKind,

    #[error("the managers named no repository")]
    NoRepository,
    #[error("{}: the worker of {node} was started with --allow-bind for other directories", path.display())]
    PathNotAllowed { path: PathBuf, node: String },
    #[error("there is no backup {} at {address}", if id.is_empty() { "of this volume" } else { id })]
    NotFound { id: String, address: String },
    // Managers truncate long errors. The remedy therefore comes before restic's output, so that it is not cut off.
    #[error("the repository is damaged; {remedy}; restic reported: {output}")]
    Damaged { remedy: String, output: String },
    #[error(
        "backup {id} was stored but may refer to damaged data, and no older one is removed; {remedy}"
    )]
    StoredInDamagedRepository { id: String, remedy: String },
    #[error("{0}; enlarge the target, or lower --backup-keep")]
    TargetFull(#[source] Box<Self>),
    #[error("{upload}; freeing space failed too: {source}")]
    TargetCleanupFailed { upload: Box<Self>, source: Box<Self> },
    #[error("the backup was made, but {advice}")]
    NewBackupExceedsVolume { advice: String },
    #[error("{id} is intact, but {advice}")]
    BackupExceedsVolume { id: String, advice: String },
    #[error("{id} had {expected} bytes, and has {found}")]
    DumpSizeMismatch { id: String, expected: u64, found: u64 },
    #[error("the backup of another volume of its set was called off")]
    SetMemberCancelled,

    #[error(
        "nothing was restored, because the clients of a task in runsc cannot be blocked during the restore; switch the \
         service to the runtime builtin until the restore has ended"
    )]
    RestoreInSandbox,
    #[error("no task runs that could run the command")]
    NoRunningTask,
    #[error("the command needs a running task with /bin/sh: {}", error_chain(.0))]
    Exec(#[source] cluster_runtime::RuntimeError),
    #[error("the command did not start within {0:?}")]
    StartTimeout(Duration),
    #[error("the command made no progress for {} h", .0.as_secs() / 3600)]
    IdleTimeout(Duration),
    #[error("the command has no input")]
    StdinUnavailable,
    #[error("the {kind} command {exit_reason}{}{stderr}", if stderr.is_empty() { "" } else { ": " })]
    CommandFailed { kind: &'static str, exit_reason: String, stderr: String },

    #[error("backup {0} is a dump: it needs --restore-command")]
    MissingRestoreCommand(String),
    #[error("backup {0} holds files, which no command reads")]
    UnexpectedCommand(String),
    #[error("files are restored only into a new copy, and this one is in use")]
    CopyInUse,
    /// A restore in place was ordered, but its source belongs to a different copy of the volume.
    #[error("the managers named data of another copy for a restore in place")]
    WrongSource,
    #[error("{source}; {advice}")]
    VolumeFull { source: cluster_restic::ResticError, advice: String },
    #[error("nothing was restored: {0}")]
    Isolation(#[from] IsolationError),
    /// The worker stopped while a restore command was reading a dump.
    #[error("it was cut off on {node}; {PARTIAL_READ_HINT}")]
    Interrupted { node: String },
    #[error("the restore command did not read all of the dump")]
    DumpNotConsumed,
    #[error("{0}; {PARTIAL_READ_HINT}")]
    DumpPartlyRead(#[source] Box<Self>),

    /// Names the step or the object that failed.
    #[error("{context}: {source}")]
    Context { context: String, source: Box<Self> },
}

impl BackupError {
    pub(super) fn context(self, context: impl Into<String>) -> Self {
        Self::Context { context: context.into(), source: Box::new(self) }
    }

    /// Returns whether the repository's target has no free space.
    pub(super) fn is_target_full(&self) -> bool {
        matches!(self, Self::Restic(cluster_restic::ResticError::Full { .. }) | Self::TargetFull(_))
    }
}

/// Returns the error of a result as the managers expect it: an empty message means success.
pub(super) fn error_message(result: Result<(), BackupError>) -> String {
    result.err().map(|error| error.to_string()).unwrap_or_default()
}
