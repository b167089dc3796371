//! Users: people and programs that administer the cluster, each with a certificate of their own.
//!
//! A user's certificates carry name and id. They count for as long as both stand here, so that a certificate is
//! worthless from the moment on in which its user is revoked, however long it would live. Beside them there is one
//! that nobody owns: the managers keep it in their folders as [`SHARED`], and anyone with the file can use it.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// Users that a cluster keeps at most.
pub const USERS_MAX: usize = 1024;
/// What lists and logs call the certificate that founding made, and no user may be called.
pub const SHARED: &str = "admin.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// In all certificates of the user. Who is created again under an old name gets another.
    pub id: NodeId,
    pub created_at_ms: u64,
    /// The name of the user who did it, or [`SHARED`].
    pub created_by: String,
    /// When the newest certificate ends, unix seconds.
    pub not_after: u64,
    /// How long each certificate lives, seconds; none: as the cluster's do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_validity_s: Option<u64>,
}

/// The certificate that nobody owns, since it was replaced. Until then each without a name counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shared {
    pub id: NodeId,
    pub since_ms: u64,
}

/// Commands about users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserChange {
    /// Refused when the name is taken.
    Create {
        name: String,
        #[serde(with = "crate::legacy::json")]
        user: User,
    },
    /// The user gets another certificate. Refused when the user was revoked meanwhile.
    Renew { name: String, id: NodeId, not_after: u64 },
    /// The user's certificates count no more. Comes twice: the second finds nobody.
    Revoke { name: String },
    /// Of the certificates without a name only those with this id count from now on.
    ReplaceShared { id: NodeId, at_ms: u64 },
}
