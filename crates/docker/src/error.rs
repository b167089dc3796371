//! Errors as Docker's clients expect them: an HTTP status and one message. Many clients match on the message's text.

use cluster_wire::{ApiError, Code};
use http::StatusCode;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DockerError {
    pub status: StatusCode,
    pub message: String,
}

impl DockerError {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Uses Docker's wording for Swarm objects. Containers and images have different messages.
    pub fn not_found(kind: &str, name: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("{kind} {name} not found"))
    }

    /// Reports an unsupported feature. `docker inspect` tries each object type in turn, and continues with the next
    /// type only if it recognizes the error, so keep the words "not supported".
    pub fn unsupported(feature: &str, alternative: &str) -> Self {
        Self::new(
            StatusCode::NOT_IMPLEMENTED,
            format!("not supported: {feature}. Use {alternative}"),
        )
    }

    /// Reports a version conflict. Clients recognize the end of this message, read the object again and retry.
    pub fn out_of_sequence() -> Self {
        let message = "the object has changed since it was read: update out of sequence";
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }
}

impl From<ApiError> for DockerError {
    fn from(ApiError { code, message, .. }: ApiError) -> Self {
        let status = match code {
            Code::VersionMoved => return Self::out_of_sequence(),
            Code::NameTaken => {
                let message = format!("name conflicts with an existing object: {message}");
                return Self::new(StatusCode::CONFLICT, message);
            }
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::WrongRole | Code::NotPermitted | Code::Revoked | Code::NoCertificate => {
                StatusCode::FORBIDDEN
            }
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
