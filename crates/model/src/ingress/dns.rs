//! The DNS records of routed hosts: the provider's settings, and the leader's progress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// The TTL of the cluster's records, which is the shortest that Cloudflare accepts.
pub const RECORD_TTL_S: u32 = 60;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DnsSettings {
    pub provider: DnsProvider,
    /// The name of the secret with Cloudflare's API token.
    pub secret: String,
    /// The zones whose routed hosts get records.
    pub zones: Vec<String>,
    /// Replaces the address of Cloudflare's API, unless it is empty.
    pub api_url: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DnsProvider {
    #[default]
    None,
    Cloudflare,
    /// The DNS hook receives the lists of public nodes and hosts.
    Hook,
}

/// A partial update, in which `None` keeps a value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DnsSettingsChange {
    pub provider: Option<DnsProvider>,
    pub secret: Option<String>,
    pub zones: Option<Vec<String>>,
    pub api_url: Option<String>,
}

/// The treatment of a route's host. If the routes of a host differ, the last variant applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteDns {
    #[default]
    Auto,
    /// Cloudflare's proxy is turned on.
    Proxied,
    /// The cluster leaves the name alone.
    Off,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DnsStatus {
    /// The nodes to which the records should lead, and those that have failed recently.
    pub nodes: BTreeMap<NodeId, PublicNode>,
    /// The log index at which a user last changed the settings or claimed a host.
    pub request_index: u64,
    pub last_sync: DnsSync,
    /// The time at which `last_sync.addresses` last changed.
    pub changed_at_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PublicNode {
    /// Empty while the node is withdrawn.
    pub addresses: Vec<IpAddr>,
    /// The number of withdrawals for a failure, each within an hour of the previous one.
    pub failures: u32,
    pub failed_at_ms: u64,
}

/// The result of the last attempt to bring the provider up to date.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DnsSync {
    /// The [`DnsStatus::request_index`] that the attempt has read.
    pub request_index: u64,
    /// The addresses of the last successful attempt.
    pub addresses: BTreeSet<IpAddr>,
    /// The hosts with records that the cluster must not change, each with one of these records.
    pub conflicts: BTreeMap<String, String>,
    pub error: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum DnsChange {
    Nodes(BTreeMap<NodeId, PublicNode>),
    Synced {
        sync: DnsSync,
        /// The hosts whose records were changed by somebody else, and have been put back.
        corrected: Vec<String>,
    },
    /// Records that a user has replaced the records of a host.
    Claimed(String),
}

impl DnsSettings {
    pub fn with_change(self, change: DnsSettingsChange) -> Self {
        Self {
            provider: change.provider.unwrap_or(self.provider),
            secret: change.secret.unwrap_or(self.secret),
            zones: change.zones.unwrap_or(self.zones),
            api_url: change.api_url.unwrap_or(self.api_url),
        }
    }

    /// Returns the innermost zone that contains a name, which may end with a dot.
    pub fn zone_of(&self, name: &str) -> Option<&str> {
        let name = name.trim_end_matches('.');
        let contains = |zone: &&String| {
            name.strip_suffix(*zone).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        };
        self.zones.iter().filter(contains).max_by_key(|zone| zone.len()).map(String::as_str)
    }

    /// Like [`Self::zone_of`], if the cluster writes that zone through Cloudflare's API.
    pub fn cloudflare_zone_of(&self, name: &str) -> Option<&str> {
        self.zone_of(name).filter(|_| self.provider == DnsProvider::Cloudflare)
    }
}

impl DnsStatus {
    /// Returns the addresses to which the records should lead.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        self.nodes.values().flat_map(|node| &node.addresses).copied().collect()
    }
}
