//! A refusal as Docker's clients expect it: a status and one message. Many of them search the message for words.

use cluster_wire::{Code, Failure};
use http::StatusCode;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub status: StatusCode,
    pub message: String,
}

impl Error {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// For the objects of a swarm; containers and images have other words.
    pub fn not_found(kind: &str, name: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("{kind} {name} not found"))
    }

    /// `docker inspect` goes on to the next kind of object after these words.
    pub fn unsupported(what: &str, instead: &str) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, format!("not supported: {what}. Use {instead}"))
    }

    /// Clients read the object again and retry when the message ends like this.
    pub fn out_of_sequence() -> Self {
        let message = "the object has changed since it was read: update out of sequence";
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }
}

impl From<Failure> for Error {
    fn from(Failure { code, message, .. }: Failure) -> Self {
        let status = match code {
            Code::VersionMoved => return Self::out_of_sequence(),
            Code::NameTaken => {
                let message = format!("name conflicts with an existing object: {message}");
                return Self::new(StatusCode::CONFLICT, message);
            }
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::WrongRole | Code::Revoked | Code::NoCertificate => StatusCode::FORBIDDEN,
            Code::NoLeader | Code::Stopping | Code::Busy => StatusCode::SERVICE_UNAVAILABLE,
            Code::NotUnderstood | Code::OlderManager | Code::OlderWorker => {
                StatusCode::NOT_IMPLEMENTED
            }
            Code::Internal | Code::UnknownOutcome => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::BAD_REQUEST,
        };
        match code.hint() {
            "" => Self::new(status, message),
            hint => Self::new(status, format!("{message}; {hint}")),
        }
    }
}
