//! By which device packets to a task leave the router, for people.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use super::direct::DIRECT;
use super::{CABLE, ENCRYPTED, Router, TABLE, TUNNEL};
use crate::kernel::netlink::{NextHop, Prefix};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// To a task of this node.
    Cable,
    /// By the network card, without a tunnel.
    Direct,
    Tunnel,
    Encrypted,
}

/// The routes as the kernel has them now.
#[derive(Debug, Clone, Default)]
pub struct Exits {
    ways: BTreeMap<Prefix, NextHop>,
    /// Names of devices by their numbers.
    devices: BTreeMap<u32, String>,
}

impl Exits {
    /// None for a service's address, for the outside, and where no way leads.
    pub fn to(&self, address: Ipv4Addr) -> Option<Exit> {
        let leads = |(to, length): &Prefix| {
            let first =
                |ip: Ipv4Addr| u32::from(ip).checked_shr(32 - u32::from(*length)).unwrap_or(0);
            first(*to) == first(address)
        };
        let found = self.ways.iter().filter(|(to, _)| leads(to));
        let (_, way) = found.max_by_key(|((_, length), _)| *length)?;
        match self.devices.get(&way.device?)?.as_str() {
            DIRECT => Some(Exit::Direct),
            TUNNEL => Some(Exit::Tunnel),
            ENCRYPTED => Some(Exit::Encrypted),
            name if name.starts_with(CABLE) => Some(Exit::Cable),
            _ => None,
        }
    }
}

impl Router {
    pub async fn exits(&self) -> io::Result<Exits> {
        let netlink = &self.0.place.netlink;
        let (ways, links) = tokio::try_join!(netlink.ways(TABLE), netlink.links())?;
        let devices = links.into_iter().map(|link| (link.index, link.name)).collect();
        Ok(Exits { ways, devices })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_narrowest_route_says_by_which_device_a_task_is_reached() {
        let names = [(1, "out"), (2, "tunnel"), (3, "direct"), (4, "wireguard"), (5, "task0a")];
        let way = |device| NextHop { device, ..NextHop::default() };
        let routes: [([u8; 4], u8, Option<u32>); 6] = [
            ([0, 0, 0, 0], 0, Some(1)),
            ([10, 1, 0, 0], 16, None),
            ([10, 1, 0, 16], 28, Some(2)),
            ([10, 1, 0, 32], 28, Some(3)),
            ([10, 1, 0, 48], 28, Some(4)),
            ([10, 1, 0, 2], 32, Some(5)),
        ];
        let exits = Exits {
            ways: routes.map(|(to, length, device)| ((to.into(), length), way(device))).into(),
            devices: names.map(|(index, name)| (index, name.to_owned())).into(),
        };
        for (to, exit) in [
            ([10_u8, 1, 0, 2], Some(Exit::Cable)),
            ([10, 1, 0, 17], Some(Exit::Tunnel)),
            ([10, 1, 0, 33], Some(Exit::Direct)),
            ([10, 1, 0, 49], Some(Exit::Encrypted)),
            // Nobody has it, and it is not the outside.
            ([10, 1, 0, 3], None),
            ([192, 0, 2, 1], None),
        ] {
            assert_eq!(exits.to(to.into()), exit, "{to:?}");
        }
    }
}
