//! State machine that tracks which peers (other hosts on the LAN) are reachable without a tunnel. It does no I/O: it
//! takes the time, random numbers and received frames, and returns the frames to send.
//!
//! *Flow.* A node broadcasts announcements while any peer is unreachable. A node that receives an announcement from an
//! unreachable peer sends it a probe: one UDP and one TCP packet of full size, which must both be echoed within a
//! second. After three consecutive successful probes the peer is reachable, and is probed periodically. After three
//! consecutive failures it is unreachable, and is not probed again until its next announcement.
//!
//! *Guarantees.* A successful probe proves that packets resembling task traffic pass in both directions. A node sends
//! at most [`MAX_PROBES_PER_SECOND`] probes of two packets each. It echoes the requests of its peers, up to
//! [`MAX_REPLIES_PER_SECOND`] for each peer. With up to 50 peers, a lost path is detected after 5 to 7 seconds.
//!
//! *Why not probe every peer?* Switches flood frames for an unknown address to all their ports. So only peers from
//! which a frame has just arrived are probed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use rand::RngExt;

use super::frame::{
    BROADCAST, MIN_PROBE_LEN, MacAddress, ProbeEndpoint, ProbeFrame, ProbeKind, ProbeProtocol,
};
use super::virtual_mac;
use crate::Subnet;

pub const MAX_PROBES_PER_SECOND: u32 = 50;
const MAX_REPLIES_PER_SECOND: u8 = 20;
/// Number of consecutive successes or failures that changes a peer's reachability.
const PROBE_THRESHOLD: u8 = 3;
/// Timeout of one probe. It allows for a busy host.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between probes to a peer that has responded but is not yet confirmed as reachable.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(400);
/// Minimum interval between probes to a reachable peer. The interval grows with the number of peers.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Time without probes after a peer reached the failure threshold, regardless of the frames received from it.
const FAILURE_BACKOFF: Duration = Duration::from_secs(8);
/// Interval at which full-sized probes verify that large packets still pass.
const MTU_CHECK_INTERVAL: Duration = Duration::from_secs(20);
const INITIAL_ANNOUNCE_DELAY: Duration = Duration::from_secs(1);
const MAX_ANNOUNCE_DELAY: Duration = Duration::from_secs(8);

/// This host and its candidate peers on one LAN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LanSegment {
    /// The underlay address of this host.
    pub host_ip: Ipv4Addr,
    /// The MAC address of this host's NIC.
    pub nic_mac: MacAddress,
    /// The MTU, which is the same on all hosts of the segment.
    pub mtu: u32,
    /// This node's address blocks in unencrypted networks. A block is a subnet from which one node assigns task
    /// addresses.
    pub blocks: Vec<Subnet>,
    /// Each peer's address blocks in unencrypted networks, by host address. Peers without such blocks are omitted.
    pub peers: BTreeMap<Ipv4Addr, Vec<Subnet>>,
}

#[derive(Debug)]
pub struct PeerProber {
    segment: LanSegment,
    /// Maps a block's first address to the block and its host. This index avoids a linear search, because there may be
    /// thousands of blocks.
    block_owners: BTreeMap<Ipv4Addr, (Subnet, Ipv4Addr)>,
    /// Entries are modified only through [`PeerProber::update_peer`], which keeps the indexes below consistent.
    peers: BTreeMap<Ipv4Addr, PeerProbeState>,
    /// Peers ordered by the time of their next probe. There may be thousands of peers.
    probe_schedule: BTreeSet<(Instant, Ipv4Addr)>,
    /// Peers ordered by the deadline of their pending probe.
    deadlines: BTreeSet<(Instant, Ipv4Addr)>,
    reachable: BTreeSet<Ipv4Addr>,
    /// Rate limit: the earliest time at which the next probe or announcement may be sent.
    next_send: Instant,
    /// Time of the next announcement, which is sent only if a peer is unreachable.
    next_announce: Instant,
    /// Delay between the next announcement and the one after it.
    announce_delay: Duration,
}

#[derive(Debug, Default)]
struct PeerProbeState {
    is_reachable: bool,
    /// Numbers of consecutive successful and failed probes. A success resets `failures`, and a failure resets
    /// `successes`.
    successes: u8,
    failures: u8,
    pending: Option<PendingProbe>,
    /// Time of the next probe. `None` while a probe is pending, or until the peer's next frame arrives.
    next_probe: Option<Instant>,
    backoff_until: Option<Instant>,
    /// Until this time, minimum-sized probes are sufficient.
    mtu_verified_until: Option<Instant>,
    /// Start of the current one-second rate limit window, and the number of requests received from the peer in it.
    request_window: Option<(Instant, u8)>,
}

#[derive(Debug)]
struct PendingProbe {
    id: u64,
    length: u16,
    deadline: Instant,
    /// The protocols whose reply has not arrived yet.
    awaited: Vec<ProbeProtocol>,
}

impl PeerProber {
    /// Creates a prober. The peers in `initially_reachable` stay reachable unless they stop responding.
    pub fn new(
        segment: LanSegment,
        initially_reachable: &BTreeSet<Ipv4Addr>,
        now: Instant,
    ) -> Self {
        let mut prober = PeerProber {
            peers: segment.peers.keys().map(|ip| (*ip, PeerProbeState::default())).collect(),
            block_owners: index_blocks(&segment),
            segment,
            probe_schedule: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            reachable: BTreeSet::new(),
            next_send: now,
            next_announce: now,
            announce_delay: INITIAL_ANNOUNCE_DELAY,
        };
        for ip in initially_reachable {
            let reachable = PeerProbeState {
                is_reachable: true,
                next_probe: Some(now),
                ..PeerProbeState::default()
            };
            prober.update_peer(*ip, |peer| *peer = reachable);
        }
        prober
    }

    /// Updates the peers and address blocks, and keeps the state of the remaining peers.
    pub fn set_segment(&mut self, segment: LanSegment, now: Instant) {
        let known: Vec<Ipv4Addr> = self.peers.keys().copied().collect();
        let mtu_changed = segment.mtu != self.segment.mtu;
        for ip in known {
            if !segment.peers.contains_key(&ip) {
                self.update_peer(ip, |peer| *peer = PeerProbeState::default());
                self.peers.remove(&ip);
            } else if mtu_changed {
                self.update_peer(ip, |peer| peer.mtu_verified_until = None);
            }
        }
        for ip in segment.peers.keys().filter(|ip| !self.segment.peers.contains_key(*ip)) {
            self.peers.insert(*ip, PeerProbeState::default());
            self.next_announce = self.next_announce.min(now + INITIAL_ANNOUNCE_DELAY);
        }
        self.block_owners = index_blocks(&segment);
        self.segment = segment;
    }

    /// Resets all peers to unreachable, after the device has failed.
    pub fn reset(&mut self, now: Instant) {
        *self = PeerProber::new(self.segment.clone(), &BTreeSet::new(), now);
    }

    pub fn reachable(&self) -> &BTreeSet<Ipv4Addr> {
        &self.reachable
    }

    /// Modifies a peer's state, and updates the indexes derived from it.
    fn update_peer<T>(
        &mut self,
        ip: Ipv4Addr,
        change: impl FnOnce(&mut PeerProbeState) -> T,
    ) -> Option<T> {
        let peer = self.peers.get_mut(&ip)?;
        let times = |peer: &PeerProbeState| {
            (peer.next_probe, peer.pending.as_ref().map(|probe| probe.deadline))
        };
        let (due, deadline) = times(peer);
        let result = change(peer);
        for (index, before, after) in [
            (&mut self.probe_schedule, due, times(peer).0),
            (&mut self.deadlines, deadline, times(peer).1),
        ] {
            if let Some(before) = before {
                index.remove(&(before, ip));
            }
            index.extend(after.map(|after| (after, ip)));
        }
        if peer.is_reachable {
            self.reachable.insert(ip)
        } else {
            self.reachable.remove(&ip)
        };
        Some(result)
    }

    /// Returns when [`PeerProber::poll_transmit`] must next be called, unless a frame arrives earlier.
    pub fn next_wakeup(&self) -> Option<Instant> {
        if self.segment.blocks.is_empty() {
            return None;
        }
        let next_announce = self.has_unreachable_peer().then_some(self.next_announce);
        let next_probe = self.probe_schedule.first().map(|(due, _)| *due);
        let deadline = self.deadlines.first().map(|(deadline, _)| *deadline);
        let send_times =
            next_announce.into_iter().chain(next_probe).map(|time| time.max(self.next_send));
        send_times.chain(deadline).min()
    }

    fn has_unreachable_peer(&self) -> bool {
        self.reachable.len() < self.peers.len()
    }

    /// Expires overdue probes, and returns the frames to send now.
    pub fn poll_transmit(&mut self, now: Instant, rng: &mut impl RngExt) -> Vec<ProbeFrame> {
        while let Some((_, ip)) =
            self.deadlines.first().filter(|(deadline, _)| *deadline <= now).copied()
        {
            self.update_peer(ip, |peer| peer.handle_timeout(now));
        }
        if now < self.next_send || self.segment.blocks.is_empty() {
            return Vec::new();
        }
        let frames = if self.next_announce <= now && self.has_unreachable_peer() {
            self.next_announce = now + self.announce_delay;
            // The delay grows with the number of peers, so that the announcements of all peers together stay within
            // `MAX_PROBES_PER_SECOND`.
            let all_peers_time = time_for_probes(self.segment.peers.len());
            self.announce_delay =
                (self.announce_delay * 2).min(MAX_ANNOUNCE_DELAY.max(all_peers_time));
            vec![self.announcement(rng)]
        } else {
            match self.probe_schedule.first().filter(|(due, _)| *due <= now).copied() {
                Some((_, ip)) => self.probe_peer(ip, now, rng),
                None => Vec::new(),
            }
        };
        if !frames.is_empty() {
            self.next_send = now + time_for_probes(1);
        }
        frames
    }

    fn announcement(&self, rng: &mut impl RngExt) -> ProbeFrame {
        let port = rng.random_range(EPHEMERAL_PORTS);
        ProbeFrame {
            from: self.random_source(rng),
            to: ProbeEndpoint {
                mac: BROADCAST,
                address: SocketAddrV4::new(Ipv4Addr::BROADCAST, port),
            },
            protocol: ProbeProtocol::Udp,
            kind: ProbeKind::Announce,
            id: rng.random(),
            length: MIN_PROBE_LEN,
        }
    }

    fn probe_peer(&mut self, ip: Ipv4Addr, now: Instant, rng: &mut impl RngExt) -> Vec<ProbeFrame> {
        let blocks = self.segment.peers.get(&ip).map_or(&[][..], Vec::as_slice);
        let address = random_address(blocks, rng).unwrap_or(Ipv4Addr::UNSPECIFIED);
        let full_length = u16::try_from(self.segment.mtu).unwrap_or(u16::MAX).max(MIN_PROBE_LEN);
        let id = rng.random();
        let protocols = [ProbeProtocol::Udp, ProbeProtocol::Tcp];
        let length_to_send = self.update_peer(ip, |peer| {
            let is_mtu_verified = peer.mtu_verified_until.is_some_and(|until| now < until);
            let length = if is_mtu_verified { MIN_PROBE_LEN } else { full_length };
            let (deadline, awaited) = (now + PROBE_TIMEOUT, protocols.to_vec());
            peer.pending = Some(PendingProbe { id, length, deadline, awaited });
            peer.next_probe = None;
            length
        });
        let Some(length) = length_to_send else { return Vec::new() };
        let frames = protocols.map(|protocol| ProbeFrame {
            from: self.random_source(rng),
            to: ProbeEndpoint {
                mac: virtual_mac(ip),
                address: SocketAddrV4::new(address, rng.random_range(EPHEMERAL_PORTS)),
            },
            protocol,
            kind: ProbeKind::Request,
            id,
            length,
        });
        frames.into()
    }

    /// Returns a random source address and port that a local task could use.
    fn random_source(&self, rng: &mut impl RngExt) -> ProbeEndpoint {
        let address = random_address(&self.segment.blocks, rng).unwrap_or(Ipv4Addr::UNSPECIFIED);
        let port = rng.random_range(EPHEMERAL_PORTS);
        ProbeEndpoint { mac: self.segment.nic_mac, address: SocketAddrV4::new(address, port) }
    }

    /// Returns the peer host whose address blocks contain this address.
    fn block_owner(&self, address: Ipv4Addr) -> Option<Ipv4Addr> {
        let (_, (block, host)) = self.block_owners.range(..=address).next_back()?;
        block.contains(address).then_some(*host)
    }

    /// Handles a received frame, and returns the reply to send, if any.
    pub fn receive(&mut self, frame: &ProbeFrame, now: Instant) -> Option<ProbeFrame> {
        let ip = self.block_owner(*frame.from.address.ip())?;
        let interval = PROBE_INTERVAL.max(2 * time_for_probes(self.peers.len()));
        let contains_target = |block: &Subnet| block.contains(*frame.to.address.ip());
        // Compare the MAC address too, because a probe must fail wherever a task packet would. The kernel accepts task
        // packets only for `nic_mac`, but some bonded links use a different MAC address on each NIC.
        let is_for_us =
            frame.to.mac == self.segment.nic_mac && self.segment.blocks.iter().any(contains_target);
        match frame.kind {
            ProbeKind::Announce if frame.to.mac == BROADCAST => {
                self.update_peer(ip, |peer| peer.schedule_probe(now));
            }
            ProbeKind::Request if is_for_us => {
                let is_allowed = self.update_peer(ip, |peer| {
                    peer.schedule_probe(now);
                    peer.allow_request(now)
                });
                let reply = || frame.reply(self.segment.nic_mac, virtual_mac(ip));
                return is_allowed?.then(reply);
            }
            ProbeKind::Reply if is_for_us => {
                self.update_peer(ip, |peer| peer.handle_reply(frame, now, interval));
            }
            _ => {}
        }
        None
    }
}

impl PeerProbeState {
    fn schedule_probe(&mut self, now: Instant) {
        if self.pending.is_none() && self.next_probe.is_none() {
            self.next_probe = Some(self.backoff_until.map_or(now, |until| until.max(now)));
        }
    }

    fn allow_request(&mut self, now: Instant) -> bool {
        let (window_start, count) = match self.request_window {
            Some((window_start, count)) if now < window_start + Duration::from_secs(1) => {
                (window_start, count)
            }
            _ => (now, 0),
        };
        self.request_window = Some((window_start, count.saturating_add(1)));
        count < MAX_REPLIES_PER_SECOND
    }

    fn handle_reply(&mut self, reply: &ProbeFrame, now: Instant, interval: Duration) {
        let Some(probe) = &mut self.pending else { return };
        if (probe.id, probe.length) != (reply.id, reply.length) {
            return;
        }
        probe.awaited.retain(|protocol| *protocol != reply.protocol);
        if !probe.awaited.is_empty() {
            return;
        }
        if probe.length > MIN_PROBE_LEN {
            self.mtu_verified_until = Some(now + MTU_CHECK_INTERVAL);
        }
        self.pending = None;
        self.failures = 0;
        self.successes = self.successes.saturating_add(1);
        self.is_reachable |= self.successes >= PROBE_THRESHOLD;
        self.next_probe = Some(now + if self.is_reachable { interval } else { CONFIRM_INTERVAL });
        if !self.is_reachable {
            self.mtu_verified_until = None;
        }
    }

    /// Counts the pending probe as failed.
    fn handle_timeout(&mut self, now: Instant) {
        self.pending = None;
        self.successes = 0;
        self.failures += 1;
        self.next_probe = Some(now);
        if self.failures >= PROBE_THRESHOLD {
            let backoff_until = Some(now + FAILURE_BACKOFF);
            *self = PeerProbeState {
                backoff_until,
                request_window: self.request_window,
                ..PeerProbeState::default()
            };
        }
    }
}

fn index_blocks(segment: &LanSegment) -> BTreeMap<Ipv4Addr, (Subnet, Ipv4Addr)> {
    let entries = |(host, blocks): (&Ipv4Addr, &Vec<Subnet>)| {
        let host = *host;
        blocks.clone().into_iter().map(move |block| (block.network(), (block, host)))
    };
    segment.peers.iter().flat_map(entries).collect()
}

/// The range from which clients get their source ports.
const EPHEMERAL_PORTS: std::ops::Range<u16> = 32768..61000;

/// Returns the time needed to send this many probes at the maximum rate.
fn time_for_probes(probes: usize) -> Duration {
    let probes = u32::try_from(probes).unwrap_or(u32::MAX);
    Duration::from_secs(1).saturating_mul(probes) / MAX_PROBES_PER_SECOND
}

/// Returns an address that a task could have. Only a node without such addresses uses its ingress address, a block of
/// one address that workers of 0.3.0 do not know.
fn random_address(blocks: &[Subnet], rng: &mut impl RngExt) -> Option<Ipv4Addr> {
    let task_blocks: Vec<&Subnet> =
        blocks.iter().filter(|block| block.address_count() > 1).collect();
    match task_blocks.get(rng.random_range(0..task_blocks.len().max(1))) {
        Some(block) => Some(block.address_at(rng.random_range(1..block.address_count() - 1))),
        None => blocks.first().map(|block| block.network()),
    }
}

#[cfg(test)]
mod tests;
