//! The results of connecting and sending to a log target, for all protocols.

use std::time::Duration;

/// It includes the name's look-up, in which the C library waits 5 s for a name server that is down.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq)]
pub enum Answer {
    Taken,
    /// It has kept the others, and must not get any of them again.
    Partly {
        dropped: u64,
        why: String,
    },
    /// The same request would be refused again.
    Refused {
        why: String,
        is_too_large: bool,
    },
}

/// The lines are sent again later.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    pub why: String,
    /// What the target asked for.
    pub retry_after: Duration,
    /// A smaller batch may pass.
    pub may_be_size: bool,
}

impl Failure {
    pub fn new(why: impl Into<String>) -> Self {
        Self { why: why.into(), retry_after: Duration::ZERO, may_be_size: false }
    }
}

/// Why no client can be created for a target.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("this worker does not know such addresses; upgrade it")]
    UnknownAddress,
    #[error("no published port leads to port {port} of service `{service}`")]
    Unpublished { service: String, port: u16 },
    #[error("no certificate can have its host as a name")]
    ServerName,
    #[error("its URL cannot be used: {0}")]
    Url(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("its secret {0}")]
    Secret(String),
    #[error("its secret has a header that HTTP does not allow")]
    Header,
    /// Holds the message of the TLS or HTTP library.
    #[error("{0}")]
    Client(String),
}
