//! Ending connections of programs from outside, when the other end cannot any more.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Once;

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket,
    sockopt::ReceiveTimeout,
};
use nix::sys::time::{TimeVal, TimeValLike};

use super::family::Family;
use super::netfilter::conntrack::Direction;
use super::netfilter::elements::outcome;
use super::netfilter::{ACKNOWLEDGE, DONE, DUMP, ERROR, REQUEST, message, next_message, send};

/// Messages and structures of sock_diag.h and inet_diag.h.
const FIND: u16 = 20;
const DESTROY: u16 = 21;
const STREAM: u8 = 6;
/// The kernel's numbers for sockets of IPv4 and of IPv6. The latter may have connections of both.
const FAMILIES: [u8; 2] = [2, 10];
/// Of the answer: its ends are described as in the question.
const ENDS: std::ops::Range<usize> = 4..52;
const SOURCE_PORT: usize = 4;
const DESTINATION_PORT: usize = 6;
const SOURCE: usize = 8;
const DESTINATION: usize = 24;
/// All states but those of sockets that listen (10) or whose programs are gone (6 and 7).
const OPEN: u32 = 0xfff & !(1 << 10 | 1 << 6 | 1 << 7);
/// The kernel answers at once.
const PATIENCE: i64 = 5;

static WARN_UNSUPPORTED: Once = Once::new();

/// Ends the streams from the namespace of the calling thread that `are_over`. Their programs get an error, even if they
/// only wait. A kernel that cannot do this is logged once.
pub fn abort(family: Family, are_over: impl Fn(&Direction) -> bool) -> io::Result<()> {
    let known = |end: SocketAddr| Some(SocketAddrV4::new(family.known(end.ip())?, end.port()));
    abort_matching(|local, remote| {
        known(local).zip(known(remote)).is_some_and(|(from, to)| are_over(&Direction { from, to }))
    })
}

/// Like [`abort`], for streams of both families, which `is_over` selects by their local and remote address.
pub fn abort_matching(is_over: impl Fn(SocketAddr, SocketAddr) -> bool) -> io::Result<()> {
    let (kind, protocol) = (SockType::Raw, SockProtocol::NetlinkSockDiag);
    let open = || {
        let opened = socket(AddressFamily::Netlink, kind, SockFlag::SOCK_CLOEXEC, protocol)?;
        setsockopt(&opened, ReceiveTimeout, &TimeVal::seconds(PATIENCE))?;
        io::Result::Ok(opened)
    };
    let (list, destroy) = (open()?, open()?);
    for number in FAMILIES {
        let which = [&OPEN.to_ne_bytes()[..], &[0; ENDS.end - ENDS.start]].concat();
        send(&list, &message(FIND, REQUEST | DUMP, [number, STREAM, 0, 0], &which))?;
        each(&list, |found| {
            if ends(number, found).is_some_and(|(local, remote)| is_over(local, remote)) {
                let which = [&u32::MAX.to_ne_bytes()[..], &found[ENDS]].concat();
                let flags = REQUEST | ACKNOWLEDGE;
                send(&destroy, &message(DESTROY, flags, [number, STREAM, 0, 0], &which))?;
                let mut answer = [0; 4096];
                let length = recv(destroy.as_raw_fd(), &mut answer, MsgFlags::empty())?;
                // Other errors mean that the connection has ended by itself.
                if is_unsupported(&answer[..length]) {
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

/// Whether the answer to `SOCK_DESTROY` says that the kernel was built without it.
fn is_unsupported(answer: &[u8]) -> bool {
    outcome(answer).is_err_and(|error| error.raw_os_error() == Some(libc::EOPNOTSUPP))
}

fn each(list: &OwnedFd, mut work: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = recv(list.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let mut rest = &buffer[..length];
        while let Some((kind, _, next)) = next_message(rest) {
            if kind == DONE || kind == ERROR {
                return Ok(());
            }
            work(body(rest))?;
            rest = next;
        }
    }
}

/// What is behind the common header.
fn body(message: &[u8]) -> &[u8] {
    message.get(HEADER..).unwrap_or_default()
}

const HEADER: usize = 16;

/// The local and the remote address of a found socket.
fn ends(number: u8, found: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let port = |at: usize| Some(u16::from_be_bytes(*found.get(at..)?.first_chunk()?));
    let address = |at: usize| {
        let ip: IpAddr = match number {
            2 => Ipv4Addr::from(*found.get(at..)?.first_chunk::<4>()?).into(),
            _ => Ipv6Addr::from(*found.get(at..)?.first_chunk::<16>()?).to_canonical(),
        };
        Some(ip)
    };
    Some((
        SocketAddr::new(address(SOURCE)?, port(SOURCE_PORT)?),
        SocketAddr::new(address(DESTINATION)?, port(DESTINATION_PORT)?),
    ))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    fn ends_for_its_program_alone(server: &str) {
        let server = TcpListener::bind(server).expect("bind");
        let port = server.local_addr().expect("bound").port();
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("connect");
        let other = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("connect");
        let [(mut taken, _), (mut spared, _)] = [(); 2].map(|()| server.accept().expect("accept"));
        let SocketAddr::V4(to) = client.local_addr().expect("connected") else { panic!("IPv4") };
        for _ in 0..2 {
            // The second time nothing of it is left, but for its server.
            abort(Family::Ipv4, |stream| stream.to == to).expect("ended");
        }
        taken.read(&mut [0]).expect_err("its program gets an error");
        drop(other);
        assert_eq!(spared.read(&mut [0]).expect("another connection goes on"), 0);
        let _client = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("it listens");
        server.accept().expect("it accepts");
    }

    #[test]
    fn only_eopnotsupp_means_that_the_kernel_cannot_destroy_sockets() {
        for (code, expected) in [(0, false), (libc::ENOENT, false), (libc::EOPNOTSUPP, true)] {
            let answer = message(ERROR, 0, (-code).to_ne_bytes(), &[0; HEADER]);
            assert_eq!(is_unsupported(&answer), expected, "error {code}");
        }
    }

    #[test]
    fn a_server_goes_on_whatever_becomes_of_its_connections() {
        ends_for_its_program_alone("127.0.0.1:0");
        // Most servers listen by both families at once.
        ends_for_its_program_alone("[::]:0");
    }
}
