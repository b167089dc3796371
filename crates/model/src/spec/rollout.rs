//! Policies for rolling updates and rollbacks.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The ratio 1 (100 %) in parts per million, the unit of `max_failure_ratio_ppm`.
pub const PPM: u32 = 1_000_000;

/// The settings of a rolling update or rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpdatePolicy {
    /// The number of slots that are updated at the same time. A count of 0 means all slots.
    pub parallelism: CountOrPercent,
    /// The delay between the start of a slot's new task and the update of the next slot.
    pub delay_ms: u64,
    /// A task that fails within this time after it started running counts as a failure of the rollout.
    pub monitor_ms: u64,
    pub order: UpdateOrder,
    pub failure_action: FailureAction,
    /// The fraction of slots that may fail, in parts per million.
    pub max_failure_ratio_ppm: u32,
    /// The rollout fails if no slot's new task comes up for this long. `None` means no deadline.
    pub progress_deadline_ms: Option<u64>,
    /// The number of slots that first run the new revision alongside the old revision, until it is promoted.
    pub canary: u32,
    /// Promotes the canaries automatically once they are healthy.
    pub auto_promote: bool,
}

impl Default for UpdatePolicy {
    /// Updates one slot at a time, monitors it for 5 s, pauses at the first failure, and has a progress deadline of 10
    /// minutes.
    fn default() -> Self {
        Self {
            parallelism: CountOrPercent::Count(1),
            delay_ms: 0,
            monitor_ms: 5_000,
            order: UpdateOrder::StopFirst,
            failure_action: FailureAction::Pause,
            max_failure_ratio_ppm: 0,
            progress_deadline_ms: Some(600_000),
            canary: 0,
            auto_promote: false,
        }
    }
}

/// An absolute number of slots, or a percentage of a service's slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CountOrPercent {
    Count(u32),
    /// A value from 1 to 100.
    Percent(u32),
}

impl CountOrPercent {
    /// Returns the absolute number. A percentage refers to `total`, and is rounded up.
    pub fn resolve(self, total: u32) -> u32 {
        match self {
            CountOrPercent::Count(count) => count,
            CountOrPercent::Percent(percent) => {
                let share = (u64::from(total) * u64::from(percent)).div_ceil(100);
                u32::try_from(share).unwrap_or(u32::MAX)
            }
        }
    }
}

impl fmt::Display for CountOrPercent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CountOrPercent::Count(count) => write!(f, "{count}"),
            CountOrPercent::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateOrder {
    /// The old task is stopped before the new task starts.
    #[default]
    StopFirst,
    /// The new task must be running and healthy before the old task is stopped.
    StartFirst,
}

/// The action that a rollout takes when too many of its tasks have failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureAction {
    #[default]
    Pause,
    Continue,
    Rollback,
}
