//! Which peers are reached directly, as a plain value: time, random numbers and frames come in, frames go out.
//!
//! *Flow.* While a peer is missing, a node broadcasts "here I am". A node that receives this from a member that it does
//! not reach sends it a question: one packet of UDP and one of TCP, full-sized, both to be returned within a second.
//! After three answered questions in a row the peer is reached, and is asked from time to time; after three unanswered
//! ones it is not reached any more, and is left alone until its next broadcast.
//!
//! *Guarantees.* A peer that answers has received packets like those of tasks, and its own have arrived. A node sends
//! no more than [`QUESTIONS_PER_SECOND`], each of two packets, and returns as many as it gets from members, up to
//! [`ANSWERS_PER_SECOND`] for each. Up to 50 peers that are cut off are noticed after 5 to 7 seconds.
//!
//! *Why not ask every peer?* Switches flood packets for an unknown address to all their ports. So only peers whose
//! packets have just arrived are asked.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use rand::Rng;

use super::frame::{BROADCAST, Frame, Mac, ProbeKind, Protocol, SMALLEST, Station};
use super::mac_of;
use crate::Subnet;

pub const QUESTIONS_PER_SECOND: u32 = 50;
const ANSWERS_PER_SECOND: u8 = 20;
const IN_A_ROW: u8 = 3;
/// How long an answer may take. A busy machine needs some time.
const PATIENCE: Duration = Duration::from_secs(1);
/// Between questions to a peer that just answered and is not reached yet.
const PROOF_PAUSE: Duration = Duration::from_millis(400);
/// Between questions to one that is, if there are few.
const PERIOD: Duration = Duration::from_secs(2);
/// After that many missing answers, whatever is received.
const REST: Duration = Duration::from_secs(8);
/// How often it is checked that large packets still pass.
const LARGE_PERIOD: Duration = Duration::from_secs(20);
const FIRST_CALL_PAUSE: Duration = Duration::from_secs(1);
const CALL_PAUSE: Duration = Duration::from_secs(8);

/// The machines on one network, as one of them sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// The address by which others know this machine.
    pub own: Ipv4Addr,
    /// The hardware address of its network card.
    pub card: Mac,
    /// The largest packet, the same on all of them.
    pub mtu: u32,
    /// What this node gives to tasks in clear networks.
    pub blocks: Vec<Subnet>,
    /// The same of each peer, by the address of its machine. Those without any are missing.
    pub peers: BTreeMap<Ipv4Addr, Vec<Subnet>>,
}

#[derive(Debug)]
pub struct Prober {
    segment: Segment,
    /// Each block by its first address, with the machine that has it: there may be thousands.
    owners: BTreeMap<Ipv4Addr, (Subnet, Ipv4Addr)>,
    /// Each is changed by [`Prober::update`] alone.
    peers: BTreeMap<Ipv4Addr, Peer>,
    /// The peers by the time of their next question, and by the time their answer is late: there may be thousands.
    due: BTreeSet<(Instant, Ipv4Addr)>,
    late: BTreeSet<(Instant, Ipv4Addr)>,
    reached: BTreeSet<Ipv4Addr>,
    /// No question before.
    free: Instant,
    /// When to broadcast "here I am" if a peer is missing, and how long to wait then.
    call: Instant,
    call_pause: Duration,
}

#[derive(Debug, Default)]
struct Peer {
    is_reached: bool,
    /// In a row, since the last of the other kind.
    answered: u8,
    missing: u8,
    open: Option<Question>,
    /// When it is asked next. None: after the open question, or after its next packet.
    next: Option<Instant>,
    rests_until: Option<Instant>,
    /// Until then small questions will do.
    large_until: Option<Instant>,
    /// The second in which it asked last, and how often.
    asked: Option<(Instant, u8)>,
}

#[derive(Debug)]
struct Question {
    number: u64,
    length: u16,
    until: Instant,
    missing: Vec<Protocol>,
}

impl Prober {
    /// `kept`: peers that the kernel sends to directly already. They stay reached unless they do not answer.
    pub fn new(segment: Segment, kept: &BTreeSet<Ipv4Addr>, now: Instant) -> Self {
        let mut core = Prober {
            peers: segment.peers.keys().map(|ip| (*ip, Peer::default())).collect(),
            owners: owners(&segment),
            segment,
            due: BTreeSet::new(),
            late: BTreeSet::new(),
            reached: BTreeSet::new(),
            free: now,
            call: now,
            call_pause: FIRST_CALL_PAUSE,
        };
        for ip in kept {
            let reached = Peer { is_reached: true, next: Some(now), ..Peer::default() };
            core.update(*ip, |peer| *peer = reached);
        }
        core
    }

    /// Goes on with other peers or blocks.
    pub fn change(&mut self, segment: Segment, now: Instant) {
        let known: Vec<Ipv4Addr> = self.peers.keys().copied().collect();
        let is_resized = segment.mtu != self.segment.mtu;
        for ip in known {
            if !segment.peers.contains_key(&ip) {
                self.update(ip, |peer| *peer = Peer::default());
                self.peers.remove(&ip);
            } else if is_resized {
                self.update(ip, |peer| peer.large_until = None);
            }
        }
        for ip in segment.peers.keys().filter(|ip| !self.segment.peers.contains_key(*ip)) {
            self.peers.insert(*ip, Peer::default());
            self.call = self.call.min(now + FIRST_CALL_PAUSE);
        }
        self.owners = owners(&segment);
        self.segment = segment;
    }

    /// The device carries nothing: all peers start over.
    pub fn lose(&mut self, now: Instant) {
        *self = Prober::new(self.segment.clone(), &BTreeSet::new(), now);
    }

    pub fn reached(&self) -> &BTreeSet<Ipv4Addr> {
        &self.reached
    }

    /// Changes a peer, and the lists that follow from that.
    fn update<T>(&mut self, ip: Ipv4Addr, change: impl FnOnce(&mut Peer) -> T) -> Option<T> {
        let peer = self.peers.get_mut(&ip)?;
        let times = |peer: &Peer| (peer.next, peer.open.as_ref().map(|question| question.until));
        let (due, late) = times(peer);
        let changed = change(peer);
        for (list, before, after) in
            [(&mut self.due, due, times(peer).0), (&mut self.late, late, times(peer).1)]
        {
            if let Some(before) = before {
                list.remove(&(before, ip));
            }
            list.extend(after.map(|after| (after, ip)));
        }
        match peer.is_reached {
            true => self.reached.insert(ip),
            false => self.reached.remove(&ip),
        };
        Some(changed)
    }

    /// When there is something to do, unless a frame arrives before.
    pub fn wake(&self) -> Option<Instant> {
        if self.segment.blocks.is_empty() {
            return None;
        }
        let call = self.is_somebody_missing().then_some(self.call);
        let question = self.due.first().map(|(due, _)| *due);
        let late = self.late.first().map(|(late, _)| *late);
        let spoken = call.into_iter().chain(question).map(|time| time.max(self.free));
        spoken.chain(late).min()
    }

    fn is_somebody_missing(&self) -> bool {
        self.reached.len() < self.peers.len()
    }

    /// What to send now.
    pub fn speak(&mut self, now: Instant, random: &mut impl Rng) -> Vec<Frame> {
        while let Some((_, ip)) = self.late.first().filter(|(late, _)| *late <= now).copied() {
            self.update(ip, |peer| peer.give_up(now));
        }
        if now < self.free || self.segment.blocks.is_empty() {
            return Vec::new();
        }
        let frames = if self.call <= now && self.is_somebody_missing() {
            self.call = now + self.call_pause;
            // So that all nodes together broadcast no more often than one may ask.
            let turns = every(self.segment.peers.len());
            self.call_pause = (self.call_pause * 2).min(CALL_PAUSE.max(turns));
            vec![self.here(random)]
        } else {
            match self.due.first().filter(|(due, _)| *due <= now).copied() {
                Some((_, ip)) => self.ask(ip, now, random),
                None => Vec::new(),
            }
        };
        if !frames.is_empty() {
            self.free = now + every(1);
        }
        frames
    }

    fn here(&self, random: &mut impl Rng) -> Frame {
        let port = random.random_range(PORTS);
        Frame {
            from: self.end(random),
            to: Station { mac: BROADCAST, address: SocketAddrV4::new(Ipv4Addr::BROADCAST, port) },
            protocol: Protocol::Udp,
            kind: ProbeKind::Here,
            number: random.random(),
            length: SMALLEST,
        }
    }

    fn ask(&mut self, ip: Ipv4Addr, now: Instant, random: &mut impl Rng) -> Vec<Frame> {
        let blocks = self.segment.peers.get(&ip).map_or(&[][..], Vec::as_slice);
        let address = any_of(blocks, random).unwrap_or(Ipv4Addr::UNSPECIFIED);
        let largest = u16::try_from(self.segment.mtu).unwrap_or(u16::MAX).max(SMALLEST);
        let number = random.random();
        let protocols = [Protocol::Udp, Protocol::Tcp];
        let asked = self.update(ip, |peer| {
            let is_small = peer.large_until.is_some_and(|until| now < until);
            let length = if is_small { SMALLEST } else { largest };
            let (until, missing) = (now + PATIENCE, protocols.to_vec());
            peer.open = Some(Question { number, length, until, missing });
            peer.next = None;
            length
        });
        let Some(length) = asked else { return Vec::new() };
        let frames = protocols.map(|protocol| Frame {
            from: self.end(random),
            to: Station {
                mac: mac_of(ip),
                address: SocketAddrV4::new(address, random.random_range(PORTS)),
            },
            protocol,
            kind: ProbeKind::Question,
            number,
            length,
        });
        frames.into()
    }

    /// Where a packet of one of this node's tasks might come from.
    fn end(&self, random: &mut impl Rng) -> Station {
        let address = any_of(&self.segment.blocks, random).unwrap_or(Ipv4Addr::UNSPECIFIED);
        let port = random.random_range(PORTS);
        Station { mac: self.segment.card, address: SocketAddrV4::new(address, port) }
    }

    /// The machine whose tasks may have this address.
    fn owner(&self, address: Ipv4Addr) -> Option<Ipv4Addr> {
        let (_, (block, machine)) = self.owners.range(..=address).next_back()?;
        block.contains(address).then_some(*machine)
    }

    /// Handles a frame that arrived, and returns the frame to send back.
    pub fn receive(&mut self, frame: &Frame, now: Instant) -> Option<Frame> {
        let ip = self.owner(*frame.from.address.ip())?;
        let period = PERIOD.max(2 * every(self.peers.len()));
        let is_here = |block: &Subnet| block.contains(*frame.to.address.ip());
        // The kernel accepts no packets from others: some bonds have one address for each of their cards.
        let is_for_us =
            frame.to.mac == self.segment.card && self.segment.blocks.iter().any(is_here);
        match frame.kind {
            ProbeKind::Here if frame.to.mac == BROADCAST => {
                self.update(ip, |peer| peer.is_heard(now));
            }
            ProbeKind::Question if is_for_us => {
                let may_ask = self.update(ip, |peer| {
                    peer.is_heard(now);
                    peer.may_ask(now)
                });
                let answer = || frame.answer(self.segment.card, mac_of(ip));
                return may_ask?.then(answer);
            }
            ProbeKind::Answer if is_for_us => {
                self.update(ip, |peer| peer.take(frame, now, period));
            }
            _ => {}
        }
        None
    }
}

impl Peer {
    fn is_heard(&mut self, now: Instant) {
        if self.open.is_none() && self.next.is_none() {
            self.next = Some(self.rests_until.map_or(now, |until| until.max(now)));
        }
    }

    fn may_ask(&mut self, now: Instant) -> bool {
        let (since, count) = match self.asked {
            Some((since, count)) if now < since + Duration::from_secs(1) => (since, count),
            _ => (now, 0),
        };
        self.asked = Some((since, count.saturating_add(1)));
        count < ANSWERS_PER_SECOND
    }

    fn take(&mut self, answer: &Frame, now: Instant, period: Duration) {
        let Some(question) = &mut self.open else { return };
        if (question.number, question.length) != (answer.number, answer.length) {
            return;
        }
        question.missing.retain(|protocol| *protocol != answer.protocol);
        if !question.missing.is_empty() {
            return;
        }
        if question.length > SMALLEST {
            self.large_until = Some(now + LARGE_PERIOD);
        }
        self.open = None;
        self.missing = 0;
        self.answered = self.answered.saturating_add(1);
        self.is_reached |= self.answered >= IN_A_ROW;
        self.next = Some(now + if self.is_reached { period } else { PROOF_PAUSE });
        if !self.is_reached {
            self.large_until = None;
        }
    }

    /// Counts the open question as not answered.
    fn give_up(&mut self, now: Instant) {
        self.open = None;
        self.answered = 0;
        self.missing += 1;
        self.next = Some(now);
        if self.missing >= IN_A_ROW {
            let rests_until = Some(now + REST);
            *self = Peer { rests_until, asked: self.asked, ..Peer::default() };
        }
    }
}

fn owners(segment: &Segment) -> BTreeMap<Ipv4Addr, (Subnet, Ipv4Addr)> {
    let each = |(machine, blocks): (&Ipv4Addr, &Vec<Subnet>)| {
        let machine = *machine;
        blocks.clone().into_iter().map(move |block| (block.network(), (block, machine)))
    };
    segment.peers.iter().flat_map(each).collect()
}

/// The ports that programs connect from.
const PORTS: std::ops::Range<u16> = 32768..61000;

/// How long that many questions take.
fn every(questions: usize) -> Duration {
    let questions = u32::try_from(questions).unwrap_or(u32::MAX);
    Duration::from_secs(1).saturating_mul(questions) / QUESTIONS_PER_SECOND
}

fn any_of(blocks: &[Subnet], random: &mut impl Rng) -> Option<Ipv4Addr> {
    let block = blocks.get(random.random_range(0..blocks.len().max(1)))?;
    Some(block.nth(random.random_range(1..block.size() - 1)))
}

#[cfg(test)]
mod tests;
