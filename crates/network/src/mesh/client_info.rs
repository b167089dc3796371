//! Passes the client's address to containers, as the source address ([`ClientAddressMode::Visitor`]) or in a PROXY
//! protocol header.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use super::ports::ClientAddressMode;

/// The signature that starts every version 2 header (HAProxy's `proxy-protocol.txt`).
const PROXY_V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// The byte for version 2 and the command PROXY.
const PROXY_V2_COMMAND: u8 = 0x21;
const TCP4: u8 = 0x11;
const TCP6: u8 = 0x21;

/// The client of a published port, and the mode in which its address is passed to the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClientInfo {
    pub address: SocketAddr,
    pub address_mode: ClientAddressMode,
}

impl ClientInfo {
    /// A placeholder for a client whose address is not passed on: the container sees the node's address as the source.
    pub const NODE: Self = ClientInfo {
        address: SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0)),
        address_mode: ClientAddressMode::Node,
    };

    /// Normalises the address, because dual-stack sockets report IPv4 clients as IPv4-mapped IPv6 addresses.
    pub fn new(address: SocketAddr, address_mode: ClientAddressMode) -> Self {
        ClientInfo {
            address: SocketAddr::new(address.ip().to_canonical(), address.port()),
            address_mode,
        }
    }

    /// Returns the source address that the container should see, or `None` for the node's address.
    pub fn source_address(&self) -> Option<SocketAddrV4> {
        match (self.address_mode, self.address) {
            // The container's replies could not reach a loopback address of the client, so such an address is not
            // passed on.
            (ClientAddressMode::Visitor, SocketAddr::V4(address))
                if !address.ip().is_loopback() && !address.ip().is_unspecified() =>
            {
                Some(address)
            }
            _ => None,
        }
    }

    /// Returns the PROXY protocol header to send first to the container at `to`, if the port uses that protocol.
    pub fn proxy_header(&self, to: SocketAddr) -> Option<Vec<u8>> {
        // Both addresses in the header must have the same family.
        let (from, to) = match (self.address, to) {
            (SocketAddr::V6(_), SocketAddr::V4(to)) => {
                (self.address, SocketAddr::new(to.ip().to_ipv6_mapped().into(), to.port()))
            }
            addresses => addresses,
        };
        match self.address_mode {
            ClientAddressMode::Visitor | ClientAddressMode::Node => None,
            ClientAddressMode::ProxyV1 => {
                let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
                let (ips, ports) = ([from.ip(), to.ip()], [from.port(), to.port()]);
                let text =
                    format!("PROXY {family} {} {} {} {}\r\n", ips[0], ips[1], ports[0], ports[1]);
                Some(text.into_bytes())
            }
            ClientAddressMode::ProxyV2 => {
                let mut addresses = Vec::new();
                for ip in [from.ip(), to.ip()] {
                    match ip {
                        IpAddr::V4(ip) => addresses.extend(ip.octets()),
                        IpAddr::V6(ip) => addresses.extend(ip.octets()),
                    }
                }
                addresses.extend(from.port().to_be_bytes());
                addresses.extend(to.port().to_be_bytes());
                let family = if from.is_ipv4() { TCP4 } else { TCP6 };
                let length = if from.is_ipv4() { 12u16 } else { 36 };
                let mut header = PROXY_V2_SIGNATURE.to_vec();
                header.extend([PROXY_V2_COMMAND, family]);
                header.extend(length.to_be_bytes());
                header.extend(addresses);
                Some(header)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client_info(address: &str, address_mode: ClientAddressMode) -> ClientInfo {
        ClientInfo::new(address.parse().unwrap(), address_mode)
    }

    #[test]
    fn only_routable_ipv4_client_addresses_are_preserved() {
        let source_of = |address, address_mode| {
            client_info(address, address_mode).source_address().map(|addr| addr.to_string())
        };
        let expected = Some("192.0.2.7:999".to_owned());
        assert_eq!(source_of("192.0.2.7:999", ClientAddressMode::Visitor), expected);
        assert_eq!(source_of("[::ffff:192.0.2.7]:999", ClientAddressMode::Visitor), expected);
        assert_eq!(source_of("192.0.2.7:999", ClientAddressMode::Node), None);
        assert_eq!(source_of("127.0.0.1:999", ClientAddressMode::Visitor), None);
        assert_eq!(source_of("[2001:db8::7]:999", ClientAddressMode::Visitor), None);
    }

    #[test]
    fn headers_follow_the_proxy_protocol() {
        let to = "10.1.0.2:80".parse().unwrap();
        let v1_header = |address| {
            String::from_utf8(
                client_info(address, ClientAddressMode::ProxyV1).proxy_header(to).unwrap(),
            )
        };
        assert_eq!(v1_header("192.0.2.7:999").unwrap(), "PROXY TCP4 192.0.2.7 10.1.0.2 999 80\r\n");
        assert_eq!(
            v1_header("[2001:db8::7]:999").unwrap(),
            "PROXY TCP6 2001:db8::7 ::ffff:10.1.0.2 999 80\r\n"
        );
        let bytes =
            client_info("192.0.2.7:999", ClientAddressMode::ProxyV2).proxy_header(to).unwrap();
        let addresses = [192, 0, 2, 7, 10, 1, 0, 2, 3, 231, 0, 80];
        assert_eq!(bytes[..12], *b"\r\n\r\n\0\r\nQUIT\n");
        assert_eq!(bytes[12..16], [0x21, 0x11, 0, 12]);
        assert_eq!(bytes[16..], addresses);
        assert_eq!(
            client_info("[2001:db8::7]:9", ClientAddressMode::ProxyV2)
                .proxy_header(to)
                .unwrap()
                .len(),
            16 + 36
        );
        assert_eq!(client_info("192.0.2.7:9", ClientAddressMode::Visitor).proxy_header(to), None);
    }
}
