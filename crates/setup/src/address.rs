//! Selects the IP address that this host advertises to other nodes.

mod temporary;

use std::fmt::Write as _;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;

/// Name prefixes of container and VM network devices. Other nodes cannot reach this host through these devices.
const VIRTUAL_DEVICE_PREFIXES: [&str; 9] =
    ["docker", "br-", "veth", "virbr", "cni", "cluster", "podman", "lxc", "flannel"];

/// An IP address of this host that could be advertised, with its network device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CandidateAddress {
    pub device: String,
    pub ip: IpAddr,
}

#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error("listing this machine's addresses")]
    List(#[source] io::Error),
    #[error("this machine has no address that others could reach; give one with --advertise IP")]
    NoCandidate,
    #[error("this machine has several addresses; choose the one that others reach:\n{}", format_candidates(.0))]
    Ambiguous(Vec<CandidateAddress>),
}

fn format_candidates(candidates: &[CandidateAddress]) -> String {
    let mut text = String::new();
    for CandidateAddress { device, ip } in candidates {
        let _ = writeln!(text, "  --advertise {ip}  ({device})");
    }
    text.trim_end().to_owned()
}

/// Returns this host's externally reachable address. Fails unless there is exactly one. IPv6 addresses count only if
/// there is no IPv4 address.
pub fn detect_unique() -> Result<IpAddr, AddressError> {
    choose(list_candidates().map_err(AddressError::List)?)
}

/// Returns the current address of this host, whose previous address was `previous`.
///
/// The previous address is kept while the host still has it. Otherwise the result is the source address of the route to
/// the first routable peer or, if `peers` is empty, the host's only address.
pub fn detect_current(previous: IpAddr, peers: &[String]) -> Option<IpAddr> {
    let is_assigned =
        getifaddrs().ok()?.filter_map(|entry| interface_ip(&entry)).any(|ip| ip == previous);
    if is_assigned {
        return Some(previous);
    }
    if peers.is_empty() { detect_unique().ok() } else { source_ip_towards(peers) }
}

fn choose(mut candidates: Vec<CandidateAddress>) -> Result<IpAddr, AddressError> {
    if candidates.iter().any(|candidate| candidate.ip.is_ipv4()) {
        candidates.retain(|candidate| candidate.ip.is_ipv4());
    }
    match candidates.as_slice() {
        [] => Err(AddressError::NoCandidate),
        [only] => Ok(only.ip),
        _ => Err(AddressError::Ambiguous(candidates)),
    }
}

fn list_candidates() -> io::Result<Vec<CandidateAddress>> {
    let ipv6_addresses = temporary::local_addresses();
    let mut addresses: Vec<CandidateAddress> = Vec::new();
    for entry in getifaddrs()? {
        let device = entry.interface_name.clone();
        if !entry.flags.contains(InterfaceFlags::IFF_UP)
            || entry.flags.contains(InterfaceFlags::IFF_LOOPBACK)
            || VIRTUAL_DEVICE_PREFIXES.iter().any(|prefix| device.starts_with(prefix))
        {
            continue;
        }
        let Some(ip) = interface_ip(&entry).filter(is_global) else { continue };
        // Skip a temporary address: its permanent counterpart is listed too.
        if temporary::prefer_permanent(ip, &ipv6_addresses) != ip {
            continue;
        }
        addresses.push(CandidateAddress { device, ip });
    }
    Ok(addresses)
}

fn interface_ip(entry: &InterfaceAddress) -> Option<IpAddr> {
    let address = entry.address.as_ref()?;
    let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}

fn is_global(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local() && !ip.is_unspecified(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local() && !ip.is_unspecified(),
    }
}

/// Returns the network device that leads to the first routable peer.
pub fn device_towards(peers: &[String]) -> Option<String> {
    let ip = source_ip_towards(peers)?;
    let entry = list_candidates().ok()?.into_iter().find(|candidate| candidate.ip == ip);
    entry.map(|candidate| candidate.device)
}

/// Returns the source address of the route to the first routable peer. A temporary IPv6 address is replaced by its
/// permanent counterpart.
///
/// No packet is sent: connecting a UDP socket only performs a route lookup.
pub fn source_ip_towards(peers: &[String]) -> Option<IpAddr> {
    let resolved = peers.iter().filter_map(|peer| peer.to_socket_addrs().ok());
    resolved.flatten().find_map(|peer| {
        let unspecified: SocketAddr = match peer {
            SocketAddr::V4(_) => (std::net::Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (std::net::Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let socket = UdpSocket::bind(unspecified).ok()?;
        socket.connect(peer).ok()?;
        let ip = socket.local_addr().ok()?.ip();
        Some(if ip.is_ipv6() {
            temporary::prefer_permanent(ip, &temporary::local_addresses())
        } else {
            ip
        })
    })
}

/// Default listening port of managers.
pub const MANAGER_PORT: u16 = 7100;

/// Parses a manager's address, given as an IP address with an optional port.
pub fn parse_manager_address(text: &str) -> Result<SocketAddr, String> {
    parse(text, MANAGER_PORT)
}

/// Parses `IP:PORT`. The port is required, for commands that take several addresses whose ports must be consistent.
pub fn parse_with_port(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| "use IP:PORT, such as 10.0.0.1:7100".to_owned())
}

/// Parses `IP:PORT`, or an IP address alone, which gets the default port.
pub fn parse(text: &str, default_port: u16) -> Result<SocketAddr, String> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, default_port));
    }
    text.parse::<SocketAddr>().map_err(|_| "use IP or IP:PORT, such as 10.0.0.1:7100".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(device: &str, ip: &str) -> CandidateAddress {
        CandidateAddress { device: device.to_owned(), ip: ip.parse().unwrap() }
    }

    #[test]
    fn single_candidate_is_chosen_and_several_are_an_error() {
        assert!(matches!(choose(Vec::new()), Err(AddressError::NoCandidate)));
        let (a, b) = (candidate("eth0", "10.0.2.15"), candidate("eth1", "192.168.56.10"));
        let v6 = candidate("eth0", "2001:db8::1");
        assert_eq!(choose(vec![v6.clone(), a.clone()]).unwrap(), a.ip);
        assert_eq!(choose(vec![v6.clone()]).unwrap(), v6.ip);
        let text = choose(vec![a, b]).unwrap_err().to_string();
        assert!(text.contains("--advertise 192.168.56.10  (eth1)"), "{text}");
    }

    #[test]
    fn route_to_loopback_has_loopback_source() {
        assert_eq!(
            source_ip_towards(&["127.0.0.1:7100".into()]),
            Some("127.0.0.1".parse().unwrap())
        );
        assert_eq!(source_ip_towards(&["nonsense".into()]), None);
    }

    #[test]
    fn previous_address_is_kept_while_assigned() {
        let (assigned, unassigned) = (IpAddr::from([127, 0, 0, 1]), IpAddr::from([192, 0, 2, 1]));
        assert_eq!(detect_current(assigned, &["192.0.2.7:7100".into()]), Some(assigned));
        assert_eq!(detect_current(unassigned, &["127.0.0.1:7100".into()]), Some(assigned));
    }

    #[test]
    fn omitted_port_uses_the_default() {
        assert_eq!(parse("10.0.0.1", 7100).unwrap().to_string(), "10.0.0.1:7100");
        assert_eq!(parse("[::1]:8", 7100).unwrap().to_string(), "[::1]:8");
        assert!(parse("host:7100", 7100).is_err());
        assert_eq!(parse_manager_address("10.0.0.1").unwrap().port(), MANAGER_PORT);
        assert!(parse_with_port("10.0.0.1").unwrap_err().contains("IP:PORT"));
    }
}
