//! Token-based access control for this node's metrics.

use cluster_identity::metrics_auth::{digest, is_same_digest};
use cluster_pb::dispatcher::v1 as pb;
use serde::{Deserialize, Serialize};

/// The accepted tokens and the cross-certificates of the metrics port. Workers persist this type unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricsAccess {
    /// The accepted tokens. The port is closed while this list is empty.
    pub tokens: Vec<AcceptedToken>,
    /// The cluster's CA certificates in PEM, cross-signed by the CA that Prometheus trusts.
    pub cross_certificates: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedToken {
    pub sha256: String,
    /// The expiry time, according to this host's wall clock.
    pub ends_at_ms: Option<u64>,
}

impl MetricsAccess {
    /// Converts a message that was received at the wall-clock time `now_ms`.
    pub fn from_pb(message: pb::Scraping, now_ms: u64) -> Self {
        let tokens = message.tokens.into_iter().map(|token| AcceptedToken {
            sha256: token.sha256,
            ends_at_ms: token.remaining_ms.map(|remaining| now_ms.saturating_add(remaining)),
        });
        Self { tokens: tokens.collect(), cross_certificates: message.cross_certificates }
    }

    pub(crate) fn should_listen(&self) -> bool {
        !self.tokens.is_empty()
    }

    pub(crate) fn accepts_token(&self, token: &[u8], now_ms: u64) -> bool {
        let presented_digest = digest(token);
        let is_unexpired =
            |token: &&AcceptedToken| token.ends_at_ms.is_none_or(|expiry| now_ms < expiry);
        self.tokens
            .iter()
            .filter(is_unexpired)
            .any(|token| is_same_digest(&token.sha256, &presented_digest))
    }
}
