//! What goes wrong with Docker, and what the user can do about it.

use std::error::Error as _;
use std::io;
use std::time::Duration;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("`{0}` is no address of Docker")]
    Host(String),
    #[error("cannot reach Docker at {host}: {what} is not supported")]
    Transport { host: String, what: &'static str },
    #[error("cannot reach Docker at {host}")]
    Connect { host: String, source: io::Error },
    #[error("{request}: the connection to Docker failed")]
    Broken { request: String, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("{request}: Docker did not answer within {} s", waited.as_secs())]
    Silent { request: String, waited: Duration },
    /// Docker's own refusal.
    #[error("{request}: Docker answered {status}: {message}")]
    Refused { request: String, status: u16, message: String },
    #[error("{request}: Docker's answer is larger than {mebibytes} MiB")]
    Large { request: String, mebibytes: usize },
    #[error("{request}: the answer is not Docker's")]
    Unreadable { request: String, source: serde_json::Error },
}

impl Error {
    /// The HTTP status, if Docker refused.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            _ => None,
        }
    }

    fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::Host(_) => "write unix:///PATH or tcp://HOST:PORT",
            Self::Transport { .. } => {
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
            Self::Silent { .. } => "allow more time with --timeout",
            _ => return None,
        })
    }
}

impl From<Error> for cluster_client::Error {
    fn from(error: Error) -> Self {
        let mut told = match error {
            Error::Host(_) | Error::Transport { .. } => Self::usage(error.to_string()),
            _ => Self::refused(error.to_string()),
        };
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        told.causes = causes.map(ToString::to_string).collect();
        told.hint = error.hint().map(str::to_owned);
        told
    }
}
