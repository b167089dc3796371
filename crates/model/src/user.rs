//! Users: the people and programs that use the cluster, each with their own certificate and rights.
//!
//! A user's certificates contain the user's name and id. A certificate is valid only while the state has a user with
//! that name and id, so revoking a user invalidates the certificates immediately, regardless of their expiry.
//!
//! There is also one shared admin certificate that belongs to no user. The managers store it in their data directories
//! as [`SHARED_ADMIN_NAME`], and anyone with the file can use it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::format::since;
use crate::id::NodeId;
use crate::rights::Rights;
use crate::token_trust::{TokenLogin, TokenTrust};

/// Maximum number of users in a cluster.
pub const USERS_MAX: usize = 1024;
/// Maximum number of browsers that are signed in as one user. A further sign-in ends the oldest session.
pub const SESSIONS_MAX: usize = 10;
pub const INVITATION_LIFETIME_MS: u64 = 24 * 3_600_000;
pub const SESSION_LIFETIME_MS: u64 = 30 * 24 * 3_600_000;
/// The name that lists and logs show for the shared admin certificate. No user may have this name.
pub const SHARED_ADMIN_NAME: &str = "admin.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The id in all of the user's certificates. A user that is recreated with the same name gets a new id.
    pub id: NodeId,
    pub created_at_ms: u64,
    /// The name of the user who created this user, or [`SHARED_ADMIN_NAME`].
    pub created_by: String,
    /// The expiry of the newest certificate, in Unix seconds, or 0 for a user who has only the shared console.
    pub not_after: u64,
    /// The validity of each certificate in seconds. `None` means the cluster's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_validity_s: Option<u64>,
    /// `None` for an administrator. Managers of 0.3.0 would ignore this field, so it never reaches them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limited_rights: Option<Arc<Rights>>,
    /// The unused link to the shared console.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<ConsoleKey>,
    /// The browsers that are signed in to the shared console, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sessions: Vec<ConsoleKey>,
    /// If set, the user has no stored key: CI jobs log in with their tokens.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub trust: Option<Arc<TokenTrust>>,
}

/// The stored part of an invitation or of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsoleKey {
    /// The SHA-256 digest of the key, in hexadecimal.
    pub digest: String,
    pub expires_at_ms: u64,
    /// The digest of the session that made the link. This key ends with that session.
    pub parent: Option<String>,
}

impl User {
    /// Creates an administrator who has no certificate yet.
    pub fn new(id: NodeId, created_at_ms: u64, created_by: &str) -> Self {
        Self {
            id,
            created_at_ms,
            created_by: created_by.to_owned(),
            not_after: 0,
            cert_validity_s: None,
            limited_rights: None,
            invitation: None,
            sessions: Vec::new(),
            trust: None,
        }
    }

    pub fn rights(&self) -> &Rights {
        static ADMIN: Rights = Rights::ADMIN;
        self.limited_rights.as_deref().unwrap_or(&ADMIN)
    }

    #[must_use]
    pub fn with_rights(self, rights: Rights) -> Self {
        Self { limited_rights: (!rights.is_admin()).then(|| Arc::new(rights)), ..self }
    }

    pub fn session(&self, digest: &str, now_ms: u64) -> Option<&ConsoleKey> {
        self.sessions
            .iter()
            .find(|session| session.digest == digest && now_ms < session.expires_at_ms)
    }

    pub fn is_invited_with(&self, digest: &str, now_ms: u64) -> bool {
        self.invitation
            .as_ref()
            .is_some_and(|key| key.digest == digest && now_ms < key.expires_at_ms)
    }

    /// Ends the sessions that `is_ended` selects, and the sessions and the invitation that descend from them.
    pub(crate) fn end_sessions(&mut self, is_ended: impl Fn(&ConsoleKey) -> bool) {
        let mut kept: Vec<ConsoleKey> = Vec::new();
        let has_parent = |key: &ConsoleKey, kept: &[ConsoleKey]| {
            key.parent
                .as_ref()
                .is_none_or(|parent| kept.iter().any(|session| session.digest == *parent))
        };
        for session in std::mem::take(&mut self.sessions) {
            if !is_ended(&session) && has_parent(&session, &kept) {
                kept.push(session);
            }
        }
        self.invitation.take_if(|invitation| !has_parent(invitation, &kept));
        self.sessions = kept;
    }
}

/// The identity of the current shared admin certificate, which is recorded when that certificate is replaced. Until the
/// first replacement, every admin certificate without a user name is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedAdmin {
    pub id: NodeId,
    pub since_ms: u64,
}

/// Commands that change users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserChange {
    /// Creates a user. It is rejected if the name is taken.
    Create {
        name: String,
        #[serde(with = "crate::format::embedded_json")]
        user: User,
    },
    /// Records a new certificate of the user. It is rejected if the user has been revoked in the meantime.
    Renew { name: String, id: NodeId, not_after: u64 },
    /// Invalidates all certificates of the user by deleting the user. If the command is applied again, the user is not
    /// found.
    Revoke { name: String },
    /// Replaces the shared admin certificate. From now on, a certificate without a user name is valid only with this
    /// id.
    ReplaceShared { id: NodeId, at_ms: u64 },
    /// Replaces a user's rights. It is rejected unless they are still `before`.
    SetRights { name: String, id: NodeId, before: Box<Rights>, after: Box<Rights> },
    /// Replaces the user's invitation to the shared console.
    Invite { name: String, id: NodeId, invitation: ConsoleKey },
    /// Exchanges the invitation for a session. Both are given by their digests.
    SignIn { name: String, invitation: String, session: String, address: String, at_ms: u64 },
    /// Ends one session, or with `None` all sessions and the invitation.
    SignOut { name: String, session: Option<String> },
    /// Records the login of a CI job. It is rejected if the token was spent before.
    #[serde(with = "since::v0_5::variant")]
    LogIn(TokenLogin),
}
