//! Lists and destroys the TCP sockets of the calling thread's network namespace through `sock_diag` (see sock_diag(7)).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{MsgFlags, SockProtocol, recv};

use super::netfilter::elements::parse_ack;
use super::netfilter::{NLM_F_ACK, NLM_F_REQUEST, dump, encode_message, open_netlink, send};

/// Bit mask of the TCP state `LISTEN`. The kernel keeps these sockets in a small table, so they are much cheaper to
/// list than connections.
pub const LISTENING: u32 = 1 << 10;
/// Bit mask of all other TCP states, except those without an owning process: `TIME_WAIT` (6) and `CLOSE` (7).
pub const CONNECTED: u32 = 0xfff & !(LISTENING | 1 << 6 | 1 << 7);

/// Message types and structure layouts from sock_diag.h and inet_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const IPPROTO_TCP: u8 = 6;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
/// Byte range of `inet_diag_sockid` in a response. Requests identify a socket with the same structure.
const SOCKET_ID: Range<usize> = 4..52;
const SOURCE_PORT_OFFSET: usize = 4;
const DESTINATION_PORT_OFFSET: usize = 6;
const SOURCE_OFFSET: usize = 8;
const DESTINATION_OFFSET: usize = 24;

/// A TCP socket of any process in the namespace. IPv4-mapped addresses are converted to IPv4.
pub struct TcpSocketInfo {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    family: u8,
    id: Vec<u8>,
}

/// A netlink socket for `sock_diag` requests.
pub struct SockDiag(OwnedFd);

impl SockDiag {
    pub fn open() -> io::Result<Self> {
        open_netlink(SockProtocol::NetlinkSockDiag).map(Self)
    }

    /// Lists the IPv4 and IPv6 sockets that are in one of `states`. Fails with `NotFound` if the kernel lacks the module
    /// `inet_diag` or `tcp_diag`.
    pub fn list(&self, states: u32) -> io::Result<Vec<TcpSocketInfo>> {
        let request = [&states.to_ne_bytes()[..], &[0; SOCKET_ID.end - SOCKET_ID.start]].concat();
        let mut sockets = Vec::new();
        for family in [AF_INET, AF_INET6] {
            dump(&self.0, SOCK_DIAG_BY_FAMILY, [family, IPPROTO_TCP, 0, 0], &request, |entry| {
                sockets.extend(parse_socket(family, entry));
                Ok(())
            })?;
        }
        Ok(sockets)
    }

    /// Aborts a connection. Fails with `Unsupported` if the kernel lacks `CONFIG_INET_DIAG_DESTROY`.
    pub fn destroy(&self, socket: &TcpSocketInfo) -> io::Result<()> {
        let request = [&u32::MAX.to_ne_bytes()[..], &socket.id].concat();
        let header = [socket.family, IPPROTO_TCP, 0, 0];
        send(&self.0, &encode_message(SOCK_DESTROY, NLM_F_REQUEST | NLM_F_ACK, header, &request))?;
        let mut response = [0; 4096];
        let length = recv(self.0.as_raw_fd(), &mut response, MsgFlags::empty())?;
        parse_destroy_response(&response[..length])
    }
}

fn parse_destroy_response(response: &[u8]) -> io::Result<()> {
    match parse_ack(response) {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
            Err(io::ErrorKind::Unsupported.into())
        }
        // Other errors mean that the connection has already closed.
        _ => Ok(()),
    }
}

/// Parses an `inet_diag_msg`.
fn parse_socket(family: u8, entry: &[u8]) -> Option<TcpSocketInfo> {
    let address = |ip_offset: usize, port_offset: usize| {
        let octets = entry.get(ip_offset..)?;
        let ip: IpAddr = match family {
            AF_INET => Ipv4Addr::from(*octets.first_chunk::<4>()?).into(),
            _ => Ipv6Addr::from(*octets.first_chunk::<16>()?).to_canonical(),
        };
        Some(SocketAddr::new(ip, u16::from_be_bytes(*entry.get(port_offset..)?.first_chunk()?)))
    };
    Some(TcpSocketInfo {
        local: address(SOURCE_OFFSET, SOURCE_PORT_OFFSET)?,
        remote: address(DESTINATION_OFFSET, DESTINATION_PORT_OFFSET)?,
        family,
        id: entry.get(SOCKET_ID)?.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::super::netfilter::NLMSG_ERROR;
    use super::*;

    #[test]
    fn only_eopnotsupp_means_destroy_is_unsupported() {
        for (code, expected) in [(0, false), (libc::ENOENT, false), (libc::EOPNOTSUPP, true)] {
            let response = encode_message(NLMSG_ERROR, 0, (-code).to_ne_bytes(), &[0; 16]);
            assert_eq!(parse_destroy_response(&response).is_err(), expected, "error {code}");
        }
    }

    /// An empty list would make a container appear to listen on no port.
    #[test]
    fn dump_of_a_protocol_without_kernel_support_is_an_error() {
        // RFC 3692 reserves this protocol number for experiments.
        let header = [AF_INET, 253, 0, 0];
        let socket = SockDiag::open().unwrap();
        let result = dump(&socket.0, SOCK_DIAG_BY_FAMILY, header, &[0; 52], |_| Ok(()));
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
