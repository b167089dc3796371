//! Users: the people and programs that administer the cluster, each with their own certificate.
//!
//! A user's certificates contain the user's name and id. A certificate is valid only while the state has a user with
//! that name and id, so revoking a user invalidates the certificates immediately, regardless of their expiry.
//!
//! There is also one shared admin certificate that belongs to no user. The managers store it in their data directories
//! as [`SHARED_ADMIN_NAME`], and anyone with the file can use it.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// Maximum number of users in a cluster.
pub const USERS_MAX: usize = 1024;
/// The name that lists and logs show for the shared admin certificate. No user may have this name.
pub const SHARED_ADMIN_NAME: &str = "admin.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The id in all of the user's certificates. A user that is recreated with the same name gets a new id.
    pub id: NodeId,
    pub created_at_ms: u64,
    /// The name of the user who created this user, or [`SHARED_ADMIN_NAME`].
    pub created_by: String,
    /// The expiry of the newest certificate, in Unix seconds.
    pub not_after: u64,
    /// The validity of each certificate in seconds. `None` means the cluster's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_validity_s: Option<u64>,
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
        #[serde(with = "crate::legacy::json")]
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
}
