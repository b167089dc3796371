//! Detects path MTU black holes. If a hop silently drops packets that are within the expected MTU, small requests work
//! but large responses hang.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket as StdSocket};
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt::IpMtu};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::connectivity_check::netns_gone_error;
use crate::kernel::netns;

/// The ICMP type of an echo request. The kernel fills in the identifier and the checksum.
const ICMP_ECHO_REQUEST: u8 = 8;
const IP_AND_ICMP_HEADER_BYTES: usize = 28;
const SMALL_PACKET_BYTES: usize = 64;
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Several attempts are needed, because the first ping may only make the kernel discover the path MTU.
const MAX_ATTEMPTS: usize = 3;

/// Returns whether `to` replies to small pings from this namespace, but not to pings of the full MTU.
pub async fn drops_large_packets(netns: &Path, to: Ipv4Addr) -> io::Result<bool> {
    let (small_replied, large_replied) =
        tokio::try_join!(ping(netns, to, SMALL_PACKET_BYTES), ping(netns, to, usize::MAX))?;
    Ok(small_replied && !large_replied)
}

async fn ping(netns: &Path, to: Ipv4Addr, max_size: usize) -> io::Result<bool> {
    for _ in 0..MAX_ATTEMPTS {
        let open = move || {
            let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::ICMPV4))?;
            socket.connect(&SocketAddr::from((to, 0)).into())?;
            socket.set_nonblocking(true)?;
            Ok(socket)
        };
        let socket = netns::run_in_pinned(netns, open).await?.ok_or_else(netns_gone_error)?;
        let size = usize::try_from(getsockopt(&socket, IpMtu)?).unwrap_or_default().min(max_size);
        let mut packet =
            vec![0; size.saturating_sub(IP_AND_ICMP_HEADER_BYTES).max(IP_AND_ICMP_HEADER_BYTES)];
        packet[0] = ICMP_ECHO_REQUEST;
        let socket = UdpSocket::from_std(StdSocket::from(socket))?;
        let exchange = async {
            socket.send(&packet).await?;
            socket.recv(&mut packet).await
        };
        // An error means that the path MTU is smaller than the packet. The kernel now knows that MTU for the next
        // attempt.
        if let Ok(Ok(_)) = timeout(REPLY_TIMEOUT, exchange).await {
            return Ok(true);
        }
    }
    Ok(false)
}
