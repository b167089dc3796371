//! A socket for datagrams of clients that remembers which of the machine's addresses they came to: replies must leave
//! from there.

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
pub(super) struct Inbox {
    socket: UdpSocket,
    is_v6: bool,
}

impl AsFd for Inbox {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// The sender of a datagram, and the address of this machine that it came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Addresses {
    pub client: SocketAddr,
    pub own: IpAddr,
}

impl Inbox {
    /// On all addresses both of IPv4 and of IPv6, where the machine has that.
    pub fn open(addr: SocketAddr, shares: bool) -> io::Result<Self> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{addr}/udp: {error}"));
        let both = SocketAddr::from((Ipv6Addr::UNSPECIFIED, addr.port()));
        let opened = match addr.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
            true => bind(both, shares).or_else(|error| match super::socket::lacks_ipv6(&error) {
                true => bind(addr, shares),
                false => Err(error),
            }),
            false => bind(addr, shares),
        };
        let (socket, is_v6) = opened.map_err(named)?;
        Ok(Inbox { socket: UdpSocket::from_std(socket.into()).map_err(named)?, is_v6 })
    }

    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Addresses)> {
        self.socket.async_io(Interest::READABLE, || self.try_receive(buffer)).await
    }

    fn try_receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Addresses)> {
        let mut parts = [IoSliceMut::new(buffer)];
        let mut space = nix::cmsg_space!(libc::in6_pktinfo);
        let flags = MsgFlags::MSG_DONTWAIT;
        let fd = self.socket.as_raw_fd();
        let message = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut space), flags)?;
        let client =
            message.address.as_ref().and_then(address).ok_or(io::ErrorKind::InvalidData)?;
        let own = message.cmsgs()?.find_map(|part| match part {
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                Some(Ipv4Addr::from(u32::from_be(info.ipi_spec_dst.s_addr)).into())
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                Some(IpAddr::from(Ipv6Addr::from(info.ipi6_addr.s6_addr)))
            }
            _ => None,
        });
        let own = own.ok_or(io::ErrorKind::InvalidData)?;
        Ok((message.bytes, Addresses { client, own }))
    }

    pub async fn send(&self, answer: &[u8], ends: Addresses) -> io::Result<()> {
        self.socket.async_io(Interest::WRITABLE, || self.try_send(answer, ends)).await
    }

    fn try_send(&self, answer: &[u8], ends: Addresses) -> io::Result<()> {
        let to = SockaddrStorage::from(ends.client);
        let parts = [IoSlice::new(answer)];
        let (v4, v6);
        let from = match ends.own {
            IpAddr::V4(own) if !self.is_v6 => {
                v4 = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: libc::in_addr { s_addr: u32::from(own).to_be() },
                    ipi_addr: libc::in_addr { s_addr: 0 },
                };
                ControlMessage::Ipv4PacketInfo(&v4)
            }
            own => {
                let own = match own {
                    IpAddr::V4(own) => own.to_ipv6_mapped(),
                    IpAddr::V6(own) => own,
                };
                let ipi6_addr = libc::in6_addr { s6_addr: own.octets() };
                v6 = libc::in6_pktinfo { ipi6_addr, ipi6_ifindex: 0 };
                ControlMessage::Ipv6PacketInfo(&v6)
            }
        };
        let flags = MsgFlags::MSG_DONTWAIT;
        sendmsg(self.socket.as_raw_fd(), &parts, &[from], flags, Some(&to))?;
        Ok(())
    }
}

fn bind(addr: SocketAddr, shares: bool) -> io::Result<(Socket, bool)> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_port(shares)?;
    if addr.is_ipv6() {
        socket.set_only_v6(!addr.ip().is_unspecified())?;
        setsockopt(&socket, Ipv6RecvPacketInfo, &true)?;
    } else {
        setsockopt(&socket, Ipv4PacketInfo, &true)?;
    }
    socket.bind(&addr.into())?;
    Ok((socket, addr.is_ipv6()))
}

fn address(from: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = from.as_sockaddr_in().map(|v4| SocketAddr::from((v4.ip(), v4.port())));
    v4.or_else(|| from.as_sockaddr_in6().map(|v6| SocketAddr::from((v6.ip(), v6.port()))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn answers_leave_from_the_address_that_was_asked() {
        let port = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let inbox = Inbox::open(([0, 0, 0, 0], port).into(), false).unwrap();
        for asked in ["127.0.0.1", "127.7.7.7"] {
            let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            client.connect((asked, port)).await.unwrap();
            client.send(b"hello").await.unwrap();
            let mut buffer = [0; 100];
            let (length, ends) = inbox.receive(&mut buffer).await.unwrap();
            assert_eq!(
                (&buffer[..length], ends.own.to_canonical().to_string()),
                (&b"hello"[..], asked.into())
            );
            inbox.send(b"world", ends).await.unwrap();
            // A connected socket receives nothing from another address.
            let hang_timeout = std::time::Duration::from_secs(60);
            let answer = tokio::time::timeout(hang_timeout, client.recv(&mut buffer));
            assert_eq!(answer.await.unwrap().unwrap(), 5);
        }
    }
}
