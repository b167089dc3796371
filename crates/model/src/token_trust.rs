//! The rule by which a CI job may log in as a user, with the OpenID Connect token that its CI system has issued.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::rights::Rights;
use crate::validate::ValidationError;

pub const GITHUB_ISSUER: &str = "https://token.actions.githubusercontent.com";
/// A job's certificate is valid for this long, and cannot be renewed.
pub const LOGIN_VALIDITY_S: u64 = 3600;
/// Maximum number of a user's spent tokens that have not expired yet.
pub const SPENT_TOKENS_MAX: usize = 1000;
pub const REPOSITORY_CLAIM: &str = "repository";
pub const REF_CLAIM: &str = "ref";
const REPOSITORY_ID_CLAIM: &str = "repository_id";
const EVENT_CLAIM: &str = "event_name";
const CLAIMS_MAX: usize = 20;
const TEXT_BYTES_MAX: usize = 1024;
const CA_BYTES_MAX: usize = 64 << 10;

/// The claims of a token whose signature was verified. Numbers and booleans are converted to text.
pub type Claims = BTreeMap<String, String>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenTrust {
    pub issuer: String,
    /// The CA of the issuer's TLS certificate. Empty if the leader's system trusts it.
    pub issuer_ca_pem: String,
    /// The claims that a token must have.
    pub claims: Claims,
    /// `None` for another CI system than GitHub Actions.
    pub github: Option<GithubEvents>,
    /// GitHub's id of the repository at the first login, because a name can be registered again.
    pub repository_id: Option<String>,
    /// The digests of the ids of spent tokens, each with the token's expiry in Unix seconds.
    pub spent_tokens: BTreeMap<String, u64>,
}

/// The events of GitHub Actions whose jobs may log in. Jobs of `pull_request_target` and `workflow_run` never may, because
/// a stranger can start them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GithubEvents {
    /// The events that run the code of a trusted ref.
    OfRef,
    /// GitHub issues no token to a pull request from a fork.
    PullRequests,
}

/// A login, which spends its token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenLogin {
    pub user: String,
    pub user_id: crate::NodeId,
    pub token_digest: String,
    /// The times are in Unix seconds.
    pub token_expiry_s: u64,
    pub now_s: u64,
    pub repository_id: Option<String>,
    /// The repository, the run and the actor, for the audit trail.
    pub job: String,
}

impl GithubEvents {
    fn names(self) -> &'static [&'static str] {
        match self {
            Self::OfRef => &["push", "workflow_dispatch", "release", "schedule"],
            Self::PullRequests => &["pull_request"],
        }
    }
}

impl TokenTrust {
    /// Returns the name of the first claim that differs from the rule.
    pub fn differing_claim(&self, claims: &Claims) -> Option<&str> {
        let is_equal = |name: &str, wanted: &str| {
            // GitHub ignores the case of a repository's name.
            let ignores_case = self.github.is_some() && name == REPOSITORY_CLAIM;
            claims.get(name).is_some_and(|value| {
                value == wanted || ignores_case && value.eq_ignore_ascii_case(wanted)
            })
        };
        if let Some((name, _)) = self.claims.iter().find(|(name, wanted)| !is_equal(name, wanted)) {
            return Some(name);
        }
        if !self.github?.names().iter().any(|event| is_equal(EVENT_CLAIM, event)) {
            return Some(EVENT_CLAIM);
        }
        let id = self.repository_id.as_ref().or(claims.get(REPOSITORY_ID_CLAIM));
        (!id.is_some_and(|id| is_equal(REPOSITORY_ID_CLAIM, id))).then_some(REPOSITORY_ID_CLAIM)
    }

    /// Returns the id that the first login stores.
    pub fn repository_id_of(&self, claims: &Claims) -> Option<String> {
        self.github.and(claims.get(REPOSITORY_ID_CLAIM).cloned())
    }

    /// Validates the rule for a user with these rights. The fields of the error are the flags of `user create`.
    pub fn validate(&self, rights: &Rights) -> Result<(), ValidationError> {
        let invalid = |field: &str, problem: &str| {
            Err(ValidationError { field: field.into(), problem: problem.into() })
        };
        let is_text = |text: &String| {
            (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
        };
        let has_repository =
            self.claims.get(REPOSITORY_CLAIM).is_some_and(|name| name.matches('/').count() == 1);
        let has_ref = self.claims.get(REF_CLAIM).is_some_and(|name| name.starts_with("refs/"));
        match self.github {
            _ if rights.is_admin() => {
                invalid("role", "a job that logs in with a token cannot be an admin")
            }
            _ if !is_text(&self.issuer)
                || !self.issuer.starts_with("https://")
                || self.issuer.contains(['?', '#', '@', ' ']) =>
            {
                invalid(
                    "trust-issuer",
                    "write the issuer's https:// address, as in the `iss` claim of its tokens",
                )
            }
            _ if self.issuer_ca_pem.len() > CA_BYTES_MAX => {
                invalid("trust-ca", "has at most 64 KiB")
            }
            _ if !(1..=CLAIMS_MAX).contains(&self.claims.len())
                || !self.claims.iter().all(|(name, value)| is_text(name) && is_text(value)) =>
            {
                invalid(
                    "trust-claim",
                    "write 1 to 20 claims that identify your jobs, such as project_id=42",
                )
            }
            Some(_) if !has_repository => {
                invalid("trust-github", "write OWNER/REPOSITORY, such as me/shop")
            }
            Some(GithubEvents::OfRef) if !has_ref => {
                invalid("trust-ref", "write a full ref, such as refs/heads/main")
            }
            Some(GithubEvents::PullRequests)
                if !rights.stacks.is_empty() || rights.branches_of.is_empty() =>
            {
                invalid(
                    "trust-pull-requests",
                    "needs a user who has only --branches-of, because any author chooses the job's code",
                )
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for TokenTrust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let jobs =
            if self.github == Some(GithubEvents::PullRequests) { "pull requests" } else { "jobs" };
        write!(f, "{jobs} of {} with", self.issuer)?;
        self.claims.iter().try_for_each(|(name, value)| write!(f, " {name}={value}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rights::UserRole;

    fn claims(text: &str) -> Claims {
        text.split(' ')
            .filter_map(|pair| pair.split_once('='))
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }

    fn trust(github: GithubEvents, text: &str) -> TokenTrust {
        TokenTrust {
            issuer: GITHUB_ISSUER.into(),
            issuer_ca_pem: String::new(),
            claims: claims(text),
            github: Some(github),
            repository_id: Some("7".into()),
            spent_tokens: BTreeMap::new(),
        }
    }

    #[test]
    fn each_rule_accepts_only_its_own_events() {
        let main = trust(GithubEvents::OfRef, "repository=me/shop ref=refs/heads/main");
        let previews = trust(GithubEvents::PullRequests, "repository=me/shop");
        for (change, expected) in [
            ("", [None, Some("event_name")]),
            ("repository=Me/Shop", [None, Some("event_name")]),
            // The job of a merged pull request has the ref of its base.
            ("event_name=pull_request", [Some("event_name"), None]),
            ("event_name=pull_request_target", [Some("event_name"); 2]),
            ("event_name=workflow_run", [Some("event_name"); 2]),
            ("ref=refs/heads/Main", [Some("ref"), Some("event_name")]),
            ("repository=me/other event_name=pull_request", [Some("repository"); 2]),
            ("repository_id=8", [Some("repository_id"), Some("event_name")]),
        ] {
            let token = claims(&format!(
                "repository=me/shop repository_id=7 ref=refs/heads/main event_name=push {change}"
            ));
            assert_eq!(
                [main.differing_claim(&token), previews.differing_claim(&token)],
                expected,
                "{change}"
            );
        }
    }

    #[test]
    fn pull_requests_get_only_branches() {
        let previews = trust(GithubEvents::PullRequests, "repository=me/shop");
        let branches =
            Rights { branches_of: ["shop".into()].into(), ..Rights::unlimited(UserRole::Deployer) };
        assert_eq!(previews.validate(&branches), Ok(()));
        let with_stack = Rights { stacks: ["blog".into()].into(), ..branches };
        for rights in [with_stack, Rights::unlimited(UserRole::Viewer), Rights::ADMIN] {
            previews.validate(&rights).unwrap_err();
        }
    }
}
