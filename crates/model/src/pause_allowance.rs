//! The *pause allowance*: extra time before a manager or worker counts as failed, derived from its earlier pauses.
//!
//! A *gap* is a silence after which the same process is heard again. A gap that comes close to the timeout raises the
//! allowance to the smallest step that covers it. The allowance falls by one step for every six calm hours. That follows from
//! the stored time, so nothing has to be written for it.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::validate::ValidationError;

pub const MANAGER_STEPS_MS: [u64; 3] = [1_000, 2_000, 4_000];
pub const WORKER_STEPS_MS: [u64; 4] = [2_000, 4_000, 8_000, 16_000];
pub const MAX_MANAGER_ALLOWANCE_MS: u64 = MANAGER_STEPS_MS[2];
pub const MAX_WORKER_ALLOWANCE_MS: u64 = WORKER_STEPS_MS[3];
/// The largest allowance that a user may set.
const MAX_FIXED_ALLOWANCE_MS: u64 = 60_000;
/// A longer gap is an outage, which says nothing about pauses.
const MAX_GAP_MS: u64 = 30_000;
const CALM_PERIOD_MS: u64 = 6 * 3_600_000;
/// Minimum time between two confirmations of the same step, each of which is a command.
const CONFIRMATION_INTERVAL_MS: u64 = 30 * 60_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PauseAllowance {
    /// The step at the time of `confirmed_at_ms`.
    pub ms: u64,
    /// The last time at which a gap showed the need for this step.
    pub confirmed_at_ms: u64,
}

/// Stores a worker's allowance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodePause {
    pub node: NodeId,
    pub allowance: PauseAllowance,
}

/// Fixes all allowances, or with `None` lets them adapt. `version` is the version of the cluster object that the user read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FixedAllowance {
    pub version: u64,
    pub ms: Option<u64>,
}

impl FixedAllowance {
    pub fn check(self) -> Result<(), ValidationError> {
        if self.ms > Some(MAX_FIXED_ALLOWANCE_MS) {
            let problem = "use auto, or 0s up to 60s".into();
            return Err(ValidationError { field: "pause_allowance".into(), problem });
        }
        Ok(())
    }
}

/// The failure detection to which an allowance is added.
#[derive(Clone, Copy, Debug)]
pub struct DetectionTiming {
    pub steps_ms: &'static [u64],
    pub heartbeat_ms: u64,
    pub timeout_ms: u64,
}

impl PauseAllowance {
    /// Returns the allowance at a time. Each step is half of the next.
    pub fn at(self, now_ms: u64, steps_ms: &[u64]) -> u64 {
        let calm_periods = now_ms.saturating_sub(self.confirmed_at_ms) / CALM_PERIOD_MS;
        let ms = self.ms >> calm_periods.min(63);
        if steps_ms.first().is_some_and(|first| ms >= *first) { ms } else { 0 }
    }

    /// Returns the allowance after a gap, if the gap changes it.
    pub fn after_gap(self, gap_ms: u64, now_ms: u64, timing: DetectionTiming) -> Option<Self> {
        let DetectionTiming { steps_ms, heartbeat_ms, timeout_ms } = timing;
        let current_ms = self.at(now_ms, steps_ms);
        let is_close = gap_ms > timeout_ms.saturating_add(current_ms) / 3 * 2;
        let covering = steps_ms.iter().find(|step| **step >= gap_ms).or(steps_ms.last());
        let ms = covering.filter(|_| is_close).map_or(current_ms, |step| current_ms.max(*step));
        let confirms = current_ms > 0
            && gap_ms.saturating_sub(heartbeat_ms) > current_ms / 4
            && now_ms.abs_diff(self.confirmed_at_ms) >= CONFIRMATION_INTERVAL_MS;
        (gap_ms <= MAX_GAP_MS && (ms > current_ms || confirms))
            .then_some(Self { ms, confirmed_at_ms: now_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const WORKER: DetectionTiming =
        DetectionTiming { steps_ms: &WORKER_STEPS_MS, heartbeat_ms: 1_000, timeout_ms: 3_000 };

    #[test]
    fn gap_near_the_timeout_raises_the_allowance() {
        let after = |ms, gap_ms| {
            let allowance = PauseAllowance { ms, confirmed_at_ms: 0 };
            allowance.after_gap(gap_ms, 0, WORKER).map(|raised| raised.ms)
        };
        assert_eq!(
            [1_900, 2_100, 5_200, 29_000, 31_000].map(|gap_ms| after(0, gap_ms)),
            [None, Some(4_000), Some(8_000), Some(16_000), None]
        );
        assert_eq!([6_000, 9_000].map(|gap_ms| after(8_000, gap_ms)), [None, Some(16_000)]);
    }

    #[test]
    fn allowance_falls_by_a_step_after_six_calm_hours() {
        let allowance = PauseAllowance { ms: 8_000, confirmed_at_ms: 0 };
        assert_eq!(
            [5, 6, 12, 18, 9_999].map(|hours| allowance.at(hours * HOUR_MS, &WORKER_STEPS_MS)),
            [8_000, 4_000, 2_000, 0, 0]
        );
        assert_eq!(allowance.after_gap(2_900, 5 * HOUR_MS, WORKER), None);
        let confirmed = allowance.after_gap(3_100, 5 * HOUR_MS, WORKER).unwrap();
        assert_eq!(confirmed.at(10 * HOUR_MS, &WORKER_STEPS_MS), 8_000);
    }
}
