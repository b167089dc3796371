//! Selects the IP family for kernel requests, and converts addresses to and from it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rtnetlink::packet_route::AddressFamily;

use super::netlink::Ipv4Cidr;
use crate::Ipv6Prefix;

/// The IP family of a kernel request. Callers always pass IPv4 addresses; for IPv6, these are embedded in the cluster's
/// IPv6 prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IpFamily {
    Ipv4,
    Ipv6(Ipv6Prefix),
}

impl IpFamily {
    pub fn to_kernel_ip(self, address: Ipv4Addr) -> IpAddr {
        match self {
            IpFamily::Ipv4 => address.into(),
            IpFamily::Ipv6(prefix) => prefix.embed(address).into(),
        }
    }

    /// Converts a kernel address to the IPv4 form that callers use. Returns `None` for an address of another family or
    /// prefix, such as an autoconfigured address.
    pub fn extract_ipv4(self, address: IpAddr) -> Option<Ipv4Addr> {
        match (self, address) {
            (IpFamily::Ipv4, IpAddr::V4(address)) => Some(address),
            (IpFamily::Ipv6(prefix), IpAddr::V6(address)) => prefix.extract(address),
            _ => None,
        }
    }

    pub fn to_kernel_cidr(self, (address, length): Ipv4Cidr) -> (IpAddr, u8) {
        match self {
            IpFamily::Ipv4 => (address.into(), length),
            // A default route covers all IPv6 addresses, not only the cluster's prefix.
            IpFamily::Ipv6(_) if length == 0 => (Ipv6Addr::UNSPECIFIED.into(), 0),
            IpFamily::Ipv6(_) => (self.to_kernel_ip(address), Ipv6Prefix::LENGTH + length),
        }
    }

    /// The inverse of [`Self::to_kernel_cidr`]. The kernel reports a default route without an address.
    pub fn extract_ipv4_cidr(self, address: Option<IpAddr>, length: u8) -> Option<Ipv4Cidr> {
        match (self, address) {
            (_, None) => (length == 0).then_some((Ipv4Addr::UNSPECIFIED, 0)),
            (IpFamily::Ipv4, Some(address)) => Some((self.extract_ipv4(address)?, length)),
            (IpFamily::Ipv6(_), Some(address)) => {
                Some((self.extract_ipv4(address)?, length.checked_sub(Ipv6Prefix::LENGTH)?))
            }
        }
    }

    pub fn address_family(self) -> AddressFamily {
        match self {
            IpFamily::Ipv4 => AddressFamily::Inet,
            IpFamily::Ipv6(_) => AddressFamily::Inet6,
        }
    }

    /// Returns the `AF_*` number used in netlink messages.
    pub fn af_number(self) -> u8 {
        match self {
            IpFamily::Ipv4 => 2,
            IpFamily::Ipv6(_) => 10,
        }
    }

    /// Returns the family's keyword in nft scripts.
    pub fn nft_keyword(self) -> &'static str {
        match self {
            IpFamily::Ipv4 => "ip",
            IpFamily::Ipv6(_) => "ip6",
        }
    }

    pub fn octets(self, address: Ipv4Addr) -> Vec<u8> {
        match self.to_kernel_ip(address) {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        }
    }

    pub fn parse_octets(self, octets: &[u8]) -> Option<Ipv4Addr> {
        let ip: IpAddr = match self {
            IpFamily::Ipv4 => <[u8; 4]>::try_from(octets).ok()?.into(),
            IpFamily::Ipv6(_) => <[u8; 16]>::try_from(octets).ok()?.into(),
        };
        self.extract_ipv4(ip)
    }
}
