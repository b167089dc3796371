//! Cluster time: a date that goes on evenly, so that a machine's clock that jumps moves neither leases nor
//! back-offs. Calendars follow the date itself.
//!
//! It begins with this machine's date. A follower takes the leader's time with the first answer, so what is
//! written through any manager is judged by the clock that stamped it, and the next leader goes on from there.
//! Without a leader that sends it, and on the leader, it is set anew once it has differed from the date for a
//! minute: the date was corrected after the start, or the machine slept.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_daemon::date_ms;
use cluster_planner::ClockSet;
use tokio::sync::watch;

/// What stands for a moment that the monotonic clock cannot express.
const FAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// Clocks that are kept, and answers on their way, differ by less.
const SLACK_MS: u64 = 1000;
/// So long the date differs before it is believed.
const DATE_STEADY: Duration = Duration::from_secs(60);
/// And the leader's time: an answer that waited to be read is old.
const LEADER_STEADY: Duration = Duration::from_secs(5);
/// A leader sends its time several times a second.
const RECEIVED_LATELY: Duration = Duration::from_secs(10);
const LOOK_PERIOD: Duration = Duration::from_secs(5);

/// Cluster time as of one moment: what is computed together must use one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading {
    origin: Instant,
    origin_ms: u64,
    /// How the clock was set last; none: never since it started.
    pub set: Option<ClockSet>,
}

impl Reading {
    /// Milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.at_ms(Instant::now())
    }

    /// The cluster time of a moment of this process.
    pub fn at_ms(&self, moment: Instant) -> u64 {
        let passed = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        match moment.checked_duration_since(self.origin) {
            Some(since) => self.origin_ms.saturating_add(passed(since)),
            None => self.origin_ms.saturating_sub(passed(self.origin - moment)),
        }
    }

    /// The moment of this process at which a cluster time is reached.
    pub fn instant_at(&self, at_ms: u64) -> Instant {
        let passed = Duration::from_millis(at_ms.saturating_sub(self.origin_ms));
        self.origin.checked_add(passed).unwrap_or_else(|| self.origin + FAR)
    }
}

/// The clock; clones share it.
#[derive(Clone, Debug)]
pub struct ClusterClock {
    reading: Arc<watch::Sender<Reading>>,
    received: Arc<watch::Sender<Option<Instant>>>,
}

impl ClusterClock {
    pub fn start() -> Self {
        let reading = Reading { origin: Instant::now(), origin_ms: date_ms(), set: None };
        Self { reading: Arc::new(watch::Sender::new(reading)), received: Arc::default() }
    }

    pub fn reading(&self) -> Reading {
        *self.reading.borrow()
    }

    /// Milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.reading().now_ms()
    }

    /// The date as the machine has it now.
    pub fn date_ms(&self) -> u64 {
        date_ms()
    }

    /// Changes whenever the clock was set: moments that were computed before are others now.
    pub fn watch(&self) -> watch::Receiver<Reading> {
        self.reading.subscribe()
    }

    fn set(&self, to_ms: u64, why: &str) {
        let before_ms = self.now_ms();
        let set = Some(ClockSet { from_ms: before_ms, to_ms });
        self.reading.send_replace(Reading { origin: Instant::now(), origin_ms: to_ms, set });
        let (seconds, ahead) = (before_ms.abs_diff(to_ms) / 1000, to_ms > before_ms);
        tracing::warn!(why, seconds, ahead, "cluster time was set");
    }

    /// Follows the date for as long as the manager runs, unless a leader sends its time.
    pub async fn follow_date(self) {
        let mut drift = Drift::default();
        loop {
            tokio::time::sleep(LOOK_PERIOD).await;
            let (now, date_ms) = (Instant::now(), self.date_ms());
            let has_leader =
                self.received.borrow().is_some_and(|received| now - received < RECEIVED_LATELY);
            if has_leader {
                drift = Drift::default();
            } else if drift.lasts(now, self.now_ms(), date_ms, DATE_STEADY) {
                self.set(date_ms, "it had differed from the date");
            }
        }
    }
}

/// Receives the time of one leader, over one connection.
pub struct LeaderTime {
    clock: ClusterClock,
    drift: Drift,
    is_first: bool,
}

impl LeaderTime {
    pub fn new(clock: ClusterClock) -> Self {
        Self { clock, drift: Drift::default(), is_first: true }
    }

    /// The time that the leader sent; older releases send none.
    pub fn take(&mut self, leader_ms: Option<u64>) {
        let Some(leader_ms) = leader_ms else { return };
        let now = Instant::now();
        self.clock.received.send_replace(Some(now));
        let first = std::mem::take(&mut self.is_first);
        let patience = if first { Duration::ZERO } else { LEADER_STEADY };
        if self.drift.lasts(now, self.clock.now_ms(), leader_ms, patience) {
            self.clock.set(leader_ms, "the leader has another");
        }
    }
}

/// How long one clock has been off another by the same.
#[derive(Default)]
struct Drift(Option<(Instant, i128)>);

impl Drift {
    fn lasts(&mut self, now: Instant, ours_ms: u64, theirs_ms: u64, patience: Duration) -> bool {
        let (slack, off) = (i128::from(SLACK_MS), i128::from(theirs_ms) - i128::from(ours_ms));
        if off.abs() <= slack {
            self.0 = None;
            return false;
        }
        let same = self.0.filter(|(_, before)| (off - before).abs() <= slack);
        let (since, _) = *self.0.insert(same.unwrap_or((now, off)));
        let lasts = now.saturating_duration_since(since) >= patience;
        if lasts {
            self.0 = None;
        }
        lasts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn moments_and_cluster_time_agree_and_no_time_is_too_late() {
        let clock = ClusterClock::start().reading();
        let now_ms = clock.now_ms();
        assert!(clock.at_ms(clock.instant_at(now_ms + 1500)) == now_ms + 1500);
        assert!(clock.instant_at(0) <= Instant::now());
        assert!(clock.instant_at(u64::MAX) > Instant::now());
    }

    #[test]
    fn a_moment_before_the_clock_was_set_has_its_own_time() {
        let clock = ClusterClock::start();
        let before = Instant::now();
        std::thread::yield_now();
        clock.set(5 * HOUR_MS, "test");
        let at_ms = clock.reading().at_ms(before - Duration::from_secs(60));
        assert!((5 * HOUR_MS - 70_000..=5 * HOUR_MS - 60_000).contains(&at_ms), "{at_ms}");
    }

    #[test]
    fn a_date_counts_when_it_has_differed_for_a_minute() {
        let (begin, mut drift) = (Instant::now(), Drift::default());
        let mut look = |second: u64, date_ms: u64| {
            let now = begin + Duration::from_secs(second);
            drift.lasts(now, second * 1000, second * 1000 + date_ms, DATE_STEADY)
        };
        assert!(!look(0, 2 * HOUR_MS) && !look(59, 2 * HOUR_MS));
        assert!(!look(60, 900), "it was set back before that");
        assert!(!look(70, 2 * HOUR_MS) && !look(100, 3 * HOUR_MS), "and set again");
        assert!(!look(131, 3 * HOUR_MS + 900), "kept clocks differ a little");
        assert!(look(160, 3 * HOUR_MS));
    }

    #[test]
    fn a_follower_takes_the_leaders_time_at_once_and_no_old_answer() {
        let clock = ClusterClock::start();
        let own_ms = clock.now_ms();
        let mut following = LeaderTime::new(clock.clone());
        following.take(None);
        assert!(clock.now_ms() < own_ms + HOUR_MS, "a leader of an older release says nothing");
        following.take(Some(own_ms - 2 * HOUR_MS));
        assert!(clock.now_ms() < own_ms - HOUR_MS);
        // It waited to be read while this process stood still.
        following.take(Some(own_ms - 3 * HOUR_MS));
        assert!(clock.now_ms() >= own_ms - 2 * HOUR_MS);
    }
}
