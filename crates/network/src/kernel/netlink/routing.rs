//! rtnetlink requests for the router's namespace: routing tables, policy routing rules, tunnels, permanent neighbours,
//! and veth pairs between namespaces.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use futures::TryStreamExt;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{
    AfSpecInet, AfSpecUnspec, InetDevConfRequest, InfoData, InfoVeth, LinkAttribute, LinkFlags,
};
use rtnetlink::packet_route::neighbour::{NeighbourAttribute, NeighbourFlags};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteIp6Tunnel, RouteIpTunnel, RouteLwTunnelEncap, RouteMessage,
    RouteMetric, RouteScope, RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::{
    LinkUnspec, LinkVeth, LinkVxlan, LinkWireguard, NeighbourMessageBuilder, RouteMessageBuilder,
    RuleMessageBuilder,
};

use super::{Netlink, collect_dump, ignore_errno, into_io};
use crate::kernel::family::IpFamily;

/// An address and the length of its prefix.
pub type Ipv4Cidr = (Ipv4Addr, u8);

/// The next hop of a route. Without a device, the route is of type `unreachable`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NextHop {
    pub device: Option<u32>,
    pub gateway: Option<Ipv4Addr>,
    /// The preferred source address for packets that originate in this namespace.
    pub source: Option<Ipv4Addr>,
    /// The address of the host at the remote end of the tunnel.
    pub tunnel_peer: Option<IpAddr>,
    /// The local address of the tunnel, or `None` to let the kernel choose.
    pub tunnel_source: Option<IpAddr>,
    pub mtu: Option<u32>,
}

/// A policy routing rule, which selects a routing table. Rules are evaluated in order of priority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutingRule {
    pub priority: u32,
    /// If set, the rule matches only packets with this firewall mark.
    pub mark: Option<u32>,
    /// Whether the rule matches only packets that originate in this namespace.
    pub is_local_origin_only: bool,
    pub table: u8,
}

/// Parameters of a veth pair between two namespaces. Both ends are created down.
#[derive(Debug)]
pub struct RoutedVethPair<'a> {
    pub name: &'a str,
    pub mac: [u8; 6],
    /// The interface alias, a label from which operators can see who owns the device.
    pub alias: &'a str,
    pub peer_name: &'a str,
    pub peer_mac: [u8; 6],
    pub netns: BorrowedFd<'a>,
    pub mtu: u32,
}

/// Parameters of a VXLAN device that is used only for sending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendOnlyVxlan {
    /// The device's own UDP port, which receives no traffic.
    pub port: u16,
    /// The UDP port on which the other hosts receive tunnel traffic.
    pub remote_port: u16,
    /// The local address of the tunnel, or `None` to let the kernel choose.
    pub tunnel_source: Option<IpAddr>,
    pub is_ipv6: bool,
    pub mtu: u32,
}

/// The VXLAN network identifier (VNI). Its value is arbitrary, because hosts distinguish tunnels by address.
const TUNNEL_VNI: u64 = 1;
const SEND_ONLY_VNI: u32 = 1;
const TUNNEL_TTL: u8 = 64;
/// Maximum number of carrier checks, one per millisecond. A busy host may need several.
const MAX_CARRIER_POLLS: u32 = 2000;

impl Netlink {
    pub async fn add_routed_veth(&self, veth: RoutedVethPair<'_>) -> io::Result<()> {
        let peer = LinkUnspec::new_with_name(veth.peer_name)
            .setns_by_fd(veth.netns.as_raw_fd())
            .address(veth.peer_mac.to_vec())
            .mtu(veth.mtu)
            .build();
        let message = LinkVeth::new(veth.name, veth.peer_name)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))
            .address(veth.mac.to_vec())
            .alias(veth.alias)
            .mtu(veth.mtu)
            .build();
        self.handle.link().add(message).execute().await.map_err(into_io)
    }

    /// Waits until the device `index`, one end of a veth pair, is running. The end that was brought up first starts
    /// running slightly later than its peer, and drops packets until then.
    pub async fn wait_for_carrier(&self, index: u32) -> io::Result<()> {
        for _ in 0..MAX_CARRIER_POLLS {
            let mut messages = self.handle.link().dump().match_ifindex(index).execute();
            let link = messages.try_next().await.map_err(into_io)?;
            if link.is_some_and(|link| link.header.flags.contains(LinkFlags::Running)) {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Creates a VXLAN device that takes each packet's remote host from its tunnel metadata. The device is created in
    /// `netns`, while its UDP socket stays in the namespace of this netlink socket.
    pub async fn add_tunnel(
        &self,
        name: &str,
        port: u16,
        mtu: u32,
        netns: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let message = LinkVxlan::new(name, 0)
            .collect_metadata(true)
            .port(port)
            .learning(false)
            // Accept zero UDP checksums over IPv6 too, because the inner packets have their own.
            .udp_zero_csum6_rx(true)
            .mtu(mtu)
            .setns_by_fd(netns.as_raw_fd())
            .build();
        self.handle.link().add(message).execute().await.map_err(into_io)
    }

    /// Creates a VXLAN device that selects the remote host by destination MAC address; see [`Netlink::set_fdb_entry`].
    /// The device is created in `netns`, while its UDP socket stays in the namespace of this netlink socket.
    pub async fn add_send_only_vxlan(
        &self,
        name: &str,
        params: SendOnlyVxlan,
        netns: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let message = LinkVxlan::new(name, SEND_ONLY_VNI)
            .port(params.port)
            .ttl(TUNNEL_TTL)
            .learning(false)
            // Omit UDP checksums, like the device of `add_tunnel`.
            .udp_csum(false)
            .udp_zero_csum6_tx(true)
            .mtu(params.mtu);
        let message = match params.tunnel_source {
            Some(IpAddr::V4(source_ip)) => message.local(source_ip),
            Some(IpAddr::V6(source_ip)) => message.local6(source_ip),
            None if params.is_ipv6 => message.local6(Ipv6Addr::UNSPECIFIED),
            None => message,
        };
        let message = message.setns_by_fd(netns.as_raw_fd()).build();
        self.handle.link().add(message).execute().await.map_err(into_io)
    }

    /// Sets the forwarding database entry that makes the VXLAN device `index` send frames for `mac` to `remote`.
    pub async fn set_fdb_entry(
        &self,
        index: u32,
        mac: [u8; 6],
        remote: IpAddr,
        port: u16,
    ) -> io::Result<()> {
        let entry = NeighbourMessageBuilder::new()
            .family(AddressFamily::Bridge)
            .ifindex(index)
            .link_layer_address(&mac)
            .destination(remote)
            .append_attribute(NeighbourAttribute::Port(port))
            .append_attribute(NeighbourAttribute::Vni(SEND_ONLY_VNI))
            .flags(NeighbourFlags::Own);
        self.handle.neighbour().replace(entry.build()).execute().await.map_err(into_io)
    }

    /// Creates a kernel WireGuard device in `netns`. Its UDP socket stays in the namespace of this netlink socket.
    pub async fn add_wireguard(&self, name: &str, netns: BorrowedFd<'_>) -> io::Result<()> {
        let message = LinkWireguard::new(name).setns_by_fd(netns.as_raw_fd()).build();
        self.handle.link().add(message).execute().await.map_err(into_io)
    }

    /// Moves a device to another namespace and renames it. The move sets the device down.
    pub async fn move_to_netns(
        &self,
        index: u32,
        netns: BorrowedFd<'_>,
        name: &str,
    ) -> io::Result<()> {
        let device = LinkUnspec::new_with_ifindex(index).setns_by_fd(netns.as_raw_fd()).name(name);
        self.handle.link().set(device.build()).execute().await.map_err(into_io)
    }

    pub async fn set_link_down(&self, index: u32) -> io::Result<()> {
        let message = LinkUnspec::new_with_ifindex(index).down().build();
        self.handle.link().set(message).execute().await.map_err(into_io)
    }

    /// Allows packets from and to 127.0.0.0/8 on this device. Other devices, such as a VPN's device in a container, are
    /// unaffected.
    pub async fn enable_route_localnet(&self, index: u32) -> io::Result<()> {
        let settings = vec![InetDevConfRequest::RouteLocalnet(1)];
        let settings = AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(settings)]);
        let message = LinkUnspec::new_with_ifindex(index)
            .append_attribute(LinkAttribute::AfSpecUnspec(vec![settings]))
            .build();
        self.handle.link().set(message).execute().await.map_err(into_io)
    }

    /// Sets a permanent neighbour entry, so that the address needs no ARP or neighbour discovery.
    pub async fn set_permanent_neighbour(
        &self,
        index: u32,
        ip: Ipv4Addr,
        mac: [u8; 6],
    ) -> io::Result<()> {
        let entry = NeighbourMessageBuilder::new()
            .ifindex(index)
            .destination(self.family.to_kernel_ip(ip))
            .link_layer_address(&mac);
        self.handle.neighbour().replace(entry.build()).execute().await.map_err(into_io)
    }

    pub async fn remove_address(&self, index: u32, ip: Ipv4Addr, length: u8) -> io::Result<()> {
        for message in self.dump_addresses(index).await? {
            if self.parse_address(&message) == Some((ip, length)) {
                let removed = self.handle.address().del(message).execute().await;
                return ignore_errno(removed, libc::EADDRNOTAVAIL);
            }
        }
        Ok(())
    }

    pub async fn table_routes(&self, table: u8) -> io::Result<BTreeMap<Ipv4Cidr, NextHop>> {
        let routes = self.dump_routes(self.family.address_family(), table).await?;
        Ok(routes.iter().filter_map(|route| parse_route(self.family, route)).collect())
    }

    /// Adds a route, or replaces its next hop.
    pub async fn replace_route(
        &self,
        table: u8,
        destination: Ipv4Cidr,
        hop: &NextHop,
    ) -> io::Result<()> {
        let message = route_message(self.family, table, destination, hop);
        self.handle.route().replace(message).execute().await.map_err(into_io)
    }

    /// Sets a `local` default route, which delivers all packets that use this table to the namespace itself.
    pub async fn set_local_default_route(&self, table: u8) -> io::Result<()> {
        let default_prefix = (Ipv4Addr::UNSPECIFIED, 0);
        let message = route_to(self.family, table, default_prefix)
            .kind(RouteType::Local)
            .scope(RouteScope::Host)
            .output_interface(LOOPBACK_INDEX);
        self.handle.route().replace(message.build()).execute().await.map_err(into_io)
    }

    /// Sets a `blackhole` default route, which silently drops all packets that use this table.
    pub async fn set_blackhole_default_route(&self, table: u8) -> io::Result<()> {
        let message =
            route_to(self.family, table, (Ipv4Addr::UNSPECIFIED, 0)).kind(RouteType::BlackHole);
        self.handle.route().replace(message.build()).execute().await.map_err(into_io)
    }

    /// Removes a route. Succeeds if the route does not exist.
    pub async fn remove_route(
        &self,
        table: u8,
        destination: Ipv4Cidr,
        hop: &NextHop,
    ) -> io::Result<()> {
        let removed = self
            .handle
            .route()
            .del(route_message(self.family, table, destination, hop))
            .execute()
            .await;
        ignore_errno(removed, libc::ESRCH)
    }

    /// Replaces all policy routing rules with `desired`. Rules of other programs are deleted too.
    pub async fn set_rules(&self, desired: &[RoutingRule]) -> io::Result<()> {
        let family = self.family.address_family();
        let messages =
            collect_dump(|| self.handle.rule().dump().match_family(family).execute()).await?;
        let parsed: Vec<Option<RoutingRule>> = messages.iter().map(parse_rule).collect();
        for missing in desired.iter().filter(|rule| !parsed.contains(&Some((*rule).clone()))) {
            let mut rule = RuleMessageBuilder::<IpAddr>::new()
                .priority(missing.priority)
                .table_id(missing.table.into())
                .action(RuleAction::ToTable);
            rule.get_mut().header.family = family;
            if let Some(mark) = missing.mark {
                rule = rule.fw_mark(mark);
            }
            if missing.is_local_origin_only {
                rule = rule.input_interface(LOOPBACK);
            }
            ignore_errno(self.handle.rule().add(rule.build()).execute().await, libc::EEXIST)?;
        }
        for (message, parsed) in messages.into_iter().zip(parsed) {
            if !parsed.is_some_and(|rule| desired.contains(&rule)) {
                ignore_errno(self.handle.rule().del(message).execute().await, libc::ENOENT)?;
            }
        }
        Ok(())
    }
}

const LOOPBACK: &str = "lo";
const LOOPBACK_INDEX: u32 = 1;

fn route_to(family: IpFamily, table: u8, prefix: Ipv4Cidr) -> RouteMessageBuilder<IpAddr> {
    let (destination, length) = family.to_kernel_cidr(prefix);
    let mut route = RouteMessageBuilder::<IpAddr>::new_static().table_id(table.into());
    let message = route.get_mut();
    message.header.address_family = family.address_family();
    message.header.destination_prefix_length = length;
    message.attributes.push(RouteAttribute::Destination(destination.into()));
    route
}

fn route_message(
    family: IpFamily,
    table: u8,
    destination: Ipv4Cidr,
    hop: &NextHop,
) -> RouteMessage {
    let mut route = route_to(family, table, destination);
    match hop.device {
        Some(device) => route = route.output_interface(device),
        None => route = route.kind(RouteType::Unreachable),
    }
    if hop.gateway.is_some() {
        route = route.onlink();
    }
    route = match hop.tunnel_peer {
        Some(IpAddr::V4(peer)) => {
            let mut tunnel = vec![
                RouteIpTunnel::Id(TUNNEL_VNI),
                RouteIpTunnel::Destination(peer),
                RouteIpTunnel::Ttl(TUNNEL_TTL),
            ];
            if let Some(IpAddr::V4(source_ip)) = hop.tunnel_source {
                tunnel.push(RouteIpTunnel::Source(source_ip));
            }
            route.encap_ip(tunnel)
        }
        Some(IpAddr::V6(peer)) => {
            let mut tunnel = vec![
                RouteIp6Tunnel::Id(TUNNEL_VNI),
                RouteIp6Tunnel::Destination(peer),
                RouteIp6Tunnel::HopLimit(TUNNEL_TTL),
            ];
            if let Some(IpAddr::V6(source_ip)) = hop.tunnel_source {
                tunnel.push(RouteIp6Tunnel::Source(source_ip));
            }
            route.encap_ip6(tunnel)
        }
        None => route,
    };
    let attributes = &mut route.get_mut().attributes;
    let to_route_address =
        |to_route_address| RouteAddress::from(family.to_kernel_ip(to_route_address));
    attributes.extend(hop.gateway.map(|ip| RouteAttribute::Gateway(to_route_address(ip))));
    attributes.extend(hop.source.map(|ip| RouteAttribute::PrefSource(to_route_address(ip))));
    attributes.extend(hop.mtu.map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])));
    route.build()
}

/// Parses a route. Returns `None` if its destination is outside the addresses that `family` represents.
fn parse_route(family: IpFamily, message: &RouteMessage) -> Option<(Ipv4Cidr, NextHop)> {
    let to_ipv4 = |to_ipv4: &RouteAddress| match to_ipv4 {
        RouteAddress::Inet(ip) => family.extract_ipv4((*ip).into()),
        RouteAddress::Inet6(ip) => family.extract_ipv4((*ip).into()),
        _ => None,
    };
    let mut hop = NextHop::default();
    let mut destination = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => destination = Some((*ip).into()),
            RouteAttribute::Destination(RouteAddress::Inet6(ip)) => {
                destination = Some((*ip).into());
            }
            // The kernel reports a device even for an unreachable IPv6 route.
            RouteAttribute::Oif(index) if message.header.kind != RouteType::Unreachable => {
                hop.device = Some(*index);
            }
            RouteAttribute::Gateway(ip) => hop.gateway = to_ipv4(ip),
            RouteAttribute::PrefSource(ip) => hop.source = to_ipv4(ip),
            RouteAttribute::Encap(encaps) => {
                hop.tunnel_peer = encaps.iter().find_map(parse_tunnel_peer);
                hop.tunnel_source = encaps.iter().find_map(parse_tunnel_source);
            }
            RouteAttribute::Metrics(metrics) => {
                hop.mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    let length = message.header.destination_prefix_length;
    Some((family.extract_ipv4_cidr(destination, length)?, hop))
}

fn parse_tunnel_peer(encap: &RouteLwTunnelEncap) -> Option<IpAddr> {
    match encap {
        RouteLwTunnelEncap::Ip(RouteIpTunnel::Destination(ip)) => Some((*ip).into()),
        RouteLwTunnelEncap::Ip6(RouteIp6Tunnel::Destination(ip)) => Some((*ip).into()),
        _ => None,
    }
}

fn parse_tunnel_source(encap: &RouteLwTunnelEncap) -> Option<IpAddr> {
    let ip: IpAddr = match encap {
        RouteLwTunnelEncap::Ip(RouteIpTunnel::Source(ip)) => (*ip).into(),
        RouteLwTunnelEncap::Ip6(RouteIp6Tunnel::Source(ip)) => (*ip).into(),
        _ => return None,
    };
    // An unspecified address means that the kernel chooses the source.
    (!ip.is_unspecified()).then_some(ip)
}

/// Parses a policy routing rule. Returns `None` for a kind of rule that this crate never creates.
fn parse_rule(message: &RuleMessage) -> Option<RoutingRule> {
    let mut rule = RoutingRule {
        priority: 0,
        mark: None,
        is_local_origin_only: false,
        table: message.header.table,
    };
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::FwMark(mark) => rule.mark = Some(*mark),
            RuleAttribute::IifName(name) if name == LOOPBACK => rule.is_local_origin_only = true,
            RuleAttribute::IifName(_) | RuleAttribute::OifName(_) => return None,
            _ => {}
        }
    }
    Some(rule)
}
