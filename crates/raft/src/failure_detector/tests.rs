use super::*;

/// The detector of manager 1 in a group of three, and its clock.
struct Fixture {
    detector: FailureDetector,
    now: Instant,
    sync: Duration,
}

const OLD_PROCESS: Option<pb::Sender> =
    Some(pb::Sender { uptime_ms: 3_600_000, recent_sync_ms: 0 });

impl Fixture {
    /// Returns a manager that has followed manager 2 for a while.
    fn follower() -> Self {
        let now = Instant::now();
        let mut detector = FailureDetector::new(1, RaftTiming::default(), now);
        detector.set_members(&[1, 2, 3]);
        let mut fixture = Self { detector, now, sync: Duration::ZERO };
        fixture.set_role(1, Some(2));
        fixture.hear_leader(OLD_PROCESS);
        fixture
    }

    fn set_role(&mut self, term: u64, leader: Option<u64>) {
        self.detector.observe(
            RaftRole { term, leader, ..RaftRole::default() },
            self.sync,
            self.now,
        );
    }

    fn hear_leader(&mut self, sender: Option<pb::Sender>) {
        let request = pb::AppendRequest { sender, ..Default::default() };
        self.detector.record_append((2, self.detector.role.term), &request, self.now);
    }

    fn run_for(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.now += Duration::from_millis(100);
            self.detector.discount_own_pause(self.now);
            self.detector.observe(self.detector.role, self.sync, self.now);
        }
    }

    /// Lets a silence last until the detector gives up, and returns its length in milliseconds.
    fn time_to_suspicion(&mut self) -> u64 {
        let start = self.now;
        while !self.detector.suspects_failure(self.now) {
            self.run_for(100);
        }
        millis(self.now - start)
    }
}

#[test]
fn pause_of_the_leader_earns_an_allowance_but_its_restart_does_not() {
    let restarted = Some(pb::Sender { uptime_ms: 50, recent_sync_ms: 0 });
    for (gap_ms, sender, expected_ms) in [
        (400, OLD_PROCESS, 400),
        (600, OLD_PROCESS, 1_400),
        (2_100, OLD_PROCESS, 4_400),
        (31_000, OLD_PROCESS, 400),
        (2_100, restarted, 400),
        (2_100, None, 400),
    ] {
        let mut fixture = Fixture::follower();
        fixture.run_for(gap_ms);
        fixture.hear_leader(sender);
        assert_eq!(fixture.time_to_suspicion(), expected_ms, "{gap_ms} ms, {sender:?}");
    }
}

#[test]
fn own_pause_is_no_silence_of_the_leader() {
    let mut fixture = Fixture::follower();
    fixture.now += Duration::from_secs(5);
    fixture.detector.discount_own_pause(fixture.now);
    assert!(!fixture.detector.suspects_failure(fixture.now));
    fixture.hear_leader(OLD_PROCESS);
    assert_eq!(fixture.time_to_suspicion(), 400);
}

#[test]
fn election_waits_for_slow_disks_and_longer_after_each_failure() {
    let mut fixture = Fixture::follower();
    fixture.sync = Duration::from_secs(1);
    let waits = [2, 3, 4].map(|term| {
        fixture.set_role(term, None);
        fixture.time_to_suspicion()
    });
    assert_eq!(waits, [3_800, 4_600, 6_200]);
    fixture.set_role(4, Some(2));
    fixture.run_for(10_000);
    fixture.hear_leader(None);
    assert_eq!(fixture.time_to_suspicion(), 400, "a dead leader is noticed as fast as ever");
}

#[test]
fn new_leader_learns_from_its_predecessor_and_passes_that_on() {
    let mut leader = Fixture::follower();
    leader.run_for(800);
    leader.set_role(2, Some(1));
    leader.run_for(700);
    leader.detector.record_heartbeat(2, OLD_PROCESS, leader.now);
    leader.run_for(20_000);
    leader.detector.record_heartbeat(2, None, leader.now);
    let request = pb::AppendRequest {
        peers: leader.detector.peer_histories(leader.now),
        ..Default::default()
    };

    let mut next = Fixture::follower();
    next.now += Duration::from_secs(60);
    next.detector.record_append((2, 1), &request, next.now);
    assert_eq!(next.detector.allowance(2, next.now), Duration::from_secs(2));
    next.set_role(2, Some(1));
    assert_eq!(next.detector.silence(3, next.now), Duration::from_millis(20_700));
    next.detector.fixed_allowance_ms = Some(0);
    assert_eq!(next.detector.allowance(2, next.now), Duration::ZERO);
}

#[test]
fn leader_without_a_majority_leaves_only_answering_followers_alone() {
    let mut fixture = Fixture::follower();
    fixture.set_role(2, Some(1));
    for (ms, is_quiet) in [(1_500, false), (200, true)] {
        fixture.run_for(ms);
        fixture.detector.record_heartbeat(3, None, fixture.now);
        assert_eq!(
            [2, 3].map(|id| fixture.detector.must_withhold_heartbeats(id, fixture.now)),
            [false, is_quiet]
        );
    }
    fixture.run_for(6_000);
    assert!(!fixture.detector.must_withhold_heartbeats(3, fixture.now), "it probes again");
}
