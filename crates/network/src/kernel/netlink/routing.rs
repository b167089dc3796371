//! Messages of a namespace that routes: ways in tables of their own, rules that choose a table, tunnels,
//! fixed neighbours, and cables between namespaces.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use futures::TryStreamExt;
use rtnetlink::packet_route::link::{
    AfSpecInet, AfSpecUnspec, InetDevConf, InfoData, InfoVeth, LinkAttribute, LinkFlags,
};
use rtnetlink::packet_route::neighbour::{NeighbourAttribute, NeighbourFlags};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteIp6Tunnel, RouteIpTunnel, RouteLwTunnelEncap, RouteMessage,
    RouteMetric, RouteScope, RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::{LinkUnspec, LinkVeth, LinkVxlan, LinkWireguard, RouteMessageBuilder};

use super::{Netlink, into_io, tolerate};
use crate::kernel::family::Family;

/// An address and the length of its prefix.
pub type Prefix = (Ipv4Addr, u8);

/// Where a route leads. Without a device packets are refused at once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NextHop {
    pub device: Option<u32>,
    pub gateway: Option<Ipv4Addr>,
    /// What packets of this namespace itself carry as their source.
    pub source: Option<Ipv4Addr>,
    /// The machine at the other end of a tunnel.
    pub peer: Option<IpAddr>,
    /// The address of this machine that the tunnel begins at. None: whichever the kernel sends from.
    pub own_end: Option<IpAddr>,
    pub mtu: Option<u32>,
}

/// Which table is looked at, in the order of priorities.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub priority: u32,
    /// Only for packets with this mark.
    pub mark: Option<u32>,
    /// Only for packets that this namespace itself sends.
    pub own: bool,
    pub table: u8,
}

/// Two ends in two namespaces, both down.
#[derive(Debug)]
pub struct Wire<'a> {
    pub near: &'a str,
    pub near_mac: [u8; 6],
    /// For people: whose it is.
    pub alias: &'a str,
    pub far: &'a str,
    pub far_mac: [u8; 6],
    pub netns: BorrowedFd<'a>,
    pub mtu: u32,
}

/// A tunnel device that only sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortcut {
    /// Its own UDP port, to which nobody sends.
    pub port: u16,
    /// Where the other machines take tunnels.
    pub peers_port: u16,
    /// The address of this machine that it begins at. None: whichever the kernel sends from.
    pub own_end: Option<IpAddr>,
    pub is_ipv6: bool,
    pub mtu: u32,
}

/// Any network identifier will do: machines tell their tunnels apart by address.
const TUNNEL_ID: u64 = 1;
const SHORTCUT_ID: u32 = 1;
const TUNNEL_TTL: u8 = 64;
/// A millisecond each; on a busy machine it may take some.
const CARRIES_TRIES: u32 = 2000;

impl Netlink {
    pub async fn add_wire(&self, wire: Wire<'_>) -> io::Result<()> {
        let far = LinkUnspec::new_with_name(wire.far)
            .setns_by_fd(wire.netns.as_raw_fd())
            .address(wire.far_mac.to_vec())
            .mtu(wire.mtu)
            .build();
        let message = LinkVeth::new(wire.near, wire.far)
            .set_info_data(InfoData::Veth(InfoVeth::Peer(far)))
            .address(wire.near_mac.to_vec())
            .alias(wire.alias)
            .mtu(wire.mtu)
            .build();
        self.handle.link().add(message).execute().await.map_err(into_io)
    }

    /// Waits until this end of a wire carries packets. The one that comes up first does so a little after the
    /// other, and until then loses them.
    pub async fn carries(&self, index: u32) -> io::Result<()> {
        for _ in 0..CARRIES_TRIES {
            let mut found = self.handle.link().get().match_index(index).execute();
            let link = found.try_next().await.map_err(into_io)?;
            if link.is_some_and(|link| link.header.flags.contains(LinkFlags::Running)) {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// A tunnel device whose packets say themselves which machine they are for. It appears in `netns`,
    /// while its socket stays in the namespace of this netlink socket.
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
            // Over IPv6 too what is inside has checksums of its own.
            .udp_zero_csum6_rx(true)
            .mtu(mtu)
            .setns_by_fd(netns.as_raw_fd())
            .build();
        self.handle.link().add(message).execute().await.map_err(into_io)
    }

    /// A tunnel device for packets whose hardware address says which machine they are for: see
    /// [`Netlink::fix_machine`]. Its socket stays here, too.
    pub async fn add_shortcut(
        &self,
        name: &str,
        device: Shortcut,
        netns: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let message = LinkVxlan::new(name, SHORTCUT_ID)
            .port(device.port)
            .ttl(TUNNEL_TTL)
            .learning(false)
            // As the other tunnel does.
            .udp_csum(false)
            .udp_zero_csum6_tx(true)
            .mtu(device.mtu);
        let message = match device.own_end {
            Some(IpAddr::V4(own)) => message.local(own),
            Some(IpAddr::V6(own)) => message.local6(own),
            None if device.is_ipv6 => message.local6(Ipv6Addr::UNSPECIFIED),
            None => message,
        };
        let message = message.setns_by_fd(netns.as_raw_fd()).build();
        self.handle.link().add(message).execute().await.map_err(into_io)
    }

    /// Makes packets with this hardware address leave a shortcut for a machine.
    pub async fn fix_machine(
        &self,
        shortcut: u32,
        mac: [u8; 6],
        machine: IpAddr,
        port: u16,
    ) -> io::Result<()> {
        let mut request = self.handle.neighbours().add_bridge(shortcut, &mac).destination(machine);
        let attributes = &mut request.message_mut().attributes;
        attributes.push(NeighbourAttribute::Port(port));
        attributes.push(NeighbourAttribute::Vni(SHORTCUT_ID));
        request.flags(NeighbourFlags::Own).replace().execute().await.map_err(into_io)
    }

    /// A WireGuard device of the kernel, which appears in `netns` while its socket stays here likewise.
    pub async fn add_wireguard(&self, name: &str, netns: BorrowedFd<'_>) -> io::Result<()> {
        let message = LinkWireguard::new(name).setns_by_fd(netns.as_raw_fd()).build();
        self.handle.link().add(message).execute().await.map_err(into_io)
    }

    /// Gives a device to another namespace, under another name there. It is down then.
    pub async fn give(&self, index: u32, netns: BorrowedFd<'_>, name: &str) -> io::Result<()> {
        let device = LinkUnspec::new_with_index(index).setns_by_fd(netns.as_raw_fd()).name(name);
        self.handle.link().set(device.build()).execute().await.map_err(into_io)
    }

    pub async fn set_down(&self, index: u32) -> io::Result<()> {
        let message = LinkUnspec::new_with_index(index).down().build();
        self.handle.link().set(message).execute().await.map_err(into_io)
    }

    /// Lets this device carry packets from and to 127.0.0.0/8. Others, such as that of a VPN in a container, still
    /// do not.
    pub async fn carry_loopback(&self, index: u32) -> io::Result<()> {
        let mut settings = InetDevConf::default();
        settings.route_localnet = 1;
        let settings = AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(settings)]);
        let message = LinkUnspec::new_with_index(index)
            .append_extra_attribute(LinkAttribute::AfSpecUnspec(vec![settings]))
            .build();
        self.handle.link().set(message).execute().await.map_err(into_io)
    }

    /// Makes it known for good who has this address; nobody is asked.
    pub async fn fix_neighbour(&self, index: u32, ip: Ipv4Addr, mac: [u8; 6]) -> io::Result<()> {
        let request = self.handle.neighbours().add(index, self.family.ip(ip));
        request.link_layer_address(&mac).replace().execute().await.map_err(into_io)
    }

    pub async fn remove_address(&self, index: u32, ip: Ipv4Addr, length: u8) -> io::Result<()> {
        let mut found = self.handle.address().get().set_link_index_filter(index).execute();
        while let Some(message) = found.try_next().await.map_err(into_io)? {
            if self.address(&message) == Some((ip, length)) {
                let removed = self.handle.address().del(message).execute().await;
                return tolerate(removed, libc::EADDRNOTAVAIL);
            }
        }
        Ok(())
    }

    pub async fn ways(&self, table: u8) -> io::Result<BTreeMap<Prefix, NextHop>> {
        let mut filter = RouteMessage::default();
        filter.header.address_family = self.family.address_family();
        let found: Vec<RouteMessage> =
            self.handle.route().get(filter).execute().try_collect().await.map_err(into_io)?;
        let found = found.iter().filter(|route| route.header.table == table);
        Ok(found.filter_map(|route| way(self.family, route)).collect())
    }

    /// Adds a route, or makes it lead elsewhere.
    pub async fn set_way(&self, table: u8, to: Prefix, way: &NextHop) -> io::Result<()> {
        let message = route(self.family, table, to, way);
        self.handle.route().add(message).replace().execute().await.map_err(into_io)
    }

    /// Whatever looks into this table is for this namespace itself, whoever has the address.
    pub async fn deliver_all(&self, table: u8) -> io::Result<()> {
        let to_all = (Ipv4Addr::UNSPECIFIED, 0);
        let message = to(self.family, table, to_all)
            .kind(RouteType::Local)
            .scope(RouteScope::Host)
            .output_interface(LOOPBACK_INDEX);
        self.handle.route().add(message.build()).replace().execute().await.map_err(into_io)
    }

    /// Whatever looks into this table is dropped, and nobody is told.
    pub async fn lose_all(&self, table: u8) -> io::Result<()> {
        let message = to(self.family, table, (Ipv4Addr::UNSPECIFIED, 0)).kind(RouteType::BlackHole);
        self.handle.route().add(message.build()).replace().execute().await.map_err(into_io)
    }

    /// One that is gone already is fine.
    pub async fn remove_way(&self, table: u8, to: Prefix, way: &NextHop) -> io::Result<()> {
        let removed = self.handle.route().del(route(self.family, table, to, way)).execute().await;
        tolerate(removed, libc::ESRCH)
    }

    /// Makes these the only rules. Rules of other programs are unwanted here.
    pub async fn set_rules(&self, wanted: &[Rule]) -> io::Result<()> {
        let found = self.handle.rule().get(self.family.version()).execute();
        let found: Vec<RuleMessage> = found.try_collect().await.map_err(into_io)?;
        let known: Vec<Option<Rule>> = found.iter().map(rule).collect();
        for missing in wanted.iter().filter(|rule| !known.contains(&Some((*rule).clone()))) {
            let mut request = self.handle.rule().add();
            request.message_mut().header.family = self.family.address_family();
            request = request
                .priority(missing.priority)
                .table_id(missing.table.into())
                .action(RuleAction::ToTable);
            if let Some(mark) = missing.mark {
                request = request.fw_mark(mark);
            }
            if missing.own {
                request = request.input_interface(LOOPBACK);
            }
            tolerate(request.execute().await, libc::EEXIST)?;
        }
        for (message, known) in found.into_iter().zip(known) {
            if !known.is_some_and(|rule| wanted.contains(&rule)) {
                tolerate(self.handle.rule().del(message).execute().await, libc::ENOENT)?;
            }
        }
        Ok(())
    }
}

const LOOPBACK: &str = "lo";
const LOOPBACK_INDEX: u32 = 1;

fn to(family: Family, table: u8, to: Prefix) -> RouteMessageBuilder<IpAddr> {
    let (destination, length) = family.prefix(to);
    let mut route = RouteMessageBuilder::<IpAddr>::new().table_id(table.into());
    let message = route.get_mut();
    message.header.address_family = family.address_family();
    message.header.destination_prefix_length = length;
    message.attributes.push(RouteAttribute::Destination(destination.into()));
    route
}

fn route(family: Family, table: u8, destination: Prefix, way: &NextHop) -> RouteMessage {
    let mut route = to(family, table, destination);
    match way.device {
        Some(device) => route = route.output_interface(device),
        None => route = route.kind(RouteType::Unreachable),
    }
    if way.gateway.is_some() {
        route = route.onlink();
    }
    route = match way.peer {
        Some(IpAddr::V4(peer)) => {
            let mut tunnel = vec![
                RouteIpTunnel::Id(TUNNEL_ID),
                RouteIpTunnel::Destination(peer),
                RouteIpTunnel::Ttl(TUNNEL_TTL),
            ];
            if let Some(IpAddr::V4(own)) = way.own_end {
                tunnel.push(RouteIpTunnel::Source(own));
            }
            route.encap_ip(tunnel)
        }
        Some(IpAddr::V6(peer)) => {
            let mut tunnel = vec![
                RouteIp6Tunnel::Id(TUNNEL_ID),
                RouteIp6Tunnel::Destination(peer),
                RouteIp6Tunnel::Hoplimit(TUNNEL_TTL),
            ];
            if let Some(IpAddr::V6(own)) = way.own_end {
                tunnel.push(RouteIp6Tunnel::Source(own));
            }
            route.encap_ip6(tunnel)
        }
        None => route,
    };
    let attributes = &mut route.get_mut().attributes;
    let address = |address| RouteAddress::from(family.ip(address));
    attributes.extend(way.gateway.map(|ip| RouteAttribute::Gateway(address(ip))));
    attributes.extend(way.source.map(|ip| RouteAttribute::PrefSource(address(ip))));
    attributes.extend(way.mtu.map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])));
    route.build()
}

/// None for a route to strangers.
fn way(family: Family, message: &RouteMessage) -> Option<(Prefix, NextHop)> {
    let address = |address: &RouteAddress| match address {
        RouteAddress::Inet(ip) => family.known((*ip).into()),
        RouteAddress::Inet6(ip) => family.known((*ip).into()),
        _ => None,
    };
    let mut way = NextHop::default();
    let mut destination = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => destination = Some((*ip).into()),
            RouteAttribute::Destination(RouteAddress::Inet6(ip)) => {
                destination = Some((*ip).into());
            }
            // IPv6 has a device for what it refuses.
            RouteAttribute::Oif(index) if message.header.kind != RouteType::Unreachable => {
                way.device = Some(*index);
            }
            RouteAttribute::Gateway(ip) => way.gateway = address(ip),
            RouteAttribute::PrefSource(ip) => way.source = address(ip),
            RouteAttribute::Encap(parts) => {
                way.peer = parts.iter().find_map(peer);
                way.own_end = parts.iter().find_map(own_end);
            }
            RouteAttribute::Metrics(metrics) => {
                way.mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    let length = message.header.destination_prefix_length;
    Some((family.known_prefix(destination, length)?, way))
}

fn peer(part: &RouteLwTunnelEncap) -> Option<IpAddr> {
    match part {
        RouteLwTunnelEncap::Ip(RouteIpTunnel::Destination(ip)) => Some((*ip).into()),
        RouteLwTunnelEncap::Ip6(RouteIp6Tunnel::Destination(ip)) => Some((*ip).into()),
        _ => None,
    }
}

fn own_end(part: &RouteLwTunnelEncap) -> Option<IpAddr> {
    let ip: IpAddr = match part {
        RouteLwTunnelEncap::Ip(RouteIpTunnel::Source(ip)) => (*ip).into(),
        RouteLwTunnelEncap::Ip6(RouteIp6Tunnel::Source(ip)) => (*ip).into(),
        _ => return None,
    };
    // So the kernel tells that it may choose.
    (!ip.is_unspecified()).then_some(ip)
}

/// `None` for a rule that we never write.
fn rule(message: &RuleMessage) -> Option<Rule> {
    let mut rule = Rule { priority: 0, mark: None, own: false, table: message.header.table };
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::FwMark(mark) => rule.mark = Some(*mark),
            RuleAttribute::Iifname(name) if name == LOOPBACK => rule.own = true,
            RuleAttribute::Iifname(_) | RuleAttribute::Oifname(_) => return None,
            _ => {}
        }
    }
    Some(rule)
}
