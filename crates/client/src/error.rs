//! A failure as the user sees it: what went wrong, why, what to do next, and the exit code.

use std::fmt;

use cluster_wire::Code;
use cluster_wire::error::{code_of, hint_of, missing_rpc};
use tonic::Status;

/// The kind of a failure, which decides the exit code of `clusterctl`. The numbers are promised to scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Refused, not found, or did not converge.
    Refused,
    /// The command line cannot be right.
    Usage,
    /// No manager can be reached, or the managers have no leader.
    Unreachable,
    /// No response, or no convergence, in time.
    TimedOut,
    /// The reader of the output closed it: not an error, and nothing is printed.
    ReaderLeft,
    /// This signal ended the program early; the exit code is the one that shells use.
    Interrupted(i32),
}

impl Exit {
    /// The exit code.
    pub fn code(self) -> i32 {
        match self {
            Exit::ReaderLeft => 0,
            Exit::Refused => 1,
            Exit::Usage => 2,
            Exit::Unreachable => 3,
            Exit::TimedOut => 4,
            Exit::Interrupted(signal) => 128 + signal,
        }
    }
}

/// Printed as `error[E0104]: message`, the causes, `hint: …`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The kind of failure.
    pub exit: Exit,
    /// The managers' stable error code, if they sent one; docs/errors.md lists all.
    pub code: Option<Code>,
    /// What went wrong.
    pub message: String,
    /// Why, from the outermost cause to the innermost.
    pub causes: Vec<String>,
    /// What to do next.
    pub hint: Option<String>,
}

impl Error {
    fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, code: None, message: message.into(), causes: Vec::new(), hint: None }
    }

    /// An error of kind [`Exit::Refused`].
    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(Exit::Refused, message)
    }

    /// An error of kind [`Exit::Usage`].
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// An error of kind [`Exit::Unreachable`].
    pub fn unreachable(message: impl Into<String>) -> Self {
        Self::new(Exit::Unreachable, message)
    }

    /// An error of kind [`Exit::TimedOut`].
    pub fn timed_out(message: impl Into<String>) -> Self {
        Self::new(Exit::TimedOut, message)
    }

    /// An error of kind [`Exit::Interrupted`].
    pub fn interrupted(signal: i32) -> Self {
        Self::new(Exit::Interrupted(signal), "interrupted")
    }

    /// An error of kind [`Exit::ReaderLeft`].
    pub fn reader_left() -> Self {
        Self::new(Exit::ReaderLeft, "the reader of the output closed it")
    }

    /// Sets what to do next.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Adds a cause.
    #[must_use]
    pub fn cause(mut self, cause: impl Into<String>) -> Self {
        self.causes.push(cause.into());
        self
    }

    /// A library's error with all its causes.
    pub fn caused(error: &(dyn std::error::Error + 'static)) -> Self {
        let mut report = Self::refused(error.to_string());
        let behind = std::iter::successors(error.source(), |error| error.source());
        report.causes.extend(behind.map(ToString::to_string));
        report
    }

    /// The error that a manager returned, or that the connection broke during a response.
    pub fn from_status(status: &Status) -> Self {
        let code = code_of(status);
        if code.is_none() && std::error::Error::source(status).is_some() {
            return Self::unreachable("the connection to the manager broke")
                .cause(status.message().to_owned());
        }
        let exit = match (code, status.code()) {
            (Some(Code::NoLeader | Code::Stopping), _) => Exit::Unreachable,
            (Some(Code::UnknownOutcome), _) => Exit::TimedOut,
            (Some(_), _) => Exit::Refused,
            (None, tonic::Code::Unavailable | tonic::Code::Cancelled) => Exit::Unreachable,
            (None, tonic::Code::DeadlineExceeded) => Exit::TimedOut,
            (None, _) => Exit::Refused,
        };
        let message = match (status.message(), missing_rpc(status)) {
            (_, Some(call)) => {
                format!("the managers are of an earlier release, which cannot do this ({call})")
            }
            ("", None) => format!("the manager answered: {}", status.code()),
            (text, None) => text.to_owned(),
        };
        Self { exit, code, message, causes: Vec::new(), hint: hint_of(status) }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use cluster_wire::Failure;

    use super::*;

    #[test]
    fn a_status_keeps_code_and_hint() {
        let error = Error::from_status(&Failure::new(Code::PortTaken, "port 80 is taken").into());
        assert_eq!((error.exit, error.code), (Exit::Refused, Some(Code::PortTaken)));
        assert!(error.hint.unwrap().contains("another port"));
    }

    #[test]
    fn exit_codes_distinguish_kinds_of_failure() {
        let exit = |code| Error::from_status(&Failure::new(code, "x").into()).exit.code();
        assert_eq!(exit(Code::NotFound), 1);
        assert_eq!(exit(Code::InvalidField), 1);
        assert_eq!(exit(Code::NoLeader), 3);
        assert_eq!(exit(Code::UnknownOutcome), 4);
        assert_eq!(Error::from_status(&Status::unavailable("gone")).exit.code(), 3);
        // gRPC calls it unknown when a connection breaks under a stream.
        let broken = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        assert_eq!(Error::from_status(&Status::from_error(Box::new(broken))).exit.code(), 3);
    }
}
