//! A UDP server socket that records the local address on which each datagram arrived, because replies must be sent from
//! that address.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;

#[derive(Debug)]
pub(super) struct UdpListener {
    socket: UdpSocket,
    is_v6: bool,
}

impl AsFd for UdpListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// The sender of a datagram, and the local address on which it arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct FlowAddresses {
    pub client: SocketAddr,
    pub local: IpAddr,
}

impl UdpListener {
    /// Binds the socket. The address 0.0.0.0 binds both IPv4 and IPv6 if the host supports IPv6.
    pub fn open(addr: SocketAddr, reuse_port: bool) -> io::Result<Self> {
        let add_context =
            |error: io::Error| io::Error::new(error.kind(), format!("{addr}/udp: {error}"));
        let dual_stack = SocketAddr::from((Ipv6Addr::UNSPECIFIED, addr.port()));
        let opened = if addr.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
            bind(dual_stack, reuse_port).or_else(|error| {
                if super::socket::is_ipv6_unsupported(&error) {
                    bind(addr, reuse_port)
                } else {
                    Err(error)
                }
            })
        } else {
            bind(addr, reuse_port)
        };
        let (socket, is_v6) = opened.map_err(add_context)?;
        Ok(UdpListener { socket: UdpSocket::from_std(socket.into()).map_err(add_context)?, is_v6 })
    }

    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, FlowAddresses)> {
        self.socket.async_io(Interest::READABLE, || self.try_receive(buffer)).await
    }

    fn try_receive(&self, buffer: &mut [u8]) -> io::Result<(usize, FlowAddresses)> {
        let mut buffers = [IoSliceMut::new(buffer)];
        let mut control_buffer = nix::cmsg_space!(libc::in6_pktinfo);
        let flags = MsgFlags::MSG_DONTWAIT;
        let fd = self.socket.as_raw_fd();
        let message =
            recvmsg::<SockaddrStorage>(fd, &mut buffers, Some(&mut control_buffer), flags)?;
        let client =
            message.address.as_ref().and_then(to_socket_addr).ok_or(io::ErrorKind::InvalidData)?;
        let local = message.cmsgs()?.find_map(|cmsg| match cmsg {
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                Some(Ipv4Addr::from(u32::from_be(info.ipi_spec_dst.s_addr)).into())
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                Some(IpAddr::from(Ipv6Addr::from(info.ipi6_addr.s6_addr)))
            }
            _ => None,
        });
        let local = local.ok_or(io::ErrorKind::InvalidData)?;
        Ok((message.bytes, FlowAddresses { client, local }))
    }

    pub async fn send(&self, reply: &[u8], addresses: FlowAddresses) -> io::Result<()> {
        self.socket.async_io(Interest::WRITABLE, || self.try_send(reply, addresses)).await
    }

    fn try_send(&self, reply: &[u8], addresses: FlowAddresses) -> io::Result<()> {
        let to = SockaddrStorage::from(addresses.client);
        let buffers = [IoSlice::new(reply)];
        let (v4, v6);
        let packet_info = match addresses.local {
            IpAddr::V4(local) if !self.is_v6 => {
                v4 = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: libc::in_addr { s_addr: u32::from(local).to_be() },
                    ipi_addr: libc::in_addr { s_addr: 0 },
                };
                ControlMessage::Ipv4PacketInfo(&v4)
            }
            local => {
                let local = match local {
                    IpAddr::V4(local) => local.to_ipv6_mapped(),
                    IpAddr::V6(local) => local,
                };
                let ipi6_addr = libc::in6_addr { s6_addr: local.octets() };
                v6 = libc::in6_pktinfo { ipi6_addr, ipi6_ifindex: 0 };
                ControlMessage::Ipv6PacketInfo(&v6)
            }
        };
        let flags = MsgFlags::MSG_DONTWAIT;
        sendmsg(self.socket.as_raw_fd(), &buffers, &[packet_info], flags, Some(&to))?;
        Ok(())
    }
}

/// Returns the bound socket, and whether it is an IPv6 socket.
fn bind(addr: SocketAddr, reuse_port: bool) -> io::Result<(Socket, bool)> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_port(reuse_port)?;
    if addr.is_ipv6() {
        socket.set_only_v6(!addr.ip().is_unspecified())?;
        setsockopt(&socket, Ipv6RecvPacketInfo, &true)?;
    } else {
        setsockopt(&socket, Ipv4PacketInfo, &true)?;
    }
    socket.bind(&addr.into())?;
    Ok((socket, addr.is_ipv6()))
}

fn to_socket_addr(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| SocketAddr::from((v4.ip(), v4.port())));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| SocketAddr::from((v6.ip(), v6.port()))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reply_comes_from_address_that_client_used() {
        let port = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let listener = UdpListener::open(([0, 0, 0, 0], port).into(), false).unwrap();
        for destination in ["127.0.0.1", "127.7.7.7"] {
            let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            client.connect((destination, port)).await.unwrap();
            client.send(b"hello").await.unwrap();
            let mut buffer = [0; 100];
            let (length, addresses) = listener.receive(&mut buffer).await.unwrap();
            assert_eq!(
                (&buffer[..length], addresses.local.to_canonical().to_string()),
                (&b"hello"[..], destination.into())
            );
            listener.send(b"world", addresses).await.unwrap();
            // The client's socket is connected, so it receives the reply only if the reply comes from `destination`.
            let hang_timeout = std::time::Duration::from_secs(60);
            let reply = tokio::time::timeout(hang_timeout, client.recv(&mut buffer));
            assert_eq!(reply.await.unwrap().unwrap(), 5);
        }
    }
}
