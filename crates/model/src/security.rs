//! Cluster-wide security settings: certificate validity, revoked nodes, CA rotation and the unlock key.
//!
//! A CA rotation is stored in the state. A user starts it, each node confirms each phase, and the leader's planner
//! advances it.
//!
//! The new CA signs certificates from the start of the rotation. All nodes accept these certificates immediately,
//! because the old CA has cross-signed the new CA. The old CA can be retired only once every node has a certificate
//! from the new CA.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::Secret;
use crate::id::NodeId;

/// The default validity of certificates in seconds: 90 days.
pub const CERT_VALIDITY_S: u64 = 90 * 24 * 3600;
/// Minimum validity. Certificates with a shorter validity would be renewed constantly.
pub const CERT_VALIDITY_MIN_S: u64 = 10;
pub const CERT_VALIDITY_MAX_S: u64 = 10 * 365 * 24 * 3600;
/// Maximum number of revoked nodes that are stored. Beyond it, the oldest revocations are evicted.
pub const REVOKED_MAX: usize = 4096;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecuritySettings {
    /// The log index of the last change to the CAs, the certificate validity or the revoked nodes. Nodes must receive
    /// these changes.
    pub trust_version: u64,
    /// The validity of certificates in seconds. Written by users.
    pub cert_validity_s: u64,
    /// The key with which managers lock their data directories. Written by users.
    pub unlock_key: Option<Secret>,
    /// The log index of the last user request to rotate the data keys, with which managers encrypt their stored data.
    #[serde(rename = "data_keys")]
    pub key_rotation_index: u64,
    pub rotation: Option<CaRotation>,
    /// The time at which the last CA rotation completed, or 0 if there has been none.
    pub ca_rotated_at_ms: u64,
    /// The removed nodes, with the log index of each removal. Their certificates are no longer accepted.
    pub revoked: BTreeMap<NodeId, u64>,
}

impl Default for SecuritySettings {
    fn default() -> Self {
        Self {
            trust_version: 0,
            cert_validity_s: CERT_VALIDITY_S,
            unlock_key: None,
            key_rotation_index: 0,
            rotation: None,
            ca_rotated_at_ms: 0,
            revoked: BTreeMap::new(),
        }
    }
}

/// A CA rotation in progress. The new CA is already the cluster's CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CaRotation {
    pub started_at_ms: u64,
    pub phase: CaPhase,
    /// The certificate of the CA that is being retired, in PEM.
    pub old_certificate: String,
    /// The certificate of the new CA, signed by the old CA, in PEM.
    pub cross_certificate: String,
    /// The join tokens that take effect once the old CA is retired. New tokens are needed because a token identifies
    /// its CA.
    pub worker_token: Secret,
    pub manager_token: Secret,
    /// If set, the rotation does not wait for nodes that are down.
    pub force: bool,
    /// The last phase that each node has confirmed.
    pub confirmed: BTreeMap<NodeId, CaPhase>,
}

/// The phases of a CA rotation, in order. A node confirms a phase once it has completed the phase's work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CaPhase {
    /// Every node gets a certificate from the new CA, and trusts both CAs.
    Reissue,
    /// Every node drops the old CA.
    Retire,
}

impl CaPhase {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Reissue => "reissue",
            Self::Retire => "retire",
        }
    }
}

/// Commands that change certificates and encryption keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityCommand {
    /// Sets the validity of certificates that are issued from now on.
    SetCertValidity { seconds: u64 },
    /// Locks the data directories of all managers with this key. `None` turns locking off.
    SetUnlockKey { key: Option<Secret> },
    /// Makes every manager generate a new data key.
    RotateDataKeys,
    /// Starts a CA rotation. It is rejected while another rotation is in progress.
    RotateCa(Box<NewCa>),
    /// Makes the current rotation stop waiting for nodes that are down. The command is idempotent.
    ForceCa,
    /// Records that a node has completed a phase. Late and duplicate confirmations are harmless.
    ConfirmCa { node: NodeId, started_at_ms: u64, phase: CaPhase },
    /// Ends a phase. It is rejected while a node's confirmation is missing, or if the phase has already ended.
    AdvanceCa { started_at_ms: u64, phase: CaPhase, at_ms: u64 },
}

/// A CA that replaces the current CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewCa {
    /// The certificate of the replaced CA, in PEM. The command is rejected if this is no longer the current CA.
    pub replaces: String,
    pub certificate: String,
    pub key: Secret,
    pub cross_certificate: String,
    pub worker_token: Secret,
    pub manager_token: Secret,
    pub at_ms: u64,
}
