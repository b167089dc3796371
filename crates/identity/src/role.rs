//! Roles, subjects, and the DNS names that certificates contain instead of network addresses.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The role of a certificate's holder, stored in the subject's organizational unit (OU).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Manager,
    Worker,
    Admin,
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("unknown role: expected manager, worker or admin")]
pub struct UnknownRole;

impl Role {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = UnknownRole;

    fn from_str(text: &str) -> Result<Self, UnknownRole> {
        match text {
            "manager" => Ok(Self::Manager),
            "worker" => Ok(Self::Worker),
            "admin" => Ok(Self::Admin),
            _ => Err(UnknownRole),
        }
    }
}

/// The node or user that a certificate identifies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Subject {
    pub role: Role,
    pub node_id: String,
    pub cluster_id: String,
}

/// Returns the TLS server name that matches any node with `role`, regardless of the address that was dialed.
pub fn role_server_name(role: Role, cluster_id: &str) -> String {
    format!("{role}.{cluster_id}.cluster.internal")
}

/// Returns the TLS server name that matches only the given node.
pub fn node_server_name(node_id: &str, cluster_id: &str) -> String {
    format!("{node_id}.{cluster_id}.cluster.internal")
}

/// Returns whether `id` is a DNS label of lower-case letters and digits. Ids become part of the DNS names in
/// certificates.
pub(crate) fn is_dns_label(id: &str) -> bool {
    !id.is_empty()
        && id.len() <= 63
        && id.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
}
