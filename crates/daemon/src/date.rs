//! Wall-clock time.

use std::time::{Duration, UNIX_EPOCH};

/// Returns the time since the Unix epoch, or zero if the system clock is set before it. This clock may jump.
pub fn since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns [`since_epoch`] in milliseconds.
pub fn unix_time_ms() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}
