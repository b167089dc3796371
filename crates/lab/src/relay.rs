//! Link shaping (delay, loss and rate limits) in user space, because not every kernel has netem.
//!
//! *Flow.* The switch port of a shaped node is removed from the bridge. `__relay CONFIG` then forwards frames between
//! that port and a veth pair that leads to the bridge. Each frame is shaped by its *lane*: the rule and queue for one
//! direction and peer.
//!
//! *Guarantees.* Frames of one lane stay in order, even with jitter. The queue is bounded in bytes and, on a
//! rate-limited lane, in time. Excess frames are dropped, as in a switch. The same seed gives the same decisions for
//! the same frames.
//!
//! *On failure* (the port disappears at a power-off) the relay exits.
//!
//! Frames keep their offload header, so a "frame" may be a segment of up to 64 KiB, which is dropped or delayed as a
//! whole.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use crate::packet::{MAX_FRAME_BYTES, PacketSocket, VNET_HEADER_BYTES};
use crate::switch::LinkDirection;

/// Maximum total size of the frames queued in one relay.
const MAX_QUEUED_BYTES: usize = 32 << 20;
/// Maximum queueing delay of a rate-limited lane. Frames beyond it are tail-dropped.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(250);
const IDLE_POLL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Shaping parameters of a link. The default leaves traffic unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkShaping {
    /// Frame loss in parts per million.
    pub loss_ppm: u32,
    pub delay_ms: u32,
    /// Maximum additional delay, chosen at random for each frame.
    pub jitter_ms: u32,
    /// Rate limit in kbit/s, or 0 for no limit.
    pub rate_kbit: u32,
}

/// Configuration of the relay of one switch port.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RelayConfig {
    /// The interface that leads to the node.
    pub port: String,
    /// The interface that leads to the bridge.
    pub trunk: String,
    pub seed: u64,
    pub lanes: Vec<LaneRule>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LaneRule {
    pub direction: LinkDirection,
    /// The peer's MAC address. `None` matches all peers that have no rule of their own.
    pub peer: Option<[u8; 6]>,
    pub link: LinkShaping,
}

/// Entry point of `__relay CONFIG`. Returns an exit code only on failure.
pub fn relay_main(args: &[String]) -> i32 {
    let [config] = args else { return 2 };
    match serve(Path::new(config)) {
        Ok(()) => 0,
        Err(error) => {
            let _ = writeln!(io::stdout().lock(), "error {error}");
            1
        }
    }
}

fn serve(path: &Path) -> io::Result<()> {
    let config: RelayConfig = serde_json::from_slice(&fs::read(path)?)?;
    let node = PacketSocket::open(&config.port)?;
    let bridge = PacketSocket::open(&config.trunk)?;
    writeln!(io::stdout().lock(), "ready")?;
    // Close stdout, because the parent reads it until EOF.
    let null = fs::File::options().read(true).write(true).open("/dev/null")?;
    nix::unistd::dup2_stdout(&null)?;
    let mut shaper = LinkShaper::new(&config);
    let mut queue = DelayQueue::default();
    let mut buffer = vec![0u8; MAX_FRAME_BYTES];
    loop {
        for (source, direction) in [(&node, LinkDirection::Out), (&bridge, LinkDirection::In)] {
            while let Some(length) = source.receive(&mut buffer)? {
                let frame = &buffer[..length];
                if let Some(due) = shaper.delivery_time(direction, frame, Instant::now()) {
                    queue.push(due, direction, frame);
                }
            }
        }
        while let Some((direction, frame)) = queue.pop_due(Instant::now()) {
            let destination = if direction == LinkDirection::Out { &bridge } else { &node };
            destination.send(&frame)?;
        }
        let timeout = queue
            .next_due()
            .map_or(IDLE_POLL_TIMEOUT, |due| due.saturating_duration_since(Instant::now()));
        let mut poll_fds = [
            PollFd::new(node.as_fd(), PollFlags::POLLIN),
            PollFd::new(bridge.as_fd(), PollFlags::POLLIN),
        ];
        match ppoll(&mut poll_fds, Some(TimeSpec::from_duration(timeout)), None) {
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// A queued frame, as (delivery time, sequence number, is outbound, bytes).
type QueuedFrame = (Instant, u64, bool, Vec<u8>);

/// Delayed frames, ordered by delivery time.
#[derive(Default)]
struct DelayQueue {
    heap: BinaryHeap<Reverse<QueuedFrame>>,
    bytes: usize,
    next_sequence: u64,
}

impl DelayQueue {
    fn push(&mut self, due: Instant, direction: LinkDirection, frame: &[u8]) {
        if self.bytes + frame.len() > MAX_QUEUED_BYTES {
            return;
        }
        self.bytes += frame.len();
        self.next_sequence += 1;
        let is_outbound = direction == LinkDirection::Out;
        self.heap.push(Reverse((due, self.next_sequence, is_outbound, frame.to_vec())));
    }

    fn next_due(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse((due, ..))| *due)
    }

    fn pop_due(&mut self, now: Instant) -> Option<(LinkDirection, Vec<u8>)> {
        if self.next_due()? > now {
            return None;
        }
        let Reverse((_, _, is_outbound, frame)) = self.heap.pop()?;
        self.bytes -= frame.len();
        Some((if is_outbound { LinkDirection::Out } else { LinkDirection::In }, frame))
    }
}

struct LaneState {
    link: LinkShaping,
    /// The time at which the rate-limited lane finishes transmitting its queued frames.
    busy_until: Option<Instant>,
    /// Delivery time of the previous frame, which later frames must not overtake.
    last_due: Option<Instant>,
}

/// The lanes of one switch port, with the random number generator for loss and jitter.
struct LinkShaper {
    lanes: BTreeMap<(LinkDirection, Option<[u8; 6]>), LaneState>,
    rng: StdRng,
}

impl LinkShaper {
    fn new(config: &RelayConfig) -> Self {
        let lanes = config.lanes.iter().map(|rule| {
            let lane = LaneState { link: rule.link, busy_until: None, last_due: None };
            ((rule.direction, rule.peer), lane)
        });
        Self { lanes: lanes.collect(), rng: StdRng::seed_from_u64(config.seed) }
    }

    /// Returns the frame's delivery time, or `None` if the frame is dropped.
    fn delivery_time(
        &mut self,
        direction: LinkDirection,
        frame: &[u8],
        now: Instant,
    ) -> Option<Instant> {
        let mac_addresses = frame.get(VNET_HEADER_BYTES..VNET_HEADER_BYTES + 12)?;
        let peer =
            if direction == LinkDirection::Out { &mac_addresses[..6] } else { &mac_addresses[6..] };
        let peer_key = (direction, peer.try_into().ok());
        let key = if self.lanes.contains_key(&peer_key) { peer_key } else { (direction, None) };
        let Some(lane) = self.lanes.get_mut(&key) else { return Some(now) };
        let link = lane.link;
        if self.rng.random_range(0..1_000_000) < link.loss_ppm {
            return None;
        }
        let mut due = now;
        if link.rate_kbit > 0 {
            let start = lane.busy_until.map_or(now, |busy_until| busy_until.max(now));
            if start - now > MAX_QUEUE_DELAY {
                return None;
            }
            let bits = (frame.len() as u64) * 8;
            due = start + Duration::from_micros(bits * 1000 / u64::from(link.rate_kbit));
            lane.busy_until = Some(due);
        }
        due += Duration::from_millis(link.delay_ms.into());
        if link.jitter_ms > 0 {
            due +=
                Duration::from_micros(self.rng.random_range(0..u64::from(link.jitter_ms) * 1000));
        }
        due = lane.last_due.map_or(due, |last_due| last_due.max(due));
        lane.last_due = Some(due);
        Some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_MAC: [u8; 6] = [2, 0, 10, 77, 0, 11];
    const PEER_MAC: [u8; 6] = [2, 0, 10, 77, 0, 12];

    fn new_shaper(link: LinkShaping, peer: Option<[u8; 6]>) -> LinkShaper {
        let rule = LaneRule { direction: LinkDirection::Out, peer, link };
        let (port, trunk) = ("p".to_owned(), "t".to_owned());
        LinkShaper::new(&RelayConfig { port, trunk, seed: 7, lanes: vec![rule] })
    }

    fn frame(to: [u8; 6], length: usize) -> Vec<u8> {
        let mut frame = vec![0; VNET_HEADER_BYTES];
        frame.extend(to);
        frame.extend(LOCAL_MAC);
        frame.resize(VNET_HEADER_BYTES + length, 0);
        frame
    }

    #[test]
    fn delayed_frames_stay_in_order() {
        let mut shaper =
            new_shaper(LinkShaping { delay_ms: 20, jitter_ms: 30, ..LinkShaping::default() }, None);
        let now = Instant::now();
        let delivery_times: Vec<Instant> = (0..200)
            .map(|n| {
                shaper.delivery_time(
                    LinkDirection::Out,
                    &frame(PEER_MAC, 100),
                    now + Duration::from_millis(n),
                )
            })
            .map(|due| due.expect("nothing is lost"))
            .collect();
        assert!(delivery_times.is_sorted());
        assert!(delivery_times[0] >= now + Duration::from_millis(20));
        assert!(delivery_times[199] < now + Duration::from_millis(199 + 20 + 30 + 1));
        assert_eq!(
            shaper.delivery_time(LinkDirection::In, &frame(PEER_MAC, 100), now),
            Some(now),
            "one way only"
        );
    }

    #[test]
    fn loss_rate_is_accurate_and_deterministic() {
        let simulate_losses = || {
            let mut shaper =
                new_shaper(LinkShaping { loss_ppm: 300_000, ..LinkShaping::default() }, None);
            let now = Instant::now();
            let frame = frame(PEER_MAC, 100);
            (0..1000)
                .map(|_| shaper.delivery_time(LinkDirection::Out, &frame, now).is_none())
                .collect::<Vec<_>>()
        };
        let count = simulate_losses().iter().filter(|is_lost| **is_lost).count();
        assert!((200..400).contains(&count), "{count}");
        assert_eq!(simulate_losses(), simulate_losses());
    }

    #[test]
    fn rate_limit_delays_and_tail_drops_frames() {
        // At 800 kbit/s, sending 1000 bytes plus the offload header takes a little over 10 ms.
        let mut shaper = new_shaper(LinkShaping { rate_kbit: 800, ..LinkShaping::default() }, None);
        let now = Instant::now();
        let mut send = || shaper.delivery_time(LinkDirection::Out, &frame(PEER_MAC, 1000), now);
        assert!(send().expect("the lane is idle") >= now + Duration::from_millis(10));
        let passed = (0..100).filter(|_| send().is_some()).count();
        assert!((20..30).contains(&passed), "the queue holds {MAX_QUEUE_DELAY:?}: {passed}");
    }

    #[test]
    fn peer_rule_does_not_affect_other_peers() {
        let mut shaper = new_shaper(
            LinkShaping { loss_ppm: 1_000_000, ..LinkShaping::default() },
            Some(PEER_MAC),
        );
        let now = Instant::now();
        assert_eq!(shaper.delivery_time(LinkDirection::Out, &frame(PEER_MAC, 100), now), None);
        assert_eq!(
            shaper.delivery_time(LinkDirection::Out, &frame(LOCAL_MAC, 100), now),
            Some(now)
        );
    }

    #[test]
    fn delay_queue_is_ordered_and_bounded() {
        let mut queue = DelayQueue::default();
        let now = Instant::now();
        queue.push(now + Duration::from_millis(2), LinkDirection::Out, &[2]);
        queue.push(now + Duration::from_millis(1), LinkDirection::In, &[1]);
        assert_eq!(queue.pop_due(now), None);
        let later = now + Duration::from_millis(5);
        assert_eq!(queue.pop_due(later), Some((LinkDirection::In, vec![1])));
        assert_eq!(queue.pop_due(later), Some((LinkDirection::Out, vec![2])));
        let large = vec![0; MAX_QUEUED_BYTES / 2 + 1];
        queue.push(now, LinkDirection::In, &large);
        queue.push(now, LinkDirection::In, &large);
        assert_eq!(queue.heap.len(), 1);
    }
}
