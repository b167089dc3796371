//! Errors of requests to the CA: their classification, and the messages that users see.

use cluster_daemon::error_chain;
use http::StatusCode;
use instant_acme::{Error, Problem};

use super::host::JobInterrupted;
use super::http::{ResponseInfo, UnreachableError};

/// Maximum length of the CA's error detail, so that the advice after it is not cut off. Let's Encrypt's text for a
/// paused account ends with the only link that lifts the pause. That text has about 450 characters, and 1000 for the
/// longest host name.
const MAX_DETAIL_CHARS: usize = 1100;

#[derive(Debug)]
pub enum AcmeError {
    Interrupted,
    /// The CA refused a request, or its response was invalid.
    Request(Error),
    Unreachable(String),
    /// The CA could not validate the challenge.
    Validation(String),
    /// The DNS hook failed, or its record did not appear. The order is still pending.
    TxtRecord(String),
    /// The order waits for a user to create a TXT record. The host's issuance has the details.
    AwaitsUser,
    /// The CA did not finish the order in time.
    Timeout,
    /// No order can succeed with the current settings.
    InvalidSettings(String),
    /// This order cannot be completed.
    OrderFailed(String),
}

impl From<JobInterrupted> for AcmeError {
    fn from(JobInterrupted: JobInterrupted) -> Self {
        Self::Interrupted
    }
}

impl From<Error> for AcmeError {
    fn from(error: Error) -> Self {
        match error {
            Error::Other(cause) if cause.is::<UnreachableError>() => {
                Self::Unreachable(cause.to_string())
            }
            other => Self::Request(other),
        }
    }
}

impl From<cluster_identity::routes::RouteCertError> for AcmeError {
    fn from(error: cluster_identity::routes::RouteCertError) -> Self {
        Self::OrderFailed(format!("the CA's certificate is of no use: {}", error_chain(&error)))
    }
}

/// Returns the CA's description of a problem, or the problem's type if there is no description.
pub fn problem_detail(problem: &Problem) -> String {
    let details =
        problem.detail.iter().chain(problem.subproblems.iter().flat_map(|sub| &sub.detail));
    let text = details.map(String::as_str).collect::<Vec<_>>().join(": ");
    let text =
        if text.is_empty() { problem.r#type.as_deref().unwrap_or("no reason") } else { &text };
    text.trim_end_matches('.').chars().take(MAX_DETAIL_CHARS).collect()
}

impl AcmeError {
    /// Returns the error type as in RFC 8555, section 6.7, or an empty string.
    fn kind(&self) -> &str {
        let Self::Request(Error::Api(Problem { r#type: Some(urn), .. })) = self else { return "" };
        urn.strip_prefix("urn:ietf:params:acme:error:").unwrap_or(urn)
    }

    /// Returns whether the CA rejected the nonce. `instant_acme` has then made three attempts already.
    pub fn is_bad_nonce(&self) -> bool {
        self.kind() == "badNonce"
    }

    pub fn is_already_revoked(&self) -> bool {
        self.kind() == "alreadyRevoked"
    }

    /// Returns whether the CA has lost or deactivated the account. Only the message text distinguishes a deactivation
    /// from other refusals.
    pub fn is_account_gone(&self) -> bool {
        let Self::Request(Error::Api(problem)) = self else { return false };
        let message = problem_detail(problem).to_lowercase();
        self.kind() == "accountDoesNotExist"
            || self.kind() == "unauthorized"
                && message.contains("account")
                && (message.contains("deactivated") || message.contains("revoked"))
    }

    /// Returns whether the same request may succeed later.
    pub fn is_temporary(&self, response: ResponseInfo) -> bool {
        match self {
            Self::Unreachable(_) | Self::Timeout => true,
            Self::Request(_) => {
                response.status.is_server_error()
                    || response.status == StatusCode::TOO_MANY_REQUESTS
                    || matches!(self.kind(), "rateLimited" | "badNonce")
            }
            _ => false,
        }
    }

    /// Returns whether orders for other hosts would probably fail in the same way.
    pub fn affects_all_hosts(&self, response: ResponseInfo) -> bool {
        self.is_temporary(response) || matches!(self, Self::InvalidSettings(_))
    }

    /// Returns the message for users, with the cause and advice.
    pub fn user_message(&self, directory: &str) -> String {
        let advice = match self.kind() {
            "externalAccountRequired" => "; give `cluster update` its --acme-eab",
            "invalidContact" | "unsupportedContact" => "; change `cluster update --acme-email`",
            "invalidProfile" => "; change `cluster update --acme-profile`",
            "rejectedIdentifier" => {
                "; use another name, upload a certificate or add `,tls=internal`"
            }
            "caa" => "; allow this CA in the name's CAA records",
            _ => "",
        };
        match self {
            Self::Interrupted => "the order was interrupted".to_owned(),
            Self::Request(Error::Api(problem)) if self.kind() == "rateLimited" => {
                format!("a rate limit of the CA is reached: {}", problem_detail(problem))
            }
            Self::Request(Error::Api(problem)) => {
                format!("the CA refuses: {}{advice}", problem_detail(problem))
            }
            Self::Request(other) => format!(
                "{directory} does not answer as an ACME server does: {other}; check `cluster update \
                 --acme-directory`"
            ),
            Self::Unreachable(reason) if reason.contains("UnknownIssuer") => format!(
                "the leader does not trust {directory}; give its root to `cluster update --acme-ca`"
            ),
            Self::Unreachable(reason) => format!("the leader cannot reach {directory}: {reason}"),
            Self::Validation(reason) => format!("the CA's check failed: {reason}"),
            Self::Timeout => "the CA has not finished the order".to_owned(),
            Self::AwaitsUser => "the order waits for a TXT record".to_owned(),
            Self::InvalidSettings(text) | Self::OrderFailed(text) | Self::TxtRecord(text) => {
                text.clone()
            }
        }
    }
}
