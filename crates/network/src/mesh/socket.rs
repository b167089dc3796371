//! Socket creation and socket options for the mesh.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Opens a listening socket. The address 0.0.0.0 binds both IPv4 and IPv6 if the host supports IPv6. With `reuse_port`,
/// another process that also sets it may bind the same port. Errors include the address.
pub fn listen(addr: SocketAddr, backlog: u32, reuse_port: bool) -> io::Result<TcpListener> {
    let open = |addr: SocketAddr| {
        let socket = socket_for(addr)?;
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(reuse_port)?;
        if addr.is_ipv6() {
            SockRef::from(&socket).set_only_v6(!addr.ip().is_unspecified())?;
        }
        socket.bind(addr)?;
        socket.listen(backlog)
    };
    let opened = if addr.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
        match open((Ipv6Addr::UNSPECIFIED, addr.port()).into()) {
            Err(error) if is_ipv6_unsupported(&error) => open(addr),
            opened => opened,
        }
    } else {
        open(addr)
    };
    opened.map_err(|error| io::Error::new(error.kind(), format!("{addr}: {error}")))
}

/// Returns whether `listener` is bound to the address that [`listen`] would bind for `addr`.
pub fn is_bound_to(listener: &std::net::TcpListener, addr: SocketAddr) -> bool {
    listener.local_addr().is_ok_and(|local| {
        let both_wildcard = local.ip().is_unspecified() && addr.ip().is_unspecified();
        local.port() == addr.port() && (both_wildcard || local.ip() == addr.ip())
    })
}

/// Accepts a queued connection without blocking.
pub(super) fn try_accept(listener: &TcpListener) -> io::Result<TcpStream> {
    let (socket, _) = SockRef::from(listener).accept()?;
    socket.set_nonblocking(true)?;
    TcpStream::from_std(socket.into())
}

/// Returns whether the error means that the host has no IPv6.
pub(super) fn is_ipv6_unsupported(error: &io::Error) -> bool {
    let codes = [libc::EAFNOSUPPORT, libc::EADDRNOTAVAIL, libc::EPROTONOSUPPORT];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

/// Makes the kernel close the connection to another worker after `timeout` without an acknowledgement, whether or not
/// data is in flight. The timeout also fires if the other worker merely pauses reading; see [`clear_user_timeout`].
pub(super) fn configure_peer_socket(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(2))
        .with_interval(Duration::from_secs(1))
        .with_retries(3);
    socket.set_tcp_keepalive(&keepalive)?;
    set_user_timeout(stream, timeout)
}

pub(super) fn set_user_timeout(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    SockRef::from(stream).set_tcp_user_timeout(Some(timeout))
}

/// Disables `TCP_USER_TIMEOUT`, so that a slow client may stall the other worker's reads without losing the connection.
/// The relay then checks that worker's liveness while data is in flight.
pub(super) fn clear_user_timeout(stream: &TcpStream) -> io::Result<()> {
    SockRef::from(stream).set_tcp_user_timeout(None)
}

/// Enables `TCP_NODELAY` and a keepalive that tolerates slow clients but detects dead clients within minutes.
pub(super) fn configure_client_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(60))
        .with_interval(Duration::from_secs(15))
        .with_retries(4);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Makes closing the socket send a reset, so that the peer does not mistake truncated data for a complete stream.
pub(super) fn reset_on_close(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

fn socket_for(addr: SocketAddr) -> io::Result<TcpSocket> {
    match addr {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    }
}
