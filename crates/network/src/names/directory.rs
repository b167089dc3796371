//! Who has which name, as a plain value.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::{Ipv6Prefix, Subnet};

/// Everything that a node's resolver knows. Always whole, never a change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// All services of the cluster that are in a network, also in one that no task here is in.
    pub services: Vec<Service>,
    /// The tasks of this node, by each of their addresses. Nobody else is answered.
    pub askers: BTreeMap<Ipv4Addr, Asker>,
    /// All addresses of the cluster: who has them is never asked elsewhere.
    pub inside: Vec<Subnet>,
    /// Whose addresses have IPv6 ones behind a prefix.
    #[serde(default)]
    pub ipv6: Vec<(Subnet, Ipv6Prefix)>,
    /// Names that services used to have. They are never forwarded, because their clients may still ask for them.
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

/// Who asks: it finds what shares a network with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asker {
    pub application: Option<String>,
    /// Ids, the first network first.
    pub networks: Vec<String>,
    /// Whom to ask about the outside instead of the machine's resolvers (`--dns`).
    pub resolvers: Vec<IpAddr>,
    /// Domains in which its C library looks for names (`--dns-search`).
    #[serde(default)]
    pub search: Vec<String>,
    /// None from a worker of an older release, and while nobody knows its service.
    #[serde(default)]
    pub itself: Option<Itself>,
    /// The task has only internal networks. Its queries are never forwarded, because names can carry data out.
    #[serde(default)]
    pub is_isolated: bool,
}

/// A task as its worker knows it, which is before managers tell of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Itself {
    /// The service's name.
    pub service: String,
    pub slot: String,
    /// By the network's id.
    pub addresses: BTreeMap<String, Ipv4Addr>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub name: String,
    /// The value of its label `com.docker.stack.namespace`.
    pub application: Option<String>,
    /// The older of two services has the smaller number.
    pub created: u64,
    pub networks: Vec<Membership>,
    /// All whose containers run, ready or not.
    pub tasks: Vec<Task>,
}

/// A service in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The network's id.
    pub network: String,
    /// `None` for a service that is found by its tasks' addresses (`dnsrr`).
    pub address: Option<Ipv4Addr>,
    /// Other names that it has in this network.
    pub aliases: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// What distinguishes it within the service: `1` in `web-1`.
    pub slot: String,
    /// The newer of two tasks has the larger number.
    pub created: u64,
    pub is_ready: bool,
    /// Only tasks of its own service find it, which a replicated database may need to become ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hidden: bool,
    /// By the network's id.
    pub addresses: BTreeMap<String, Ipv4Addr>,
}

/// As the kernel takes it.
const HOSTNAME_MAX: usize = 63;
/// What all host names of a service's tasks begin with, however long their slots' numbers are.
const HOSTNAME_START: usize = HOSTNAME_MAX - "-4294967295".len();

/// The host name of a task whose spec says none: `SERVICE-SLOT`, shortened in the service's part, and in characters
/// that a host name may have.
pub fn hostname(service: &str, slot: &str) -> String {
    plain(service, HOSTNAME_MAX.saturating_sub(slot.len() + 1)) + "-" + slot
}

fn plain(service: &str, length: usize) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    service.chars().map(plain).take(length).collect()
}

/// Those of one service have this start in common, in lower case.
pub(super) fn hostname_start(service: &str) -> String {
    plain(service, HOSTNAME_START).to_ascii_lowercase()
}

impl Directory {
    pub(super) fn ipv6(&self, address: Ipv4Addr) -> Option<Ipv6Addr> {
        let (_, prefix) = self.ipv6.iter().find(|(subnet, _)| subnet.contains(address))?;
        Some(prefix.embed(address))
    }

    /// The address behind the prefix of some network.
    pub(super) fn ipv4(&self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        self.ipv6.iter().find_map(|(_, prefix)| prefix.extract(address))
    }
}

impl Service {
    /// Its name, and the one that it has within its application: `web` of `shop_web`.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let application = self.application.as_deref();
        let short = application
            .and_then(|application| self.name.strip_prefix(application)?.strip_prefix('_'));
        std::iter::once(self.name.as_str()).chain(short)
    }
}
