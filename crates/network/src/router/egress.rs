//! Diagnostics: reports the path by which packets to a task leave the router.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use super::direct::DIRECT_DEVICE;
use super::{ROUTE_TABLE, Router, TUNNEL_DEVICE, VETH_PREFIX, WIREGUARD_DEVICE};
use crate::kernel::netlink::{Ipv4Cidr, NextHop};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EgressPath {
    /// The packet goes over a veth pair to a task on this node.
    Local,
    /// The packet leaves through the host's NIC, without a tunnel.
    Direct,
    Tunnel,
    Encrypted,
}

/// A snapshot of the router's routing table.
#[derive(Debug, Clone, Default)]
pub struct RouteSnapshot {
    routes: BTreeMap<Ipv4Cidr, NextHop>,
    /// Device names by interface index.
    devices: BTreeMap<u32, String>,
}

impl RouteSnapshot {
    /// Returns the path to `address`, or `None` for a virtual IP, an external address, or an address without a route.
    pub fn path_to(&self, address: Ipv4Addr) -> Option<EgressPath> {
        let matches_address = |(destination, prefix_len): &Ipv4Cidr| {
            let network_bits =
                |ip: Ipv4Addr| u32::from(ip).checked_shr(32 - u32::from(*prefix_len)).unwrap_or(0);
            network_bits(*destination) == network_bits(address)
        };
        let matching = self.routes.iter().filter(|(destination, _)| matches_address(destination));
        let (_, route) = matching.max_by_key(|((_, prefix_len), _)| *prefix_len)?;
        match self.devices.get(&route.device?)?.as_str() {
            DIRECT_DEVICE => Some(EgressPath::Direct),
            TUNNEL_DEVICE => Some(EgressPath::Tunnel),
            WIREGUARD_DEVICE => Some(EgressPath::Encrypted),
            name if name.starts_with(VETH_PREFIX) => Some(EgressPath::Local),
            _ => None,
        }
    }
}

impl Router {
    pub async fn route_snapshot(&self) -> io::Result<RouteSnapshot> {
        let netlink = &self.0.router.netlink;
        let (routes, links) = (netlink.table_routes(ROUTE_TABLE).await?, netlink.links().await?);
        let devices = links.into_iter().map(|link| (link.index, link.name)).collect();
        Ok(RouteSnapshot { routes, devices })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_prefix_determines_the_egress_path() {
        let names = [(1, "out"), (2, "tunnel"), (3, "direct"), (4, "wireguard"), (5, "task0a")];
        let next_hop = |device| NextHop { device, ..NextHop::default() };
        let entries: [([u8; 4], u8, Option<u32>); 6] = [
            ([0, 0, 0, 0], 0, Some(1)),
            ([10, 1, 0, 0], 16, None),
            ([10, 1, 0, 16], 28, Some(2)),
            ([10, 1, 0, 32], 28, Some(3)),
            ([10, 1, 0, 48], 28, Some(4)),
            ([10, 1, 0, 2], 32, Some(5)),
        ];
        let snapshot = RouteSnapshot {
            routes: entries
                .map(|(destination, prefix_len, device)| {
                    ((destination.into(), prefix_len), next_hop(device))
                })
                .into(),
            devices: names.map(|(index, name)| (index, name.to_owned())).into(),
        };
        for (destination, expected) in [
            ([10_u8, 1, 0, 2], Some(EgressPath::Local)),
            ([10, 1, 0, 17], Some(EgressPath::Tunnel)),
            ([10, 1, 0, 33], Some(EgressPath::Direct)),
            ([10, 1, 0, 49], Some(EgressPath::Encrypted)),
            // This cluster address is unassigned.
            ([10, 1, 0, 3], None),
            ([192, 0, 2, 1], None),
        ] {
            assert_eq!(snapshot.path_to(destination.into()), expected, "{destination:?}");
        }
    }
}
