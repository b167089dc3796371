//! rtnetlink requests for direct routing to other hosts, without a tunnel: interfaces, neighbours and on-link routes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{LinkAttribute, LinkLayerType, LinkMessage};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};

use super::{Ipv4Cidr, Netlink, RT_TABLE_MAIN, collect_dump, ignore_errno};

/// The properties of a network device that are needed to send frames through it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkInterface {
    pub index: u32,
    pub name: String,
    /// The MAC address, or `None` if the device is not Ethernet.
    pub mac: Option<[u8; 6]>,
    pub mtu: u32,
}

impl Netlink {
    pub async fn interfaces(&self) -> io::Result<Vec<NetworkInterface>> {
        let messages = collect_dump(|| self.handle.link().dump().execute()).await?;
        Ok(messages.iter().map(parse_interface).collect())
    }

    /// Returns the MAC addresses of a device's permanent neighbour entries, by IP address.
    pub async fn permanent_neighbours(
        &self,
        index: u32,
    ) -> io::Result<BTreeMap<Ipv4Addr, Vec<u8>>> {
        let messages = self.dump_permanent_neighbours(index).await?;
        Ok(messages.iter().filter_map(parse_neighbour).collect())
    }

    /// Removes the permanent neighbour entries for `addresses`. Missing entries are ignored.
    pub async fn remove_neighbours(
        &self,
        index: u32,
        addresses: &BTreeSet<Ipv4Addr>,
    ) -> io::Result<()> {
        if addresses.is_empty() {
            return Ok(());
        }
        for message in self.dump_permanent_neighbours(index).await? {
            if parse_neighbour(&message).is_some_and(|(ip, _)| addresses.contains(&ip)) {
                let removed = self.handle.neighbour().del(message).execute().await;
                ignore_errno(removed, libc::ENOENT)?;
            }
        }
        Ok(())
    }

    async fn dump_permanent_neighbours(&self, index: u32) -> io::Result<Vec<NeighbourMessage>> {
        let request = || {
            self.handle.neighbour().dump().match_family(AddressFamily::Inet).match_ifindex(index)
        };
        let messages = collect_dump(|| request().execute()).await?;
        let is_permanent = |message: &NeighbourMessage| {
            message.header.ifindex == index && message.header.state == NeighbourState::Permanent
        };
        Ok(messages.into_iter().filter(is_permanent).collect())
    }

    /// Returns all IPv4 routes of the main table. A route is paired with its output device if it is an on-link unicast
    /// route, and with `None` otherwise, for example if it uses a gateway.
    pub async fn on_link_routes(&self) -> io::Result<Vec<(Ipv4Cidr, Option<u32>)>> {
        let routes = self.dump_routes(AddressFamily::Inet, RT_TABLE_MAIN).await?;
        Ok(routes.iter().map(parse_on_link_route).collect())
    }
}

fn parse_interface(message: &LinkMessage) -> NetworkInterface {
    let mut interface =
        NetworkInterface { index: message.header.index, ..NetworkInterface::default() };
    let is_ethernet = message.header.link_layer_type == LinkLayerType::Ether;
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => interface.name.clone_from(name),
            LinkAttribute::Mtu(mtu) => interface.mtu = *mtu,
            LinkAttribute::Address(mac) if is_ethernet => {
                interface.mac = mac.as_slice().try_into().ok()
            }
            _ => {}
        }
    }
    interface
}

fn parse_neighbour(message: &NeighbourMessage) -> Option<(Ipv4Addr, Vec<u8>)> {
    let ip = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(*ip),
        _ => None,
    });
    let mac = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(mac) => Some(mac.clone()),
        _ => None,
    });
    Some((ip?, mac.unwrap_or_default()))
}

fn parse_on_link_route(route: &RouteMessage) -> (Ipv4Cidr, Option<u32>) {
    let mut network = Ipv4Addr::UNSPECIFIED;
    let mut device = None;
    let mut is_off_link = route.header.kind != RouteType::Unicast;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => network = *ip,
            RouteAttribute::Oif(index) => device = Some(*index),
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) | RouteAttribute::MultiPath(_) => {
                is_off_link = true;
            }
            _ => {}
        }
    }
    let prefix = (network, route.header.destination_prefix_length);
    (prefix, device.filter(|_| !is_off_link))
}
