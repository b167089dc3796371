//! The networks that tasks share, as managers send them: changes in, the whole picture out.

mod removed;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use cluster_pb::dispatcher::v1 as pb;
use serde::{Deserialize, Serialize};

pub use removed::{RemovedServices, remember_removed};

/// Everything that this node's router and resolver have to know of others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Networks {
    /// What all networks are cut from; empty while there is none.
    pub pool: String,
    /// By id, as all that follow.
    pub networks: BTreeMap<String, ClusterNetwork>,
    pub nodes: BTreeMap<String, NetworkNode>,
    pub services: BTreeMap<String, Named>,
    /// Names of removed services, oldest entry first. Managers do not send them; see [`remember_removed`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<RemovedServices>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNetwork {
    pub name: String,
    pub subnets: Vec<String>,
    pub internal: bool,
    pub encrypted: bool,
    /// What its IPv6 addresses begin with. Empty: it has none.
    #[serde(default)]
    pub ipv6_prefix: String,
}

/// A node that has addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkNode {
    pub address: IpAddr,
    pub mtu: u32,
    pub blocks: Vec<String>,
    /// Empty: it has no part in encrypted networks.
    pub public_key: String,
}

/// A service that others find by its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    pub name: String,
    pub application: Option<String>,
    pub created_at_ms: u64,
    /// The first one first.
    pub networks: Vec<Membership>,
    /// Those whose containers run.
    pub tasks: BTreeMap<String, Serving>,
}

/// A service in a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    pub network: String,
    /// None: its name leads to its tasks' own addresses.
    pub address: Option<Ipv4Addr>,
    pub aliases: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serving {
    pub slot: u32,
    /// By network.
    pub addresses: BTreeMap<String, Ipv4Addr>,
    pub created_at_ms: u64,
    /// It takes connections.
    pub is_ready: bool,
    /// Only tasks of its own service find it by name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hidden: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not an address")]
pub struct NoAddress {
    text: String,
}

impl Networks {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Applies a manager's message. A repeated one does no harm.
    pub fn apply(&mut self, news: pb::Networks) -> Result<(), NoAddress> {
        if !news.pool.is_empty() {
            self.pool = news.pool;
            let shared = |network: pb::Network| {
                let pb::Network { network_id, name, subnets, internal, encrypted, ipv6_prefix } =
                    network;
                (network_id, ClusterNetwork { name, subnets, internal, encrypted, ipv6_prefix })
            };
            self.networks = news.networks.into_iter().map(shared).collect();
        }
        for node in news.nodes {
            let pb::NetworkNode { node_id, address, mtu, blocks, public_key } = node;
            let member = NetworkNode { address: read(&address)?, mtu, blocks, public_key };
            self.nodes.insert(node_id, member);
        }
        for id in &news.nodes_gone {
            self.nodes.remove(id);
        }
        for service in news.services {
            let held = self.services.remove(&service.service_id).filter(|_| service.delta);
            let mut tasks = held.map(|held| held.tasks).unwrap_or_default();
            for task in service.tasks {
                let (slot, created_at_ms, is_ready) = (task.slot, task.created_at_ms, !task.waits);
                let addresses = addresses(task.addresses)?.into_iter().collect();
                let is_hidden = task.hidden;
                let serving = Serving { slot, addresses, created_at_ms, is_ready, is_hidden };
                tasks.insert(task.task_id, serving);
            }
            for task in &service.gone {
                tasks.remove(task);
            }
            let named = Named {
                name: service.name,
                application: Some(service.application).filter(|name| !name.is_empty()),
                created_at_ms: service.created_at_ms,
                networks: service.networks.into_iter().map(membership).collect::<Result<_, _>>()?,
                tasks,
            };
            self.services.insert(service.service_id, named);
        }
        for id in &news.services_gone {
            self.services.remove(id);
        }
        Ok(())
    }
}

fn membership(told: pb::NetworkMembership) -> Result<Membership, NoAddress> {
    let address = match told.address.as_str() {
        "" => None,
        address => Some(read(address)?),
    };
    Ok(Membership { network: told.network_id, address, aliases: told.aliases })
}

/// Addresses with their networks, in the order in which they were sent.
pub fn addresses(told: Vec<pb::NetworkAddress>) -> Result<Vec<(String, Ipv4Addr)>, NoAddress> {
    told.into_iter().map(|one| Ok((one.network_id, read(&one.address)?))).collect()
}

fn read<T: std::str::FromStr>(text: &str) -> Result<T, NoAddress> {
    text.parse().map_err(|_| NoAddress { text: text.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(id: &str, last: u8) -> pb::NetworkTask {
        let address = format!("10.192.0.{last}");
        let addresses = vec![pb::NetworkAddress { network_id: "n".into(), address }];
        pb::NetworkTask {
            task_id: id.into(),
            slot: 1,
            addresses,
            created_at_ms: 1,
            ..Default::default()
        }
    }

    fn service(delta: bool, tasks: Vec<pb::NetworkTask>, gone: &[&str]) -> pb::Networks {
        let service = pb::NetworkService {
            service_id: "s".into(),
            name: "db".into(),
            networks: vec![pb::NetworkMembership {
                network_id: "n".into(),
                address: "10.192.9.1".into(),
                aliases: Vec::new(),
            }],
            gone: gone.iter().map(|task| (*task).to_owned()).collect(),
            tasks,
            delta,
            ..Default::default()
        };
        pb::Networks { services: vec![service], ..Default::default() }
    }

    #[test]
    fn changes_make_whole_pictures() {
        let mut networks = Networks::default();
        networks.apply(service(false, vec![task("a", 1), task("b", 2)], &[])).unwrap();
        networks.apply(service(true, vec![task("c", 3)], &["a"])).unwrap();
        let tasks = |networks: &Networks| -> Vec<String> {
            networks.services["s"].tasks.keys().cloned().collect()
        };
        assert_eq!(tasks(&networks), ["b", "c"]);
        let node =
            pb::NetworkNode { node_id: "n".into(), address: "::1".into(), ..Default::default() };
        let nodes = pb::Networks { nodes: vec![node], ..Default::default() };
        networks.apply(nodes).unwrap();
        assert_eq!((networks.nodes.len(), networks.pool.as_str()), (1, ""));
        let gone = pb::Networks {
            nodes_gone: vec!["n".into()],
            services_gone: vec!["s".into()],
            ..Default::default()
        };
        networks.apply(gone).unwrap();
        assert!(networks.is_empty());
        let bad = pb::NetworkTask { addresses: vec![Default::default()], ..Default::default() };
        assert!(networks.apply(service(false, vec![bad], &[])).is_err());
    }
}
