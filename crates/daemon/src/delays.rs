//! Measures how the host delays a daemon: slow fsyncs, pauses, and CPU time that a hypervisor withholds (*steal*).

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::lock;

/// A problem is reported for this long after its last occurrence.
const REPORT_WINDOW: Duration = Duration::from_secs(3600);
const BURST_WINDOW: Duration = Duration::from_secs(600);
/// The window of the values that stand for the present.
pub const RECENT: Duration = Duration::from_secs(60);
const MAX_ENTRIES: usize = 1024;
/// A disk counts as slow after this many fsyncs of [`SLOW_SYNC`] within [`BURST_WINDOW`].
const SLOW_SYNC_COUNT: usize = 3;
pub const SLOW_SYNC: Duration = Duration::from_millis(500);
/// Above this share of stolen CPU time, more processors would not help.
pub const HIGH_STEAL_PERCENT: u32 = 10;
/// Shorter pauses are not worth a user's attention.
const REPORTED_PAUSE: Duration = Duration::from_secs(1);

/// The latest delays of one kind, each with the time at which it ended.
#[derive(Clone, Debug, Default)]
pub struct DelayLog(VecDeque<(Instant, Duration)>);

impl DelayLog {
    pub fn record(&mut self, now: Instant, delay: Duration) {
        if self.0.len() == MAX_ENTRIES {
            self.0.pop_front();
        }
        self.0.push_back((now, delay));
    }

    fn within(&self, now: Instant, window: Duration) -> impl Iterator<Item = &(Instant, Duration)> {
        self.0.iter().rev().take_while(move |(at, _)| now.saturating_duration_since(*at) < window)
    }

    pub fn longest_within(&self, now: Instant, window: Duration) -> Duration {
        self.within(now, window).map(|(_, delay)| *delay).max().unwrap_or_default()
    }

    /// Returns the number and the longest of the last hour's pauses that are worth reporting.
    pub fn pauses(&self, now: Instant) -> (u32, Duration) {
        let pauses = self.within(now, REPORT_WINDOW).filter(|(_, delay)| *delay >= REPORTED_PAUSE);
        pauses.fold((0, Duration::ZERO), |(count, max), (_, delay)| (count + 1, max.max(*delay)))
    }

    /// Returns the number of the last hour's entries, if at least `count` of them fell within ten minutes.
    pub fn count_after_burst(&self, now: Instant, count: usize) -> Option<usize> {
        let times: Vec<Instant> = self.within(now, REPORT_WINDOW).map(|(at, _)| *at).collect();
        let mut bursts = times.windows(count);
        bursts.any(|burst| burst[0] - burst[count - 1] <= BURST_WINDOW).then_some(times.len())
    }
}

/// Times the fsyncs on one disk.
#[derive(Debug)]
pub struct SyncMeter(Mutex<SyncTimes>);

#[derive(Debug)]
struct SyncTimes {
    slow: DelayLog,
    /// The slowest fsync of about the last minute, and its end.
    recent: Option<(Instant, Duration)>,
    pending_since: Option<Instant>,
}

/// An fsync in progress, which ends when this is dropped.
pub struct SyncTimer<'a>(&'a SyncMeter, Instant);

impl Default for SyncMeter {
    fn default() -> Self {
        Self::new()
    }
}

impl SyncMeter {
    pub const fn new() -> Self {
        let slow = DelayLog(VecDeque::new());
        Self(Mutex::new(SyncTimes { slow, recent: None, pending_since: None }))
    }

    pub fn start(&self) -> SyncTimer<'_> {
        let now = Instant::now();
        lock(&self.0).pending_since.get_or_insert(now);
        SyncTimer(self, now)
    }

    /// Returns the age of the fsync in progress, or zero.
    pub fn pending(&self) -> Duration {
        lock(&self.0).pending_since.map(|since| since.elapsed()).unwrap_or_default()
    }

    /// Returns the slowest fsync of about the last minute, including one in progress.
    pub fn recent(&self) -> Duration {
        let recent = lock(&self.0).recent.filter(|(at, _)| at.elapsed() < RECENT);
        self.pending().max(recent.map(|(_, took)| took).unwrap_or_default())
    }

    /// Returns the slowest fsync of the last hour, if the disk has been slow in that time or hangs now.
    pub fn slowest_if_slow(&self) -> Option<Duration> {
        let (now, pending) = (Instant::now(), self.pending());
        let slow = &lock(&self.0).slow;
        let is_slow =
            slow.count_after_burst(now, SLOW_SYNC_COUNT).is_some() || pending > SLOW_SYNC * 10;
        is_slow.then(|| slow.longest_within(now, REPORT_WINDOW).max(pending))
    }
}

impl Drop for SyncTimer<'_> {
    fn drop(&mut self) {
        let (now, mut times) = (Instant::now(), lock(&self.0.0));
        let took = now - self.1;
        times.pending_since = None;
        if times.recent.is_none_or(|(at, slowest)| took >= slowest || now - at >= RECENT) {
            times.recent = Some((now, took));
        }
        if took > SLOW_SYNC {
            times.slow.record(now, took);
        }
    }
}

/// The CPU time of the whole host since its boot, in clock ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuTimes {
    steal: u64,
    total: u64,
}

impl CpuTimes {
    /// Returns zeros if the kernel's counters cannot be read.
    pub fn read() -> Self {
        Self::parse(&std::fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// Steal is the eighth column of the first line. The columns after it repeat time that is already counted; see
    /// proc_stat(5).
    fn parse(stat: &str) -> Self {
        let columns = stat.lines().next().unwrap_or_default().split_whitespace().skip(1).take(8);
        let ticks: Vec<u64> = columns.filter_map(|column| column.parse().ok()).collect();
        Self { steal: ticks.get(7).copied().unwrap_or(0), total: ticks.iter().sum() }
    }

    pub fn steal_percent_since(self, earlier: Self) -> u32 {
        let steal = self.steal.saturating_sub(earlier.steal).saturating_mul(100);
        let percent = steal.checked_div(self.total.saturating_sub(earlier.total));
        percent.map_or(0, |percent| percent.min(100) as u32)
    }
}

/// The share of CPU time that was stolen in the last few minutes.
#[derive(Debug, Default)]
pub struct StealMeter(VecDeque<(Instant, CpuTimes)>);

impl StealMeter {
    /// Takes a sample, and returns the percentage.
    pub fn sample(&mut self) -> u32 {
        let (now, times) = (Instant::now(), CpuTimes::read());
        self.0.retain(|(at, _)| now - *at < BURST_WINDOW);
        if self.0.back().is_none_or(|(at, _)| now - *at >= RECENT) {
            self.0.push_back((now, times));
        }
        self.0.front().map_or(0, |(_, oldest)| times.steal_percent_since(*oldest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_reported_for_an_hour() {
        let (start, mut log) = (Instant::now(), DelayLog::default());
        let minute = |number: u32| start + Duration::from_secs(60) * number;
        for number in [0, 8, 16] {
            log.record(minute(number), Duration::from_millis(900));
        }
        assert_eq!(log.count_after_burst(minute(16), 3), None);
        log.record(minute(17), Duration::from_secs(2));
        assert_eq!(log.count_after_burst(minute(17), 3), Some(4));
        assert_eq!(log.count_after_burst(minute(67), 3), Some(3));
        assert_eq!(log.count_after_burst(minute(78), 3), None);
        assert_eq!(log.pauses(minute(17)), (1, Duration::from_secs(2)));
    }

    #[test]
    fn steal_is_a_share_of_all_cpu_time() {
        let before = CpuTimes::parse("cpu  10 0 10 80 0 0 0 0 5 0\ncpu0 1 1\n");
        let after = CpuTimes::parse("cpu  30 0 20 119 0 0 0 31 25 0\n");
        assert_eq!(after.steal_percent_since(before), 31);
        assert_eq!(CpuTimes::parse("").steal_percent_since(before), 0);
        assert_ne!(CpuTimes::read(), CpuTimes::default());
    }
}
