//! Leak detection: checks that each daemon's memory, file descriptors and disk usage stay flat.
//!
//! A restart resets memory and descriptors, so they are checked within one process lifetime. The data directory
//! survives restarts and is checked over the whole run. The start of a lifetime is skipped as warm-up. The check
//! compares the medians of the first and the last third of the remaining samples.

use std::time::Duration;

use super::RuleViolation;

/// One sample of a daemon's resource usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageSample {
    pub at: Duration,
    pub pid: i32,
    pub rss_bytes: u64,
    pub fds: u64,
    pub disk_bytes: u64,
}

/// The change of one resource over the longest period that could be checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageTrend {
    pub from: u64,
    pub to: u64,
    pub duration: Duration,
    pub peak: u64,
}

/// The usage trends of one daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DaemonTrends {
    /// `None` if no process ran long enough.
    pub rss: Option<UsageTrend>,
    pub fds: Option<UsageTrend>,
    pub disk: Option<UsageTrend>,
}

/// Shorter process lifetimes are not checked.
const MIN_LIFETIME: Duration = Duration::from_secs(120);
/// Initial period that is skipped, because caches fill and connections are opened.
const WARM_UP: Duration = Duration::from_secs(30);

pub fn compute_trends(samples: &[UsageSample]) -> DaemonTrends {
    let lifetimes = samples.chunk_by(|a, b| a.pid == b.pid);
    let longest = lifetimes.max_by_key(|lifetime| time_span(lifetime)).unwrap_or_default();
    DaemonTrends {
        rss: trend(longest, |sample| sample.rss_bytes),
        fds: trend(longest, |sample| sample.fds),
        disk: trend(samples, |sample| sample.disk_bytes),
    }
}

fn time_span(samples: &[UsageSample]) -> Duration {
    match samples {
        [first, .., last] => last.at - first.at,
        _ => Duration::ZERO,
    }
}

fn trend(samples: &[UsageSample], value: impl Fn(&UsageSample) -> u64) -> Option<UsageTrend> {
    let duration = time_span(samples);
    if duration < MIN_LIFETIME {
        return None;
    }
    let start = samples.first()?.at + WARM_UP;
    let values: Vec<u64> = samples.iter().filter(|sample| sample.at >= start).map(&value).collect();
    let third = values.len() / 3;
    let (from, to) = (median(values.get(..third)?)?, median(values.get(values.len() - third..)?)?);
    Some(UsageTrend { from, to, duration, peak: samples.iter().map(value).max()? })
}

fn median(values: &[u64]) -> Option<u64> {
    let mut values = values.to_vec();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

/// Returns whether usage grew by at most 25% plus `slack`.
fn is_flat(trend: UsageTrend, slack: u64) -> bool {
    trend.to <= trend.from + trend.from / 4 + slack
}

/// Returns a violation for each resource that grew on the node `name`.
pub fn check(name: &str, trends: &DaemonTrends) -> Vec<RuleViolation> {
    const MIB: u64 = 1 << 20;
    let resources = [
        ("memory", trends.rss, 8 * MIB),
        ("descriptors", trends.fds, 32),
        ("data folder", trends.disk, 32 * MIB),
    ];
    let violations = resources.into_iter().filter_map(|(resource, trend, slack)| {
        let trend = trend.filter(|trend| !is_flat(*trend, slack))?;
        let detail = format!(
            "{name}: {resource} went from {} to {} within {:.0} s",
            trend.from,
            trend.to,
            trend.duration.as_secs_f64()
        );
        Some(RuleViolation::new("growth", detail))
    });
    violations.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(
        seconds: u64,
        pid: impl Fn(u64) -> i32,
        rss: impl Fn(u64) -> u64,
    ) -> Vec<UsageSample> {
        let sample = |at: u64| UsageSample {
            at: Duration::from_secs(at),
            pid: pid(at),
            rss_bytes: rss(at) << 20,
            fds: 50,
            disk_bytes: 1 << 20,
        };
        (0..seconds).step_by(5).map(sample).collect()
    }

    #[test]
    fn flat_usage_passes_and_leak_is_detected() {
        let flat = compute_trends(&samples(600, |_| 1, |at| 20 + at % 3));
        assert_eq!(check("n", &flat), []);
        let warm = compute_trends(&samples(600, |_| 1, |at| 20 + at.min(20)));
        assert_eq!(check("n", &warm), [], "warm-up does not count");
        let leak = compute_trends(&samples(600, |_| 1, |at| 20 + at / 10));
        assert_eq!(check("n", &leak).len(), 1);
    }

    #[test]
    fn restart_resets_trend_and_short_lifetimes_are_ignored() {
        // Each process grows for one minute, which is too short to count as a leak.
        let short =
            compute_trends(&samples(600, |at| i32::try_from(at / 60).unwrap(), |at| 20 + at % 60));
        assert_eq!((short.rss, short.fds), (None, None));
        assert!(short.disk.is_some(), "the data directory survives restarts");
        let long_lived = compute_trends(&samples(600, |at| i32::from(at > 100), |at| 20 + at / 10));
        assert_eq!(check("n", &long_lived).len(), 1);
    }
}
