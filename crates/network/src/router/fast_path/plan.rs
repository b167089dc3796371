//! Computes which traffic may use the fast path, which bypasses the router's IP stack (the slow path). This module does
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use crate::Subnet;
use crate::router::desired_state::{DesiredRouterState, TunnelKind};
use crate::router::{TUNNEL_OVERHEAD, veth_name};

/// Prefix length of the address blocks that nodes hold. Larger blocks are split, and smaller blocks use the slow path.
const BLOCK_PREFIX_LEN: u8 = 28;
/// Netmask that yields the first address of an address's block.
pub const BLOCK_MASK: u32 = u32::MAX << (32 - BLOCK_PREFIX_LEN);
/// Blocks with a shorter prefix use the slow path, because splitting them would create too many entries.
const MIN_PREFIX_LEN: u8 = 20;

/// Maps a network ID to its remote blocks, and each block's first address to the host that holds it.
type RemoteBlocks = BTreeMap<String, BTreeMap<Ipv4Addr, IpAddr>>;

/// The complete contents of the fast path's tables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FastPathPlan {
    /// The largest packet that fits into the tunnels to all peers.
    pub max_packet_len: u32,
    pub remote_blocks: RemoteBlocks,
    /// The subset of `remote_blocks` that is reachable without a tunnel.
    pub direct_blocks: RemoteBlocks,
    /// Maps the veth name of each local task to its addresses, and each address to its network ID.
    pub local_veths: BTreeMap<String, BTreeMap<Ipv4Addr, String>>,
}

impl FastPathPlan {
    /// Plans the unencrypted networks that have both local tasks and remote blocks. A tunnel has a single address
    /// family, so peers of the other family use the slow path. `reachable` lists the hosts that currently need no
    /// tunnel.
    pub fn new(desired: &DesiredRouterState, reachable: &BTreeSet<Ipv4Addr>) -> Self {
        let Some(own) = desired.local_node() else { return Self::default() };
        let network_of = networks_by_address(desired);
        let mut plan = Self { max_packet_len: u32::MAX, ..Self::default() };
        for (node, block, tunnel_kind) in desired.remote_blocks() {
            let same_family = node.underlay_ip.is_ipv4() == own.underlay_ip.is_ipv4();
            let Some(network) = network_of(block.network()) else { continue };
            if tunnel_kind != TunnelKind::Unencrypted || !same_family {
                continue;
            }
            let overhead = TUNNEL_OVERHEAD[usize::from(node.underlay_ip.is_ipv6())];
            plan.max_packet_len =
                plan.max_packet_len.min(own.mtu.min(node.mtu).saturating_sub(overhead));
            let blocks = split_block(block).map(|base| (base, node.underlay_ip));
            plan.remote_blocks.entry(network.clone()).or_default().extend(blocks);
        }
        plan.remote_blocks.retain(|_, blocks| !blocks.is_empty());
        for (id, task) in &desired.tasks {
            let is_planned = |(network, _): &&(String, _)| plan.remote_blocks.contains_key(network);
            let planned = task.addresses.iter().filter(is_planned);
            let addresses: BTreeMap<Ipv4Addr, String> =
                planned.map(|(network, address)| (*address, network.clone())).collect();
            if !addresses.is_empty() {
                plan.local_veths.insert(veth_name(id), addresses);
            }
        }
        let is_used = |network: &String| {
            plan.local_veths
                .values()
                .any(|addresses| addresses.values().any(|candidate| candidate == network))
        };
        plan.remote_blocks.retain(|network, _| is_used(network));
        let is_direct = |host: &IpAddr| match host {
            IpAddr::V4(host) => reachable.contains(host),
            IpAddr::V6(_) => false,
        };
        for (network, blocks) in &plan.remote_blocks {
            let direct_blocks = blocks.iter().filter(|(_, host)| is_direct(host));
            plan.direct_blocks
                .insert(network.clone(), direct_blocks.map(|(block, ip)| (*block, *ip)).collect());
        }
        plan
    }

    /// Returns whether no local task uses the fast path.
    pub fn is_empty(&self) -> bool {
        self.local_veths.is_empty()
    }

    /// Returns whether a result of [`FastPathPlan::difference`] has no entries at all.
    pub fn is_empty_diff(&self) -> bool {
        let Self {
            max_packet_len: _,
            local_veths: local,
            remote_blocks: remote,
            direct_blocks: direct,
        } = self;
        local.is_empty() && remote.is_empty() && direct.is_empty()
    }

    /// Returns the entries that are not in `other`. A network is omitted if `other` has it with all its blocks.
    pub fn difference(&self, other: &FastPathPlan) -> FastPathPlan {
        let mut remaining = self.clone();
        remaining
            .local_veths
            .retain(|veth, addresses| other.local_veths.get(veth) != Some(addresses));
        for (blocks, others) in [
            (&mut remaining.remote_blocks, &other.remote_blocks),
            (&mut remaining.direct_blocks, &other.direct_blocks),
        ] {
            blocks.retain(|network, blocks| {
                let Some(others) = others.get(network) else { return true };
                blocks.retain(|block, host| others.get(block) != Some(host));
                !blocks.is_empty()
            });
        }
        remaining
    }

    /// Returns the plan that remains after deleting `removed` during the transition to `next`.
    pub fn after_removal(&self, removed: &FastPathPlan, next: &FastPathPlan) -> FastPathPlan {
        let mut remaining = self.clone();
        remaining.local_veths.retain(|veth, _| !removed.local_veths.contains_key(veth));
        for (blocks, removed) in [
            (&mut remaining.remote_blocks, &removed.remote_blocks),
            (&mut remaining.direct_blocks, &removed.direct_blocks),
        ] {
            blocks.retain(|network, _| next.remote_blocks.contains_key(network));
            for (network, blocks) in blocks {
                let removed = removed.get(network);
                blocks
                    .retain(|block, _| !removed.is_some_and(|removed| removed.contains_key(block)));
            }
        }
        remaining
    }

    /// Returns whether the fast path carries traffic between the two addresses.
    pub fn carries_traffic(&self, one: Ipv4Addr, other: Ipv4Addr) -> bool {
        let is_local =
            |address| self.local_veths.values().any(|addresses| addresses.contains_key(&address));
        let is_remote = |address: Ipv4Addr| {
            let block = Ipv4Addr::from_bits(address.to_bits() & BLOCK_MASK);
            self.remote_blocks.values().any(|blocks| blocks.contains_key(&block))
        };
        is_local(one) && is_remote(other) || is_local(other) && is_remote(one)
    }

    /// Returns the addresses of all local tasks, each with its network ID.
    pub fn local_addresses(&self) -> impl Iterator<Item = (&Ipv4Addr, &String)> {
        self.local_veths.values().flatten()
    }
}

/// Returns a function that finds the unencrypted network containing an address.
fn networks_by_address<'a>(
    desired: &'a DesiredRouterState,
) -> impl Fn(Ipv4Addr) -> Option<&'a String> {
    let mut subnets: Vec<(Subnet, &String)> = Vec::new();
    for (id, network) in desired.networks.iter().filter(|(_, network)| !network.encrypted) {
        subnets.extend(network.subnets.iter().map(|subnet| (*subnet, id)));
    }
    subnets.sort_by_key(|(subnet, _)| subnet.network());
    move |address| {
        // Subnets do not overlap, so only the last subnet that starts at or before the address can contain it.
        let before = subnets.partition_point(|(subnet, _)| subnet.network() <= address);
        let (subnet, id) = subnets[..before].last()?;
        subnet.contains(address).then_some(*id)
    }
}

fn split_block(block: Subnet) -> impl Iterator<Item = Ipv4Addr> {
    let is_supported = (MIN_PREFIX_LEN..=BLOCK_PREFIX_LEN).contains(&block.prefix_len());
    let count = if is_supported { 1 << (BLOCK_PREFIX_LEN - block.prefix_len()) } else { 0 };
    let first = u32::from(block.network());
    (0..count).map(move |index: u32| Ipv4Addr::from(first + (index << (32 - BLOCK_PREFIX_LEN))))
}

#[cfg(test)]
mod tests {
    use super::super::super::sample;
    use super::*;

    fn plan(desired: &DesiredRouterState) -> FastPathPlan {
        FastPathPlan::new(desired, &BTreeSet::new())
    }

    #[test]
    fn plan_covers_only_unencrypted_multi_node_networks() {
        let mut desired = sample::desired_state();
        let actual = plan(&desired);
        let host = desired.nodes["n2"].underlay_ip;
        assert_eq!(
            actual.remote_blocks,
            [("1".to_owned(), [([10, 1, 0, 16].into(), host)].into())].into()
        );
        let addresses: Vec<Ipv4Addr> =
            actual.local_addresses().map(|(address, _)| *address).collect();
        assert_eq!(addresses.len(), 2, "{addresses:?}");
        assert_eq!(actual.max_packet_len, 1450);
        desired.networks.get_mut("1").unwrap().encrypted = true;
        assert!(plan(&desired).is_empty());
    }

    #[test]
    fn peers_of_another_family_use_the_slow_path() {
        let mut desired = sample::desired_state();
        desired.nodes.get_mut("n2").unwrap().underlay_ip = "2001:db8::2".parse().unwrap();
        assert!(plan(&desired).is_empty());
    }

    #[test]
    fn moved_block_is_removed_and_added_again() {
        let mut desired = sample::desired_state();
        let before = plan(&desired);
        let empty = FastPathPlan { max_packet_len: 1450, ..FastPathPlan::default() };
        assert_eq!(before.difference(&before), empty);
        desired.nodes.get_mut("n2").unwrap().underlay_ip = "192.0.2.9".parse().unwrap();
        let next = plan(&desired);
        let removed = before.difference(&next);
        assert_eq!((removed.remote_blocks.len(), removed.local_veths.len()), (1, 0));
        let remaining = before.after_removal(&removed, &next);
        assert_eq!(
            (remaining.remote_blocks["1"].len(), remaining.local_veths.len()),
            (0, 2),
            "the network stays"
        );
        assert_eq!(next.difference(&remaining).remote_blocks, next.remote_blocks);
    }

    #[test]
    fn directly_reachable_peer_keeps_its_tunnel_entry() {
        let desired = sample::desired_state();
        let tunnel_only = plan(&desired);
        let with_direct = FastPathPlan::new(&desired, &[[192, 0, 2, 2].into()].into());
        assert_eq!(
            (tunnel_only.direct_blocks["1"].len(), with_direct.direct_blocks["1"].len()),
            (0, 1)
        );
        let removed = with_direct.difference(&tunnel_only);
        assert_eq!((removed.remote_blocks.len(), removed.direct_blocks.len()), (0, 1));
        assert_eq!(with_direct.after_removal(&removed, &tunnel_only), tunnel_only);
    }

    #[test]
    fn large_blocks_are_split() {
        let blocks: Vec<Ipv4Addr> = split_block("10.0.0.0/26".parse().unwrap()).collect();
        assert_eq!(blocks, [0, 16, 32, 48].map(|last| Ipv4Addr::new(10, 0, 0, last)));
        assert_eq!(split_block("10.0.0.0/29".parse().unwrap()).count(), 0);
        assert_eq!(split_block("10.0.0.0/8".parse().unwrap()).count(), 0);
    }
}
