//! The cluster object: settings, the certificate authority's material and the managers.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::id::{ClusterId, NodeId};
use crate::spec::PlacementStrategy;
use crate::validate::ValidationError;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    pub id: ClusterId,
    pub name: String,
    pub version: u64,
    pub created_at_ms: u64,
    pub ca_certificate: String,
    pub ca_key: Secret,
    pub worker_token: Secret,
    pub manager_token: Secret,
    /// Interval between a worker's heartbeats, in milliseconds.
    pub heartbeat_period_ms: u64,
    /// Time without a heartbeat for which a worker is still considered alive, in milliseconds.
    pub lease_ms: u64,
    /// The members of the Raft group and their addresses.
    pub managers: BTreeMap<NodeId, ManagerMember>,
    /// The default placement strategy. Set by users.
    pub strategy: PlacementStrategy,
    /// The managers' maintenance settings. Set by users.
    #[serde(rename = "upkeep")]
    pub maintenance: MaintenanceSettings,
    /// The pause allowance of every worker and, within their limit, of the managers. With `None`, each adapts. Set by users.
    #[serde(
        default,
        skip_serializing_if = "crate::is_default",
        with = "crate::format::since::v0_5"
    )]
    pub pause_allowance_ms: Option<u64>,
    /// Whether replicas that share a node move to an emptier one by themselves. Set by users, and in new clusters.
    #[serde(
        default,
        skip_serializing_if = "crate::is_default",
        with = "crate::format::since::v0_5"
    )]
    pub rebalances: bool,
}

/// Settings for the automatic maintenance of the managers' Raft group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceSettings {
    /// Time after which an unreachable voter is replaced by a spare manager, in milliseconds. 0 disables replacement.
    pub replace_dead_after_ms: u64,
    /// Interval at which each manager writes a snapshot next to its data, in milliseconds. 0 disables these snapshots.
    pub snapshot_every_ms: u64,
    /// Number of these snapshots that each manager keeps.
    pub snapshot_keep: u32,
}

/// Minimum time for which a manager must be unreachable before it is replaced. This is well above the duration of a
/// restart, so that a restarting manager is not replaced.
pub const MIN_REPLACE_DEAD_AFTER_MS: u64 = 10_000;
pub const MIN_SNAPSHOT_INTERVAL_MS: u64 = 1_000;
pub const MAX_SNAPSHOTS_KEPT: u32 = 1_000;
/// Maximum value of every duration setting: one year.
const MAX_DURATION_MS: u64 = 366 * 24 * 3600 * 1000;

impl Cluster {
    /// Returns the time beyond the lease after which a silent node is declared down.
    pub fn node_allowance_ms(&self, node: &crate::Node, now_ms: u64) -> u64 {
        let learned = || node.pause_allowance.at(now_ms, &crate::pause_allowance::WORKER_STEPS_MS);
        self.pause_allowance_ms.unwrap_or_else(learned)
    }

    /// Refuses a lease (see [`Cluster::lease_ms`]) that would expire after a single late heartbeat.
    pub fn check_lease(&self, lease_ms: u64) -> Result<(), ValidationError> {
        let min_ms = self.heartbeat_period_ms.saturating_mul(2);
        if (min_ms..=MAX_DURATION_MS).contains(&lease_ms) {
            return Ok(());
        }
        let problem = format!("use {min_ms}ms (twice the heartbeat period) up to a year");
        Err(ValidationError { field: "lease".into(), problem })
    }
}

impl MaintenanceSettings {
    /// Checks that all settings are in range. The error names the field and its bounds.
    pub fn check(&self) -> Result<(), ValidationError> {
        let refuse = |field: &str, problem: &str| {
            Err(ValidationError { field: field.into(), problem: problem.into() })
        };
        let is_valid = |ms: u64, min_ms: u64| ms == 0 || (min_ms..=MAX_DURATION_MS).contains(&ms);
        if !is_valid(self.replace_dead_after_ms, MIN_REPLACE_DEAD_AFTER_MS) {
            return refuse("replace_dead_managers_after", "use 10s up to a year, or off");
        }
        if !is_valid(self.snapshot_every_ms, MIN_SNAPSHOT_INTERVAL_MS) {
            return refuse("snapshot_every", "use 1s up to a year, or off");
        }
        if self.snapshot_every_ms > 0 && !(1..=MAX_SNAPSHOTS_KEPT).contains(&self.snapshot_keep) {
            return refuse("snapshot_keep", "use 1 to 1000");
        }
        Ok(())
    }
}

/// A member of the managers' Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManagerMember {
    pub name: String,
    /// The `ip:port` at which clients, workers and other managers reach this manager.
    pub address: String,
    pub joined_at_ms: u64,
}

impl ManagerMember {
    /// Returns whether the manager listens on this IP address.
    pub fn has_ip(&self, ip: &str) -> bool {
        let own_ip = self.address.parse::<SocketAddr>().map(|address| address.ip());
        own_ip.is_ok_and(|own_ip| ip.parse::<IpAddr>() == Ok(own_ip))
    }
}

/// A sensitive string, which is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the plain text. The caller must not leak it.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}
