//! Connections from this machine to its containers: on the bridge, or behind the router.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

use crate::Subnet;
use crate::isolation::PROBE_TTL;
use crate::router::Door;

/// The way to containers. The default knows the bridge alone.
#[derive(Debug, Clone, Default)]
pub struct Containers {
    /// Whatever is not on the bridge is behind it.
    router: Option<(Subnet, Door)>,
}

impl Containers {
    pub fn new(bridge: Subnet, router: Door) -> Self {
        Containers { router: Some((bridge, router)) }
    }

    /// Connects to an IPv4 address for a health probe, which also reaches an [isolated](crate::isolation) container.
    pub async fn connect_probe(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = match self.behind(address) {
            Some(router) => router.tcp_socket().await?,
            None => TcpSocket::new_v4()?,
        };
        SockRef::from(&socket).set_ttl_v4(PROBE_TTL)?;
        socket.set_nodelay(true)?;
        socket.connect(address).await
    }

    /// The container sees `visitor` at the other end, if it is behind the router.
    pub async fn connect_from(
        &self,
        visitor: Option<SocketAddrV4>,
        address: SocketAddr,
    ) -> io::Result<TcpStream> {
        let stream = match self.behind(address) {
            Some(router) => router.connect(visitor, address).await?,
            None => TcpStream::connect(address).await?,
        };
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// As [`Containers::connect_from`], for datagrams.
    pub async fn datagrams(
        &self,
        visitor: Option<SocketAddrV4>,
        address: SocketAddr,
    ) -> io::Result<UdpSocket> {
        if let Some(router) = self.behind(address) {
            return router.datagrams(visitor, address).await;
        }
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        socket.connect(address).await?;
        Ok(socket)
    }

    fn behind(&self, address: SocketAddr) -> Option<&Door> {
        let (bridge, router) = self.router.as_ref()?;
        match address.ip() {
            IpAddr::V4(ip) if !bridge.contains(ip) && !ip.is_loopback() => Some(router),
            _ => None,
        }
    }
}
