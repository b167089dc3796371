//! Access control for the metrics of nodes, and the ports on which managers serve metrics.
//!
//! Prometheus is given its credential files once and never renews them, so it cannot follow a rotation of the cluster's
//! CA. It therefore trusts a dedicated metrics CA, which signs only the cluster's successive CAs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::Secret;
use crate::id::NodeId;

/// The default metrics port of workers.
pub const WORKER_PORT: u16 = 7104;
/// The default metrics port of managers.
pub const MANAGER_PORT: u16 = 7105;
/// Maximum number of replaced tokens that can be valid at the same time.
pub const PREVIOUS_TOKENS_MAX: usize = 8;
/// Maximum grace period during which a replaced token stays valid: 30 days.
pub const GRACE_MAX_MS: u64 = 30 * 24 * 3600 * 1000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrapeSettings {
    /// The log index of the last change of `access`, or 0 if there has never been a token.
    pub version: u64,
    /// The credentials for scraping, which users manage. If this is `None`, no node serves metrics.
    pub access: Option<ScrapeAccess>,
    /// The ports of managers that do not use the default port. 0 disables metrics. Each manager writes its own entry.
    pub manager_ports: BTreeMap<NodeId, u16>,
}

impl ScrapeSettings {
    /// Returns a manager's metrics port, or 0 if it serves no metrics.
    pub fn manager_port(&self, manager: NodeId) -> u16 {
        self.manager_ports.get(&manager).copied().unwrap_or(MANAGER_PORT)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrapeAccess {
    pub ca: MetricsCa,
    pub token: ScrapeToken,
    /// The replaced tokens, some of which may have expired.
    pub previous: Vec<ScrapeToken>,
}

impl ScrapeAccess {
    /// Returns the replaced tokens that are still valid at `now_ms`.
    pub fn valid_previous_tokens(&self, now_ms: u64) -> impl Iterator<Item = &ScrapeToken> {
        self.previous.iter().filter(move |token| token.ends_at_ms > Some(now_ms))
    }
}

/// The CA that Prometheus trusts, in PEM. Nodes and users do not trust it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricsCa {
    pub certificate: String,
    pub key: Secret,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrapeToken {
    /// The hash of the token, as 64 hexadecimal digits.
    pub sha256: String,
    pub created_at_ms: u64,
    /// The expiry time. It is `None` until the token is replaced.
    pub ends_at_ms: Option<u64>,
}

/// A change of the scrape settings. Applying a change twice is harmless.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScrapingChange {
    /// Creates the first token. It is rejected if a token exists.
    FirstToken {
        sha256: String,
        ca: MetricsCa,
    },
    /// Rotates the token. It is rejected unless `replaces` is the hash of the current token. All previous tokens expire
    /// after `grace_ms` at the latest.
    NextToken {
        sha256: String,
        replaces: String,
        grace_ms: u64,
    },
    /// Makes all previous tokens expire after `grace_ms` at the latest.
    ShortenGrace {
        grace_ms: u64,
    },
    /// Revokes all tokens and deletes the CA.
    Revoke,
    ManagerPort {
        manager: NodeId,
        port: u16,
    },
}
