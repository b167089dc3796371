//! Why a talk with the CA failed: what follows from it, and how users read it.

use cluster_daemon::chain;
use http::StatusCode;
use instant_acme::{Error, Problem};

use super::host::Interrupted;
use super::http::{Answer, Unreachable};

/// Of what the CA wrote, so that our advice after it is not cut off. Let's Encrypt's text for a paused account ends
/// with the only link that lifts the pause: about 450 characters, and 1000 for the longest name.
const DETAIL_CHARS_MAX: usize = 1100;

#[derive(Debug)]
pub enum Failure {
    Interrupted,
    /// The CA refused a request, or its answer was not understood.
    Request(Error),
    Unreachable(String),
    /// The CA did not get the answer to its challenge.
    Validation(String),
    /// The CA has not finished in time.
    Slow,
    /// No order works with these settings.
    Settings(String),
    /// This order is of no use.
    Order(String),
}

impl From<Interrupted> for Failure {
    fn from(Interrupted: Interrupted) -> Self {
        Self::Interrupted
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Other(cause) if cause.is::<Unreachable>() => {
                Self::Unreachable(cause.to_string())
            }
            other => Self::Request(other),
        }
    }
}

impl From<cluster_identity::routes::Error> for Failure {
    fn from(error: cluster_identity::routes::Error) -> Self {
        Self::Order(format!("the CA's certificate is of no use: {}", chain(&error)))
    }
}

/// What the CA says, and else the kind of its error.
pub fn detail(problem: &Problem) -> String {
    let own = problem.detail.iter().chain(problem.subproblems.iter().flat_map(|it| &it.detail));
    let text = own.map(String::as_str).collect::<Vec<_>>().join(": ");
    let text =
        if text.is_empty() { problem.r#type.as_deref().unwrap_or("no reason") } else { &text };
    text.trim_end_matches('.').chars().take(DETAIL_CHARS_MAX).collect()
}

impl Failure {
    /// As in RFC 8555, section 6.7.
    fn kind(&self) -> &str {
        let Self::Request(Error::Api(Problem { r#type: Some(urn), .. })) = self else { return "" };
        urn.strip_prefix("urn:ietf:params:acme:error:").unwrap_or(urn)
    }

    /// The library has tried three times already.
    pub fn is_bad_nonce(&self) -> bool {
        self.kind() == "badNonce"
    }

    pub fn is_already_revoked(&self) -> bool {
        self.kind() == "alreadyRevoked"
    }

    /// The CA has lost the account, or it was deactivated. Only the words tell that from other refusals.
    pub fn is_account_gone(&self) -> bool {
        let Self::Request(Error::Api(problem)) = self else { return false };
        let words = detail(problem).to_lowercase();
        self.kind() == "accountDoesNotExist"
            || self.kind() == "unauthorized"
                && words.contains("account")
                && (words.contains("deactivated") || words.contains("revoked"))
    }

    /// The same request may work later.
    pub fn is_temporary(&self, last: Answer) -> bool {
        match self {
            Self::Unreachable(_) | Self::Slow => true,
            Self::Request(_) => {
                last.status.is_server_error()
                    || last.status == StatusCode::TOO_MANY_REQUESTS
                    || matches!(self.kind(), "rateLimited" | "badNonce")
            }
            _ => false,
        }
    }

    /// Other hosts would likely fail the same way.
    pub fn concerns_all(&self, last: Answer) -> bool {
        self.is_temporary(last) || matches!(self, Self::Settings(_))
    }

    /// Why, and what to do.
    pub fn text(&self, directory: &str) -> String {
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
                format!("a rate limit of the CA is reached: {}", detail(problem))
            }
            Self::Request(Error::Api(problem)) => {
                format!("the CA refuses: {}{advice}", detail(problem))
            }
            Self::Request(other) => format!(
                "{directory} does not answer as an ACME server does: {other}; check `cluster update \
                 --acme-directory`"
            ),
            Self::Unreachable(why) if why.contains("UnknownIssuer") => format!(
                "the leader does not trust {directory}; give its root to `cluster update --acme-ca`"
            ),
            Self::Unreachable(why) => format!("the leader cannot reach {directory}: {why}"),
            Self::Validation(why) => format!("the CA's check failed: {why}"),
            Self::Slow => "the CA has not finished the order".to_owned(),
            Self::Settings(text) | Self::Order(text) => text.clone(),
        }
    }
}
