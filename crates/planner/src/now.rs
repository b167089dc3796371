//! The time of a pass, and the interpretation of stored timestamps at that time.
//!
//! Stored timestamps come from the clocks of managers and workers. When a wrong clock is corrected, earlier timestamps
//! appear to be hours in the future or in the past. So every stage that waits for a duration uses this module and does
//! not compare timestamps itself.
//!
//! *Guarantees*: a clock adjustment ends no wait early, and extends none by more than the clock's error.

use cluster_model::{Command, DrainPolicy, NodeAvailability, NodeSpec, State};

/// Upper bound for the normal clock skew between managers.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;

/// The time of a pass, by the leader's clock.
#[derive(Clone, Copy, Debug)]
pub struct PlanTime {
    /// Cluster time, in which waits are measured. It jumps only when a wrong clock is corrected.
    pub ms: u64,
    /// The host's current wall-clock time, which cron schedules follow. It may have been adjusted.
    pub wall_ms: u64,
    /// The time at which this manager became leader. Earlier timestamps come from other clocks, so a wait that must not
    /// be too short starts no earlier than this, or than the [application](crate::applied_times) of its entry.
    pub leader_since_ms: u64,
    /// The last adjustment of this manager's cluster time, or `None` if there was none since it started.
    pub adjustment: Option<ClockAdjustment>,
}

/// A step of a clock from one time to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockAdjustment {
    pub from_ms: u64,
    pub to_ms: u64,
}

impl From<u64> for PlanTime {
    /// Assumes a leader that has always led and whose clock was never adjusted.
    fn from(ms: u64) -> Self {
        Self { ms, wall_ms: ms, leader_since_ms: 0, adjustment: None }
    }
}

impl PlanTime {
    /// Converts a timestamp that a manager recorded to the current clock.
    pub(crate) fn corrected_ms(self, start_ms: u64) -> u64 {
        let is_ahead = start_ms > self.ms.saturating_add(MAX_CLOCK_SKEW_MS);
        match self.adjustment {
            Some(ClockAdjustment { from_ms, to_ms })
                if start_ms <= from_ms && (is_ahead || from_ms < to_ms) =>
            {
                shift_to_new_clock(start_ms, from_ms, to_ms)
            }
            // The timestamp is in the future, and the error of the clock that wrote it is unknown.
            _ if is_ahead => self.leader_since_ms.min(self.ms),
            _ => start_ms,
        }
    }

    /// Returns the time at which `duration_ms` will have elapsed since a timestamp that a manager recorded, or `None`
    /// if it has already elapsed.
    pub(crate) fn pending_deadline(self, start_ms: u64, duration_ms: u64) -> Option<u64> {
        let at_ms = self.corrected_ms(start_ms).saturating_add(duration_ms);
        (at_ms > self.ms).then_some(at_ms)
    }
}

fn shift_to_new_clock(at_ms: u64, from_ms: u64, to_ms: u64) -> u64 {
    at_ms.saturating_add(to_ms).saturating_sub(from_ms)
}

/// Returns the time at which `duration_ms` will have elapsed since `start_ms`, or `None` if it has already elapsed.
///
/// Unlike [`PlanTime::pending_deadline`], this does not correct for clock adjustments, so it suits timestamps from a
/// worker's clock. A timestamp far in the future also yields `None`, so use this only where ending the wait early is
/// harmless.
pub(crate) fn upcoming_deadline(now_ms: u64, start_ms: u64, duration_ms: u64) -> Option<u64> {
    if_upcoming(now_ms, start_ms.saturating_add(duration_ms), duration_ms.saturating_mul(2))
}

/// Returns `at_ms` if it is in the future by at most `max_wait_ms`. A time further ahead was recorded under a clock
/// that has since been set back.
pub(crate) fn if_upcoming(now_ms: u64, at_ms: u64, max_wait_ms: u64) -> Option<u64> {
    (1..=max_wait_ms).contains(&at_ms.saturating_sub(now_ms)).then_some(at_ms)
}

/// Returns the commands that shift drain deadlines after an adjustment of the leader's clock, so that the remaining
/// time stays the same.
pub fn shift_drain_deadlines(state: &State, adjustment: ClockAdjustment) -> Vec<Command> {
    let ClockAdjustment { from_ms, to_ms } = adjustment;
    let drained = state.nodes().filter(|node| node.spec.availability == NodeAvailability::Drain);
    let commands = drained.filter_map(|node| {
        let at_ms = node.spec.drain.deadline_at_ms.filter(|at_ms| *at_ms > from_ms)?;
        let deadline_at_ms = Some(shift_to_new_clock(at_ms, from_ms, to_ms));
        let drain = DrainPolicy { deadline_at_ms, ..node.spec.drain };
        let spec = NodeSpec { drain, ..node.spec.clone() };
        Some(Command::UpdateNode { id: node.id, version: node.version, spec, at_ms: to_ms })
    });
    commands.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const NOW_MS: u64 = 1_790_000_000_000;

    fn now(adjustment: Option<(u64, u64)>) -> PlanTime {
        let adjustment = adjustment.map(|(from_ms, to_ms)| ClockAdjustment { from_ms, to_ms });
        PlanTime { leader_since_ms: NOW_MS - HOUR_MS / 2, adjustment, ..NOW_MS.into() }
    }

    #[test]
    fn timestamps_before_an_adjustment_are_shifted() {
        // Half an hour ago the clock was adjusted by five hours, one hour after the recorded timestamp.
        let adjusted_ms = NOW_MS - HOUR_MS / 2;
        let began_ms = adjusted_ms - HOUR_MS;
        for wrong_clock_ms in [adjusted_ms - 5 * HOUR_MS, adjusted_ms + 5 * HOUR_MS] {
            let now = now(Some((wrong_clock_ms, adjusted_ms)));
            assert_eq!(now.corrected_ms(wrong_clock_ms - HOUR_MS), began_ms);
            assert_eq!(now.pending_deadline(wrong_clock_ms - HOUR_MS, HOUR_MS), None);
            assert_eq!(
                now.pending_deadline(wrong_clock_ms - HOUR_MS, 2 * HOUR_MS),
                Some(began_ms + 2 * HOUR_MS)
            );
            assert_eq!(
                now.corrected_ms(NOW_MS - 1_000),
                NOW_MS - 1_000,
                "a timestamp after the adjustment is unchanged"
            );
        }
    }

    #[test]
    fn future_timestamp_counts_from_start_of_leadership() {
        assert_eq!(now(None).corrected_ms(NOW_MS + 5 * HOUR_MS), NOW_MS - HOUR_MS / 2);
        assert_eq!(
            now(None).corrected_ms(NOW_MS + 1_000),
            NOW_MS + 1_000,
            "a small clock skew is tolerated"
        );
        assert_eq!(now(None).corrected_ms(NOW_MS - 5 * HOUR_MS), NOW_MS - 5 * HOUR_MS);
    }
}
