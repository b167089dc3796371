//! The machine's date.

use std::time::{Duration, UNIX_EPOCH};

/// The time since 1970 by the machine's clock, which may jump; zero if it shows an earlier date.
pub fn since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// [`since_epoch`] in milliseconds.
pub fn date_ms() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}
