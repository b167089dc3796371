//! When a pass is made, and what moments in the state mean then.
//!
//! They were written by the clocks of managers and workers. When a date that was wrong is set, what was written
//! before seems to be hours ahead, or hours ago. So every stage that waits for a span of time asks here, and compares nothing
//! itself.
//!
//! *Guarantees*: a clock that is set ends nothing early and holds nothing up for longer than it was off.

use cluster_model::{Availability, Command, DrainPolicy, NodeSpec, State};

/// Clocks of managers differ by less.
const SLACK_MS: u64 = 60_000;

/// When a pass is made, by the leader's clock.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Cluster time, which waits are measured in: it jumps only when a date that was wrong is set.
    pub ms: u64,
    /// The date as the machine has it now, which calendars follow: it may have been set.
    pub date_ms: u64,
    /// When this leader began to lead. What others wrote down before was by other clocks, so waits
    /// that must be long enough count from here at the earliest.
    pub leads_since_ms: u64,
    /// How this manager's cluster time was set last; none: never since it started.
    pub set: Option<ClockSet>,
}

/// A clock showed one time and was set to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockSet {
    pub from_ms: u64,
    pub to_ms: u64,
}

impl From<u64> for Now {
    /// One leader for ever.
    fn from(ms: u64) -> Self {
        Self { ms, date_ms: ms, leads_since_ms: 0, set: None }
    }
}

impl Now {
    /// When that began by the present clock which a manager wrote down as `begun_ms`.
    pub(crate) fn since(self, begun_ms: u64) -> u64 {
        let is_ahead = begun_ms > self.ms.saturating_add(SLACK_MS);
        match self.set {
            Some(ClockSet { from_ms, to_ms })
                if begun_ms <= from_ms && (is_ahead || from_ms < to_ms) =>
            {
                by_new_clock(begun_ms, from_ms, to_ms)
            }
            // Whose clock that was nobody knows any more.
            _ if is_ahead => self.leads_since_ms.min(self.ms),
            _ => begun_ms,
        }
    }

    /// The moment at which what a manager wrote down as begun then has lasted for a span; none when it has.
    pub(crate) fn until(self, begun_ms: u64, span_ms: u64) -> Option<u64> {
        let at_ms = self.since(begun_ms).saturating_add(span_ms);
        (at_ms > self.ms).then_some(at_ms)
    }
}

fn by_new_clock(at_ms: u64, from_ms: u64, to_ms: u64) -> u64 {
    at_ms.saturating_add(to_ms).saturating_sub(from_ms)
}

/// The moment at which something that began then has lasted for a span; none when it has. For what a worker's clock
/// wrote, which is off for as long as it is, and where it does no harm to stop waiting: a clock that is far ahead is
/// not waited for.
pub(crate) fn due(now_ms: u64, begun_ms: u64, span_ms: u64) -> Option<u64> {
    awaited(now_ms, begun_ms.saturating_add(span_ms), span_ms.saturating_mul(2))
}

/// A moment that is still to come; none when it has, or when it is further ahead than anything is waited for: then it
/// was written under a clock that has been set back.
pub(crate) fn awaited(now_ms: u64, at_ms: u64, longest_ms: u64) -> Option<u64> {
    (1..=longest_ms).contains(&at_ms.saturating_sub(now_ms)).then_some(at_ms)
}

/// Keeps the deadlines of drains as far away as they were when the leader's clock is set.
pub fn keep_deadlines(state: &State, set: ClockSet) -> Vec<Command> {
    let ClockSet { from_ms, to_ms } = set;
    let drained = state.nodes().filter(|node| node.spec.availability == Availability::Drain);
    let open = drained.filter_map(|node| {
        let at_ms = node.spec.drain.deadline_at_ms.filter(|at_ms| *at_ms > from_ms)?;
        let deadline_at_ms = Some(by_new_clock(at_ms, from_ms, to_ms));
        let drain = DrainPolicy { deadline_at_ms, ..node.spec.drain };
        let spec = NodeSpec { drain, ..node.spec.clone() };
        Some(Command::UpdateNode { id: node.id, version: node.version, spec, at_ms: to_ms })
    });
    open.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const NOW_MS: u64 = 1_790_000_000_000;

    fn now(set: Option<(u64, u64)>) -> Now {
        let set = set.map(|(from_ms, to_ms)| ClockSet { from_ms, to_ms });
        Now { leads_since_ms: NOW_MS - HOUR_MS / 2, set, ..NOW_MS.into() }
    }

    #[test]
    fn what_began_before_a_clock_was_set_is_moved_with_it() {
        // Half an hour ago it was set by five hours, an hour after something began.
        let set_ms = NOW_MS - HOUR_MS / 2;
        let began_ms = set_ms - HOUR_MS;
        for wrong_ms in [set_ms - 5 * HOUR_MS, set_ms + 5 * HOUR_MS] {
            let now = now(Some((wrong_ms, set_ms)));
            assert_eq!(now.since(wrong_ms - HOUR_MS), began_ms);
            assert_eq!(now.until(wrong_ms - HOUR_MS, HOUR_MS), None);
            assert_eq!(now.until(wrong_ms - HOUR_MS, 2 * HOUR_MS), Some(began_ms + 2 * HOUR_MS));
            assert_eq!(now.since(NOW_MS - 1_000), NOW_MS - 1_000, "what began since");
        }
    }

    #[test]
    fn what_nobody_can_have_written_yet_counts_from_the_leaders_beginning() {
        assert_eq!(now(None).since(NOW_MS + 5 * HOUR_MS), NOW_MS - HOUR_MS / 2);
        assert_eq!(now(None).since(NOW_MS + 1_000), NOW_MS + 1_000, "clocks differ a little");
        assert_eq!(now(None).since(NOW_MS - 5 * HOUR_MS), NOW_MS - 5 * HOUR_MS);
    }
}
