//! Detects that this manager is overloaded, by measuring how late the ticks of a periodic timer run, and for how long
//! the queue of TLS handshakes has not been empty.

use std::time::{Duration, Instant};

/// A tick that is later than this indicates an overload, because heartbeats and handshakes are delayed just as long.
/// The threshold is well below the 1.7 s after which a worker abandons its manager.
const LATE_THRESHOLD: Duration = Duration::from_millis(300);
/// Late ticks that are less than this far apart belong to the same overload period.
const RECOVERY_TIME: Duration = Duration::from_secs(5);

/// A period in which a manager was overloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverloadPeriod {
    /// Time at which the overload was last observed.
    pub last_seen: Instant,
    /// Total delay of the late ticks in this period, plus its time with a backlog of connections.
    pub total_delay: Duration,
}

impl OverloadPeriod {
    /// Returns the time until which missing worker heartbeats may be due to this overload. After the overload, workers
    /// get extra time equal to `total_delay`, but at most `grace`.
    pub fn grace_deadline(&self, grace: Duration) -> Instant {
        self.last_seen + self.total_delay.min(grace)
    }
}

#[derive(Default)]
pub struct OverloadDetector {
    next_due: Option<Instant>,
    last_overload: Option<OverloadPeriod>,
}

impl OverloadDetector {
    /// Returns the current or most recent overload period. A tick that is overdue and has not run yet counts too.
    pub fn latest_overload(&self, now: Instant) -> Option<OverloadPeriod> {
        let delay = self.next_due.map(|due| now.saturating_duration_since(due));
        let Some(delay) = delay.filter(|delay| *delay > LATE_THRESHOLD) else {
            return self.last_overload;
        };
        let previous =
            self.last_overload.filter(|period| period.last_seen + RECOVERY_TIME + delay > now);
        Some(OverloadPeriod {
            last_seen: now,
            total_delay: delay + previous.map_or(Duration::ZERO, |period| period.total_delay),
        })
    }

    /// Records a tick at `now`, with the next one scheduled for `next_due`. Returns whether this tick was late.
    pub fn record_tick(&mut self, now: Instant, next_due: Instant) -> bool {
        let period = self.latest_overload(now);
        let was_late = period != self.last_overload;
        (self.last_overload, self.next_due) = (period, Some(next_due));
        was_late
    }

    /// Records that the queue of handshakes has not been empty for `duration`. Returns whether that is an overload.
    /// Admission control keeps the ticks punctual, but the workers in the queue cannot send heartbeats.
    pub fn record_backlog(&mut self, now: Instant, duration: Duration) -> bool {
        if duration <= LATE_THRESHOLD {
            return false;
        }
        let previous = self.last_overload.filter(|period| period.last_seen + RECOVERY_TIME > now);
        let total_delay = previous.map_or(duration, |period| {
            period.total_delay + duration.min(now.saturating_duration_since(period.last_seen))
        });
        self.last_overload = Some(OverloadPeriod { last_seen: now, total_delay });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_or_overdue_tick_indicates_overload() {
        let start = Instant::now();
        let mut detector = OverloadDetector::default();
        assert_eq!(detector.latest_overload(start), None);
        assert!(!detector.record_tick(start, start + LATE_THRESHOLD));
        assert_eq!(
            detector.latest_overload(start + LATE_THRESHOLD * 2),
            None,
            "a small delay is normal"
        );
        let [overdue, ticked, later] = [3, 4, 9].map(|times| start + LATE_THRESHOLD * times);
        assert_eq!(
            detector.latest_overload(overdue),
            Some(OverloadPeriod { last_seen: overdue, total_delay: LATE_THRESHOLD * 2 })
        );
        assert!(detector.record_tick(ticked, later));
        assert_eq!(
            detector.latest_overload(later),
            Some(OverloadPeriod { last_seen: ticked, total_delay: LATE_THRESHOLD * 3 })
        );
    }

    #[test]
    fn lasting_backlog_of_connections_indicates_overload() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut detector = OverloadDetector::default();
        assert!(!detector.record_backlog(start, LATE_THRESHOLD));
        assert_eq!(detector.latest_overload(start), None);
        // Each second counts once, also across a short time without a backlog.
        for (at, waited, total) in [(1, 1, 1), (2, 2, 2), (5, 1, 3), (60, 1, 1)] {
            let now = start + second * at;
            assert!(detector.record_backlog(now, second * waited));
            let expected = OverloadPeriod { last_seen: now, total_delay: second * total };
            assert_eq!(detector.latest_overload(now), Some(expected));
        }
    }

    #[test]
    fn grace_grows_with_total_delay() {
        let start = Instant::now();
        let mut detector = OverloadDetector::default();
        let mut late_tick = |due: Duration| {
            assert!(!detector.record_tick(start + due, start + due));
            let now = start + due + LATE_THRESHOLD * 2;
            assert!(detector.record_tick(now, now + RECOVERY_TIME * 9));
            let period = detector.latest_overload(now).unwrap();
            assert_eq!(period.last_seen, now);
            period.grace_deadline(LATE_THRESHOLD * 5) - now
        };
        assert_eq!(late_tick(Duration::ZERO), LATE_THRESHOLD * 2);
        assert_eq!(
            late_tick(RECOVERY_TIME),
            LATE_THRESHOLD * 4,
            "delays add up without a recovery in between"
        );
        assert_eq!(late_tick(RECOVERY_TIME * 2), LATE_THRESHOLD * 5, "the grace is capped");
        assert_eq!(late_tick(RECOVERY_TIME * 4), LATE_THRESHOLD * 2, "earlier delays have expired");
    }
}
