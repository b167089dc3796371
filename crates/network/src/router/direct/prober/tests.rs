//! Tests of the prober, which finds the peers that are reachable without a tunnel. Several nodes run on a simulated
//! switch with a simulated clock.

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

fn host_ip(number: u16) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(Ipv4Addr::new(192, 168, 0, 0)) + u32::from(number))
}

/// Returns a host's address block, which is a /28.
fn block(number: u16) -> Subnet {
    let base = u32::from(Ipv4Addr::new(10, 0, 0, 0)) + u32::from(number) * 16;
    format!("{}/28", Ipv4Addr::from(base)).parse().unwrap()
}

/// Returns the segment as seen by host number `own` out of `count` hosts.
fn segment(own: u16, count: u16) -> LanSegment {
    let others = (1..=count).filter(|number| *number != own);
    LanSegment {
        host_ip: host_ip(own),
        nic_mac: virtual_mac(host_ip(own)),
        mtu: 1500,
        blocks: vec![block(own)],
        peers: others.map(|number| (host_ip(number), vec![block(number)])).collect(),
    }
}

/// Returns the host whose NIC has this MAC address.
fn host_of(mac: MacAddress) -> Option<Ipv4Addr> {
    let [0x02, 0x44, a, b, c, d] = mac else { return None };
    Some(Ipv4Addr::new(a, b, c, d))
}

struct SimulatedSwitch {
    start: Instant,
    now: Instant,
    rng: StdRng,
    nodes: BTreeMap<Ipv4Addr, PeerProber>,
    /// All sent frames, each with its time since the start.
    sent: Vec<(Duration, ProbeFrame)>,
    /// Returns whether the switch delivers a frame.
    filter: fn(&ProbeFrame) -> bool,
}

impl SimulatedSwitch {
    fn new(nodes: u16) -> Self {
        let start = Instant::now();
        let new_prober = |own| PeerProber::new(segment(own, nodes), &BTreeSet::new(), start);
        SimulatedSwitch {
            start,
            now: start,
            rng: StdRng::seed_from_u64(7),
            nodes: (1..=nodes).map(|own| (host_ip(own), new_prober(own))).collect(),
            sent: Vec::new(),
            filter: |_| true,
        }
    }

    /// Runs the simulation until `is_done`, and returns the elapsed time.
    fn run_until(&mut self, timeout: Duration, is_done: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        while !is_done(self) {
            assert!(self.now - start < timeout, "timed out after {timeout:?}");
            let wakeups = self.nodes.values().filter_map(PeerProber::next_wakeup);
            self.now = wakeups.min().unwrap_or(self.now + SECOND).max(self.now + MS);
            let mut frames = Vec::new();
            for node in self.nodes.values_mut() {
                frames.extend(node.poll_transmit(self.now, &mut self.rng));
            }
            while let Some(frame) = frames.pop() {
                self.sent.push((self.now - self.start, frame.clone()));
                if !(self.filter)(&frame) {
                    continue;
                }
                let from = host_of(frame.from.mac);
                for (ip, node) in &mut self.nodes {
                    if Some(*ip) != from && [virtual_mac(*ip), BROADCAST].contains(&frame.to.mac) {
                        frames.extend(node.receive(&frame, self.now));
                    }
                }
            }
        }
        self.now - start
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        self.run_until(time + SECOND, |switch| switch.now >= end);
    }

    fn reachable_count(&self, number: u16) -> usize {
        self.nodes[&host_ip(number)].reachable().len()
    }

    fn all_have_reachable_count(&self, count: usize) -> bool {
        self.nodes.values().all(|node| node.reachable().len() == count)
    }

    /// Returns the highest number of probes and announcements that any node sent within one second.
    fn peak_probe_rate(&self) -> usize {
        let send_times = |host: Ipv4Addr| -> Vec<Duration> {
            let frames = self.sent.iter().filter(|(_, frame)| {
                frame.from.mac == virtual_mac(host)
                    && frame.kind != ProbeKind::Reply
                    && frame.protocol == ProbeProtocol::Udp
            });
            frames.map(|(at, _)| *at).collect()
        };
        let peak_rate = |host: &Ipv4Addr| {
            let times = send_times(*host);
            let count_in_window = |at: &Duration| {
                times.partition_point(|time| *time < *at + SECOND)
                    - times.partition_point(|time| time < at)
            };
            times.iter().map(count_in_window).max().unwrap_or_default()
        };
        self.nodes.keys().map(peak_rate).max().unwrap_or_default()
    }
}

#[test]
fn peers_become_reachable_after_three_full_sized_probes() {
    let mut switch = SimulatedSwitch::new(2);
    let elapsed = switch.run_until(5 * SECOND, |switch| switch.all_have_reachable_count(1));
    assert!(elapsed < 2 * SECOND, "{elapsed:?}");
    let large = switch.sent.iter().filter(|(_, frame)| frame.length == 1500);
    // Two nodes each send three probes of two packets, and each packet is echoed.
    assert_eq!(large.count(), 24);
    // Later probes are mostly small.
    switch.sent.clear();
    switch.run_for(18 * SECOND);
    assert!(switch.sent.iter().all(|(_, frame)| frame.length == MIN_PROBE_LEN));
    assert!(switch.sent.iter().all(|(_, frame)| frame.kind != ProbeKind::Announce));
    switch.run_for(7 * SECOND);
    assert!(switch.sent.iter().any(|(_, frame)| frame.length == 1500));
}

/// Partitions the nodes with `filter` and then heals the partition. Returns the time that its detection took.
fn partition_and_heal(switch: &mut SimulatedSwitch, filter: fn(&ProbeFrame) -> bool) -> Duration {
    let peer_count = switch.nodes.len() - 1;
    switch.run_until(20 * SECOND, |switch| switch.all_have_reachable_count(peer_count));
    switch.run_for(5 * SECOND);
    switch.filter = filter;
    let elapsed = switch.run_until(7 * SECOND, |switch| switch.all_have_reachable_count(0));
    switch.run_for(10 * SECOND);
    assert!(switch.all_have_reachable_count(0));
    switch.filter = |_| true;
    switch.run_until(25 * SECOND, |switch| switch.all_have_reachable_count(peer_count));
    elapsed
}

#[test]
fn partition_is_detected_within_seven_seconds_and_heals() {
    let mut switch = SimulatedSwitch::new(2);
    let filters: [fn(&ProbeFrame) -> bool; 4] = [
        |_| false,
        |frame| frame.kind != ProbeKind::Reply,
        |frame| frame.protocol == ProbeProtocol::Tcp,
        |frame| frame.from.mac != virtual_mac(host_ip(1)),
    ];
    for filter in filters {
        let elapsed = partition_and_heal(&mut switch, filter);
        assert!(elapsed > 2 * SECOND, "{elapsed:?}");
    }
}

#[test]
fn partition_of_fifty_peers_is_detected_equally_fast() {
    let mut switch = SimulatedSwitch::new(50);
    partition_and_heal(&mut switch, |_| false);
    assert!(switch.peak_probe_rate() <= 51, "{}", switch.peak_probe_rate());
}

#[test]
fn peer_is_unreachable_if_large_packets_are_dropped() {
    let mut switch = SimulatedSwitch::new(2);
    switch.filter = |frame| frame.length < 1400;
    switch.run_for(120 * SECOND);
    assert!(switch.all_have_reachable_count(0));
    // Each side sends three probes of two packets after every back-off.
    let large = switch.sent.iter().filter(|(_, frame)| frame.length == 1500).count();
    assert!((60..=150).contains(&large), "{large}");
}

#[test]
fn reduced_path_mtu_is_detected_within_thirty_seconds() {
    let mut switch = SimulatedSwitch::new(2);
    switch.run_until(5 * SECOND, |switch| switch.all_have_reachable_count(1));
    switch.filter = |frame| frame.length < 1400;
    switch.run_until(26 * SECOND, |switch| switch.all_have_reachable_count(0));
}

#[test]
fn peer_without_announcements_is_never_probed() {
    let mut switch = SimulatedSwitch::new(3);
    // This simulates an older worker, or a cloud network that drops the node's frames.
    switch.nodes.remove(&host_ip(3));
    switch.run_for(60 * SECOND);
    assert_eq!([switch.reachable_count(1), switch.reachable_count(2)], [1, 1]);
    let to_absent = switch.sent.iter().filter(|(_, frame)| frame.to.mac == virtual_mac(host_ip(3)));
    assert_eq!(to_absent.count(), 0);
    let announcements =
        switch.sent.iter().filter(|(_, frame)| frame.kind == ProbeKind::Announce).count();
    assert!((16..=24).contains(&announcements), "{announcements}");
}

#[test]
fn five_hundred_peers_stay_within_the_rate_limit() {
    let mut switch = SimulatedSwitch::new(501);
    // Only the first node sends probes; the others only reply.
    let first = host_ip(1);
    let start = switch.now;
    let mut sent_packets = 0;
    let mut node = switch.nodes.remove(&first).unwrap();
    for (peer_ip, peer) in &mut switch.nodes {
        let announcement = peer.announcement(&mut switch.rng);
        assert_eq!(host_of(announcement.from.mac), Some(*peer_ip));
        assert_eq!(node.receive(&announcement, start), None);
    }
    let mut now = start;
    let mut converged_after = None;
    while now < start + 120 * SECOND {
        for request in node.poll_transmit(now, &mut switch.rng) {
            sent_packets += 1;
            let to = host_of(request.to.mac).unwrap_or(first);
            if let Some(reply) = switch.nodes.get_mut(&to).and_then(|to| to.receive(&request, now))
            {
                assert_eq!(reply.length, request.length);
                node.receive(&reply, now);
            }
        }
        if converged_after.is_none() && node.reachable().len() == 500 {
            converged_after = Some(now - start);
        }
        now = node.next_wakeup().unwrap().max(now + MS);
    }
    assert!(converged_after.unwrap() < 35 * SECOND, "{converged_after:?}");
    // Each probe consists of two packets.
    assert!(sent_packets <= 2 * 50 * 120, "{sent_packets}");
    assert_eq!(node.reachable().len(), 500);
}

#[test]
fn unknown_and_spoofed_senders_get_no_reply() {
    let now = Instant::now();
    let mut rng = StdRng::seed_from_u64(1);
    let mut prober = PeerProber::new(segment(1, 2), &BTreeSet::new(), now);
    let mut peer = PeerProber::new(segment(2, 2), &BTreeSet::new(), now);
    peer.receive(&prober.announcement(&mut rng), now);
    peer.next_announce += SECOND;
    let request = peer.poll_transmit(now, &mut rng).remove(0);
    let reply = prober.receive(&request, now).unwrap();
    assert_eq!((reply.kind, reply.id, reply.length), (ProbeKind::Reply, request.id, 1500));

    let change = |change: fn(&mut ProbeFrame)| {
        let mut other = request.clone();
        change(&mut other);
        other
    };
    for other in [
        change(|frame| frame.from.address.set_ip(block(3).address_at(2))),
        change(|frame| frame.from.address.set_ip(block(1).address_at(2))),
        change(|frame| frame.to.address.set_ip(block(2).address_at(2))),
        change(|frame| frame.to.mac = BROADCAST),
        change(|frame| frame.to.mac = [2; 6]),
        change(|frame| frame.kind = ProbeKind::Reply),
        change(|frame| frame.kind = ProbeKind::Announce),
    ] {
        assert_eq!(prober.receive(&other, now), None, "{other:?}");
    }
    // Replies to a legitimate peer are rate-limited.
    let replies = (0..1000).filter(|_| prober.receive(&request, now).is_some()).count();
    assert_eq!(replies, usize::from(MAX_REPLIES_PER_SECOND) - 1);
    assert!(prober.receive(&request, now + SECOND).is_some());
}

#[test]
fn reply_with_wrong_id_is_ignored() {
    let now = Instant::now();
    let mut rng = StdRng::seed_from_u64(1);
    let reachable = BTreeSet::from([host_ip(2)]);
    let mut prober = PeerProber::new(segment(1, 2), &reachable, now);
    for second in 0..3 {
        let now = now + second * SECOND;
        for request in prober.poll_transmit(now, &mut rng) {
            let mut forged = request.reply(request.to.mac, request.from.mac);
            forged.id ^= 1;
            prober.receive(&forged, now);
        }
    }
    prober.poll_transmit(now + 3 * SECOND, &mut rng);
    assert_eq!(prober.reachable().len(), 0);
}

#[test]
fn restarted_prober_keeps_responsive_peers() {
    let mut switch = SimulatedSwitch::new(3);
    switch.run_until(5 * SECOND, |switch| switch.all_have_reachable_count(2));
    let reachable = switch.nodes[&host_ip(1)].reachable().clone();
    switch.nodes.remove(&host_ip(3));
    let restarted = PeerProber::new(segment(1, 3), &reachable, switch.now);
    assert_eq!(*restarted.reachable(), reachable);
    switch.nodes.insert(host_ip(1), restarted);
    let end = switch.now + 10 * SECOND;
    switch.run_until(11 * SECOND, |switch| {
        assert!(switch.nodes[&host_ip(1)].reachable().contains(&host_ip(2)));
        switch.now >= end
    });
    assert_eq!(switch.reachable_count(1), 1);
}

#[test]
fn added_peer_is_probed_and_removed_peer_dropped() {
    let mut switch = SimulatedSwitch::new(3);
    for own in [1, 2] {
        let now = switch.now;
        switch.nodes.get_mut(&host_ip(own)).unwrap().set_segment(segment(own, 2), now);
    }
    switch.run_for(20 * SECOND);
    assert_eq!([1, 2, 3].map(|number| switch.reachable_count(number)), [1, 1, 0]);
    for own in [1, 2] {
        let now = switch.now;
        switch.nodes.get_mut(&host_ip(own)).unwrap().set_segment(segment(own, 3), now);
    }
    switch.run_until(5 * SECOND, |switch| switch.all_have_reachable_count(2));
    let now = switch.now;
    switch.nodes.get_mut(&host_ip(1)).unwrap().set_segment(segment(1, 2), now);
    assert_eq!(switch.reachable_count(1), 1);
}
