//! Checks whether the host's NIC may be used for the direct path, which carries task packets without a tunnel, and
//! which hosts are on the NIC's LAN.

use std::net::Ipv4Addr;

use super::frame::MacAddress;
use crate::kernel::netlink::{Ipv4Cidr, NetworkInterface};

/// The reason why the host has no NIC that is usable for the direct path.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NicError {
    #[error("this host's advertised address is an IPv6 address")]
    Ipv6,
    #[error("the advertised address {0} is not assigned to this host")]
    BehindNat(Ipv4Addr),
    #[error(
        "the network card has the public address {0}, and providers treat spoofing as an attack"
    )]
    PublicAddress(Ipv4Addr),
    #[error("{0} has no MAC address")]
    NoMacAddress(String),
}

/// Returns the NIC's MAC address if the NIC may be used. `addresses` must list all its IP addresses. Whether packets
/// actually pass is tested later, with probes.
pub fn check_nic(nic: &NetworkInterface, addresses: &[Ipv4Addr]) -> Result<MacAddress, NicError> {
    if let Some(public) = addresses.iter().find(|address| is_public(**address)) {
        return Err(NicError::PublicAddress(*public));
    }
    nic.mac.ok_or_else(|| NicError::NoMacAddress(nic.name.clone()))
}

fn is_public(ip: Ipv4Addr) -> bool {
    let [a, b, ..] = ip.octets();
    // These are the ranges for carrier-grade NAT (100.64.0.0/10) and for benchmarking (198.18.0.0/15).
    let is_reserved = (a == 100 && b & 0xc0 == 64) || (a == 198 && b & 0xfe == 18);
    !(ip.is_private() || ip.is_link_local() || ip.is_documentation() || is_reserved)
}

/// The host's routes that fall within one NIC's LAN, each with a flag that is set if the route is on-link for that NIC.
#[derive(Debug)]
pub struct OnLinkRoutes(Vec<(Ipv4Cidr, bool)>);

impl OnLinkRoutes {
    /// Selects the routes for `nic`. Each input route comes with its device's index if it is on-link, and otherwise
    /// with `None`.
    pub fn new(routes: Vec<(Ipv4Cidr, Option<u32>)>, nic_index: u32) -> Self {
        let on_link: Vec<Ipv4Cidr> = routes
            .iter()
            .filter(|(_, device)| *device == Some(nic_index))
            .map(|(prefix, _)| *prefix)
            .collect();
        // Unrelated routes are dropped, because a host may have very many.
        let is_relevant =
            |prefix: &Ipv4Cidr| on_link.iter().any(|on_link| prefix_contains(*on_link, prefix.0));
        let routes = routes.into_iter().filter(|(prefix, _)| is_relevant(prefix));
        let mut routes: Vec<(Ipv4Cidr, bool)> =
            routes.map(|(prefix, device)| (prefix, device == Some(nic_index))).collect();
        // Sort the longest prefix first. The kernel may pick either of two equal routes, so to be safe the route that
        // is not on-link wins.
        routes.sort_by_key(|((_, prefix_len), is_on_link)| {
            (std::cmp::Reverse(*prefix_len), *is_on_link)
        });
        OnLinkRoutes(routes)
    }

    pub fn is_on_link(&self, host: Ipv4Addr) -> bool {
        let route = self.0.iter().find(|(prefix, _)| prefix_contains(*prefix, host));
        route.is_some_and(|(_, is_on_link)| *is_on_link)
    }
}

fn prefix_contains((network, prefix_len): Ipv4Cidr, ip: Ipv4Addr) -> bool {
    let mask = u32::MAX.checked_shl(32 - u32::from(prefix_len)).unwrap_or_default();
    u32::from(ip) & mask == u32::from(network) & mask
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nic(mac: Option<[u8; 6]>) -> NetworkInterface {
        NetworkInterface { index: 7, name: "wg0".to_owned(), mac, mtu: 1500 }
    }

    #[test]
    fn nic_without_mac_address_is_rejected() {
        let addresses = [Ipv4Addr::new(10, 0, 0, 1)];
        assert_eq!(check_nic(&nic(Some([2; 6])), &addresses), Ok([2; 6]));
        assert_eq!(
            check_nic(&nic(None), &addresses),
            Err(NicError::NoMacAddress("wg0".to_owned()))
        );
    }

    #[test]
    fn nic_with_public_address_is_rejected() {
        // Some providers assign both a private and a public address to one NIC.
        let private = Ipv4Addr::new(10, 0, 0, 1);
        let is_rejected =
            |ip: [u8; 4]| check_nic(&nic(Some([2; 6])), &[private, ip.into()]).is_err();
        for ip in [[8, 8, 8, 8], [172, 32, 0, 1], [100, 128, 0, 1], [198, 20, 0, 1]] {
            assert!(is_rejected(ip), "{ip:?}");
        }
        for ip in [[10, 0, 0, 1], [172, 31, 0, 1], [192, 168, 1, 1], [100, 64, 0, 1]] {
            assert!(!is_rejected(ip), "{ip:?}");
        }
    }

    #[test]
    fn only_hosts_routed_without_gateway_are_on_link() {
        let route =
            |prefix: [u8; 4], prefix_len, device| ((Ipv4Addr::from(prefix), prefix_len), device);
        let routes = OnLinkRoutes::new(
            vec![
                route([0, 0, 0, 0], 0, None),
                route([10, 0, 0, 0], 16, Some(2)),
                route([10, 0, 5, 0], 24, None),
                route([10, 0, 6, 0], 24, Some(3)),
                route([10, 1, 0, 0], 16, Some(3)),
            ],
            2,
        );
        let on_link = [[10, 0, 0, 9], [10, 0, 5, 9], [10, 0, 6, 9], [10, 1, 0, 9], [8, 8, 8, 8]]
            .map(|host| routes.is_on_link(host.into()));
        assert_eq!(on_link, [true, false, false, false, false]);
        // This NIC has only a /32 address, as in many clouds.
        let host_route_only = OnLinkRoutes::new(
            vec![route([0, 0, 0, 0], 0, None), route([10, 0, 0, 1], 32, None)],
            2,
        );
        assert!(!host_route_only.is_on_link([10, 0, 0, 2].into()));
    }
}
