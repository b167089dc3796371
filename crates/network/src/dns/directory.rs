//! The resolver's input: a snapshot of the cluster's names and addresses.
//!
//! An *application* is a stack of services. A *slot* identifies one replica of a service.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::{Ipv6Prefix, Subnet};

/// All data of a node's resolver. It is always a complete snapshot, never a delta.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsDirectory {
    /// All services of the cluster that are attached to a network, including networks without tasks on this node.
    /// In a large cluster, the services of such networks have no tasks here.
    pub services: Vec<DnsService>,
    /// The DNS clients: the tasks of this node, by each of their addresses. The resolver serves no other clients.
    #[serde(rename = "askers")]
    pub clients: BTreeMap<Ipv4Addr, DnsClient>,
    /// All subnets of the cluster. Reverse lookups in them are never forwarded.
    #[serde(rename = "inside")]
    pub cluster_subnets: Vec<Subnet>,
    /// The dual-stack subnets, each with the IPv6 prefix in which its addresses are embedded.
    #[serde(default)]
    pub ipv6: Vec<(Subnet, Ipv6Prefix)>,
    /// Names that services used to have. Clients may still ask for these names, and such queries are never forwarded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<RemovedNames>,
}

/// The names that removed services of one application had in one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedNames {
    pub application: String,
    /// The network's id.
    pub network: String,
    /// The names omit the application: `db` for `db.shop`.
    pub names: Vec<String>,
}

/// A local task that sends DNS queries. It can resolve the services that share a network with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsClient {
    pub application: Option<String>,
    /// The ids of the task's networks, in order.
    pub networks: Vec<String>,
    /// Upstream resolvers for external names, which replace the host's resolvers (`--dns`).
    pub resolvers: Vec<IpAddr>,
    /// The task's search domains (`--dns-search`).
    #[serde(default)]
    pub search: Vec<String>,
    /// The task's own identity. It is `None` if the worker is of an older release or the service is not known yet.
    #[serde(default)]
    #[serde(rename = "itself")]
    pub task: Option<DnsClientTask>,
    /// The task has only internal networks. Its queries are never forwarded, because a queried name can leak data.
    #[serde(default)]
    pub is_isolated: bool,
}

/// The worker's own record of a task, which is available before the managers publish the task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsClientTask {
    /// The service's name.
    pub service: String,
    pub slot: String,
    /// The task's addresses, by network id.
    pub addresses: BTreeMap<String, Ipv4Addr>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsService {
    pub name: String,
    /// The value of its label `com.docker.stack.namespace`.
    pub application: Option<String>,
    /// The creation order: an older service has a smaller number.
    pub created: u64,
    pub networks: Vec<DnsAttachment>,
    /// All tasks with a running container, whether ready or not.
    pub tasks: Vec<DnsTask>,
}

/// A service's attachment to one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsAttachment {
    /// The network's id.
    pub network: String,
    /// The service's virtual IP, or `None` if its name resolves to the addresses of its tasks (`dnsrr`).
    pub address: Option<Ipv4Addr>,
    /// Additional names of the service in this network.
    pub aliases: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsTask {
    /// The task's slot within the service: `1` in `web-1`.
    pub slot: String,
    /// The creation order: a newer task has a larger number.
    pub created: u64,
    pub is_ready: bool,
    /// Whether only tasks of the same service can resolve this task. A replicated database may need that to become
    /// ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hidden: bool,
    /// The task's addresses, by network id.
    pub addresses: BTreeMap<String, Ipv4Addr>,
}

/// Maximum length of a host name that the kernel accepts.
const MAX_HOSTNAME_LEN: usize = 63;
/// Length of the prefix that all host names of a service's tasks share, even with the longest slot number.
const HOSTNAME_PREFIX_LEN: usize = MAX_HOSTNAME_LEN - "-4294967295".len();

/// Returns the default host name of a task: `SERVICE-SLOT`. The service name is truncated to fit, and characters that
/// are invalid in a host name are replaced.
pub fn task_hostname(service: &str, slot: &str) -> String {
    sanitize_hostname(service, MAX_HOSTNAME_LEN.saturating_sub(slot.len() + 1)) + "-" + slot
}

fn sanitize_hostname(service: &str, length: usize) -> String {
    let sanitize_char = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    service.chars().map(sanitize_char).take(length).collect()
}

/// Returns the lower-case prefix that the host names of all tasks of a service share.
pub(super) fn hostname_prefix(service: &str) -> String {
    sanitize_hostname(service, HOSTNAME_PREFIX_LEN).to_ascii_lowercase()
}

impl DnsDirectory {
    pub(super) fn embed_ipv6(&self, address: Ipv4Addr) -> Option<Ipv6Addr> {
        let (_, prefix) = self.ipv6.iter().find(|(subnet, _)| subnet.contains(address))?;
        Some(prefix.embed(address))
    }

    /// Returns the embedded IPv4 address, if `address` has the prefix of any network.
    pub(super) fn extract_ipv4(&self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        self.ipv6.iter().find_map(|(_, prefix)| prefix.extract(address))
    }
}

impl DnsService {
    /// Returns the service's full name and its short name within its application: `web` for `shop_web`.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let application = self.application.as_deref();
        let short = application
            .and_then(|application| self.name.strip_prefix(application)?.strip_prefix('_'));
        std::iter::once(self.name.as_str()).chain(short)
    }
}
