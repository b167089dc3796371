//! Aborts TCP connections of other processes with `SOCK_DESTROY`, when the remote end can no longer close them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Once;

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket,
    sockopt::ReceiveTimeout,
};
use nix::sys::time::{TimeVal, TimeValLike};

use super::family::IpFamily;
use super::netfilter::conntrack::FlowTuple;
use super::netfilter::elements::parse_ack;
use super::netfilter::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, encode_message, next_message,
    send,
};

/// Message types and structure layouts from sock_diag.h and inet_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const IPPROTO_TCP: u8 = 6;
/// `AF_INET` and `AF_INET6`. IPv6 sockets can also carry IPv4 connections.
const FAMILIES: [u8; 2] = [2, 10];
/// Byte range of `inet_diag_sockid` in a response. Requests identify a socket with the same structure.
const SOCKET_ID: std::ops::Range<usize> = 4..52;
const SOURCE_PORT_OFFSET: usize = 4;
const DESTINATION_PORT_OFFSET: usize = 6;
const SOURCE_OFFSET: usize = 8;
const DESTINATION_OFFSET: usize = 24;
/// Bit mask of all TCP states except `LISTEN` (10) and the states without an owning process, `TIME_WAIT` (6) and
/// `CLOSE` (7).
const OPEN_STATES: u32 = 0xfff & !(1 << 10 | 1 << 6 | 1 << 7);
/// Receive timeout. The kernel normally responds immediately.
const RECV_TIMEOUT_SECS: i64 = 5;

static WARN_UNSUPPORTED: Once = Once::new();

/// Aborts the TCP connections in the calling thread's namespace that `should_abort` selects. In each tuple, `from` is
/// the local address. The owning processes get an error, even if they are blocked in a read. Missing kernel support is
/// logged once.
pub fn abort(family: IpFamily, should_abort: impl Fn(&FlowTuple) -> bool) -> io::Result<()> {
    let to_ipv4 =
        |addr: SocketAddr| Some(SocketAddrV4::new(family.extract_ipv4(addr.ip())?, addr.port()));
    abort_matching(|local, remote| {
        to_ipv4(local)
            .zip(to_ipv4(remote))
            .is_some_and(|(from, to)| should_abort(&FlowTuple { from, to }))
    })
}

/// Like [`abort`], but for both address families. `should_abort` receives the local and the remote address.
pub fn abort_matching(should_abort: impl Fn(SocketAddr, SocketAddr) -> bool) -> io::Result<()> {
    let (kind, protocol) = (SockType::Raw, SockProtocol::NetlinkSockDiag);
    let open = || {
        let opened = socket(AddressFamily::Netlink, kind, SockFlag::SOCK_CLOEXEC, protocol)?;
        setsockopt(&opened, ReceiveTimeout, &TimeVal::seconds(RECV_TIMEOUT_SECS))?;
        io::Result::Ok(opened)
    };
    let (dump_socket, destroy_socket) = (open()?, open()?);
    for family in FAMILIES {
        let request =
            [&OPEN_STATES.to_ne_bytes()[..], &[0; SOCKET_ID.end - SOCKET_ID.start]].concat();
        send(
            &dump_socket,
            &encode_message(
                SOCK_DIAG_BY_FAMILY,
                NLM_F_REQUEST | NLM_F_DUMP,
                [family, IPPROTO_TCP, 0, 0],
                &request,
            ),
        )?;
        for_each_socket(&dump_socket, |entry| {
            if parse_addresses(family, entry)
                .is_some_and(|(local, remote)| should_abort(local, remote))
            {
                let request = [&u32::MAX.to_ne_bytes()[..], &entry[SOCKET_ID]].concat();
                let flags = NLM_F_REQUEST | NLM_F_ACK;
                send(
                    &destroy_socket,
                    &encode_message(SOCK_DESTROY, flags, [family, IPPROTO_TCP, 0, 0], &request),
                )?;
                let mut response = [0; 4096];
                let length = recv(destroy_socket.as_raw_fd(), &mut response, MsgFlags::empty())?;
                // Other errors mean that the connection has already closed.
                if is_unsupported(&response[..length]) {
                    WARN_UNSUPPORTED.call_once(|| {
                        tracing::warn!(
                            "the kernel lacks CONFIG_INET_DIAG_DESTROY: connections to lost nodes stay open until \
                             they time out"
                        );
                    });
                }
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns whether the response to `SOCK_DESTROY` shows that the kernel was built without it.
fn is_unsupported(response: &[u8]) -> bool {
    parse_ack(response).is_err_and(|error| error.raw_os_error() == Some(libc::EOPNOTSUPP))
}

fn for_each_socket(
    dump_socket: &OwnedFd,
    mut visit: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = recv(dump_socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let mut rest = &buffer[..length];
        while let Some((kind, _, next)) = next_message(rest) {
            if kind == NLMSG_DONE || kind == NLMSG_ERROR {
                return Ok(());
            }
            visit(payload(rest))?;
            rest = next;
        }
    }
}

/// Returns the bytes after the netlink header.
fn payload(message: &[u8]) -> &[u8] {
    message.get(NLMSG_HDRLEN..).unwrap_or_default()
}

const NLMSG_HDRLEN: usize = 16;

/// Parses the local and the remote address from a socket dump entry.
fn parse_addresses(family: u8, entry: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let port = |offset: usize| Some(u16::from_be_bytes(*entry.get(offset..)?.first_chunk()?));
    let address = |offset: usize| {
        let ip: IpAddr = match family {
            2 => Ipv4Addr::from(*entry.get(offset..)?.first_chunk::<4>()?).into(),
            _ => Ipv6Addr::from(*entry.get(offset..)?.first_chunk::<16>()?).to_canonical(),
        };
        Some(ip)
    };
    Some((
        SocketAddr::new(address(SOURCE_OFFSET)?, port(SOURCE_PORT_OFFSET)?),
        SocketAddr::new(address(DESTINATION_OFFSET)?, port(DESTINATION_PORT_OFFSET)?),
    ))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    fn assert_aborts_only_selected_connection(listen_addr: &str) {
        let server = TcpListener::bind(listen_addr).expect("bind");
        let port = server.local_addr().expect("bound").port();
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("connect");
        let other = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("connect");
        let [(mut aborted, _), (mut unaffected, _)] =
            [(); 2].map(|()| server.accept().expect("accept"));
        let SocketAddr::V4(client_addr) = client.local_addr().expect("connected") else {
            panic!("IPv4")
        };
        for _ in 0..2 {
            // The second call finds no such connection and must leave the listener intact.
            abort(IpFamily::Ipv4, |flow| flow.to == client_addr).expect("abort");
        }
        aborted.read(&mut [0]).expect_err("the aborted connection returns an error");
        drop(other);
        assert_eq!(unaffected.read(&mut [0]).expect("the other connection is unaffected"), 0);
        let _client =
            TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("the server still listens");
        server.accept().expect("the server still accepts");
    }

    #[test]
    fn only_eopnotsupp_means_destroy_is_unsupported() {
        for (code, expected) in [(0, false), (libc::ENOENT, false), (libc::EOPNOTSUPP, true)] {
            let response =
                encode_message(NLMSG_ERROR, 0, (-code).to_ne_bytes(), &[0; NLMSG_HDRLEN]);
            assert_eq!(is_unsupported(&response), expected, "error {code}");
        }
    }

    #[test]
    fn abort_leaves_listener_and_other_connections_open() {
        assert_aborts_only_selected_connection("127.0.0.1:0");
        // Most servers listen on a dual-stack socket.
        assert_aborts_only_selected_connection("[::]:0");
    }
}
