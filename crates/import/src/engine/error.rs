//! Errors of the Docker Engine API client, with hints for the user.

use std::error::Error as _;
use std::io;
use std::time::Duration;

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("`{0}` is not a valid Docker address")]
    InvalidHost(String),
    #[error("cannot reach Docker at {host}: {transport} is not supported")]
    UnsupportedTransport { host: String, transport: &'static str },
    #[error("cannot reach Docker at {host}")]
    Connect { host: String, source: io::Error },
    #[error("{request}: the connection to Docker failed")]
    Connection { request: String, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("{request}: Docker did not answer within {} s", waited.as_secs())]
    Timeout { request: String, waited: Duration },
    /// Docker responded with an error status.
    #[error("{request}: Docker answered {status}: {message}")]
    Api { request: String, status: u16, message: String },
    #[error("{request}: Docker's answer is larger than {mebibytes} MiB")]
    ResponseTooLarge { request: String, mebibytes: usize },
    #[error("{request}: the response is not from Docker's API")]
    InvalidJson { request: String, source: serde_json::Error },
}

impl EngineError {
    /// Returns the HTTP status, if Docker responded with an error status.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Api { status, .. } => Some(*status),
            _ => None,
        }
    }

    fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::InvalidHost(_) => "write unix:///PATH or tcp://HOST:PORT",
            Self::UnsupportedTransport { .. } => {
                "run this on Docker's machine, or forward its socket with `ssh -NL \
                 /tmp/docker.sock:/var/run/docker.sock MACHINE` and add `--host unix:///tmp/docker.sock`"
            }
            Self::Connect { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                "run this as root, or as a member of the group docker"
            }
            Self::Connect { .. } => {
                "run this on a manager of the Swarm or on the machine with Compose, while Docker runs; \
                 name another socket with --host"
            }
            Self::Timeout { .. } => "allow more time with --timeout",
            _ => return None,
        })
    }
}

impl From<EngineError> for cluster_client::Error {
    fn from(error: EngineError) -> Self {
        let mut converted = match error {
            EngineError::InvalidHost(_) | EngineError::UnsupportedTransport { .. } => {
                Self::usage(error.to_string())
            }
            _ => Self::refused(error.to_string()),
        };
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        converted.causes = causes.map(ToString::to_string).collect();
        converted.hint = error.hint().map(str::to_owned);
        converted
    }
}
