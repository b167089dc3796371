//! Polls for a condition with a timeout, and reports the last observation if the timeout expires.

use std::time::{Duration, Instant};

/// Interval between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The environment variable with a factor for timeouts, polling intervals, the labs' lease and Raft's timing. It is for
/// hosts that are much slower than usual.
pub const SLOWDOWN_VARIABLE: &str = "CLUSTER_TEST_SLOWDOWN";

/// Returns the value of [`SLOWDOWN_VARIABLE`], or 1 if it is not set.
pub fn slowdown() -> u32 {
    try_slowdown().unwrap_or_else(|error| panic!("{error}"))
}

/// Like [`slowdown`], but returns an error for an invalid value.
pub fn try_slowdown() -> Result<u32, String> {
    let Ok(text) = std::env::var(SLOWDOWN_VARIABLE) else { return Ok(1) };
    let factor = text.parse().ok().filter(|factor| (1..=100).contains(factor));
    factor.ok_or_else(|| format!("{SLOWDOWN_VARIABLE} must be a whole number from 1 to 100"))
}

/// Polls `check` until it succeeds, and returns its value and the elapsed time. Panics with the last error if `timeout`
/// expires first.
pub fn until<T>(
    description: &str,
    timeout: Duration,
    mut check: impl FnMut() -> Result<T, String>,
) -> (T, Duration) {
    let (started, timeout) = (Instant::now(), timeout * slowdown());
    loop {
        match check() {
            Ok(value) => return (value, started.elapsed()),
            Err(last_error) if started.elapsed() > timeout => {
                panic!("{description}: not within {timeout:?}; last: {last_error}");
            }
            Err(_) => std::thread::sleep(POLL_INTERVAL * slowdown()),
        }
    }
}

/// Like [`until`], for a boolean condition.
pub fn eventually(
    description: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> bool,
) -> Duration {
    until(description, timeout, || {
        if condition() { Ok(()) } else { Err("the condition is false".to_owned()) }
    })
    .1
}
