//! Opens sockets in the router's namespace for callers outside it, such as the proxy for published ports.
//!
//! A socket belongs to the namespace of the thread that opened it, so a dedicated thread stays in the router's
//! namespace and opens all sockets. Transparent sockets bind a client's address, and the router delivers the replies to
//! them (see `rules.rs`).

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::sync::oneshot;

use super::bypass_scope::{ENCRYPTED_RANGE, INGRESS_RANGE};
use super::{
    ENCRYPTED_PERMIT_MARK, GATEWAY, OUTSIDE_CLIENT_MARK, UNENCRYPTED_PERMIT_MARK, WIREGUARD_DEVICE,
};
use crate::kernel::netns;

/// Time for a local task's kernel to answer a SYN. It must be shorter than the second after which the SYN is repeated.
const RESET_TIMEOUT: Duration = Duration::from_millis(500);

type SocketRequest = (Type, Option<SocketAddrV4>, oneshot::Sender<io::Result<Socket>>);

/// Factory for sockets in the router's namespace. Clones share one thread, which exits when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct RouterSockets(Arc<SocketThread>);

#[derive(Debug)]
struct SocketThread {
    netns: OwnedFd,
    requests: Sender<SocketRequest>,
}

impl RouterSockets {
    /// Opens the router's namespace that is pinned to `path`. Returns `None` if the file pins no namespace.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        netns::open_pinned(path)?.map(Self::from_netns).transpose()
    }

    pub(super) fn from_netns(netns: OwnedFd) -> io::Result<Self> {
        let (sender, requests) = channel();
        let thread_netns = netns.try_clone()?;
        let thread = std::thread::Builder::new().name("router".to_owned());
        thread.spawn(move || match setns(&thread_netns, CloneFlags::CLONE_NEWNET) {
            Ok(()) => serve(&requests),
            Err(error) => tracing::warn!(%error, "failed to enter the router's namespace"),
        })?;
        Ok(RouterSockets(Arc::new(SocketThread { netns, requests: sender })))
    }

    /// Runs `work` in the router's namespace. Sockets that it opens stay in that namespace, regardless of which thread
    /// uses them.
    pub async fn run_in_netns<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        netns::run_in(self.0.netns.as_fd(), work).await
    }

    /// Connects to a local task, to which the host itself has no route. The task sees `client` as the source address if
    /// possible, and otherwise the router's address.
    pub async fn connect(
        &self,
        client: Option<SocketAddrV4>,
        to: SocketAddr,
    ) -> io::Result<TcpStream> {
        if let Some(client) = client {
            let result = async {
                let socket = self.open_socket(Type::STREAM, Some(client)).await?;
                TcpSocket::from_std_stream(socket.into()).connect(to).await
            };
            match result.await {
                // The client's address is unusable. Either a recent connection or a connection through another port
                // occupies it, or the address may belong to a task, which would then receive the replies.
                Err(error) if is_address_unavailable(&error) => {
                    tracing::debug!(%client, %to, "cannot preserve the client address; using the router's");
                }
                result => return result,
            }
        }
        self.tcp_socket().await?.connect(to).await
    }

    /// Opens an unconnected IPv4 TCP socket in the router.
    pub(crate) async fn tcp_socket(&self) -> io::Result<TcpSocket> {
        Ok(TcpSocket::from_std_stream(self.open_socket(Type::STREAM, None).await?.into()))
    }

    /// Opens an unconnected socket whose source is `source`, one of this node's ingress addresses.
    pub async fn ingress_socket(&self, source: Ipv4Addr) -> io::Result<TcpSocket> {
        let socket = self.open_socket(Type::STREAM, None).await?;
        socket.set_ip_transparent_v4(true)?;
        // The port is chosen by `connect`. A port that `bind` chose would be unavailable for all other destinations.
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
        socket.bind(&SocketAddrV4::new(source, 0).into())?;
        if ENCRYPTED_RANGE.contains(source) {
            // The socket then stays encrypted even if the router's routes are outdated.
            socket.bind_device(Some(WIREGUARD_DEVICE.as_bytes()))?;
        }
        Ok(TcpSocket::from_std_stream(socket.into()))
    }

    /// Resets a local task's end of the connection from a remote ingress at `source`, which can no longer close it.
    ///
    /// This sends a SYN with the connection's own addresses. The task's kernel answers with an ACK of the old connection,
    /// to which the router's kernel replies with a valid RST (RFC 9293, section 3.5.1).
    pub async fn reset_ingress_connection(
        &self,
        source: SocketAddrV4,
        task: SocketAddrV4,
    ) -> io::Result<()> {
        let socket = self.open_socket(Type::STREAM, None).await?;
        socket.set_ip_transparent_v4(true)?;
        socket.set_reuse_address(true)?;
        socket.bind(&source.into())?;
        let connect = TcpSocket::from_std_stream(socket.into()).connect(task.into());
        // The attempt is not meant to succeed.
        let _ = tokio::time::timeout(RESET_TIMEOUT, connect).await;
        Ok(())
    }

    /// Admits new connections from the ingress of other nodes to a local task's port, until the result is dropped. Their
    /// source must be encrypted if and only if the ingress address `source` is.
    ///
    /// The permit is a marked socket that listens at the task's address, which the router's rules look up. It never
    /// receives a packet. Unlike an element of an nftables set, it ends with its process and survives a reload of the
    /// rules.
    pub async fn permit_ingress(
        &self,
        source: Ipv4Addr,
        task: SocketAddrV4,
    ) -> io::Result<OwnedFd> {
        let socket = self.open_socket(Type::STREAM, None).await?;
        socket.set_freebind_v4(true)?;
        socket.set_reuse_port(true)?;
        let is_encrypted = ENCRYPTED_RANGE.contains(source);
        socket.set_mark(if is_encrypted {
            ENCRYPTED_PERMIT_MARK
        } else {
            UNENCRYPTED_PERMIT_MARK
        })?;
        socket.bind(&task.into())?;
        socket.listen(0)?;
        Ok(socket.into())
    }

    /// Opens a connected UDP socket, choosing the source address as [`RouterSockets::connect`] does.
    pub async fn connect_udp(
        &self,
        client: Option<SocketAddrV4>,
        to: SocketAddr,
    ) -> io::Result<UdpSocket> {
        let socket = match self.open_socket(Type::DGRAM, client).await {
            Err(error) if client.is_some() && is_address_unavailable(&error) => {
                self.open_socket(Type::DGRAM, None).await?
            }
            result => result?,
        };
        let socket = UdpSocket::from_std(socket.into())?;
        socket.connect(to).await?;
        Ok(socket)
    }

    async fn open_socket(&self, kind: Type, client: Option<SocketAddrV4>) -> io::Result<Socket> {
        let thread_gone = || io::Error::other("the router's socket thread exited");
        let (sender, receiver) = oneshot::channel();
        self.0.requests.send((kind, client, sender)).map_err(|_| thread_gone())?;
        let socket = receiver.await.map_err(|_| thread_gone())??;
        if let Some(client) = client {
            socket.set_ip_transparent_v4(true)?;
            socket.set_reuse_address(true)?;
            if INGRESS_RANGE.contains(*client.ip()) {
                socket.set_mark(OUTSIDE_CLIENT_MARK)?;
            }
            socket.bind(&client.into())?;
        }
        Ok(socket)
    }
}

fn is_address_unavailable(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable)
}

fn serve(requests: &Receiver<SocketRequest>) {
    for (kind, client, reply) in requests {
        let socket = match client {
            Some(client) if is_cluster_address(client) => {
                Err(io::ErrorKind::AddrNotAvailable.into())
            }
            _ => Socket::new(Domain::IPV4, kind.nonblocking(), None),
        };
        // The caller may have stopped waiting, in which case the socket is dropped.
        let _ = reply.send(socket);
    }
}

/// Returns whether the address has a route other than the default route, which means that a task or a node's
/// ingress may have it.
fn is_cluster_address(client: SocketAddrV4) -> bool {
    let source = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
        .and_then(|socket| socket.connect(client).and_then(|()| socket.local_addr()));
    match source {
        Ok(source) => source.ip() == GATEWAY,
        Err(error) => error.kind() == io::ErrorKind::HostUnreachable,
    }
}
