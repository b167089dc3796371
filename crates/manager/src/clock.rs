//! Cluster time: a timestamp that advances with the monotonic clock, so that a jump of the host's wall clock affects
//! neither leases nor back-offs. Schedules use the wall clock itself.
//!
//! Cluster time starts at this host's wall-clock time. A follower adopts the time in the leader's first response, so
//! all managers write and compare timestamps on the same clock, and the next leader continues that clock.
//!
//! The leader, and any manager that receives no time from a leader, reset cluster time to the wall clock once the two
//! clocks have differed for a minute. They differ if the wall clock was corrected after the start, or if the host was
//! suspended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_daemon::unix_time_ms;
use cluster_planner::{ClockAdjustment, PlanTime};
use tokio::sync::watch;

/// Distance into the future that is used instead of a time that the monotonic clock cannot represent.
const FAR_FUTURE: Duration = Duration::from_secs(365 * 24 * 3600);
/// Largest offset between two clocks that is ignored. Synchronized clocks differ by less, including the latency of a
/// response.
const DRIFT_TOLERANCE_MS: u64 = 1000;
/// Time for which the wall clock must keep the same offset before it is adopted.
const WALL_CLOCK_SETTLE_TIME: Duration = Duration::from_secs(60);
/// Time for which the leader's clock must keep the same offset before it is adopted. A single response proves nothing,
/// because its time is stale if it waited to be read.
const LEADER_SETTLE_TIME: Duration = Duration::from_secs(5);
/// The wall clock is ignored for this long after the leader sent its time, which it does several times a second.
const LEADER_TIME_TTL: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A fixed mapping between cluster time and the monotonic clock. Related computations must use the same reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    origin: Instant,
    origin_ms: u64,
    /// The last adjustment of the clock, or `None` if it was never adjusted since it started.
    pub last_adjustment: Option<ClockAdjustment>,
}

impl ClockReading {
    /// Returns the cluster time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.at_ms(Instant::now())
    }

    /// Converts an instant of this process to cluster time.
    pub fn at_ms(&self, instant: Instant) -> u64 {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        match instant.checked_duration_since(self.origin) {
            Some(since) => self.origin_ms.saturating_add(millis(since)),
            None => self.origin_ms.saturating_sub(millis(self.origin - instant)),
        }
    }

    /// Returns the current time as the planners need it.
    pub fn plan_time(&self, wall_ms: u64, leader_since: Instant) -> PlanTime {
        let leader_since_ms = self.at_ms(leader_since);
        PlanTime { ms: self.now_ms(), wall_ms, leader_since_ms, adjustment: self.last_adjustment }
    }

    /// Converts a cluster time to an instant of this process.
    pub fn instant_at(&self, at_ms: u64) -> Instant {
        let elapsed = Duration::from_millis(at_ms.saturating_sub(self.origin_ms));
        self.origin.checked_add(elapsed).unwrap_or_else(|| self.origin + FAR_FUTURE)
    }
}

/// The source of cluster time. Clones share the same clock.
#[derive(Clone, Debug)]
pub struct ClusterClock {
    reading: Arc<watch::Sender<ClockReading>>,
    leader_time_received_at: Arc<watch::Sender<Option<Instant>>>,
}

impl ClusterClock {
    pub fn start() -> Self {
        let reading = ClockReading {
            origin: Instant::now(),
            origin_ms: unix_time_ms(),
            last_adjustment: None,
        };
        Self {
            reading: Arc::new(watch::Sender::new(reading)),
            leader_time_received_at: Arc::default(),
        }
    }

    pub fn reading(&self) -> ClockReading {
        *self.reading.borrow()
    }

    /// Returns the next multiple of `period` on this clock. Periodic loops sleep until this instant, so that an idle
    /// manager wakes once for all of them.
    pub fn next_tick(&self, period: Duration) -> tokio::time::Instant {
        let origin = tokio::time::Instant::from_std(self.reading().origin);
        let ticks = origin.elapsed().as_millis() / period.as_millis().max(1) + 1;
        origin + Duration::from_millis(u64::try_from(ticks * period.as_millis()).unwrap_or(0))
    }

    /// Returns the cluster time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.reading().now_ms()
    }

    /// Returns the host's wall-clock time in milliseconds since the Unix epoch.
    pub fn wall_clock_ms(&self) -> u64 {
        unix_time_ms()
    }

    /// Returns a receiver that is notified of each adjustment, which invalidates the instants computed before it.
    pub fn watch(&self) -> watch::Receiver<ClockReading> {
        self.reading.subscribe()
    }

    fn adjust_to(&self, to_ms: u64, why: &str) {
        let before_ms = self.now_ms();
        let adjustment = Some(ClockAdjustment { from_ms: before_ms, to_ms });
        self.reading.send_replace(ClockReading {
            origin: Instant::now(),
            origin_ms: to_ms,
            last_adjustment: adjustment,
        });
        let (seconds, ahead) = (before_ms.abs_diff(to_ms) / 1000, to_ms > before_ms);
        tracing::warn!(why, seconds, ahead, "cluster time adjusted");
    }

    /// Keeps cluster time aligned with the wall clock for as long as the manager runs, except while a leader sends its
    /// time.
    pub async fn follow_wall_clock(self) {
        let mut drift = DriftDetector::default();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (now, wall_clock_ms) = (Instant::now(), self.wall_clock_ms());
            let has_leader = self
                .leader_time_received_at
                .borrow()
                .is_some_and(|received| now - received < LEADER_TIME_TTL);
            if has_leader {
                drift = DriftDetector::default();
            } else if drift.has_persisted(now, self.now_ms(), wall_clock_ms, WALL_CLOCK_SETTLE_TIME)
            {
                self.adjust_to(wall_clock_ms, "it differed from the wall clock");
            }
        }
    }
}

/// Synchronizes the clock with the time that one leader sends over one connection.
pub struct LeaderClockSync {
    clock: ClusterClock,
    drift: DriftDetector,
    is_first_response: bool,
}

impl LeaderClockSync {
    pub fn new(clock: ClusterClock) -> Self {
        Self { clock, drift: DriftDetector::default(), is_first_response: true }
    }

    /// Processes the time in a response of the leader. Older releases send none.
    pub fn observe(&mut self, leader_ms: Option<u64>) {
        let Some(leader_ms) = leader_ms else { return };
        let now = Instant::now();
        self.clock.leader_time_received_at.send_replace(Some(now));
        let is_first = std::mem::take(&mut self.is_first_response);
        let settle_time = if is_first { Duration::ZERO } else { LEADER_SETTLE_TIME };
        if self.drift.has_persisted(now, self.clock.now_ms(), leader_ms, settle_time) {
            self.clock.adjust_to(leader_ms, "it differed from the leader's time");
        }
    }
}

/// Tracks how long one clock has had the same offset from another: the start of that period, and the offset in
/// milliseconds.
#[derive(Default)]
struct DriftDetector(Option<(Instant, i128)>);

impl DriftDetector {
    fn has_persisted(
        &mut self,
        now: Instant,
        local_ms: u64,
        reference_ms: u64,
        settle_time: Duration,
    ) -> bool {
        let (tolerance, offset) =
            (i128::from(DRIFT_TOLERANCE_MS), i128::from(reference_ms) - i128::from(local_ms));
        if offset.abs() <= tolerance {
            self.0 = None;
            return false;
        }
        let ongoing_drift = self.0.filter(|(_, before)| (offset - before).abs() <= tolerance);
        let (since, _) = *self.0.insert(ongoing_drift.unwrap_or((now, offset)));
        let has_persisted = now.saturating_duration_since(since) >= settle_time;
        if has_persisted {
            self.0 = None;
        }
        has_persisted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[tokio::test(start_paused = true)]
    async fn ticks_of_different_periods_coincide() {
        let (clock, second) = (ClusterClock::start(), Duration::from_secs(1));
        tokio::time::sleep_until(clock.next_tick(second)).await;
        let slow_tick = clock.next_tick(second);
        for _ in 0..3 {
            tokio::time::sleep_until(clock.next_tick(second / 4)).await;
        }
        assert_eq!(clock.next_tick(second / 4), slow_tick);
    }

    #[test]
    fn instants_round_trip_and_extreme_times_saturate() {
        let reading = ClusterClock::start().reading();
        let now_ms = reading.now_ms();
        assert!(reading.at_ms(reading.instant_at(now_ms + 1500)) == now_ms + 1500);
        assert!(reading.instant_at(0) <= Instant::now());
        assert!(reading.instant_at(u64::MAX) > Instant::now());
    }

    #[test]
    fn instant_before_an_adjustment_maps_to_an_earlier_time() {
        let clock = ClusterClock::start();
        let before = Instant::now();
        std::thread::yield_now();
        clock.adjust_to(5 * HOUR_MS, "test");
        let at_ms = clock.reading().at_ms(before - Duration::from_secs(60));
        assert!((5 * HOUR_MS - 70_000..=5 * HOUR_MS - 60_000).contains(&at_ms), "{at_ms}");
    }

    #[test]
    fn wall_clock_is_adopted_after_a_minute_of_stable_drift() {
        let (start, mut drift) = (Instant::now(), DriftDetector::default());
        let mut check = |second: u64, offset_ms: u64| {
            let now = start + Duration::from_secs(second);
            drift.has_persisted(
                now,
                second * 1000,
                second * 1000 + offset_ms,
                WALL_CLOCK_SETTLE_TIME,
            )
        };
        assert!(!check(0, 2 * HOUR_MS) && !check(59, 2 * HOUR_MS));
        assert!(!check(60, 900), "the wall clock was corrected in time");
        assert!(
            !check(70, 2 * HOUR_MS) && !check(100, 3 * HOUR_MS),
            "a new offset restarts the wait"
        );
        assert!(!check(131, 3 * HOUR_MS + 900), "small differences are tolerated");
        assert!(check(160, 3 * HOUR_MS));
    }

    #[test]
    fn follower_adopts_leader_time_and_ignores_stale_responses() {
        let clock = ClusterClock::start();
        let own_ms = clock.now_ms();
        let mut sync = LeaderClockSync::new(clock.clone());
        sync.observe(None);
        assert!(clock.now_ms() < own_ms + HOUR_MS, "a leader of an older release sends no time");
        sync.observe(Some(own_ms - 2 * HOUR_MS));
        assert!(clock.now_ms() < own_ms - HOUR_MS);
        // This response waited to be read while the process was stalled.
        sync.observe(Some(own_ms - 3 * HOUR_MS));
        assert!(clock.now_ms() >= own_ms - 2 * HOUR_MS);
    }
}
