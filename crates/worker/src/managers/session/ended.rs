//! Why sessions end, and how that is logged.

use std::error::Error as StdError;
use std::time::Duration;

use cluster_identity::{ConnectError, find_connect_error};
use cluster_wire::error::code_of;
use tonic::Status;

use crate::{assignments, endpoints};

/// A session that ends this long after the manager's last message ended because of its silence: a healthy manager
/// acknowledges a heartbeat each second.
const SILENT_AFTER: Duration = Duration::from_millis(1500);

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    #[error("connecting failed")]
    Connect(#[source] ConnectError),
    #[error("the manager did not open the session in time")]
    Silent,
    #[error("the manager refused or broke the session")]
    Status(#[source] Box<Status>),
    #[error("the manager closed the session")]
    Closed,
    #[error("the manager does not read what is sent")]
    Stuck,
    #[error("its assignments were refused")]
    Assignments(#[source] assignments::Refused),
    #[error("its endpoints were refused")]
    Endpoints(#[source] endpoints::Refused),
    #[error("the assignments could not be written down: the write was interrupted")]
    Interrupted,
    /// A node describes itself in its hello alone.
    #[error("this node has another address or key, or other notices or labels")]
    Noticed,
}

impl Ended {
    /// Whether it ended because nothing arrived in time; `silent_for` is the age of the manager's last message.
    pub(super) fn is_silence(&self, silent_for: Duration) -> bool {
        match self {
            Ended::Connect(error) => matches!(error, ConnectError::Timeout { .. }),
            Ended::Silent => true,
            // A status with a code was sent by the manager.
            Ended::Status(status) => code_of(status).is_none() && silent_for >= SILENT_AFTER,
            _ => false,
        }
    }
}

/// Warns, but ever more rarely while the managers are away.
pub(super) fn log_end(address: &str, failures: u32, ended: &Ended) {
    let error = ended as &dyn StdError;
    if failures.is_power_of_two() {
        tracing::warn!(address, failures, error, "no session; trying the next manager");
    } else {
        tracing::debug!(address, failures, error, "no session; trying the next manager");
    }
}

/// A failure to connect may hide in a status.
pub(super) fn from_status(status: Status) -> Ended {
    match find_connect_error(&status) {
        Some(error) => Ended::Connect(error.clone()),
        None => Ended::Status(Box::new(status)),
    }
}

#[cfg(test)]
mod tests {
    use cluster_wire::{Code, Failure};

    use super::super::exchange::HEARTBEAT_PERIOD;
    use super::super::{CONNECT_TIMEOUT, PING_PERIOD, PING_TIMEOUT};
    use super::*;

    #[test]
    fn only_what_ends_for_want_of_a_word_counts_as_silence() {
        let broken = Ended::Status(Box::new(Status::unknown("the connection broke")));
        assert!(broken.is_silence(PING_PERIOD + PING_TIMEOUT));
        assert!(!broken.is_silence(HEARTBEAT_PERIOD), "it was killed or restarted");
        let told = Status::from(Failure::new(Code::Stopping, "this manager is stopping"));
        assert!(!Ended::Status(Box::new(told)).is_silence(Duration::from_secs(9)));
        assert!(Ended::Silent.is_silence(Duration::ZERO));
        assert!(!Ended::Closed.is_silence(Duration::from_secs(9)));
        let after = CONNECT_TIMEOUT;
        let late = ConnectError::Timeout { address: "10.0.0.1:7100".into(), after };
        assert!(Ended::Connect(late).is_silence(Duration::ZERO));
        let odd = ConnectError::BadAddress { address: "x".into() };
        assert!(!Ended::Connect(odd).is_silence(Duration::from_secs(9)));
    }
}
