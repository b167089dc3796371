//! Sockets in the router for callers outside of it, such as published ports.
//!
//! A socket belongs to the namespace of the thread that opened it, so one thread stays there and opens them. Some use a
//! visitor's address: the router lets them bind any address, and delivers the replies to them (see `rules.rs`).

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use nix::sched::{CloneFlags, setns};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::sync::oneshot;

use super::GATEWAY;
use crate::kernel::netns;

type Request = (Type, Option<SocketAddrV4>, oneshot::Sender<io::Result<Socket>>);

/// Where sockets in the router come from. Clones share it; the thread ends with the last one.
#[derive(Debug, Clone)]
pub struct Door(Arc<DoorThread>);

#[derive(Debug)]
struct DoorThread {
    netns: OwnedFd,
    requests: Sender<Request>,
}

impl Door {
    /// To the router that a file pins; none: the file pins nothing.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        netns::pinned(path)?.map(Self::of).transpose()
    }

    pub(super) fn of(netns: OwnedFd) -> io::Result<Self> {
        let (sender, requests) = channel();
        let inside = netns.try_clone()?;
        let thread = std::thread::Builder::new().name("router".to_owned());
        thread.spawn(move || match setns(&inside, CloneFlags::CLONE_NEWNET) {
            Ok(()) => serve(&requests),
            Err(error) => tracing::warn!(%error, "no sockets in the router"),
        })?;
        Ok(Door(Arc::new(DoorThread { netns, requests: sender })))
    }

    /// Runs `work` in the router's namespace, to open other sockets there. They stay there wherever they are
    /// used.
    pub async fn within<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        netns::within(self.0.netns.as_fd(), work).await
    }

    /// Connects to a task of this node, which the machine itself has no route to. The task sees `visitor` at the
    /// other end, else the router.
    pub async fn connect(
        &self,
        visitor: Option<SocketAddrV4>,
        to: SocketAddr,
    ) -> io::Result<TcpStream> {
        if let Some(visitor) = visitor {
            let connected = async {
                let socket = self.socket(Type::STREAM, Some(visitor)).await?;
                TcpSocket::from_std_stream(socket.into()).connect(to).await
            };
            match connected.await {
                // The same visitor had a connection there a moment ago, or has one by another port. Or it has an
                // address that a task may have, which would then get the replies.
                Err(error) if is_taken(&error) => {
                    tracing::debug!(%visitor, %to, "a container sees its node, not the visitor");
                }
                connected => return connected,
            }
        }
        self.tcp_socket().await?.connect(to).await
    }

    /// An IPv4 socket in the router that is not connected yet.
    pub(crate) async fn tcp_socket(&self) -> io::Result<TcpSocket> {
        Ok(TcpSocket::from_std_stream(self.socket(Type::STREAM, None).await?.into()))
    }

    /// As [`Door::connect`], for datagrams.
    pub async fn datagrams(
        &self,
        visitor: Option<SocketAddrV4>,
        to: SocketAddr,
    ) -> io::Result<UdpSocket> {
        let socket = match self.socket(Type::DGRAM, visitor).await {
            Err(error) if visitor.is_some() && is_taken(&error) => {
                self.socket(Type::DGRAM, None).await?
            }
            opened => opened?,
        };
        let socket = UdpSocket::from_std(socket.into())?;
        socket.connect(to).await?;
        Ok(socket)
    }

    async fn socket(&self, kind: Type, visitor: Option<SocketAddrV4>) -> io::Result<Socket> {
        let gone = || io::Error::other("the router's thread ended");
        let (sender, socket) = oneshot::channel();
        self.0.requests.send((kind, visitor, sender)).map_err(|_| gone())?;
        let socket = socket.await.map_err(|_| gone())??;
        if let Some(visitor) = visitor {
            socket.set_ip_transparent_v4(true)?;
            socket.set_reuse_address(true)?;
            socket.bind(&visitor.into())?;
        }
        Ok(socket)
    }
}

fn is_taken(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable)
}

fn serve(requests: &Receiver<Request>) {
    for (kind, visitor, request) in requests {
        let socket = match visitor {
            Some(visitor) if is_inside(visitor) => Err(io::ErrorKind::AddrNotAvailable.into()),
            _ => Socket::new(Domain::IPV4, kind.nonblocking(), None),
        };
        // A caller that no longer waits needs none.
        let _ = request.send(socket);
    }
}

/// Whether the router has another way to it than the one that leads outside: then tasks may have this address.
fn is_inside(visitor: SocketAddrV4) -> bool {
    let source = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
        .and_then(|socket| socket.connect(visitor).and_then(|()| socket.local_addr()));
    match source {
        Ok(source) => source.ip() == GATEWAY,
        Err(error) => error.kind() == io::ErrorKind::HostUnreachable,
    }
}
