//! Runtime errors, classified by how the caller can react.

use std::path::PathBuf;

use crate::legacy::ShimErrorClass;
use crate::spec::{ContainerId, InvalidSpec};

/// Result of a runtime call.
pub type Result<T> = std::result::Result<T, RuntimeError>;

/// A failed runtime call. A retry may succeed unless [`RuntimeError::is_permanent`] returns true.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// The spec is invalid.
    #[error("container {id} cannot be created")]
    Invalid {
        /// The container.
        id: ContainerId,
        /// The invalid field and the reason.
        #[source]
        source: InvalidSpec,
    },
    /// A container with this ID exists with a different spec.
    #[error("container {id} already exists with a different spec")]
    Conflict {
        /// The container.
        id: ContainerId,
    },
    /// There is no such container.
    #[error("container {id} does not exist")]
    NotFound {
        /// The container.
        id: ContainerId,
    },
    /// The container's state does not allow the operation.
    #[error("container {id} is {state}, so it cannot {action}")]
    WrongState {
        /// The container.
        id: ContainerId,
        /// A short description of the container's state.
        state: &'static str,
        /// The requested operation.
        action: &'static str,
    },
    /// The container could not be set up, or its command could not be executed.
    #[error("container {id}: {action} failed: {reason}")]
    Refused {
        /// The container.
        id: ContainerId,
        /// The requested operation.
        action: &'static str,
        /// The error message from the shim or its backend.
        reason: String,
    },
    /// Communication with the shim failed.
    #[error("talk to the shim of container {id} ({action})")]
    Shim {
        /// The container.
        id: ContainerId,
        /// The requested operation.
        action: &'static str,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// A file operation on the node failed.
    #[error("{action} {}", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// This runtime does not support the operation.
    #[error("the {runtime} runtime does not support {what}")]
    Unsupported {
        /// Name of the runtime.
        runtime: &'static str,
        /// The unsupported operation.
        what: &'static str,
    },
    /// The runtime is shutting down, or one of its async tasks was cancelled.
    #[error("the runtime was shut down while it was to {action}")]
    ShutDown {
        /// The requested operation.
        action: &'static str,
    },
}

impl RuntimeError {
    /// Returns whether retrying the same call cannot succeed.
    pub fn is_permanent(&self) -> bool {
        matches!(self, Self::Invalid { .. } | Self::Conflict { .. } | Self::Unsupported { .. })
    }

    /// Returns the exit code that a shell would use for a command that did not run: 127 if the command was not found,
    /// and 126 for any other `Refused` error. Returns `None` for all other errors, which are due to the container or
    /// the node.
    pub fn shell_exit_code(&self) -> Option<u8> {
        self.classify_refusal().map(|kind| if kind.is_not_found { 127 } else { 126 })
    }

    /// Returns whether the command is missing or cannot be executed in the container, so that the node is not at fault.
    pub fn is_command_error(&self) -> bool {
        self.classify_refusal().is_some_and(|kind| kind.is_command_error)
    }

    /// Whether the shim refused the call because a disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.classify_refusal().is_some_and(|kind| kind.is_disk_full)
    }

    fn classify_refusal(&self) -> Option<ShimErrorClass> {
        let Self::Refused { reason, .. } = self else { return None };
        Some(ShimErrorClass::from_reason(reason))
    }
}
