//! Nodes on a switch in one process, with a clock of their own.

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

fn machine(number: u16) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(Ipv4Addr::new(192, 168, 0, 0)) + u32::from(number))
}

/// Each machine has a /28.
fn block(number: u16) -> Subnet {
    let base = u32::from(Ipv4Addr::new(10, 0, 0, 0)) + u32::from(number) * 16;
    format!("{}/28", Ipv4Addr::from(base)).parse().unwrap()
}

/// What number `own` of `count` machines is told.
fn segment(own: u16, count: u16) -> Segment {
    let others = (1..=count).filter(|number| *number != own);
    Segment {
        own: machine(own),
        card: mac_of(machine(own)),
        mtu: 1500,
        blocks: vec![block(own)],
        peers: others.map(|number| (machine(number), vec![block(number)])).collect(),
    }
}

/// Whose card has it.
fn machine_of(mac: Mac) -> Option<Ipv4Addr> {
    let [0x02, 0x44, a, b, c, d] = mac else { return None };
    Some(Ipv4Addr::new(a, b, c, d))
}

struct Switch {
    begin: Instant,
    now: Instant,
    random: StdRng,
    nodes: BTreeMap<Ipv4Addr, Prober>,
    /// Everything that was sent, and when.
    sent: Vec<(Duration, Frame)>,
    passes: fn(&Frame) -> bool,
}

impl Switch {
    fn new(nodes: u16) -> Self {
        let begin = Instant::now();
        let core = |own| Prober::new(segment(own, nodes), &BTreeSet::new(), begin);
        Switch {
            begin,
            now: begin,
            random: StdRng::seed_from_u64(7),
            nodes: (1..=nodes).map(|own| (machine(own), core(own))).collect(),
            sent: Vec::new(),
            passes: |_| true,
        }
    }

    /// Runs until `is_done`, and answers how long that took.
    fn until(&mut self, patience: Duration, is_done: impl Fn(&Self) -> bool) -> Duration {
        let begin = self.now;
        while !is_done(self) {
            assert!(self.now - begin < patience, "still not after {patience:?}");
            let wakes = self.nodes.values().filter_map(Prober::wake);
            self.now = wakes.min().unwrap_or(self.now + SECOND).max(self.now + MS);
            let mut frames = Vec::new();
            for node in self.nodes.values_mut() {
                frames.extend(node.speak(self.now, &mut self.random));
            }
            while let Some(frame) = frames.pop() {
                self.sent.push((self.now - self.begin, frame.clone()));
                if !(self.passes)(&frame) {
                    continue;
                }
                let from = machine_of(frame.from.mac);
                for (ip, node) in &mut self.nodes {
                    if Some(*ip) != from && [mac_of(*ip), BROADCAST].contains(&frame.to.mac) {
                        frames.extend(node.receive(&frame, self.now));
                    }
                }
            }
        }
        self.now - begin
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        self.until(time + SECOND, |switch| switch.now >= end);
    }

    fn reached(&self, number: u16) -> usize {
        self.nodes[&machine(number)].reached().len()
    }

    fn all_reach(&self, count: usize) -> bool {
        self.nodes.values().all(|node| node.reached().len() == count)
    }

    /// The most questions of one node in any second.
    fn rush(&self) -> usize {
        let asked = |own: Ipv4Addr| -> Vec<Duration> {
            let own = self.sent.iter().filter(|(_, frame)| {
                frame.from.mac == mac_of(own)
                    && frame.kind != ProbeKind::Answer
                    && frame.protocol == Protocol::Udp
            });
            own.map(|(at, _)| *at).collect()
        };
        let of = |own: &Ipv4Addr| {
            let times = asked(*own);
            let within = |at: &Duration| {
                times.partition_point(|time| *time < *at + SECOND)
                    - times.partition_point(|time| time < at)
            };
            times.iter().map(within).max().unwrap_or_default()
        };
        self.nodes.keys().map(of).max().unwrap_or_default()
    }
}

#[test]
fn two_machines_reach_each_other_after_three_large_answers() {
    let mut switch = Switch::new(2);
    let took = switch.until(5 * SECOND, |switch| switch.all_reach(1));
    assert!(took < 2 * SECOND, "{took:?}");
    let large = switch.sent.iter().filter(|(_, frame)| frame.length == 1500);
    // Two nodes, three questions, two packets, and their answers.
    assert_eq!(large.count(), 24);
    // From then on mostly small ones.
    switch.sent.clear();
    switch.pass(18 * SECOND);
    assert!(switch.sent.iter().all(|(_, frame)| frame.length == SMALLEST));
    assert!(switch.sent.iter().all(|(_, frame)| frame.kind != ProbeKind::Here));
    switch.pass(7 * SECOND);
    assert!(switch.sent.iter().any(|(_, frame)| frame.length == 1500));
}

/// Answers how long it took to know.
fn cut(switch: &mut Switch, passes: fn(&Frame) -> bool) -> Duration {
    let others = switch.nodes.len() - 1;
    switch.until(20 * SECOND, |switch| switch.all_reach(others));
    switch.pass(5 * SECOND);
    switch.passes = passes;
    let took = switch.until(7 * SECOND, |switch| switch.all_reach(0));
    switch.pass(10 * SECOND);
    assert!(switch.all_reach(0));
    switch.passes = |_| true;
    switch.until(25 * SECOND, |switch| switch.all_reach(others));
    took
}

#[test]
fn a_cut_is_known_within_seven_seconds_and_healed_later() {
    let mut switch = Switch::new(2);
    let cuts: [fn(&Frame) -> bool; 4] = [
        |_| false,
        |frame| frame.kind != ProbeKind::Answer,
        |frame| frame.protocol == Protocol::Tcp,
        |frame| frame.from.mac != mac_of(machine(1)),
    ];
    for passes in cuts {
        let took = cut(&mut switch, passes);
        assert!(took > 2 * SECOND, "{took:?}");
    }
}

#[test]
fn fifty_peers_that_are_cut_off_at_once_are_known_as_fast() {
    let mut switch = Switch::new(50);
    cut(&mut switch, |_| false);
    assert!(switch.rush() <= 51, "{}", switch.rush());
}

#[test]
fn where_only_small_packets_pass_nobody_is_reached() {
    let mut switch = Switch::new(2);
    switch.passes = |frame| frame.length < 1400;
    switch.pass(120 * SECOND);
    assert!(switch.all_reach(0));
    // Three questions of two packets after each rest, on either side.
    let large = switch.sent.iter().filter(|(_, frame)| frame.length == 1500).count();
    assert!((60..=150).contains(&large), "{large}");
}

#[test]
fn a_path_that_shrinks_is_known_within_half_a_minute() {
    let mut switch = Switch::new(2);
    switch.until(5 * SECOND, |switch| switch.all_reach(1));
    switch.passes = |frame| frame.length < 1400;
    switch.until(26 * SECOND, |switch| switch.all_reach(0));
}

#[test]
fn who_never_speaks_is_never_asked() {
    let mut switch = Switch::new(3);
    // An older worker, or a cloud that drops its frames.
    switch.nodes.remove(&machine(3));
    switch.pass(60 * SECOND);
    assert_eq!([switch.reached(1), switch.reached(2)], [1, 1]);
    let to_it = switch.sent.iter().filter(|(_, frame)| frame.to.mac == mac_of(machine(3)));
    assert_eq!(to_it.count(), 0);
    let calls = switch.sent.iter().filter(|(_, frame)| frame.kind == ProbeKind::Here).count();
    assert!((16..=24).contains(&calls), "{calls}");
}

#[test]
fn five_hundred_peers_stay_within_the_bound() {
    let mut switch = Switch::new(501);
    // Only the first node asks by itself; the others answer.
    let first = machine(1);
    let begin = switch.now;
    let mut asked = 0;
    let mut node = switch.nodes.remove(&first).unwrap();
    for (number, peer) in &mut switch.nodes {
        let call = peer.here(&mut switch.random);
        assert_eq!(machine_of(call.from.mac), Some(*number));
        assert_eq!(node.receive(&call, begin), None);
    }
    let mut now = begin;
    let mut all_at = None;
    while now < begin + 120 * SECOND {
        for question in node.speak(now, &mut switch.random) {
            asked += 1;
            let to = machine_of(question.to.mac).unwrap_or(first);
            if let Some(answer) =
                switch.nodes.get_mut(&to).and_then(|to| to.receive(&question, now))
            {
                assert_eq!(answer.length, question.length);
                node.receive(&answer, now);
            }
        }
        if all_at.is_none() && node.reached().len() == 500 {
            all_at = Some(now - begin);
        }
        now = node.wake().unwrap().max(now + MS);
    }
    assert!(all_at.unwrap() < 35 * SECOND, "{all_at:?}");
    // Two packets each.
    assert!(asked <= 2 * 50 * 120, "{asked}");
    assert_eq!(node.reached().len(), 500);
}

#[test]
fn strangers_and_forged_senders_get_no_answer() {
    let now = Instant::now();
    let mut random = StdRng::seed_from_u64(1);
    let mut core = Prober::new(segment(1, 2), &BTreeSet::new(), now);
    let mut peer = Prober::new(segment(2, 2), &BTreeSet::new(), now);
    peer.receive(&core.here(&mut random), now);
    peer.call += SECOND;
    let question = peer.speak(now, &mut random).remove(0);
    let answer = core.receive(&question, now).unwrap();
    assert_eq!(
        (answer.kind, answer.number, answer.length),
        (ProbeKind::Answer, question.number, 1500)
    );

    let change = |change: fn(&mut Frame)| {
        let mut other = question.clone();
        change(&mut other);
        other
    };
    for other in [
        change(|frame| frame.from.address.set_ip(block(3).nth(2))),
        change(|frame| frame.from.address.set_ip(block(1).nth(2))),
        change(|frame| frame.to.address.set_ip(block(2).nth(2))),
        change(|frame| frame.to.mac = BROADCAST),
        change(|frame| frame.to.mac = [2; 6]),
        change(|frame| frame.kind = ProbeKind::Answer),
        change(|frame| frame.kind = ProbeKind::Here),
    ] {
        assert_eq!(core.receive(&other, now), None, "{other:?}");
    }
    // Nor does a member get more than its share.
    let answered = (0..1000).filter(|_| core.receive(&question, now).is_some()).count();
    assert_eq!(answered, usize::from(ANSWERS_PER_SECOND) - 1);
    assert!(core.receive(&question, now + SECOND).is_some());
}

#[test]
fn an_answer_to_another_question_counts_for_nothing() {
    let now = Instant::now();
    let mut random = StdRng::seed_from_u64(1);
    let reached = BTreeSet::from([machine(2)]);
    let mut core = Prober::new(segment(1, 2), &reached, now);
    for second in 0..3 {
        let now = now + second * SECOND;
        for question in core.speak(now, &mut random) {
            let mut guess = question.answer(question.to.mac, question.from.mac);
            guess.number ^= 1;
            core.receive(&guess, now);
        }
    }
    core.speak(now + 3 * SECOND, &mut random);
    assert_eq!(core.reached().len(), 0);
}

#[test]
fn a_successor_keeps_who_still_answers() {
    let mut switch = Switch::new(3);
    switch.until(5 * SECOND, |switch| switch.all_reach(2));
    let reached = switch.nodes[&machine(1)].reached().clone();
    switch.nodes.remove(&machine(3));
    let successor = Prober::new(segment(1, 3), &reached, switch.now);
    assert_eq!(*successor.reached(), reached);
    switch.nodes.insert(machine(1), successor);
    let end = switch.now + 10 * SECOND;
    switch.until(11 * SECOND, |switch| {
        assert!(switch.nodes[&machine(1)].reached().contains(&machine(2)));
        switch.now >= end
    });
    assert_eq!(switch.reached(1), 1);
}

#[test]
fn a_new_peer_is_found_and_one_that_left_is_forgotten() {
    let mut switch = Switch::new(3);
    for own in [1, 2] {
        let now = switch.now;
        switch.nodes.get_mut(&machine(own)).unwrap().change(segment(own, 2), now);
    }
    switch.pass(20 * SECOND);
    assert_eq!([1, 2, 3].map(|number| switch.reached(number)), [1, 1, 0]);
    for own in [1, 2] {
        let now = switch.now;
        switch.nodes.get_mut(&machine(own)).unwrap().change(segment(own, 3), now);
    }
    switch.until(5 * SECOND, |switch| switch.all_reach(2));
    let now = switch.now;
    switch.nodes.get_mut(&machine(1)).unwrap().change(segment(1, 2), now);
    assert_eq!(switch.reached(1), 1);
}
