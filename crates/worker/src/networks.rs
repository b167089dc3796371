//! The worker's view of the cluster networks, built from the incremental updates that managers send.

mod removed;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use cluster_network::router::{BypassScope, BypassSubnet};
use cluster_pb::dispatcher::v1 as pb;
use serde::{Deserialize, Serialize};

pub use removed::{RemovedServices, remember_removed};

/// The networks, nodes and services that this node's router and DNS resolver need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkTable {
    /// The address pool from which all networks are allocated; empty while there is no network.
    pub pool: String,
    /// Networks by id. The nodes and services are keyed by id too.
    pub networks: BTreeMap<String, ClusterNetwork>,
    pub nodes: BTreeMap<String, NetworkNode>,
    pub services: BTreeMap<String, NetworkService>,
    /// The addresses of all nodes by bucket, if the cluster is so large that `nodes` is incomplete.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_addresses: BTreeMap<u32, Vec<IpAddr>>,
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
    /// The network's IPv6 prefix; empty if it has no IPv6.
    #[serde(default)]
    pub ipv6_prefix: String,
    /// Whether ingress may reach the network's tasks on other nodes without the TLS relay.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allows_bypass: bool,
}

/// A node with which this node's router exchanges packets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkNode {
    pub address: IpAddr,
    pub mtu: u32,
    /// The address blocks that are allocated to the node.
    pub blocks: Vec<String>,
    /// The node's WireGuard public key; empty if the node does not take part in encrypted networks.
    pub public_key: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_kernel_wireguard: bool,
    /// 0 if the managers have not sent it.
    #[serde(default)]
    pub mesh_port: u16,
}

/// A service that is discoverable by DNS name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkService {
    pub name: String,
    /// Name of the service's stack, if it has one.
    pub application: Option<String>,
    pub created_at_ms: u64,
    /// The service's networks, with the primary network first.
    pub networks: Vec<NetworkMembership>,
    /// The service's tasks whose containers are running, by id.
    pub tasks: BTreeMap<String, NetworkTask>,
}

/// A service's membership in one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkMembership {
    pub network: String,
    /// The service's virtual IP. If `None`, its name resolves directly to the addresses of its tasks.
    pub address: Option<Ipv4Addr>,
    pub aliases: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkTask {
    pub slot: u32,
    /// The task's addresses by network id.
    pub addresses: BTreeMap<String, Ipv4Addr>,
    pub created_at_ms: u64,
    /// Whether the task accepts connections.
    pub is_ready: bool,
    /// If set, only tasks of the same service can resolve this task by name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hidden: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not an address")]
pub struct InvalidAddressError {
    text: String,
}

impl NetworkTable {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the bypass scope. The router and the load balancers must get the same one.
    pub fn bypass_scope(&self) -> BypassScope {
        let subnets = self.networks.values().flat_map(|network| {
            let ClusterNetwork { encrypted, allows_bypass, .. } = *network;
            let subnets = network.subnets.iter().filter_map(|subnet| subnet.parse().ok());
            subnets.map(move |subnet| BypassSubnet { subnet, encrypted, allows_bypass })
        });
        let nodes = self.nodes.iter().map(|(id, node)| (id.as_str(), node.has_kernel_wireguard));
        BypassScope::new(subnets.collect(), nodes)
    }

    /// Applies an update from a manager. Idempotent.
    pub fn apply(&mut self, update: pb::Networks) -> Result<(), InvalidAddressError> {
        if !update.pool.is_empty() {
            self.pool = update.pool;
            self.networks
                .retain(|id, _| update.networks_delta && !update.networks_gone.contains(id));
            let decode = |network: pb::Network| {
                let pb::Network {
                    network_id,
                    name,
                    subnets,
                    internal,
                    encrypted,
                    ipv6_prefix,
                    allows_bypass,
                } = network;
                (
                    network_id,
                    ClusterNetwork {
                        name,
                        subnets,
                        internal,
                        encrypted,
                        ipv6_prefix,
                        allows_bypass,
                    },
                )
            };
            self.networks.extend(update.networks.into_iter().map(decode));
        }
        for node in update.nodes {
            let pb::NetworkNode {
                node_id,
                address,
                mtu,
                blocks,
                public_key,
                has_kernel_wireguard,
                mesh_port,
            } = node;
            let decoded = NetworkNode {
                address: parse_address(&address)?,
                mtu,
                blocks,
                public_key,
                has_kernel_wireguard,
                mesh_port: mesh_port.try_into().unwrap_or(0),
            };
            self.nodes.insert(node_id, decoded);
        }
        for id in &update.nodes_gone {
            self.nodes.remove(id);
        }
        for pb::NodeAddresses { bucket, addresses } in update.node_addresses {
            let addresses = addresses.iter().map(|bytes| address_from_bytes(bytes));
            self.node_addresses.insert(bucket, addresses.collect::<Result<_, _>>()?);
        }
        self.node_addresses.retain(|_, addresses| !addresses.is_empty());
        for service in update.services {
            let previous = self.services.remove(&service.service_id).filter(|_| service.delta);
            let mut tasks = previous.map(|previous| previous.tasks).unwrap_or_default();
            for task in service.tasks {
                // `waits` is set for a task that does not accept connections.
                let (slot, created_at_ms, is_ready) = (task.slot, task.created_at_ms, !task.waits);
                let addresses = addresses_from_pb(task.addresses)?.into_iter().collect();
                let is_hidden = task.hidden;
                let decoded = NetworkTask { slot, addresses, created_at_ms, is_ready, is_hidden };
                tasks.insert(task.task_id, decoded);
            }
            for task in &service.gone {
                tasks.remove(task);
            }
            let entry = NetworkService {
                name: service.name,
                application: Some(service.application).filter(|name| !name.is_empty()),
                created_at_ms: service.created_at_ms,
                networks: service
                    .networks
                    .into_iter()
                    .map(membership_from_pb)
                    .collect::<Result<_, _>>()?,
                tasks,
            };
            self.services.insert(service.service_id, entry);
        }
        for id in &update.services_gone {
            self.services.remove(id);
        }
        Ok(())
    }
}

fn membership_from_pb(
    message: pb::NetworkMembership,
) -> Result<NetworkMembership, InvalidAddressError> {
    let address = match message.address.as_str() {
        "" => None,
        address => Some(parse_address(address)?),
    };
    Ok(NetworkMembership { network: message.network_id, address, aliases: message.aliases })
}

/// Decodes (network id, address) pairs, preserving their order.
pub fn addresses_from_pb(
    messages: Vec<pb::NetworkAddress>,
) -> Result<Vec<(String, Ipv4Addr)>, InvalidAddressError> {
    messages
        .into_iter()
        .map(|entry| Ok((entry.network_id, parse_address(&entry.address)?)))
        .collect()
}

fn address_from_bytes(bytes: &[u8]) -> Result<IpAddr, InvalidAddressError> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .map_err(|_| InvalidAddressError { text: format!("{bytes:?}") })
}

fn parse_address<T: std::str::FromStr>(text: &str) -> Result<T, InvalidAddressError> {
    text.parse().map_err(|_| InvalidAddressError { text: text.to_owned() })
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

    fn service_update(
        delta: bool,
        tasks: Vec<pb::NetworkTask>,
        removed_tasks: &[&str],
    ) -> pb::Networks {
        let service = pb::NetworkService {
            service_id: "s".into(),
            name: "db".into(),
            networks: vec![pb::NetworkMembership {
                network_id: "n".into(),
                address: "10.192.9.1".into(),
                aliases: Vec::new(),
            }],
            gone: removed_tasks.iter().map(|task| (*task).to_owned()).collect(),
            tasks,
            delta,
            ..Default::default()
        };
        pb::Networks { services: vec![service], ..Default::default() }
    }

    #[test]
    fn node_addresses_are_replaced_by_bucket() {
        let update = |bucket, addresses| pb::Networks {
            node_addresses: vec![pb::NodeAddresses { bucket, addresses }],
            ..Default::default()
        };
        let mut networks = NetworkTable::default();
        networks.apply(update(1, vec![vec![192, 0, 2, 1]])).unwrap();
        networks.apply(update(2, vec![vec![192, 0, 2, 2], vec![0; 16]])).unwrap();
        networks.apply(update(1, Vec::new())).unwrap();
        let expected = vec![IpAddr::from([192, 0, 2, 2]), IpAddr::from([0; 16])];
        assert_eq!(networks.node_addresses, BTreeMap::from([(2, expected)]));
        assert!(networks.apply(update(3, vec![vec![0; 5]])).is_err());
    }

    #[test]
    fn updates_add_and_remove_entries() {
        let mut networks = NetworkTable::default();
        networks.apply(service_update(false, vec![task("a", 1), task("b", 2)], &[])).unwrap();
        networks.apply(service_update(true, vec![task("c", 3)], &["a"])).unwrap();
        let tasks = |networks: &NetworkTable| -> Vec<String> {
            networks.services["s"].tasks.keys().cloned().collect()
        };
        assert_eq!(tasks(&networks), ["b", "c"]);
        let node =
            pb::NetworkNode { node_id: "n".into(), address: "::1".into(), ..Default::default() };
        let node_update = pb::Networks { nodes: vec![node], ..Default::default() };
        networks.apply(node_update).unwrap();
        assert_eq!((networks.nodes.len(), networks.pool.as_str()), (1, ""));
        let removal = pb::Networks {
            nodes_gone: vec!["n".into()],
            services_gone: vec!["s".into()],
            ..Default::default()
        };
        networks.apply(removal).unwrap();
        assert!(networks.is_empty());
        let bad = pb::NetworkTask { addresses: vec![Default::default()], ..Default::default() };
        assert!(networks.apply(service_update(false, vec![bad], &[])).is_err());
    }
}
