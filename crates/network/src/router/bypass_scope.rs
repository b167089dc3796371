//! Decides which connections of ingress, the HTTP proxy, may bypass the TLS relay, and which source address they have.
//!
//! A *bypass* connection (see `mesh/bypass.rs`) leaves the router of the proxy's node like a task's connection, so it
//! needs a source address to which the other routers can reply. Each node therefore has two *ingress addresses*: one
//! that is routed like the addresses of unencrypted networks, and one that is routed through WireGuard. They are
//! derived from the node's ID, so that managers need not allocate them, and a node needs no address block in the task's
//! network. Tasks never see these addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::Subnet;
use crate::bridge::stable_hash;

/// All ingress addresses. The range is part of 240.0.0.0/4, which is reserved and not routed on the Internet.
pub(super) const INGRESS_RANGE: Subnet = Subnet::new(Ipv4Addr::new(254, 0, 0, 0), 8);
pub(super) const UNENCRYPTED_RANGE: Subnet = Subnet::new(Ipv4Addr::new(254, 0, 0, 0), 9);
pub(super) const ENCRYPTED_RANGE: Subnet = Subnet::new(Ipv4Addr::new(254, 128, 0, 0), 9);

/// The networks and nodes that take part in bypass connections. The default value allows none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BypassScope {
    subnets: Vec<BypassSubnet>,
    /// The ingress addresses that the routers of all nodes route.
    addresses: BTreeSet<Ipv4Addr>,
}

/// A subnet of one of the cluster's networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BypassSubnet {
    pub subnet: Subnet,
    pub encrypted: bool,
    /// Whether ingress may reach the subnet's tasks without the relay.
    pub allows_bypass: bool,
}

impl BypassScope {
    /// Computes the scope from the subnets of all networks, and from each node's ID together with whether the node may
    /// use encrypted networks for bypass connections.
    ///
    /// The scope is empty if a network uses the range of the ingress addresses. Two nodes whose IDs yield the same
    /// addresses are both left out, and use the relay.
    pub fn new<'a>(
        mut subnets: Vec<BypassSubnet>,
        nodes: impl Iterator<Item = (&'a str, bool)>,
    ) -> Self {
        let is_range_taken =
            subnets.iter().any(|entry| INGRESS_RANGE.contains(entry.subnet.network()));
        subnets.retain(|entry| entry.allows_bypass);
        if is_range_taken || subnets.is_empty() {
            return Self::default();
        }
        let mut by_address: BTreeMap<Ipv4Addr, Option<(&str, bool)>> = BTreeMap::new();
        for node @ (id, _) in nodes {
            let entry = by_address.entry(ingress_address(id, false));
            entry.and_modify(|first| *first = None).or_insert(Some(node));
        }
        let kinds: BTreeSet<bool> = subnets.iter().map(|entry| entry.encrypted).collect();
        let mut scope = Self { subnets, addresses: BTreeSet::new() };
        for encrypted in kinds {
            let nodes = by_address.values().flatten();
            let eligible = nodes.filter(|(_, may_encrypt)| *may_encrypt || !encrypted);
            scope.addresses.extend(eligible.map(|(id, _)| ingress_address(id, encrypted)));
        }
        scope
    }

    /// Returns the source address for a connection from the ingress of one node to a task on another node, or `None` if
    /// the connection must be relayed.
    pub fn source_address(
        &self,
        ingress_node: &str,
        task_node: &str,
        task: Ipv4Addr,
    ) -> Option<Ipv4Addr> {
        let entry = self.subnets.iter().find(|entry| entry.subnet.contains(task))?;
        self.address_of(task_node, entry.encrypted)?;
        self.address_of(ingress_node, entry.encrypted)
    }

    /// Returns a node's ingress addresses, which the router treats as further address blocks of that node.
    pub fn blocks_of(&self, node_id: &str) -> impl Iterator<Item = Subnet> {
        let addresses = [false, true].map(|encrypted| self.address_of(node_id, encrypted));
        addresses.into_iter().flatten().map(|address| Subnet::new(address, 32))
    }

    /// Returns the ingress addresses of all nodes. The other addresses of their range remain usable outside the cluster.
    pub(super) fn all_blocks(&self) -> impl Iterator<Item = Subnet> {
        self.addresses.iter().map(|address| Subnet::new(*address, 32))
    }

    /// Returns whether `block` is routed through WireGuard, or `None` if it is not an ingress address.
    pub(super) fn is_encrypted(&self, block: &Subnet) -> Option<bool> {
        let address = self.addresses.get(&block.network())?;
        Some(ENCRYPTED_RANGE.contains(*address))
    }

    fn address_of(&self, node_id: &str, encrypted: bool) -> Option<Ipv4Addr> {
        self.addresses.get(&ingress_address(node_id, encrypted)).copied()
    }
}

/// Workers of all releases must compute the same address for a node.
fn ingress_address(node_id: &str, encrypted: bool) -> Ipv4Addr {
    let range = if encrypted { ENCRYPTED_RANGE } else { UNENCRYPTED_RANGE };
    range.address_at(stable_hash(node_id) as u32 % range.address_count())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENCRYPTED_TASK: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 5);
    const UNENCRYPTED_TASK: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 5);

    fn subnets() -> Vec<BypassSubnet> {
        let all = [
            ("10.1.0.0/16", true, true),
            ("10.2.0.0/16", false, true),
            ("10.3.0.0/16", false, false),
        ];
        let entry = |(text, encrypted, allows_bypass): (&str, bool, bool)| BypassSubnet {
            subnet: text.parse().unwrap(),
            encrypted,
            allows_bypass,
        };
        all.map(entry).into()
    }

    #[test]
    fn source_address_has_the_encryption_of_the_tasks_network() {
        let scope = BypassScope::new(subnets(), [("a", true), ("b", true)].into_iter());
        let source = |task| scope.source_address("a", "b", task);
        // The FNV-1a hash of "a" is 0xaf63dc4c8601ec8c.
        assert_eq!(source(UNENCRYPTED_TASK), Some(Ipv4Addr::new(254, 1, 0xec, 0x8c)));
        assert_eq!(source(ENCRYPTED_TASK), Some(Ipv4Addr::new(254, 129, 0xec, 0x8c)));
        assert_eq!(source(Ipv4Addr::new(10, 3, 0, 5)), None);
        assert_eq!(source(Ipv4Addr::new(192, 0, 2, 1)), None);
    }

    #[test]
    fn both_nodes_must_be_in_the_scope() {
        let scope = BypassScope::new(subnets(), [("a", true), ("b", false)].into_iter());
        for (from, to) in [("a", "b"), ("b", "a")] {
            assert!(scope.source_address(from, to, UNENCRYPTED_TASK).is_some());
            assert_eq!(scope.source_address(from, to, ENCRYPTED_TASK), None);
        }
        assert_eq!(scope.source_address("a", "c", UNENCRYPTED_TASK), None);
        assert_eq!(scope.source_address("c", "a", UNENCRYPTED_TASK), None);
    }

    #[test]
    fn nodes_with_the_same_address_get_none() {
        let mut seen = BTreeMap::new();
        let mut ids = (0_u32..).map(|number| format!("node-{number}"));
        let collision =
            ids.find_map(|id| Some((seen.insert(ingress_address(&id, false), id.clone())?, id)));
        let (first, second) = collision.unwrap();
        let ids = [first.as_str(), second.as_str(), "a"];
        let scope = BypassScope::new(subnets(), ids.into_iter().map(|id| (id, true)));
        assert_eq!(ids.map(|id| scope.blocks_of(id).count()), [0, 0, 2]);
    }

    #[test]
    fn network_in_the_ingress_range_disables_the_bypass() {
        let mut subnets = subnets();
        subnets[2].subnet = "254.7.0.0/16".parse().unwrap();
        assert_eq!(BypassScope::new(subnets, [("a", true)].into_iter()), BypassScope::default());
    }
}
