//! Errors that prevent a run. Bugs that a run finds are reported as violations instead.

use std::io;

pub type Result<T, E = ChaosError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum ChaosError {
    #[error(transparent)]
    Lab(#[from] cluster_lab::LabError),
    #[error("reading the client's context")]
    Context(#[from] cluster_identity::ContextError),
    #[error("using the client's certificate")]
    Tls(#[from] cluster_identity::TlsError),
    #[error("starting the clients")]
    Runtime { source: io::Error },
    #[error("{operation}: {reason}")]
    Request { operation: &'static str, reason: String },
    #[error("{operation} {}", path.display())]
    File { operation: &'static str, path: std::path::PathBuf, source: io::Error },
    #[error("{node} is {state}: a run begins with every node up; start or heal it first")]
    NodeNotRunning { node: String, state: String },
    #[error("{problem}")]
    CannotRun { problem: String },
}

impl ChaosError {
    pub(crate) fn file(operation: &'static str, path: &std::path::Path, source: io::Error) -> Self {
        Self::File { operation, path: path.to_owned(), source }
    }
}
