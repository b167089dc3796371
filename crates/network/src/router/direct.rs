//! The direct path to hosts on the same LAN: task packets are sent without a tunnel, and so without encapsulation.
//!
//! ```text
//! router ──direct── host NIC ── switch ── peer NIC ──direct── peer router
//! ```
//!
//! [`DirectDevice::ensure`] creates the device `direct`, a veth pair between the router and the host. It also loads the
//! host rules (`host_rules.rs`) that forward packets between this pair and the NIC. Inside the router, each peer has a
//! virtual MAC address derived from its host's IP address, which the rules replace with the real MAC address.
//! [`ProbeRunner`] detects which peers are reachable over this path. A peer that is blocked by a cloud network, a
//! switch or a firewall, or that runs an older worker, never counts as reachable, and its packets use the tunnel.
//!
//! # Usage by the router
//!
//! 1. Each full resync calls [`DirectDevice::ensure`], and passes the result to [`ProbeRunner::set_device`]. That call
//!    also takes a set of initially reachable peers, which stay reachable unless they stop responding. With this set, a
//!    worker could restart without changing routes, but the reconciler passes an empty set, so all peers start as
//!    unreachable.
//! 2. [`ProbeRunner::reachable`] is up to date immediately afterwards. The router reconciles again whenever the set of
//!    reachable peers changes.
//! 3. Without a device, `set_device(None, …)` stops all probing, and no peer is reachable.
//!
//! The device is up before any firewall rules exist. This is safe, because the router forwards only packets that its
//! rules have marked as allowed. Probes arrive with a TTL of 1, and the probe socket receives them before a filter on
//! the `ingress` hook drops them.
//!
//! # When the direct path is disabled
//!
//! Hosting providers monitor public networks for addresses that they did not assign, and suspend servers that use them.
//! So no device is created, and nothing is sent, if the host's address is public. The same applies if no peer is on the
//! same LAN.

pub(super) mod frame;
mod host_rules;
mod nic;
mod prober;
mod probes;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;

pub use nic::NicError;
pub use prober::LanSegment;
pub use probes::ProbeRunner;

use super::desired_state::{DesiredRouterState, TunnelKind};
use super::error::RouterError;
use super::host_table::HostTableState;
use super::{Router, RouterInner};
use crate::Subnet;
use crate::kernel::netlink::{Netlink, NetworkInterface, RoutedVethPair};
use frame::MacAddress;

pub const DIRECT_DEVICE: &str = "direct";

/// The reason why the direct path is unavailable, so that all packets to other nodes use the tunnel.
#[derive(Debug, thiserror::Error)]
pub enum DirectPathError {
    #[error("no other node with the same MTU is on this host's LAN")]
    NoPeers,
    #[error("{device} has an MTU of {mtu}, but {announced} was announced to other nodes")]
    MtuTooSmall { device: String, mtu: u32, announced: u32 },
    #[error("{0}")]
    Nic(#[from] NicError),
    #[error("cannot configure the device `{DIRECT_DEVICE}`")]
    Kernel(#[from] io::Error),
    #[error("cannot connect the device `{DIRECT_DEVICE}` with the network card")]
    HostRules(#[from] RouterError),
}

/// The direct path's current device, and the peers that may be reachable through it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectDevice {
    pub index: u32,
    /// Whether the device was just created. The previous device's routes and netdev chains were deleted along with it.
    pub is_new: bool,
    pub segment: LanSegment,
}

impl DirectDevice {
    /// Creates or repairs the device, with a permanent neighbour entry for each peer. Removes the device on any error.
    pub(super) async fn ensure(
        inner: &RouterInner,
        host_rules: &mut HostTableState,
        desired: &DesiredRouterState,
    ) -> Result<Self, DirectPathError> {
        let result = try_ensure(inner, host_rules, desired).await;
        if result.is_err() {
            Self::remove(inner, host_rules).await?;
        }
        result
    }

    /// Removes the device and its host rules, so that all peers are reached through the tunnel.
    pub(super) async fn remove(
        inner: &RouterInner,
        host_rules: &mut HostTableState,
    ) -> Result<(), DirectPathError> {
        let Some(old) = inner.router.netlink.link(DIRECT_DEVICE).await? else { return Ok(()) };
        host_rules.unload(&host_rules::table(&inner.config.nft_table)).await?;
        Ok(inner.router.netlink.delete_link(old.index).await?)
    }
}

impl Router {
    /// Reconciles only the direct device. The error explains why the direct path is unavailable.
    pub async fn ensure_direct_device(
        &self,
        desired: &DesiredRouterState,
    ) -> Result<DirectDevice, DirectPathError> {
        let mut state = self.0.state.lock().await;
        DirectDevice::ensure(&self.0, &mut state.direct_rules, desired).await
    }
}

async fn try_ensure(
    inner: &RouterInner,
    host_rules: &mut HostTableState,
    desired: &DesiredRouterState,
) -> Result<DirectDevice, DirectPathError> {
    let RouterInner { router, host_netlink: host, config, .. } = inner;
    let Some(node) = desired.local_node() else { return Err(DirectPathError::NoPeers) };
    let IpAddr::V4(host_ip) = node.underlay_ip else { return Err(NicError::Ipv6.into()) };
    let nic_index =
        host.link_with_address(node.underlay_ip).await?.ok_or(NicError::BehindNat(host_ip))?;
    let nics = host.interfaces().await?;
    let nic = nics.iter().find(|candidate| candidate.index == nic_index);
    let nic = nic.ok_or(NicError::BehindNat(host_ip))?;
    let addresses = host.addresses(nic_index).await?;
    let addresses: Vec<Ipv4Addr> = addresses.into_iter().map(|(address, _)| address).collect();
    let mac = nic::check_nic(nic, &addresses)?;
    if nic.mtu < node.mtu {
        let (device, mtu, announced) = (nic.name.clone(), nic.mtu, node.mtu);
        return Err(DirectPathError::MtuTooSmall { device, mtu, announced });
    }
    let routes = nic::OnLinkRoutes::new(host.on_link_routes().await?, nic.index);
    let segment = find_segment(desired, host_ip, mac, node.mtu, |peer| routes.is_on_link(peer));
    if segment.peers.is_empty() || segment.blocks.is_empty() {
        return Err(DirectPathError::NoPeers);
    }
    let table = host_rules::table(&config.nft_table);
    let rules = host_rules::rules(&table, &config.direct_device, nic, &segment);
    // Fail early if the kernel rejected the same rules recently. Otherwise the device would be created and deleted
    // again, which would notify the router of a change and trigger another reconciliation.
    host_rules.check_not_rejected(&rules)?;
    let (index, is_new) = ensure_veth(inner, &segment).await?;
    sync_neighbours(&router.netlink, index, &segment).await?;
    let is_intact = !is_new && host_rules.is_intact(&table, &inner.host_generation).await;
    host_rules.load(rules, &table, is_intact).await?;
    Ok(DirectDevice { index, is_new, segment })
}

/// Returns the device's index, and whether it was just created. The pair is recreated if its host end is missing or the
/// NIC's MAC address changed, because the kernel accepts only frames addressed to the device's own MAC address.
async fn ensure_veth(inner: &RouterInner, segment: &LanSegment) -> io::Result<(u32, bool)> {
    let RouterInner { router, host_netlink: host, config, .. } = inner;
    let find_router_end = |nics: Vec<NetworkInterface>| {
        nics.into_iter().find(|candidate| candidate.name == DIRECT_DEVICE)
    };
    let existing = find_router_end(router.netlink.interfaces().await?);
    let host_end = host.link(&config.direct_device).await?;
    if let (Some(existing), Some(host_end)) = (&existing, &host_end)
        && existing.mac == Some(segment.nic_mac)
    {
        for (netlink, index, mtu) in
            [(&router.netlink, existing.index, existing.mtu), (host, host_end.index, host_end.mtu)]
        {
            if mtu != segment.mtu {
                netlink.set_mtu(index, segment.mtu).await?;
            }
            netlink.set_link_up(index).await?;
        }
        return Ok((existing.index, false));
    }
    // A worker of an earlier release may have left a device of another kind.
    for (netlink, index) in [
        (&router.netlink, existing.map(|existing| existing.index)),
        (host, host_end.map(|host_end| host_end.index)),
    ] {
        if let Some(index) = index {
            netlink.delete_link(index).await?;
        }
    }
    let pair = RoutedVethPair {
        name: &config.direct_device,
        mac: virtual_mac(segment.host_ip),
        alias: "to other machines, for this node's tasks",
        peer_name: DIRECT_DEVICE,
        peer_mac: segment.nic_mac,
        netns: router.netns.as_fd(),
        mtu: segment.mtu,
    };
    host.add_routed_veth(pair).await?;
    let (host_end, router_end) =
        tokio::try_join!(host.link(&config.direct_device), router.netlink.link(DIRECT_DEVICE))?;
    let (Some(host_end), Some(router_end)) = (host_end, router_end) else {
        return Err(io::ErrorKind::NotFound.into());
    };
    host.set_link_up(host_end.index).await?;
    router.netlink.set_link_up(router_end.index).await?;
    host.wait_for_carrier(host_end.index).await?;
    Ok((router_end.index, true))
}

/// Keeps exactly one permanent neighbour entry for each peer, keyed by the address of the peer's host.
async fn sync_neighbours(netlink: &Netlink, index: u32, segment: &LanSegment) -> io::Result<()> {
    let existing = netlink.permanent_neighbours(index).await?;
    for peer in segment.peers.keys() {
        if existing.get(peer).is_none_or(|mac| *mac != virtual_mac(*peer)) {
            netlink.set_permanent_neighbour(index, *peer, virtual_mac(*peer)).await?;
        }
    }
    let stale = existing.into_keys().filter(|peer| !segment.peers.contains_key(peer));
    netlink.remove_neighbours(index, &stale.collect::<BTreeSet<_>>()).await
}

/// Finds the candidate peers: nodes on the same LAN that have the same MTU and share an unencrypted network with this
/// node.
fn find_segment(
    desired: &DesiredRouterState,
    host_ip: Ipv4Addr,
    nic_mac: MacAddress,
    mtu: u32,
    is_on_link: impl Fn(Ipv4Addr) -> bool,
) -> LanSegment {
    let mut peers: BTreeMap<Ipv4Addr, Vec<Subnet>> = BTreeMap::new();
    for (node, block, tunnel_kind) in desired.remote_blocks() {
        if let (TunnelKind::Unencrypted, IpAddr::V4(peer)) = (tunnel_kind, node.underlay_ip)
            && node.mtu == mtu
            && peer != host_ip
        {
            peers.entry(peer).or_default().push(block);
        }
    }
    peers.retain(|peer, _| is_on_link(*peer));
    let unencrypted = desired.networks.values().filter(|network| !network.encrypted);
    let unencrypted_subnets: Vec<Subnet> =
        unencrypted.flat_map(|network| &network.subnets).copied().collect();
    let is_unencrypted = |block: &&Subnet| {
        unencrypted_subnets.iter().any(|subnet| subnet.contains(block.network()))
            || desired.bypass.is_encrypted(block) == Some(false)
    };
    let blocks = desired
        .local_node()
        .map(|node| node.blocks.iter().filter(is_unencrypted).copied().collect());
    LanSegment { host_ip, nic_mac, mtu, blocks: blocks.unwrap_or_default(), peers }
}

/// Returns the virtual MAC address that represents a host inside routers.
pub fn virtual_mac(host: Ipv4Addr) -> MacAddress {
    let [a, b, c, d] = host.octets();
    [0x02, 0x44, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::super::{BypassScope, BypassSubnet, sample};
    use super::*;

    #[test]
    fn only_the_unencrypted_ingress_address_uses_the_direct_path() {
        let mut desired = sample::desired_state();
        let subnets = [("10.1.0.0/24", false), ("10.2.0.0/24", true)].map(|(text, encrypted)| {
            BypassSubnet { subnet: text.parse().unwrap(), encrypted, allows_bypass: true }
        });
        desired.bypass = BypassScope::new(subnets.into(), [("n1", true)].into_iter());
        let blocks: Vec<Subnet> = desired.bypass.blocks_of("n1").collect();
        desired.nodes.get_mut("n1").unwrap().blocks.clone_from(&blocks);
        let segment = find_segment(&desired, Ipv4Addr::new(192, 0, 2, 1), [2; 6], 1500, |_| true);
        assert_eq!(segment.blocks, blocks[..1]);
    }

    #[test]
    fn peers_need_same_lan_mtu_and_unencrypted_blocks() {
        let host_ip = Ipv4Addr::new(192, 0, 2, 1);
        let peer = Ipv4Addr::new(192, 0, 2, 2);
        let segment_for =
            |desired: &DesiredRouterState| find_segment(desired, host_ip, [2; 6], 1500, |_| true);
        let desired = sample::desired_state();
        let unencrypted = segment_for(&desired);
        assert_eq!(unencrypted.peers, [(peer, vec![sample::subnet("10.1.0.16/28")])].into());
        assert_eq!(unencrypted.blocks.len(), 2);
        assert_eq!(find_segment(&desired, host_ip, [2; 6], 1500, |_| false).peers, BTreeMap::new());

        let mut smaller_mtu = desired.clone();
        smaller_mtu.nodes.get_mut("n2").unwrap().mtu = 1400;
        assert_eq!(segment_for(&smaller_mtu).peers, BTreeMap::new());

        let mut encrypted = desired;
        encrypted.networks.get_mut("1").unwrap().encrypted = true;
        let encrypted = segment_for(&encrypted);
        assert_eq!(encrypted.peers, BTreeMap::new());
        assert_eq!(encrypted.blocks, [sample::subnet("10.2.0.0/28")]);
    }
}
