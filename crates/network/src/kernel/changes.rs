//! Kernel notifications about changes to firewall rules or forwarding settings.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket,
};
use tokio::net::UnixDatagram;

/// Bit masks of the netlink multicast groups for nftables rules (nfnetlink.h) and for device settings such as
/// forwarding (rtnetlink.h).
const NFTABLES_GROUP: u32 = 1 << 6;
const NETCONF_GROUP: u32 = 1 << 23;

/// A subscription to changes in the network namespace of the thread that created it.
#[derive(Debug, Clone)]
pub struct ChangeSubscription {
    nftables_socket: Arc<UnixDatagram>,
    netconf_socket: Arc<UnixDatagram>,
}

impl ChangeSubscription {
    /// Subscribes to changes. Must be called within a tokio runtime.
    pub fn subscribe() -> io::Result<Self> {
        let open = |protocol, groups| {
            let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
            let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
            bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
            // `UnixDatagram` works here, because receiving datagrams is the same for every socket type.
            UnixDatagram::from_std(socket.into()).map(Arc::new)
        };
        Ok(ChangeSubscription {
            nftables_socket: open(SockProtocol::NetlinkNetFilter, NFTABLES_GROUP)?,
            netconf_socket: open(SockProtocol::NetlinkRoute, NETCONF_GROUP)?,
        })
    }

    /// Waits for a change. The caller must re-read the state, because notifications may be coalesced or lost.
    pub async fn changed(&self) -> io::Result<()> {
        tokio::select! {
            result = drain_notifications(&self.nftables_socket) => result,
            result = drain_notifications(&self.netconf_socket) => result,
        }
    }
}

async fn drain_notifications(socket: &UnixDatagram) -> io::Result<()> {
    socket.readable().await?;
    let mut message = [0; 4096];
    loop {
        match socket.try_recv(&mut message) {
            Ok(_) => {}
            // The kernel reports an overflow of the receive buffer once, as an error.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {}
            Err(_) => return Ok(()),
        }
    }
}
