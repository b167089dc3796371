//! The times at which a manager applied log entries, from which a new leader continues the waits of its predecessors.
//!
//! A stored timestamp may come from another leader's clock, so it does not prove that a wait is over. The entry that began
//! the wait was committed before any manager applied it, so a wait that counts from then never ends early.

use std::sync::Arc;

use crate::PlanTime;

/// Pairs of a log index and the time by which it was applied, in milliseconds before this manager became the leader. Both
/// are sorted from old to new.
#[derive(Clone, Debug, Default)]
pub struct AppliedTimes(pub Option<Arc<[(u64, u64)]>>);

/// The time of a leader's pass.
#[derive(Clone, Debug)]
pub struct LeaderTime {
    pub now: PlanTime,
    pub applied: AppliedTimes,
}

impl<T: Into<PlanTime>> From<T> for LeaderTime {
    fn from(now: T) -> Self {
        Self { now: now.into(), applied: AppliedTimes::default() }
    }
}

impl AppliedTimes {
    /// Returns the start of a wait that must not be too short. The entry at `index` began it, and recorded `stored_ms`.
    pub(crate) fn wait_start_ms(&self, now: PlanTime, index: u64, stored_ms: u64) -> u64 {
        let samples = self.0.as_deref().unwrap_or_default();
        let sample = samples.get(samples.partition_point(|(applied, _)| *applied < index));
        let before_leadership_ms = sample.map_or(0, |(_, ms)| *ms);
        now.corrected_ms(stored_ms).max(now.leader_since_ms.saturating_sub(before_leadership_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_counts_from_the_later_of_its_timestamp_and_its_application() {
        let now = PlanTime { leader_since_ms: 100_000, ..101_000.into() };
        let applied = AppliedTimes(Some([(10, 50_000), (20, 20_000)].into()));
        let starts = [10, 11, 21].map(|index| applied.wait_start_ms(now, index, 0));
        assert_eq!(starts, [50_000, 80_000, 100_000]);
        assert_eq!(applied.wait_start_ms(now, 10, 60_000), 60_000);
    }
}
