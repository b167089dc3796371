//! The transport layer below TLS: the host's TCP, or a custom network that a test provides.
//!
//! Only the transport is replaceable. Peers authenticate with TLS on every transport. This module treats addresses as
//! opaque, so a custom network may interpret them in its own way.

mod buffer_pool;
mod read_ahead;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;

use read_ahead::ReadAhead;

pub use buffer_pool::PooledBuffer;

/// Length of the accept queue. The kernel caps it at `net.core.somaxconn`, usually 4096. When the queue is full, a
/// connection attempt is dropped and the client's kernel retries it only after a second. The queue must therefore fit
/// all workers that fail over from a lost manager.
const LISTEN_BACKLOG: u32 = 8192;

/// Delay before the next address of a host name is tried in parallel with the earlier attempts.
const CONNECT_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// A connected, bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

/// A replacement for the host's TCP, such as a simulated network.
pub trait CustomNetwork: Send + Sync + 'static {
    /// Connects to `address` (`HOST:PORT`).
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<NetSocket>>;

    /// Starts listening on `address`.
    fn listen(&self, address: SocketAddr) -> io::Result<NetListener>;
}

/// A listener on a [`CustomNetwork`].
pub trait CustomListener: Send + 'static {
    /// Returns the next connection and its peer address.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(NetSocket, SocketAddr)>>;
}

/// The transport on which connections are opened and accepted. The default is the host's TCP.
#[derive(Clone, Default)]
pub struct NetTransport(Option<Arc<dyn CustomNetwork>>);

impl NetTransport {
    /// Creates a transport that uses `network` instead of TCP.
    pub fn custom(network: Arc<dyn CustomNetwork>) -> Self {
        Self(Some(network))
    }

    /// Connects to `address` (`HOST:PORT`) without TLS, for example to check that the port is reachable.
    pub async fn connect(&self, address: &str) -> io::Result<NetSocket> {
        match &self.0 {
            Some(network) => network.connect(address).await,
            None => {
                let addresses = tokio::net::lookup_host(address).await?.collect();
                Ok(happy_eyeballs(interleave_families(addresses), TcpStream::connect).await?.into())
            }
        }
    }

    /// Binds `address`, or fails if another socket listens on it. Connections are refused until [`BoundSocket::listen`]
    /// is called. `listen` fails if another socket binds the address in the meantime and listens first.
    pub async fn bind(&self, address: SocketAddr) -> io::Result<BoundSocket> {
        Ok(BoundSocket(match &self.0 {
            Some(network) => BoundSocketKind::Custom { network: network.clone(), address },
            None => BoundSocketKind::Tcp(bind_tcp(address)?),
        }))
    }
}

/// Alternates between IPv4 and IPv6 addresses, so that an unreachable family causes little delay. Within a family, the
/// resolver's order is preserved.
fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_is_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, fallback): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| address.is_ipv6() == first_is_v6);
    let len = preferred.len().max(fallback.len());
    let pair_at = |index: usize| [preferred.get(index).copied(), fallback.get(index).copied()];
    (0..len).flat_map(pair_at).flatten().collect()
}

/// Returns the first connection that succeeds. Attempts are staggered as in Happy Eyeballs (RFC 8305). Otherwise a
/// firewall that drops packets to one address would use up the caller's timeout.
async fn happy_eyeballs<T, F: Future<Output = io::Result<T>>>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut remaining = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        attempts.extend(remaining.next().map(&connect));
        tokio::select! {
            result = attempts.next() => match result {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = tokio::time::sleep(CONNECT_ATTEMPT_DELAY), if remaining.len() > 0 => {}
        }
    }
}

/// A socket that is bound to an address but is not listening yet.
pub struct BoundSocket(BoundSocketKind);

enum BoundSocketKind {
    Tcp(TcpSocket),
    Custom { network: Arc<dyn CustomNetwork>, address: SocketAddr },
}

impl BoundSocket {
    /// Starts listening. The caller should begin to accept soon: a refused client tries another server immediately, but
    /// a client in the accept queue keeps waiting.
    pub fn listen(self) -> io::Result<NetListener> {
        match self.0 {
            BoundSocketKind::Tcp(socket) => Ok(socket.listen(LISTEN_BACKLOG)?.into()),
            BoundSocketKind::Custom { network, address } => network.listen(address),
        }
    }
}

/// Binds a socket with the same options as [`TcpListener::bind`].
fn bind_tcp(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

impl fmt::Debug for NetTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "another network" } else { "TCP" })
    }
}

/// A listener on either TCP or a custom network.
pub struct NetListener(ListenerKind);

enum ListenerKind {
    Tcp(TcpListener),
    Custom(Box<dyn CustomListener>),
}

impl NetListener {
    /// Wraps a listener of a [`CustomNetwork`].
    pub fn custom(listener: Box<dyn CustomListener>) -> Self {
        Self(ListenerKind::Custom(listener))
    }

    pub(crate) async fn accept(&mut self) -> io::Result<(NetSocket, SocketAddr)> {
        match &mut self.0 {
            ListenerKind::Tcp(listener) => {
                let (tcp, peer) = listener.accept().await?;
                Ok((tcp.into(), peer))
            }
            ListenerKind::Custom(listener) => listener.accept().await,
        }
    }
}

impl From<TcpListener> for NetListener {
    fn from(listener: TcpListener) -> Self {
        Self(ListenerKind::Tcp(listener))
    }
}

/// A connection below TLS, on either TCP or a custom network.
pub struct NetSocket {
    kind: SocketKind,
    read_ahead: ReadAhead,
}

enum SocketKind {
    Tcp(TcpStream),
    Custom { stream: Box<dyn ByteStream>, peer: SocketAddr },
}

impl NetSocket {
    /// Wraps a connection of a [`CustomNetwork`] to `peer`.
    pub fn custom(stream: Box<dyn ByteStream>, peer: SocketAddr) -> Self {
        Self { kind: SocketKind::Custom { stream, peer }, read_ahead: ReadAhead::default() }
    }

    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        match &self.kind {
            SocketKind::Tcp(tcp) => tcp.peer_addr(),
            SocketKind::Custom { peer, .. } => Ok(*peer),
        }
    }

    pub(crate) fn tcp(&self) -> Option<&TcpStream> {
        match &self.kind {
            SocketKind::Tcp(tcp) => Some(tcp),
            SocketKind::Custom { .. } => None,
        }
    }

    /// Registers the socket with the I/O driver of `runtime`. The runtime that created the socket may be too busy to
    /// poll it.
    pub(crate) fn move_to_runtime(&mut self, runtime: &Handle) -> io::Result<()> {
        let SocketKind::Tcp(tcp) = &mut self.kind else { return Ok(()) };
        let _guard = runtime.enter();
        let peer = tcp.peer_addr()?;
        // `into_std` consumes the socket, so an empty stream takes its place meanwhile. That stream remains if the move
        // fails.
        let placeholder = SocketKind::Custom { stream: Box::new(tokio::io::empty()), peer };
        if let SocketKind::Tcp(tcp) = std::mem::replace(&mut self.kind, placeholder) {
            self.kind = SocketKind::Tcp(TcpStream::from_std(tcp.into_std()?)?);
        }
        Ok(())
    }

    /// Returns whether the peer is known to have closed the connection.
    pub(crate) fn is_closed_by_peer(&self) -> bool {
        let SocketKind::Tcp(tcp) = &self.kind else { return false };
        let ready = tcp.ready(Interest::READABLE).now_or_never();
        ready.is_some_and(|ready| ready.is_ok_and(|ready| ready.is_read_closed()))
    }

    /// Enables `TCP_NODELAY`, and keepalives that detect a dead peer on an idle connection. Errors are ignored, because
    /// the socket also works without these options.
    pub fn set_tcp_options(&self) {
        let SocketKind::Tcp(tcp) = &self.kind else { return };
        let _ = tcp.set_nodelay(true);
        let keepalive = TcpKeepalive::new()
            .with_time(Duration::from_secs(10))
            .with_interval(Duration::from_secs(5))
            .with_retries(3);
        let _ = SockRef::from(tcp).set_tcp_keepalive(&keepalive);
    }
}

impl From<TcpStream> for NetSocket {
    fn from(tcp: TcpStream) -> Self {
        Self { kind: SocketKind::Tcp(tcp), read_ahead: ReadAhead::default() }
    }
}

impl AsyncRead for NetSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { kind, read_ahead } = &mut *self;
        match kind {
            SocketKind::Tcp(tcp) => read_ahead.poll_read(cx, tcp, buf),
            SocketKind::Custom { stream, .. } => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for NetSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.kind {
            SocketKind::Tcp(tcp) => Pin::new(tcp).poll_write(cx, bytes),
            SocketKind::Custom { stream, .. } => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.kind {
            SocketKind::Tcp(tcp) => Pin::new(tcp).poll_write_vectored(cx, slices),
            SocketKind::Custom { stream, .. } => Pin::new(stream).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.kind {
            SocketKind::Tcp(tcp) => tcp.is_write_vectored(),
            SocketKind::Custom { stream, .. } => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.kind {
            SocketKind::Tcp(tcp) => Pin::new(tcp).poll_flush(cx),
            SocketKind::Custom { stream, .. } => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.kind {
            SocketKind::Tcp(tcp) => Pin::new(tcp).poll_shutdown(cx),
            SocketKind::Custom { stream, .. } => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn address_families_are_interleaved() {
        let resolved = addresses(&["[::1]:1", "[::2]:1", "127.0.0.1:1", "[::3]:1"]);
        let expected = addresses(&["[::1]:1", "127.0.0.1:1", "[::2]:1", "[::3]:1"]);
        assert_eq!(interleave_families(resolved), expected);
        assert!(interleave_families(Vec::new()).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_address_does_not_block_the_next() {
        let all = addresses(&["[::1]:1", "127.0.0.1:1", "127.0.0.2:1"]);
        let connect_only_to = |reachable: &'static str| {
            move |address: SocketAddr| async move {
                match address.to_string() {
                    text if text == reachable => Ok(text),
                    text if text.starts_with('[') => std::future::pending().await,
                    _ => Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
                }
            }
        };
        let start = tokio::time::Instant::now();
        assert_eq!(
            happy_eyeballs(all.clone(), connect_only_to("127.0.0.2:1")).await.unwrap(),
            "127.0.0.2:1"
        );
        assert_eq!(
            start.elapsed(),
            CONNECT_ATTEMPT_DELAY,
            "a refusal starts the next attempt immediately"
        );
        let refused = happy_eyeballs(all[1..].to_vec(), connect_only_to("")).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(
            happy_eyeballs(Vec::new(), connect_only_to("")).await.unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }

    #[tokio::test]
    async fn bound_socket_refuses_connections_until_listening() {
        let net = NetTransport::default();
        let any_port = "127.0.0.1:0".parse().unwrap();
        let bound = net.bind(any_port).await.unwrap();
        let BoundSocket(BoundSocketKind::Tcp(socket)) = &bound else {
            panic!("the default is TCP")
        };
        let address = socket.local_addr().unwrap();
        let refused = net.connect(&address.to_string()).await.err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);

        let second = net.bind(address).await.unwrap();
        let _listener = bound.listen().unwrap();
        assert_eq!(second.listen().err().unwrap().kind(), io::ErrorKind::AddrInUse);
        net.connect(&address.to_string()).await.unwrap();
        let error = net.bind(address).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }
}
