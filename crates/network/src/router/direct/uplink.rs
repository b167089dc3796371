//! Whether packets of tasks may leave by the machine's card as they are, and which machines are on its network.

use std::net::Ipv4Addr;

use super::frame::Mac;
use crate::kernel::netlink::{Card, Prefix};

/// Why they may not, or why there is no such card.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Objection {
    #[error("other nodes know this machine by an IPv6 address")]
    Ipv6,
    #[error("this machine does not have the address {0} itself, by which other nodes know it")]
    Translated(Ipv4Addr),
    #[error(
        "{0} is a public address of its network card, and providers take others there for an attack"
    )]
    Public(Ipv4Addr),
    #[error("{0} has no hardware addresses")]
    PointToPoint(String),
}

/// The hardware address of the card with this number and all of these addresses, unless the card must not be used.
/// Whether packets pass is for probes to find out.
pub fn judge(card: &Card, addresses: &[Ipv4Addr]) -> Result<Mac, Objection> {
    if let Some(public) = addresses.iter().find(|address| is_public(**address)) {
        return Err(Objection::Public(*public));
    }
    card.mac.ok_or_else(|| Objection::PointToPoint(card.name.clone()))
}

fn is_public(ip: Ipv4Addr) -> bool {
    let [a, b, ..] = ip.octets();
    // Between a provider and its customers, and for measurements.
    let is_shared = (a == 100 && b & 0xc0 == 64) || (a == 198 && b & 0xfe == 18);
    !(ip.is_private() || ip.is_link_local() || ip.is_documentation() || is_shared)
}

/// The routes of a machine, as far as they show which machines are on the network of one card.
#[derive(Debug)]
pub struct Routes(Vec<(Prefix, bool)>);

impl Routes {
    /// Each route comes with the card whose own network it leads to, if it does.
    pub fn new(routes: Vec<(Prefix, Option<u32>)>, card: u32) -> Self {
        let near: Vec<Prefix> = routes
            .iter()
            .filter(|(_, device)| *device == Some(card))
            .map(|(prefix, _)| *prefix)
            .collect();
        // Machines may have very many others.
        let matters = |prefix: &Prefix| near.iter().any(|near| has(*near, prefix.0));
        let routes = routes.into_iter().filter(|(prefix, _)| matters(prefix));
        let mut routes: Vec<(Prefix, bool)> =
            routes.map(|(prefix, device)| (prefix, device == Some(card))).collect();
        // It is unknown which of two equal routes is taken, so the one that leads elsewhere comes first.
        routes.sort_by_key(|((_, length), is_near)| (std::cmp::Reverse(*length), *is_near));
        Routes(routes)
    }

    pub fn is_near(&self, machine: Ipv4Addr) -> bool {
        let way = self.0.iter().find(|(prefix, _)| has(*prefix, machine));
        way.is_some_and(|(_, is_near)| *is_near)
    }
}

fn has((network, length): Prefix, ip: Ipv4Addr) -> bool {
    let mask = u32::MAX.checked_shl(32 - u32::from(length)).unwrap_or_default();
    u32::from(ip) & mask == u32::from(network) & mask
}

#[cfg(test)]
mod tests {
    use super::*;

    fn card(mac: Option<[u8; 6]>) -> Card {
        Card { index: 7, name: "wg0".to_owned(), mac, mtu: 1500 }
    }

    #[test]
    fn what_has_no_hardware_address_is_refused() {
        let own = [Ipv4Addr::new(10, 0, 0, 1)];
        assert_eq!(judge(&card(Some([2; 6])), &own), Ok([2; 6]));
        assert_eq!(judge(&card(None), &own), Err(Objection::PointToPoint("wg0".to_owned())));
    }

    #[test]
    fn public_addresses_are_refused() {
        // Some providers give a machine both on one card.
        let private = Ipv4Addr::new(10, 0, 0, 1);
        let is_refused = |ip: [u8; 4]| judge(&card(Some([2; 6])), &[private, ip.into()]).is_err();
        for ip in [[8, 8, 8, 8], [172, 32, 0, 1], [100, 128, 0, 1], [198, 20, 0, 1]] {
            assert!(is_refused(ip), "{ip:?}");
        }
        for ip in [[10, 0, 0, 1], [172, 31, 0, 1], [192, 168, 1, 1], [100, 64, 0, 1]] {
            assert!(!is_refused(ip), "{ip:?}");
        }
    }

    #[test]
    fn only_machines_without_a_gateway_between_are_near() {
        let to = |prefix: [u8; 4], length, device| ((Ipv4Addr::from(prefix), length), device);
        let routes = Routes::new(
            vec![
                to([0, 0, 0, 0], 0, None),
                to([10, 0, 0, 0], 16, Some(2)),
                to([10, 0, 5, 0], 24, None),
                to([10, 0, 6, 0], 24, Some(3)),
                to([10, 1, 0, 0], 16, Some(3)),
            ],
            2,
        );
        let near = [[10, 0, 0, 9], [10, 0, 5, 9], [10, 0, 6, 9], [10, 1, 0, 9], [8, 8, 8, 8]]
            .map(|machine| routes.is_near(machine.into()));
        assert_eq!(near, [true, false, false, false, false]);
        // A card that is given its address alone, as in many clouds.
        let alone = Routes::new(vec![to([0, 0, 0, 0], 0, None), to([10, 0, 0, 1], 32, None)], 2);
        assert!(!alone.is_near([10, 0, 0, 2].into()));
    }
}
