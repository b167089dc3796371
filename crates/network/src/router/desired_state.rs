//! The desired state of a node's router, as plain data.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use super::BypassScope;
use crate::kernel::wireguard::PublicKey;
use crate::{Ipv6Prefix, Subnet};

/// Everything that a node needs to route the packets of its tasks. This is always a full snapshot, never a delta.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredRouterState {
    /// This node's id, a key of `nodes`.
    pub node: String,
    /// All nodes that hold address blocks or an ingress address, including this node, by ID.
    pub nodes: BTreeMap<String, RouterNode>,
    /// The addresses of all nodes, if the cluster is so large that `nodes` lacks the nodes that share no network with this one.
    pub node_addresses: Vec<IpAddr>,
    /// The networks that this node has tasks in, by id. Other networks may be missing.
    pub networks: BTreeMap<String, RouterNetwork>,
    /// The ingress addresses among the nodes' blocks, which belong to none of the networks.
    pub bypass: BypassScope,
    /// The tasks of this node, by id.
    pub tasks: BTreeMap<String, RouterTask>,
    /// Maps each service's virtual IP to the addresses of its ready tasks on all nodes.
    pub services: BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterNode {
    /// The address at which other nodes reach this node's host.
    pub underlay_ip: IpAddr,
    /// The MTU of the underlay, the network between the hosts, at that address.
    pub mtu: u32,
    /// The address blocks from which the node assigns task addresses, across all networks.
    pub blocks: Vec<Subnet>,
    /// The node's WireGuard public key. Without a key, the node does not take part in encrypted networks.
    pub public_key: Option<PublicKey>,
}

/// The kind of tunnel that carries packets to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelKind {
    Unencrypted,
    Encrypted(PublicKey),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouterNetwork {
    pub name: String,
    /// The network's subnets, which never overlap with another network's.
    pub subnets: Vec<Subnet>,
    /// An internal network has no access to external networks.
    pub internal: bool,
    /// Packets of an encrypted network leave their node only in encrypted form.
    pub encrypted: bool,
    /// The prefix under which tasks and services also get IPv6 addresses. All networks of a cluster use the same
    /// prefix.
    pub ipv6: Option<Ipv6Prefix>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouterTask {
    /// File that pins the network namespace of the task's container.
    pub netns: PathBuf,
    /// The network ID and the task's address for each of its networks, in the task's order of networks.
    pub addresses: Vec<(String, Ipv4Addr)>,
    /// Whether the container has its own network stack, as gVisor has. When it starts, it moves the addresses and routes
    /// from the namespace into that stack, so they are written only once.
    pub has_own_stack: bool,
}

/// The reason why a desired state is invalid. The router then keeps its previous state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouterStateError {
    #[error("this node ({0}) is not among the nodes")]
    LocalNodeMissing(String),
    #[error("{first} and {second} overlap: {subnet}")]
    Overlap { first: String, second: String, subnet: Subnet },
    #[error("task {task} has the address {address}, which is outside the network {network}")]
    AddressOutsideNetwork { task: String, address: Ipv4Addr, network: String },
    #[error("`{0}` is not a valid task ID: use 1 to 64 letters, digits, - and _")]
    InvalidTaskId(String),
}

impl DesiredRouterState {
    /// Returns the IPv6 prefix and the dual-stack subset of this state. Without an IPv6 uplink, the subset's
    /// networks are all marked as internal.
    pub fn ipv6_subset(&self, has_uplink: bool) -> Option<(Ipv6Prefix, DesiredRouterState)> {
        let prefix = self.networks.values().find_map(|network| network.ipv6)?;
        let networks = self.networks.iter().filter(|(_, network)| network.ipv6 == Some(prefix));
        let networks: BTreeMap<String, RouterNetwork> = networks
            .map(|(id, network)| {
                (
                    id.clone(),
                    RouterNetwork { internal: network.internal || !has_uplink, ..network.clone() },
                )
            })
            .collect();
        let subnets: Vec<Subnet> =
            networks.values().flat_map(|network| &network.subnets).copied().collect();
        let is_dual_stack = |address| subnets.iter().any(|subnet| subnet.contains(address));
        let mut subset =
            DesiredRouterState { networks, bypass: BypassScope::default(), ..self.clone() };
        for node in subset.nodes.values_mut() {
            node.blocks.retain(|block| is_dual_stack(block.network()));
        }
        for task in subset.tasks.values_mut() {
            task.addresses.retain(|(_, address)| is_dual_stack(*address));
        }
        subset.tasks.retain(|_, task| !task.addresses.is_empty());
        subset.services.retain(|address, _| is_dual_stack(*address));
        Some((prefix, subset))
    }

    /// Returns the subnets of dual-stack networks, each with its IPv6 prefix.
    pub fn ipv6_subnets(&self) -> impl Iterator<Item = (Subnet, Ipv6Prefix)> {
        self.networks.values().flat_map(|network| {
            let prefix = network.ipv6;
            network.subnets.iter().filter_map(move |subnet| Some((*subnet, prefix?)))
        })
    }

    /// Returns this node's own entry.
    pub fn local_node(&self) -> Option<&RouterNode> {
        self.nodes.get(&self.node)
    }

    /// Returns all nodes except this node.
    pub fn peers(&self) -> impl Iterator<Item = &RouterNode> {
        self.nodes.iter().filter(|(id, _)| **id != self.node).map(|(_, node)| node)
    }

    /// Returns the addresses of all other nodes, including the nodes that are not peers. An address may repeat.
    pub fn other_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let own = self.local_node().map(|node| node.underlay_ip);
        let all = self.node_addresses.iter().copied().filter(move |address| Some(*address) != own);
        self.peers().map(|node| node.underlay_ip).chain(all)
    }

    /// Returns the routable address blocks of other nodes, each with its node and tunnel kind. Blocks of encrypted
    /// networks are omitted if either node has no key, because there is no unencrypted fallback.
    pub fn remote_blocks(&self) -> Vec<(&RouterNode, Subnet, TunnelKind)> {
        let networks = self.networks.values().filter(|network| network.encrypted);
        let mut encrypted_subnets: Vec<Subnet> =
            networks.flat_map(|network| &network.subnets).copied().collect();
        encrypted_subnets.sort_by_key(|subnet| subnet.network());
        // Subnets do not overlap, so only the last subnet that starts at or before the block can contain it.
        let is_encrypted = |block: &Subnet| {
            let end =
                encrypted_subnets.partition_point(|subnet| subnet.network() <= block.network());
            encrypted_subnets[..end].last().is_some_and(|subnet| subnet.contains(block.network()))
        };
        let can_encrypt = self.local_node().is_some_and(|local| local.public_key.is_some());
        let mut remote = Vec::new();
        for node in self.peers() {
            for block in &node.blocks {
                let kind = if is_encrypted(block) || self.bypass.is_encrypted(block) == Some(true) {
                    node.public_key.filter(|_| can_encrypt).map(TunnelKind::Encrypted)
                } else {
                    Some(TunnelKind::Unencrypted)
                };
                remote.extend(kind.map(|kind| (node, *block, kind)));
            }
        }
        remote
    }

    /// Returns the subnets that cover all addresses of the cluster, and are never routed externally. The rest of the
    /// cluster's address pool may be in use elsewhere, such as in an office LAN, so the router does not claim it.
    pub fn cluster_subnets(&self) -> Vec<Subnet> {
        let networks = self.networks.values().flat_map(|network| &network.subnets);
        networks.copied().chain(self.bypass.all_blocks()).collect()
    }

    /// Rejects a state that would connect separate networks, since isolation is based on addresses.
    pub fn validate(&self) -> Result<(), RouterStateError> {
        if self.local_node().is_none() {
            return Err(RouterStateError::LocalNodeMissing(self.node.clone()));
        }
        check_disjoint(self.networks.iter().flat_map(|(id, network)| {
            let name = format!("network {} ({id})", network.name);
            network.subnets.iter().map(move |subnet| (*subnet, name.clone()))
        }))?;
        check_disjoint(self.nodes.iter().flat_map(|(id, node)| {
            node.blocks.iter().map(move |block| (*block, format!("node {id}")))
        }))?;
        for (id, task) in &self.tasks {
            if !crate::bridge::is_valid_id(id) {
                return Err(RouterStateError::InvalidTaskId(id.clone()));
            }
            for (network_id, address) in &task.addresses {
                let entry = self.networks.get(network_id);
                let is_in_network =
                    entry.is_some_and(|entry| entry.subnets.iter().any(|s| s.contains(*address)));
                if !is_in_network {
                    let (task, network) = (id.clone(), network_id.clone());
                    return Err(RouterStateError::AddressOutsideNetwork {
                        task,
                        address: *address,
                        network,
                    });
                }
            }
        }
        Ok(())
    }
}

fn check_disjoint(subnets: impl Iterator<Item = (Subnet, String)>) -> Result<(), RouterStateError> {
    let mut all: Vec<_> = subnets.collect();
    all.sort_by_key(|(subnet, _)| subnet.network());
    for pair in all.windows(2) {
        let [(first, first_owner), (second, second_owner)] = pair else { continue };
        if first.contains(second.network()) || second.contains(first.network()) {
            let (first, second, subnet) = (first_owner.clone(), second_owner.clone(), *second);
            return Err(RouterStateError::Overlap { first, second, subnet });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::sample::{self, subnet};
    use super::*;

    #[test]
    fn sample_state_is_valid() {
        assert_eq!(sample::desired_state().validate(), Ok(()));
    }

    #[test]
    fn overlapping_networks_and_blocks_are_rejected() {
        let mut desired = sample::desired_state();
        let other =
            RouterNetwork { subnets: vec![subnet("10.1.0.128/25")], ..RouterNetwork::default() };
        desired.networks.insert("other".to_owned(), other);
        let error = desired.validate().unwrap_err().to_string();
        assert!(error.contains("shop") && error.contains("10.1.0.128/25"), "{error}");

        let mut desired = sample::desired_state();
        let blocks = vec![subnet("10.1.0.0/24")];
        desired.nodes.get_mut("n2").unwrap().blocks = blocks;
        assert!(matches!(desired.validate(), Err(RouterStateError::Overlap { .. })));
    }

    #[test]
    fn task_address_outside_its_network_is_rejected() {
        let mut desired = sample::desired_state();
        desired.tasks.get_mut("a").unwrap().addresses[0].1 = [192, 0, 2, 1].into();
        assert!(matches!(desired.validate(), Err(RouterStateError::AddressOutsideNetwork { .. })));
    }

    #[test]
    fn encrypted_network_has_no_unencrypted_fallback() {
        let mut desired = sample::desired_state();
        let kinds = |desired: &DesiredRouterState| -> Vec<TunnelKind> {
            desired.remote_blocks().into_iter().map(|(_, _, kind)| kind).collect()
        };
        assert_eq!(kinds(&desired), [TunnelKind::Unencrypted]);
        desired.networks.get_mut("1").unwrap().encrypted = true;
        let keys = ["n1", "n2"].map(|node| desired.nodes[node].public_key.unwrap());
        assert_eq!(kinds(&desired), [TunnelKind::Encrypted(keys[1])]);
        for node in ["n1", "n2"] {
            let key = desired.nodes.get_mut(node).unwrap().public_key.take();
            assert_eq!(kinds(&desired), [], "{node}");
            desired.nodes.get_mut(node).unwrap().public_key = key;
        }
    }

    #[test]
    fn ipv6_subset_has_only_dual_stack_internal_networks() {
        let mut desired = sample::desired_state();
        assert_eq!(desired.ipv6_subset(false), None);
        let prefix = "fd01::/96".parse().unwrap();
        desired.networks.get_mut("1").unwrap().ipv6 = Some(prefix);
        let (found_prefix, subset) = desired.ipv6_subset(false).unwrap();
        assert_eq!((found_prefix, subset.validate()), (prefix, Ok(())));
        assert_eq!(subset.tasks.keys().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(subset.tasks["b"].addresses, [("1".to_owned(), [10, 1, 0, 3].into())]);
        assert_eq!(subset.nodes["n1"].blocks, [subnet("10.1.0.0/28")]);
        assert!(subset.networks.len() == 1 && subset.networks["1"].internal);
        assert_eq!(subset.services, desired.services);
    }
}
