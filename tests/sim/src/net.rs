//! The simulated network: ordered byte streams over links that can be delayed, stalled, cut in one or both directions,
//! and reset.
//!
//! Streams behave like TCP:
//!
//! - A lost segment is retransmitted, so it arrives late.
//! - While a link is cut, segments in flight are held back. They arrive after the link heals.
//! - The connections of a killed process are closed or reset.
//! - A host without power sends nothing. Once it is back, it resets the old connections.
//!
//! The seed determines every event, and events are recorded in the trace.

mod interface;
mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use cluster_daemon::lock;
use cluster_identity::net::{CustomNetwork, NetSocket};

use crate::rng::SimRng;
use crate::trace::EventTrace;
use interface::HostInterface;
use stream::SimStream;

/// One millisecond in simulation time, whose unit is the nanosecond.
pub const MILLI: u64 = 1_000_000;
/// Maximum number of bytes in flight or unread in one direction of a connection.
const WINDOW_BYTES: usize = 256 * 1024;
/// Range of the delay until a lost segment is retransmitted.
const RETRANSMIT_DELAY: std::ops::Range<u64> = 200 * MILLI..1_000 * MILLI;

/// The properties of one direction of the link between two hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkConfig {
    pub cut: bool,
    /// Minimum and maximum latency of a segment, in nanoseconds.
    pub delay: (u64, u64),
    /// Loss rate in parts per million. Lost segments are retransmitted and arrive late.
    pub loss_ppm: u64,
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self { cut: false, delay: (MILLI / 10, 2 * MILLI), loss_ppm: 0 }
    }
}

/// One direction of a connection, also called a pipe.
struct HalfConnection {
    from: usize,
    to: usize,
    in_flight: VecDeque<(u64, Segment)>,
    unread: VecDeque<u8>,
    /// Total size of the segments in `in_flight`.
    in_flight_bytes: usize,
    /// Whether a FIN or a reset has reached the reader.
    eof: bool,
    reset: bool,
    /// Whether the writing end was dropped or lost power.
    writer_closed: bool,
    /// Whether the reading end was dropped or lost power.
    reader_closed: bool,
    read_waker: Option<Waker>,
    write_waker: Option<Waker>,
}

enum Segment {
    Bytes(Vec<u8>),
    Fin,
    Reset,
}

struct ListenerState {
    backlog: VecDeque<(NetSocket, SocketAddr)>,
    waker: Option<Waker>,
}

#[derive(Default)]
struct HostState {
    /// A host without power neither sends nor receives segments.
    powered: bool,
    next_port: u16,
    /// Number of accepted connections from which the host has begun to read while their client was still waiting.
    handshakes: u64,
}

struct NetworkInner {
    now: u64,
    rng: SimRng,
    trace: EventTrace,
    hosts: Vec<HostState>,
    links: BTreeMap<(usize, usize), LinkConfig>,
    listeners: BTreeMap<SocketAddr, ListenerState>,
    pipes: BTreeMap<u64, HalfConnection>,
    next_pipe: u64,
    stats: NetworkStats,
}

/// Network counters for the summary of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkStats {
    pub connections: u64,
    pub segments: u64,
    pub retransmitted: u64,
    pub held_back: u64,
    pub resets: u64,
}

/// The network between all hosts. Clones share the same state.
#[derive(Clone)]
pub struct SimNetwork(Arc<Mutex<NetworkInner>>);

/// Returns the IP address of the host with this index.
pub fn address(host: usize) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, u8::try_from(host + 1).unwrap_or(u8::MAX)))
}

fn host_index(address: SocketAddr) -> Option<usize> {
    match address.ip() {
        IpAddr::V4(ip) => usize::from(ip.octets()[3]).checked_sub(1),
        IpAddr::V6(_) => None,
    }
}

impl SimNetwork {
    pub fn new(host_count: usize, rng: SimRng, trace: EventTrace) -> Self {
        let new_host = |_| HostState { powered: true, next_port: 40_000, handshakes: 0 };
        let hosts = (0..host_count).map(new_host).collect();
        Self(Arc::new(Mutex::new(NetworkInner {
            now: 0,
            rng,
            trace,
            hosts,
            links: BTreeMap::new(),
            listeners: BTreeMap::new(),
            pipes: BTreeMap::new(),
            next_pipe: 0,
            stats: NetworkStats::default(),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, NetworkInner> {
        lock(&self.0)
    }

    /// Returns the interface through which `host` connects and listens.
    pub fn for_host(&self, host: usize) -> Arc<dyn CustomNetwork> {
        Arc::new(HostInterface { network: self.clone(), host })
    }

    pub fn set_link(&self, from: usize, to: usize, link: LinkConfig) {
        self.lock().links.insert((from, to), link);
    }

    pub fn link(&self, from: usize, to: usize) -> LinkConfig {
        self.lock().link(from, to)
    }

    /// Restores all links to their default configuration.
    pub fn heal(&self) {
        self.lock().links.clear();
    }

    pub fn stats(&self) -> NetworkStats {
        self.lock().stats
    }

    /// Returns the number of handshakes that the host has begun as a server since the last call.
    pub fn take_handshake_count(&self, host: usize) -> u64 {
        std::mem::take(&mut self.lock().hosts[host].handshakes)
    }

    /// Turns a host's power on or off. On a power loss, its ends of connections vanish without a FIN or a reset.
    pub fn set_power(&self, host: usize, powered: bool) {
        let mut closed_listeners: Vec<ListenerState> = Vec::new();
        let mut inner = self.lock();
        inner.hosts[host].powered = powered;
        if !powered {
            let is_on_host = |address: &SocketAddr| host_index(*address) == Some(host);
            let listening: Vec<SocketAddr> =
                inner.listeners.keys().copied().filter(is_on_host).collect();
            // The listeners are dropped after the lock is released, because dropping an unaccepted connection takes the
            // lock.
            closed_listeners
                .extend(listening.iter().filter_map(|address| inner.listeners.remove(address)));
            for pipe in inner.pipes.values_mut() {
                pipe.writer_closed |= pipe.from == host;
                pipe.reader_closed |= pipe.to == host;
            }
        }
    }

    /// Resets every connection between two hosts.
    pub fn reset(&self, one: usize, other: usize) {
        let mut inner = self.lock();
        let connects_hosts = |pipe: &HalfConnection| {
            (pipe.from, pipe.to) == (one, other) || (pipe.from, pipe.to) == (other, one)
        };
        for pipe in inner.pipes.values_mut().filter(|pipe| connects_hosts(pipe)) {
            pipe.abort();
        }
        inner.stats.resets += 1;
    }

    /// Advances the network's clock to `now`, and delivers the segments that are due.
    pub fn deliver(&self, now: u64) {
        let mut inner = self.lock();
        inner.now = now;
        let ids: Vec<u64> = inner.pipes.keys().copied().collect();
        for id in ids {
            inner.deliver_due(id);
        }
        inner.pipes.retain(|_, pipe| !pipe.is_finished());
    }
}

impl HalfConnection {
    fn new(from: usize, to: usize) -> Self {
        Self {
            from,
            to,
            in_flight: VecDeque::new(),
            unread: VecDeque::new(),
            in_flight_bytes: 0,
            eof: false,
            reset: false,
            writer_closed: false,
            reader_closed: false,
            read_waker: None,
            write_waker: None,
        }
    }

    fn wake(&mut self) {
        self.read_waker.take().into_iter().for_each(Waker::wake);
        self.write_waker.take().into_iter().for_each(Waker::wake);
    }

    fn abort(&mut self) {
        self.reset = true;
        self.eof = true;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.wake();
    }

    fn is_finished(&self) -> bool {
        self.writer_closed && self.reader_closed && self.in_flight.is_empty()
    }
}

impl NetworkInner {
    fn link(&self, from: usize, to: usize) -> LinkConfig {
        self.links.get(&(from, to)).copied().unwrap_or_default()
    }

    /// Returns whether a segment can currently travel from `from` to `to`.
    fn is_reachable(&self, from: usize, to: usize) -> bool {
        self.hosts[from].powered && self.hosts[to].powered && !self.link(from, to).cut
    }

    fn sample_delay(&mut self, from: usize, to: usize) -> u64 {
        let link = self.link(from, to);
        let (min, max) = link.delay;
        let mut delay = min + self.rng.in_range(0..(max - min).max(1));
        if link.loss_ppm > 0 && self.rng.in_range(0..1_000_000) < link.loss_ppm {
            delay += self.rng.in_range(RETRANSMIT_DELAY);
            self.stats.retransmitted += 1;
        }
        delay
    }

    fn send(&mut self, id: u64, segment: Segment) {
        let Some(pipe) = self.pipes.get(&id) else { return };
        let (from, to) = (pipe.from, pipe.to);
        let last = pipe.in_flight.back().map_or(0, |(at, _)| *at);
        let at = last.max(self.now + self.sample_delay(from, to));
        let size = match &segment {
            Segment::Bytes(bytes) => bytes.len(),
            Segment::Fin | Segment::Reset => 0,
        };
        if let Some(pipe) = self.pipes.get_mut(&id) {
            pipe.in_flight_bytes += size;
            pipe.in_flight.push_back((at, segment));
        }
    }

    fn deliver_due(&mut self, id: u64) {
        loop {
            let Some(pipe) = self.pipes.get(&id) else { return };
            let (from, to) = (pipe.from, pipe.to);
            match pipe.in_flight.front() {
                Some((at, _)) if *at <= self.now => {}
                _ => return,
            }
            if !self.is_reachable(from, to) {
                self.hold_back(id);
                return;
            }
            let Some(pipe) = self.pipes.get_mut(&id) else { return };
            let Some((_, segment)) = pipe.in_flight.pop_front() else { return };
            if pipe.reader_closed {
                // The receiving socket is closed, so the sender gets a reset.
                pipe.in_flight.clear();
                pipe.in_flight_bytes = 0;
                pipe.abort();
                self.stats.resets += 1;
                self.abort_reverse_pipe(id);
                return;
            }
            match segment {
                Segment::Bytes(bytes) => {
                    pipe.in_flight_bytes -= bytes.len();
                    pipe.unread.extend(&bytes);
                    self.stats.segments += 1;
                    self.trace.record_segment(self.now, from, to, &bytes);
                }
                Segment::Fin => pipe.eof = true,
                Segment::Reset => {
                    pipe.reset = true;
                    pipe.eof = true;
                }
            }
            if let Some(pipe) = self.pipes.get_mut(&id) {
                pipe.wake();
            }
        }
    }

    /// Postpones the segments in flight by a retransmission delay, so that they do not arrive the instant the link
    /// heals.
    fn hold_back(&mut self, id: u64) {
        self.stats.held_back += 1;
        let retransmit_at = self.now + self.rng.in_range(RETRANSMIT_DELAY);
        if let Some(pipe) = self.pipes.get_mut(&id) {
            for (at, _) in &mut pipe.in_flight {
                *at = (*at).max(retransmit_at);
            }
        }
    }

    /// Resets the opposite direction of a connection. The two pipes of a connection have the IDs 2n and 2n + 1.
    fn abort_reverse_pipe(&mut self, id: u64) {
        if let Some(reverse) = self.pipes.get_mut(&(id ^ 1)) {
            reverse.abort();
        }
    }

    /// Opens a connection between two hosts. The caller has checked that they can reach each other.
    fn establish(
        &mut self,
        network: &SimNetwork,
        from: usize,
        to: SocketAddr,
    ) -> io::Result<NetSocket> {
        let host = host_index(to).ok_or(io::ErrorKind::AddrNotAvailable)?;
        self.hosts[from].next_port = self.hosts[from].next_port.wrapping_add(1).max(40_000);
        let source = SocketAddr::new(address(from), self.hosts[from].next_port);
        let first = self.next_pipe;
        self.next_pipe += 2;
        let Some(listener) = self.listeners.get_mut(&to) else {
            return Err(io::ErrorKind::ConnectionRefused.into());
        };
        let server = SimStream::new(network.clone(), first, first + 1);
        listener.backlog.push_back((NetSocket::custom(Box::new(server), source), source));
        listener.waker.take().into_iter().for_each(Waker::wake);
        self.pipes.insert(first, HalfConnection::new(from, host));
        self.pipes.insert(first + 1, HalfConnection::new(host, from));
        self.stats.connections += 1;
        let client = SimStream::new(network.clone(), first + 1, first);
        Ok(NetSocket::custom(Box::new(client), to))
    }
}
