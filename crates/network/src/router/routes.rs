//! Computes the routing tables of the router and of each task.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use super::desired_state::{DesiredRouterState, RouterTask, TunnelKind};
use super::{GATEWAY, TUNNEL_NEIGHBOUR, TUNNEL_OVERHEAD, WIREGUARD_OVERHEAD};
use crate::kernel::netlink::{Ipv4Cidr, NextHop};

/// The interface indexes of the router's devices, and the local tunnel endpoint.
#[derive(Debug, Clone, Default)]
pub struct RouterDevices {
    pub tunnel: u32,
    /// The host's advertised address, if a local interface has it. Peers accept tunnel packets only from this address.
    pub tunnel_source: Option<IpAddr>,
    /// The WireGuard device. While it is unavailable, the address blocks of encrypted networks are unreachable.
    pub wireguard_index: Option<u32>,
    pub uplink: u32,
    /// The device of the direct path, and the hosts that it reaches without a tunnel.
    pub direct: Option<(u32, BTreeSet<Ipv4Addr>)>,
    /// The router's end of each task's veth pair, by task ID.
    pub veths: BTreeMap<String, u32>,
}

impl RouterDevices {
    fn direct_next_hop(&self, host: IpAddr) -> Option<(u32, Ipv4Addr)> {
        let (Some((device, reachable)), IpAddr::V4(host)) = (&self.direct, host) else {
            return None;
        };
        reachable.contains(&host).then_some((*device, host))
    }
}

/// Returns the router's routes: to local tasks, to the address blocks of other nodes, and a default route via
/// `host_ip`, if given. Unassigned cluster addresses get an unreachable route, so that connections to them fail
/// immediately.
pub fn router_routes(
    desired: &DesiredRouterState,
    devices: &RouterDevices,
    host_ip: Option<Ipv4Addr>,
) -> BTreeMap<Ipv4Cidr, NextHop> {
    let mut routes = BTreeMap::new();
    let via =
        |device| NextHop { device: Some(device), source: Some(GATEWAY), ..NextHop::default() };
    if host_ip.is_some() {
        let default_route = NextHop { gateway: host_ip, source: None, ..via(devices.uplink) };
        routes.insert((Ipv4Addr::UNSPECIFIED, 0), default_route);
    }
    for subnet in desired.cluster_subnets() {
        routes.insert((subnet.network(), subnet.prefix_len()), NextHop::default());
    }
    let local_mtu = desired.local_node().map_or(u32::MAX, |local| local.mtu);
    for (node, block, tunnel_kind) in desired.remote_blocks() {
        let mtu = |overhead: [u32; 2]| {
            let overhead = overhead[usize::from(node.underlay_ip.is_ipv6())];
            Some(local_mtu.min(node.mtu).saturating_sub(overhead))
        };
        let next_hop = match (tunnel_kind, devices.wireguard_index) {
            (TunnelKind::Unencrypted, _) => match devices.direct_next_hop(node.underlay_ip) {
                // The tunnel's MTU applies here too, so that connections can fall back to the tunnel at any time.
                Some((device, host)) => {
                    NextHop { gateway: Some(host), mtu: mtu(TUNNEL_OVERHEAD), ..via(device) }
                }
                None => NextHop {
                    gateway: Some(TUNNEL_NEIGHBOUR),
                    tunnel_peer: Some(node.underlay_ip),
                    tunnel_source: devices
                        .tunnel_source
                        .filter(|local| local.is_ipv4() == node.underlay_ip.is_ipv4()),
                    mtu: mtu(TUNNEL_OVERHEAD),
                    ..via(devices.tunnel)
                },
            },
            (TunnelKind::Encrypted(_), Some(device)) => {
                NextHop { mtu: mtu(WIREGUARD_OVERHEAD), ..via(device) }
            }
            (TunnelKind::Encrypted(_), None) => NextHop::default(),
        };
        routes.insert((block.network(), block.prefix_len()), next_hop);
    }
    for (id, task) in &desired.tasks {
        let Some(veth) = devices.veths.get(id) else { continue };
        for (_, address) in &task.addresses {
            routes.insert((*address, 32), via(*veth));
        }
    }
    routes
}

/// Returns a task's routes. The route to each network uses the task's address in that network as its source. The
/// default route prefers a source address in a network with external access.
pub fn task_routes(
    desired: &DesiredRouterState,
    task: &RouterTask,
    device: u32,
) -> BTreeMap<Ipv4Cidr, NextHop> {
    let via_gateway = |source: Ipv4Addr| NextHop {
        device: Some(device),
        gateway: Some(GATEWAY),
        source: Some(source),
        ..NextHop::default()
    };
    let mut routes = BTreeMap::new();
    let has_egress = |id: &str| desired.networks.get(id).is_some_and(|network| !network.internal);
    let default_source =
        task.addresses.iter().find(|(id, _)| has_egress(id)).or(task.addresses.first());
    if let Some((_, address)) = default_source {
        routes.insert((Ipv4Addr::UNSPECIFIED, 0), via_gateway(*address));
    }
    for (id, address) in &task.addresses {
        for subnet in desired.networks.get(id).iter().flat_map(|network| &network.subnets) {
            routes.insert((subnet.network(), subnet.prefix_len()), via_gateway(*address));
        }
    }
    routes
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn router_has_routes_for_each_task_and_block() {
        let desired = sample::desired_state();
        let veths = [("a", 7), ("b", 8)].map(|(id, index)| (id.to_owned(), index)).into();
        let tunnel_source = Some([192, 0, 2, 1].into());
        let devices = RouterDevices {
            tunnel: 2,
            tunnel_source,
            uplink: 3,
            veths,
            ..RouterDevices::default()
        };
        let routes = router_routes(&desired, &devices, Some([169, 254, 2, 1].into()));
        let route_to = |ip: [u8; 4], prefix_len| &routes[&(ip.into(), prefix_len)];
        assert_eq!(route_to([10, 1, 0, 2], 32).device, Some(7));
        assert_eq!(route_to([10, 2, 0, 3], 32).device, Some(8));
        let block = route_to([10, 1, 0, 16], 28);
        assert_eq!((block.mtu, block.tunnel_peer), (Some(1450), Some([192, 0, 2, 2].into())));
        assert_eq!(block.tunnel_source, tunnel_source, "peers accept only this source address");
        assert_eq!(route_to([10, 1, 0, 0], 24).device, None);
        assert_eq!(route_to([0, 0, 0, 0], 0).device, Some(3));
        // This task has no veth pair yet.
        assert!(!routes.contains_key(&([10, 2, 0, 4].into(), 32)));
    }

    #[test]
    fn route_mtu_follows_the_smaller_node_mtu() {
        let mut desired = sample::desired_state();
        let peer = desired.nodes.get_mut("n2").unwrap();
        peer.mtu = 1280;
        peer.underlay_ip = "2001:db8::2".parse().unwrap();
        let devices = RouterDevices {
            tunnel_source: Some([192, 0, 2, 1].into()),
            ..RouterDevices::default()
        };
        let routes = router_routes(&desired, &devices, Some([169, 254, 2, 1].into()));
        let route = &routes[&([10, 1, 0, 16].into(), 28)];
        assert_eq!(
            (route.mtu, route.tunnel_source),
            (Some(1210), None),
            "address families must match"
        );
    }

    #[test]
    fn directly_reachable_peer_is_routed_without_tunnel() {
        let desired = sample::desired_state();
        let host = Ipv4Addr::new(192, 0, 2, 2);
        let direct = Some((9, [host].into()));
        let devices = RouterDevices { direct, ..RouterDevices::default() };
        let routes = router_routes(&desired, &devices, None);
        let route = &routes[&([10, 1, 0, 16].into(), 28)];
        assert_eq!((route.device, route.gateway, route.tunnel_peer), (Some(9), Some(host), None));
        assert_eq!(route.mtu, Some(1450));
    }

    #[test]
    fn encrypted_blocks_use_wireguard_or_are_unreachable() {
        let mut desired = sample::desired_state();
        desired.networks.get_mut("1").unwrap().encrypted = true;
        let block = ([10, 1, 0, 16].into(), 28);
        let mut devices =
            RouterDevices { tunnel: 2, wireguard_index: Some(4), ..RouterDevices::default() };
        let routes = router_routes(&desired, &devices, Some([169, 254, 2, 1].into()));
        let route = &routes[&block];
        assert_eq!(
            (route.device, route.gateway, route.tunnel_peer, route.mtu),
            (Some(4), None, None, Some(1440))
        );
        devices.wireguard_index = None;
        assert_eq!(
            router_routes(&desired, &devices, Some([169, 254, 2, 1].into()))[&block],
            NextHop::default()
        );
    }

    #[test]
    fn default_route_uses_a_network_with_external_access() {
        let desired = sample::desired_state();
        let routes = task_routes(&desired, &desired.tasks["b"], 2);
        let source =
            |ip: [u8; 4], prefix_len| routes[&(ip.into(), prefix_len)].source.unwrap().octets();
        assert_eq!(source([0, 0, 0, 0], 0), [10, 1, 0, 3]);
        assert_eq!(source([10, 2, 0, 0], 24), [10, 2, 0, 3]);
        let routes = task_routes(&desired, &desired.tasks["c"], 2);
        assert_eq!(routes.len(), 2);
    }
}
