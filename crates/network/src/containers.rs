//! Opens connections from the host to its containers, on the bridge or behind the router. The router is the network
//! namespace that routes the packets of this node's tasks.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::path::Path;

use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

use crate::Subnet;
use crate::isolation::PROBE_TTL;
use crate::kernel::netns;
use crate::router::RouterSockets;

/// Connects to a port at the loopback address of the network namespace in the file `netns`, by IPv4 or else by IPv6.
pub async fn connect_to_loopback(netns: &Path, port: u16) -> io::Result<TcpStream> {
    let open_sockets = || Ok((TcpSocket::new_v4()?, TcpSocket::new_v6()));
    let (v4, v6) =
        netns::run_in_pinned(netns, open_sockets).await?.ok_or(io::ErrorKind::NotFound)?;
    let stream = match (v4.connect((Ipv4Addr::LOCALHOST, port).into()).await, v6) {
        (Err(error), Ok(v6)) => {
            v6.connect((Ipv6Addr::LOCALHOST, port).into()).await.or(Err(error))?
        }
        (result, _) => result?,
    };
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to local containers. The default value reaches only containers on the bridge.
#[derive(Debug, Clone, Default)]
pub struct ContainerDialer {
    /// The bridge's subnet, and the router through which all other addresses are reached.
    router: Option<(Subnet, RouterSockets)>,
}

impl ContainerDialer {
    pub fn new(bridge_subnet: Subnet, router: RouterSockets) -> Self {
        ContainerDialer { router: Some((bridge_subnet, router)) }
    }

    /// Connects to an IPv4 address for a health probe. The packets carry a special TTL, with which they also reach an
    /// [isolated](crate::isolation) container.
    pub async fn connect_probe(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = match self.router_for(address) {
            Some(router) => router.tcp_socket().await?,
            None => TcpSocket::new_v4()?,
        };
        SockRef::from(&socket).set_ttl_v4(PROBE_TTL)?;
        socket.set_nodelay(true)?;
        socket.connect(address).await
    }

    /// Opens a TCP connection. A container behind the router sees `client` as the source address.
    pub async fn connect_from(
        &self,
        client: Option<SocketAddrV4>,
        address: SocketAddr,
    ) -> io::Result<TcpStream> {
        let stream = match self.router_for(address) {
            Some(router) => router.connect(client, address).await?,
            None => TcpStream::connect(address).await?,
        };
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Like [`ContainerDialer::connect_from`], but for UDP.
    pub async fn connect_udp(
        &self,
        client: Option<SocketAddrV4>,
        address: SocketAddr,
    ) -> io::Result<UdpSocket> {
        if let Some(router) = self.router_for(address) {
            return router.connect_udp(client, address).await;
        }
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        socket.connect(address).await?;
        Ok(socket)
    }

    pub(crate) fn router(&self) -> Option<&RouterSockets> {
        self.router.as_ref().map(|(_, router)| router)
    }

    fn router_for(&self, address: SocketAddr) -> Option<&RouterSockets> {
        let (bridge_subnet, router) = self.router.as_ref()?;
        match address.ip() {
            IpAddr::V4(ip) if !bridge_subnet.contains(ip) && !ip.is_loopback() => Some(router),
            _ => None,
        }
    }
}
