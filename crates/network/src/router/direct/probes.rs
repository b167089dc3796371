//! The packet socket and background task that send and receive frames for [`PeerProber`].
//!
//! The socket is bound to [`DIRECT_DEVICE`], which reaches peers on the same LAN without a tunnel. It receives incoming
//! frames before any firewall rules run, and ignores outgoing frames.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use futures::FutureExt;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, bind, setsockopt, socket, sockopt,
};
use socket2::{SockFilter, Socket};
use tokio::io::Interest;
use tokio::net::UnixDatagram;
use tokio::sync::{Notify, watch};

use super::frame::ProbeFrame;
use super::prober::PeerProber;
use super::{DIRECT_DEVICE, DirectDevice};
use crate::kernel::netns;
use crate::restart::restart_on_panic;

/// Delay before the socket is reopened after a device failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Size of the receive buffer, which holds the largest possible IP packet.
const MAX_PACKET_BYTES: usize = 1 << 16;

/// Sends probes and replies to the probes of peers in a background task, until it is dropped.
#[derive(Debug)]
pub struct ProbeRunner {
    shared: Arc<SharedProbeState>,
    task: tokio::task::JoinHandle<()>,
}

#[derive(Debug, Default)]
struct SharedProbeState {
    /// The index of the probed device, and its prober.
    prober: Mutex<Option<(u32, PeerProber)>>,
    changed: Notify,
    reachable: watch::Sender<BTreeSet<Ipv4Addr>>,
}

impl ProbeRunner {
    /// Spawns the background task for the namespace `router`. No probes are sent until a device is set.
    pub fn spawn(router: OwnedFd) -> Self {
        let shared = Arc::new(SharedProbeState::default());
        let task = tokio::spawn({
            let shared = shared.clone();
            async move { restart_on_panic("direct path probes", || run(&router, &shared)).await }
        });
        ProbeRunner { shared, task }
    }

    /// Sets the device and peers to probe. `reachable` lists the peers that the kernel already routes to directly. The
    /// list is ignored if a device was already set, or if `device` is newly created.
    pub fn set_device(&self, device: Option<&DirectDevice>, reachable: &BTreeSet<Ipv4Addr>) {
        let now = Instant::now();
        let mut prober = self.shared.prober();
        *prober = device.map(|device| {
            let segment = device.segment.clone();
            match prober.take() {
                Some((index, mut prober)) if index == device.index => {
                    prober.set_segment(segment, now);
                    (index, prober)
                }
                None if !device.is_new => (device.index, PeerProber::new(segment, reachable, now)),
                _ => (device.index, PeerProber::new(segment, &BTreeSet::new(), now)),
            }
        });
        self.shared.publish_reachable(prober);
        self.shared.changed.notify_one();
    }

    /// Subscribes to the addresses of the hosts that are directly reachable.
    pub fn watch_reachable(&self) -> watch::Receiver<BTreeSet<Ipv4Addr>> {
        self.shared.reachable.subscribe()
    }
}

impl Drop for ProbeRunner {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl SharedProbeState {
    fn prober(&self) -> MutexGuard<'_, Option<(u32, PeerProber)>> {
        lock(&self.prober)
    }

    fn device_index(&self) -> Option<u32> {
        self.prober().as_ref().map(|(index, _)| *index)
    }

    /// Publishes the reachable peers while holding the lock, so that the last value sent is the newest.
    fn publish_reachable(&self, prober: MutexGuard<'_, Option<(u32, PeerProber)>>) {
        let empty = BTreeSet::new();
        let reachable = prober.as_ref().map_or(&empty, |(_, prober)| prober.reachable());
        self.reachable.send_if_modified(|published| {
            let changed = published != reachable;
            if changed {
                let (before, now) = (published.len(), reachable.len());
                tracing::info!(before, now, "the set of directly reachable nodes changed");
                published.clone_from(reachable);
            }
            changed
        });
    }

    /// Returns the frames to send now, and the time of the next poll.
    fn poll_transmit(&self) -> (Vec<ProbeFrame>, Option<Instant>) {
        let mut guard = self.prober();
        let Some((_, prober)) = guard.as_mut() else { return Default::default() };
        let frames = prober.poll_transmit(Instant::now(), &mut rand::rng());
        let wakeup = prober.next_wakeup();
        self.publish_reachable(guard);
        (frames, wakeup)
    }

    fn receive(&self, bytes: &[u8]) -> Option<ProbeFrame> {
        let frame = ProbeFrame::decode(bytes)?;
        let mut prober = self.prober();
        let reply = prober.as_mut()?.1.receive(&frame, Instant::now());
        self.publish_reachable(prober);
        reply
    }

    /// Marks all peers as unreachable, because the device with this index is deleted or down.
    fn reset(&self, index: u32) {
        let mut prober = self.prober();
        if let Some((_, prober)) = prober.as_mut().filter(|(current, _)| *current == index) {
            prober.reset(Instant::now());
        }
        self.publish_reachable(prober);
    }
}

async fn run(router: &OwnedFd, shared: &SharedProbeState) {
    loop {
        let Some(index) = shared.device_index() else {
            shared.changed.notified().await;
            continue;
        };
        let result = match netns::run_in(router.as_fd(), move || open_packet_socket(index)).await {
            // If probing stopped, a peer would count as reachable forever. A panic therefore disables the direct path,
            // like any other failure.
            Ok(socket) => {
                let result = AssertUnwindSafe(serve(&socket, index, shared)).catch_unwind().await;
                result.unwrap_or_else(|_| Err(io::Error::other("probing panicked")))
            }
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            tracing::debug!(%error, "probing failed; disabling the direct path");
            shared.reset(index);
            let _ = tokio::time::timeout(RETRY_DELAY, shared.changed.notified()).await;
        }
    }
}

/// Sends and receives probes until the device is replaced or fails.
async fn serve(socket: &UnixDatagram, index: u32, shared: &SharedProbeState) -> io::Result<()> {
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    while shared.device_index() == Some(index) {
        let (frames, wakeup) = shared.poll_transmit();
        for frame in frames {
            send(socket, &frame).await?;
        }
        let timer = async {
            match wakeup {
                Some(wakeup) => tokio::time::sleep_until(wakeup.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            received = socket.recv(&mut buffer) => {
                if let Some(reply) = shared.receive(&buffer[..received?]) {
                    send(socket, &reply).await?;
                }
            }
            // A deleted or downed device does not make the socket readable, so errors are awaited separately.
            readiness = socket.ready(Interest::ERROR) => {
                readiness?;
                return Err(socket.take_error()?.unwrap_or(io::ErrorKind::NetworkDown.into()));
            }
            () = timer => {}
            () = shared.changed.notified() => {}
        }
    }
    Ok(())
}

/// Sends a frame. A frame that is too large or finds no buffer space is dropped, like ordinary packet loss.
async fn send(socket: &UnixDatagram, frame: &ProbeFrame) -> io::Result<()> {
    match socket.send(&frame.encode()).await {
        Err(error) if !is_packet_loss(&error) => Err(error),
        _ => Ok(()),
    }
}

fn is_packet_loss(error: &io::Error) -> bool {
    let losses = [libc::EMSGSIZE, libc::ENOBUFS, libc::ENOMEM, libc::EINTR];
    error.raw_os_error().is_some_and(|error| losses.contains(&error))
}

/// Opens a raw packet socket bound to this device. Must be called in the router's namespace.
fn open_packet_socket(index: u32) -> io::Result<UnixDatagram> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let packet_socket = socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll)?;
    let packet_socket = Socket::from(packet_socket);
    packet_socket.attach_filter(&PROBE_FILTER)?;
    // Otherwise the kernel would copy each packet that tasks send.
    setsockopt(&packet_socket, IgnoreOutgoing, &true)?;
    let has_index = |address: &nix::sys::socket::LinkAddr| {
        u32::try_from(address.ifindex()).is_ok_and(|found| found == index)
    };
    let found = getifaddrs()?.filter(|found| found.interface_name == DIRECT_DEVICE);
    let found = found.filter_map(|found| found.address?.as_link_addr().copied()).find(has_index);
    bind(packet_socket.as_raw_fd(), &found.ok_or(io::ErrorKind::NotFound)?)?;
    // `UnixDatagram` serves as a wrapper, because sending and receiving work the same on every kind of socket.
    UnixDatagram::from_std(OwnedFd::from(packet_socket).into())
}

#[derive(Debug, Clone, Copy)]
struct IgnoreOutgoing;

nix::setsockopt_impl!(
    IgnoreOutgoing,
    libc::SOL_PACKET,
    libc::PACKET_IGNORE_OUTGOING,
    bool,
    sockopt::SetBool
);

/// BPF filter that accepts IPv4 packets with a TTL of 1. Nearly all task packets are skipped after two instructions.
const PROBE_FILTER: [SockFilter; 6] = [
    SockFilter::new(LOAD_BYTE, 0, 0, 22),
    SockFilter::new(JUMP_IF_EQUAL, 0, 3, 1),
    SockFilter::new(LOAD_HALF, 0, 0, 12),
    SockFilter::new(JUMP_IF_EQUAL, 0, 1, 0x0800),
    SockFilter::new(RETURN, 0, 0, MAX_PACKET_BYTES as u32),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// Classic BPF opcodes (linux/filter.h).
const LOAD_BYTE: u16 = 0x30;
const LOAD_HALF: u16 = 0x28;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
