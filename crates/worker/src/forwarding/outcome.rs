//! The results of connecting and sending to a log target, for all protocols.

use std::time::Duration;

/// Timeout for connecting. It includes the DNS lookup, in which libc waits 5 s for a name server that is down.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The target's verdict on the lines of a request.
#[derive(Debug, PartialEq, Eq)]
pub enum SendOutcome {
    Accepted,
    /// The target dropped some lines and stored the rest, so no line may be sent again.
    PartlyAccepted {
        dropped: u64,
        reason: String,
    },
    /// The target rejected the request, and would reject a retry too.
    Rejected {
        reason: String,
        is_too_large: bool,
    },
}

/// A retryable error: the lines are sent again later.
#[derive(Debug, PartialEq, Eq)]
pub struct SendError {
    pub reason: String,
    /// The delay that the target requested with `Retry-After`.
    pub retry_after: Duration,
    /// Whether a smaller batch might succeed.
    pub may_be_too_large: bool,
}

impl SendError {
    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), retry_after: Duration::ZERO, may_be_too_large: false }
    }
}

/// The reason why no client can be created for a target.
#[derive(Debug, thiserror::Error)]
pub enum ClientSetupError {
    #[error("this worker does not know such addresses; upgrade it")]
    UnsupportedAddress,
    #[error("no published port leads to port {port} of service `{service}`")]
    PortNotPublished { service: String, port: u16 },
    #[error("no certificate can have its host as a name")]
    InvalidServerName,
    #[error("its URL cannot be used: {0}")]
    Url(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("its secret {0}")]
    InvalidSecret(String),
    #[error("its secret has a header that HTTP does not allow")]
    InvalidHeader,
    /// Holds the message of the TLS or HTTP library.
    #[error("{0}")]
    Client(String),
}
