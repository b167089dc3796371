//! Waiting for a value, with a bound and a story when the bound is reached.

use std::time::{Duration, Instant};

/// How often a value is looked at.
const PERIOD: Duration = Duration::from_millis(50);

/// A factor for timeouts, polling intervals, the labs' lease and Raft's timing, for machines that are much slower than
/// usual.
pub const SLOWDOWN_VARIABLE: &str = "CLUSTER_TEST_SLOWDOWN";

/// The value of [`SLOWDOWN_VARIABLE`], or 1.
pub fn slowdown() -> u32 {
    try_slowdown().unwrap_or_else(|error| panic!("{error}"))
}

/// Like [`slowdown`], with an error for an invalid value.
pub fn try_slowdown() -> Result<u32, String> {
    let Ok(text) = std::env::var(SLOWDOWN_VARIABLE) else { return Ok(1) };
    let factor = text.parse().ok().filter(|factor| (1..=100).contains(factor));
    factor.ok_or_else(|| format!("{SLOWDOWN_VARIABLE} must be a whole number from 1 to 100"))
}

/// Looks until `look` answers; panics with what it said last when `bound` has passed. Answers how
/// long it took, too.
pub fn until<T>(
    what: &str,
    bound: Duration,
    mut look: impl FnMut() -> Result<T, String>,
) -> (T, Duration) {
    let (started, bound) = (Instant::now(), bound * slowdown());
    loop {
        match look() {
            Ok(value) => return (value, started.elapsed()),
            Err(last) if started.elapsed() > bound => {
                panic!("{what}: not within {bound:?}; last: {last}");
            }
            Err(_) => std::thread::sleep(PERIOD * slowdown()),
        }
    }
}

/// As [`until`], for a plain condition.
pub fn eventually(what: &str, bound: Duration, mut holds: impl FnMut() -> bool) -> Duration {
    until(what, bound, || if holds() { Ok(()) } else { Err("it does not hold".to_owned()) }).1
}
