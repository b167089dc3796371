//! The reasons why a session ends, and how they are logged.

use std::error::Error as StdError;
use std::time::Duration;

use cluster_identity::{ConnectError, find_connect_error};
use cluster_wire::error::code_of;
use tonic::Status;

use crate::{assignments, endpoints};

/// A session that breaks this long after the manager's last message counts as timed out. A healthy manager acknowledges
/// a heartbeat every second.
const IDLE_THRESHOLD: Duration = Duration::from_millis(1500);

/// The reason why a session ended.
#[derive(Debug, thiserror::Error)]
pub enum SessionEnd {
    #[error("connecting failed")]
    Connect(#[source] ConnectError),
    #[error("the manager did not open the session in time")]
    OpenTimeout,
    #[error("the manager refused or broke the session")]
    RpcFailed(#[source] Box<Status>),
    #[error("the manager closed the session")]
    Closed,
    #[error("the manager is not reading; the send queue is full")]
    QueueFull,
    #[error("the manager's assignments were refused")]
    InvalidAssignments(#[source] assignments::AssignmentError),
    #[error("the manager's endpoints were refused")]
    InvalidEndpoints(#[source] endpoints::EndpointsError),
    #[error("failed to save the assignments: the write was interrupted")]
    Interrupted,
    #[error("the server {0} runs as this node")]
    Duplicate(String),
    /// The node description is sent only in the hello, so a change requires a new session.
    #[error("this node's address, key, notices or labels changed")]
    DescriptionChanged,
}

impl SessionEnd {
    /// Returns whether the session timed out. `idle_for` is the time since the manager's last message.
    pub(super) fn is_timeout(&self, idle_for: Duration) -> bool {
        match self {
            SessionEnd::Connect(error) => matches!(error, ConnectError::Timeout { .. }),
            SessionEnd::OpenTimeout => true,
            // A status with an error code came from the manager, so it is not a timeout.
            SessionEnd::RpcFailed(status) => {
                code_of(status).is_none() && idle_for >= IDLE_THRESHOLD
            }
            _ => false,
        }
    }
}

/// Logs the end of a session. Warnings become exponentially rarer while the managers stay unreachable.
pub(super) fn log_session_end(address: &str, failures: u32, end: &SessionEnd) {
    let error = end as &dyn StdError;
    if failures.is_power_of_two() {
        tracing::warn!(address, failures, error, "no session; trying the next manager");
    } else {
        tracing::debug!(address, failures, error, "no session; trying the next manager");
    }
}

/// Converts a gRPC status, unwrapping any connection error that it contains.
pub(super) fn end_from_status(status: Status) -> SessionEnd {
    match find_connect_error(&status) {
        Some(error) => SessionEnd::Connect(error.clone()),
        None => SessionEnd::RpcFailed(Box::new(status)),
    }
}

#[cfg(test)]
mod tests {
    use cluster_wire::{ApiError, Code};

    use super::super::message_loop::HEARTBEAT_INTERVAL;
    use super::super::{CONNECT_TIMEOUT, PING_INTERVAL, PING_TIMEOUT};
    use super::*;

    #[test]
    fn only_unresponsive_managers_count_as_timeouts() {
        let broken = SessionEnd::RpcFailed(Box::new(Status::unknown("the connection broke")));
        assert!(broken.is_timeout(PING_INTERVAL + PING_TIMEOUT));
        assert!(!broken.is_timeout(HEARTBEAT_INTERVAL), "the manager was killed or restarted");
        let stopping = Status::from(ApiError::new(Code::Stopping, "this manager is stopping"));
        assert!(!SessionEnd::RpcFailed(Box::new(stopping)).is_timeout(Duration::from_secs(9)));
        assert!(SessionEnd::OpenTimeout.is_timeout(Duration::ZERO));
        assert!(!SessionEnd::Closed.is_timeout(Duration::from_secs(9)));
        let after = CONNECT_TIMEOUT;
        let timed_out = ConnectError::Timeout { address: "10.0.0.1:7100".into(), after };
        assert!(SessionEnd::Connect(timed_out).is_timeout(Duration::ZERO));
        let bad_address = ConnectError::BadAddress { address: "x".into() };
        assert!(!SessionEnd::Connect(bad_address).is_timeout(Duration::from_secs(9)));
    }
}
