//! The socket behind the questions and answers of [`Prober`].
//!
//! It sees what arrives at `direct` before any packet filter does, and nothing of what is sent there.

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

use super::core::Prober;
use super::frame::Frame;
use super::{DIRECT, Device};
use crate::kernel::netns;
use crate::restart::restart_on_panic;

/// After the device failed.
const RETRY: Duration = Duration::from_secs(2);
/// The largest packet there is.
const LARGEST: usize = 1 << 16;

/// Asks and answers in the background until it is dropped.
#[derive(Debug)]
pub struct Probes {
    shared: Arc<Shared>,
    task: tokio::task::JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Shared {
    /// With the number of the device that it is about.
    core: Mutex<Option<(u32, Prober)>>,
    changed: Notify,
    reached: watch::Sender<BTreeSet<Ipv4Addr>>,
}

impl Probes {
    /// Called in the router's namespace. Sends no probes yet.
    pub fn begin(router: OwnedFd) -> Self {
        let shared = Arc::new(Shared::default());
        let task = tokio::spawn({
            let shared = shared.clone();
            async move { restart_on_panic("direct way probes", || run(&router, &shared)).await }
        });
        Probes { shared, task }
    }

    /// Goes on with this device and its peers. `reached`: the peers that the kernel sends to directly now. It counts
    /// the first time only, and never for a device that was just made.
    pub fn ask(&self, device: Option<&Device>, reached: &BTreeSet<Ipv4Addr>) {
        let now = Instant::now();
        let mut core = self.shared.core();
        *core = device.map(|device| {
            let segment = device.segment.clone();
            match core.take() {
                Some((index, mut core)) if index == device.index => {
                    core.change(segment, now);
                    (index, core)
                }
                None if !device.is_new => (device.index, Prober::new(segment, reached, now)),
                _ => (device.index, Prober::new(segment, &BTreeSet::new(), now)),
            }
        });
        self.shared.publish(core);
        self.shared.changed.notify_one();
    }

    /// The machines that are reached directly now, by their addresses.
    pub fn reached(&self) -> watch::Receiver<BTreeSet<Ipv4Addr>> {
        self.shared.reached.subscribe()
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    fn core(&self) -> MutexGuard<'_, Option<(u32, Prober)>> {
        lock(&self.core)
    }

    fn index(&self) -> Option<u32> {
        self.core().as_ref().map(|(index, _)| *index)
    }

    /// Still under the lock, so that the last value sent is the newest.
    fn publish(&self, core: MutexGuard<'_, Option<(u32, Prober)>>) {
        let nobody = BTreeSet::new();
        let reached = core.as_ref().map_or(&nobody, |(_, core)| core.reached());
        self.reached.send_if_modified(|told| {
            let is_news = told != reached;
            if is_news {
                let (before, now) = (told.len(), reached.len());
                tracing::info!(before, now, "nodes are reached without the tunnel");
                told.clone_from(reached);
            }
            is_news
        });
    }

    /// What to send now, and when to look again.
    fn speak(&self) -> (Vec<Frame>, Option<Instant>) {
        let mut core = self.core();
        let Some((_, asking)) = core.as_mut() else { return Default::default() };
        let frames = asking.speak(Instant::now(), &mut rand::rng());
        let wake = asking.wake();
        self.publish(core);
        (frames, wake)
    }

    fn receive(&self, bytes: &[u8]) -> Option<Frame> {
        let frame = Frame::read(bytes)?;
        let mut core = self.core();
        let answer = core.as_mut()?.1.receive(&frame, Instant::now());
        self.publish(core);
        answer
    }

    /// No peer is reached through a device that is gone or down.
    fn lose(&self, index: u32) {
        let mut core = self.core();
        if let Some((_, core)) = core.as_mut().filter(|(known, _)| *known == index) {
            core.lose(Instant::now());
        }
        self.publish(core);
    }
}

async fn run(router: &OwnedFd, shared: &Shared) {
    loop {
        let Some(index) = shared.index() else {
            shared.changed.notified().await;
            continue;
        };
        let served = match netns::within(router.as_fd(), move || open(index)).await {
            // Without probes a peer would count as reached for ever, so a panic closes the way like any failure.
            Ok(socket) => {
                let served = AssertUnwindSafe(serve(&socket, index, shared)).catch_unwind().await;
                served.unwrap_or_else(|_| Err(io::Error::other("probing panicked")))
            }
            Err(error) => Err(error),
        };
        if let Err(error) = served {
            tracing::debug!(%error, "the direct way is closed");
            shared.lose(index);
            let _ = tokio::time::timeout(RETRY, shared.changed.notified()).await;
        }
    }
}

/// Until there is another device, or this one fails.
async fn serve(socket: &UnixDatagram, index: u32, shared: &Shared) -> io::Result<()> {
    let mut buffer = vec![0; LARGEST];
    while shared.index() == Some(index) {
        let (frames, wake) = shared.speak();
        for frame in frames {
            send(socket, &frame).await?;
        }
        let until = async {
            match wake {
                Some(wake) => tokio::time::sleep_until(wake.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            received = socket.recv(&mut buffer) => {
                if let Some(answer) = shared.receive(&buffer[..received?]) {
                    send(socket, &answer).await?;
                }
            }
            // That the device is gone or down is no reason to read.
            broken = socket.ready(Interest::ERROR) => {
                broken?;
                return Err(socket.take_error()?.unwrap_or(io::ErrorKind::NetworkDown.into()));
            }
            () = until => {}
            () = shared.changed.notified() => {}
        }
    }
    Ok(())
}

/// What does not fit or finds no room is lost, as on any network.
async fn send(socket: &UnixDatagram, frame: &Frame) -> io::Result<()> {
    match socket.send(&frame.bytes()).await {
        Err(error) if !is_loss(&error) => Err(error),
        _ => Ok(()),
    }
}

fn is_loss(error: &io::Error) -> bool {
    let losses = [libc::EMSGSIZE, libc::ENOBUFS, libc::ENOMEM, libc::EINTR];
    error.raw_os_error().is_some_and(|error| losses.contains(&error))
}

/// Sees packets on this device alone, as they are on the wire. Called in the router's namespace.
fn open(index: u32) -> io::Result<UnixDatagram> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let opened = socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll)?;
    let opened = Socket::from(opened);
    opened.attach_filter(&FILTER)?;
    // Otherwise the kernel would copy each packet that tasks send.
    setsockopt(&opened, IgnoreOutgoing, &true)?;
    let is_it = |address: &nix::sys::socket::LinkAddr| {
        u32::try_from(address.ifindex()).is_ok_and(|found| found == index)
    };
    let found = getifaddrs()?.filter(|found| found.interface_name == DIRECT);
    let found = found.filter_map(|found| found.address?.as_link_addr().copied()).find(is_it);
    bind(opened.as_raw_fd(), &found.ok_or(io::ErrorKind::NotFound)?)?;
    // Reading and writing packets is the same for every kind of socket.
    UnixDatagram::from_std(OwnedFd::from(opened).into())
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

/// IPv4 with one hop left: nearly all packets of tasks are skipped after two instructions.
const FILTER: [SockFilter; 6] = [
    SockFilter::new(LOAD_BYTE, 0, 0, 22),
    SockFilter::new(IS_EQUAL, 0, 3, 1),
    SockFilter::new(LOAD_HALF, 0, 0, 12),
    SockFilter::new(IS_EQUAL, 0, 1, 0x0800),
    SockFilter::new(RETURN, 0, 0, LARGEST as u32),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// Instructions of the kernel's socket filters (linux/filter.h).
const LOAD_BYTE: u16 = 0x30;
const LOAD_HALF: u16 = 0x28;
const IS_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
