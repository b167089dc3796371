//! Whether this manager has more to do than time: what is due has its turn late then.

use std::time::{Duration, Instant};

/// When a turn comes so late, heartbeats and handshakes wait as long for theirs. A worker gives its manager
/// up after 1.7 s.
const LATE: Duration = Duration::from_millis(300);
/// A manager that is busy again after less was not at ease in between.
const EASE: Duration = Duration::from_secs(5);

/// A manager was busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy {
    pub last: Instant,
    /// How late turns came, in all.
    pub late: Duration,
}

impl Busy {
    /// Until when this manager may have caused the silence of workers. Once it keeps up, they get as much time to
    /// show up again as was lost, at most `grace`.
    pub fn in_doubt_until(&self, grace: Duration) -> Instant {
        self.last + self.late.min(grace)
    }
}

#[derive(Default)]
pub struct Lateness {
    due: Option<Instant>,
    busy: Option<Busy>,
}

impl Lateness {
    /// A late turn counts while it is still awaited.
    pub fn busy(&self, now: Instant) -> Option<Busy> {
        let late = self.due.map(|due| now.saturating_duration_since(due));
        let Some(late) = late.filter(|late| *late > LATE) else { return self.busy };
        let before = self.busy.filter(|busy| busy.last + EASE + late > now);
        Some(Busy { last: now, late: late + before.map_or(Duration::ZERO, |busy| busy.late) })
    }

    /// What has its turn now has its next at `due`. Answers whether this one came late.
    pub fn next(&mut self, now: Instant, due: Instant) -> bool {
        let busy = self.busy(now);
        let late = busy != self.busy;
        (self.busy, self.due) = (busy, Some(due));
        late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_that_comes_late_or_not_at_all_shows_that_a_manager_is_busy() {
        let begun = Instant::now();
        let mut turns = Lateness::default();
        assert_eq!(turns.busy(begun), None);
        assert!(!turns.next(begun, begun + LATE));
        assert_eq!(turns.busy(begun + LATE * 2), None, "a little late is usual");
        let [awaited, came, later] = [3, 4, 9].map(|times| begun + LATE * times);
        assert_eq!(turns.busy(awaited), Some(Busy { last: awaited, late: LATE * 2 }));
        assert!(turns.next(came, later));
        assert_eq!(turns.busy(later), Some(Busy { last: came, late: LATE * 3 }));
    }

    #[test]
    fn the_more_time_was_lost_the_more_workers_get() {
        let begun = Instant::now();
        let mut turns = Lateness::default();
        let mut late_turn = |due: Duration| {
            assert!(!turns.next(begun + due, begun + due));
            let now = begun + due + LATE * 2;
            assert!(turns.next(now, now + EASE * 9));
            let busy = turns.busy(now).unwrap();
            assert_eq!(busy.last, now);
            busy.in_doubt_until(LATE * 5) - now
        };
        assert_eq!(late_turn(Duration::ZERO), LATE * 2);
        assert_eq!(late_turn(EASE), LATE * 4, "without ease in between");
        assert_eq!(late_turn(EASE * 2), LATE * 5, "at most");
        assert_eq!(late_turn(EASE * 4), LATE * 2, "that is long past");
    }
}
