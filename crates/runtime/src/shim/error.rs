//! The error type of the shim. It reaches the worker as one message, so each message includes its cause.

use std::error::Error;
use std::fmt::Display;

#[derive(Debug, thiserror::Error)]
pub enum ShimError {
    /// An operation failed.
    #[error("{action}: {source}")]
    Failed { action: String, source: Box<dyn Error + Send + Sync> },
    /// The request cannot be carried out with this image, on this node or in this state.
    #[error("{0}")]
    Refused(String),
    /// An error message passed on from a forked process, runc or a library.
    #[error("{0}")]
    Forwarded(String),
}

impl ShimError {
    pub fn refused(reason: impl Into<String>) -> Self {
        Self::Refused(reason.into())
    }

    pub fn forwarded(error: impl Display) -> Self {
        Self::Forwarded(error.to_string())
    }
}

pub trait ErrorContext<T> {
    /// Wraps the error with the name of the operation that failed.
    fn context(self, action: impl Display) -> Result<T, ShimError>;
}

impl<T, E: Into<Box<dyn Error + Send + Sync>>> ErrorContext<T> for Result<T, E> {
    fn context(self, action: impl Display) -> Result<T, ShimError> {
        self.map_err(|error| ShimError::Failed { action: action.to_string(), source: error.into() })
    }
}
