//! Resource usage of processes and of the host, read from `/proc`.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{SysconfVar, sysconf};

/// A sample of one process's resource usage, or the difference between two samples.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessUsage {
    pub cpu_s: f64,
    pub rss_bytes: u64,
    pub peak_rss_bytes: u64,
    /// Bytes written to disk so far for the log and snapshots, in whole pages and including preallocated space.
    pub disk_bytes: u64,
}

impl ProcessUsage {
    pub fn from_pid(pid: u32) -> Result<Self> {
        let read = |name: &str| {
            let path = format!("/proc/{pid}/{name}");
            fs::read_to_string(&path).with_context(|| format!("reading {path}"))
        };
        let stat = read("stat")?;
        // The command name may contain spaces; the fields after it do not.
        let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields);
        let ticks: u64 =
            fields.split(' ').skip(11).take(2).filter_map(|n| n.parse::<u64>().ok()).sum();
        let hertz = sysconf(SysconfVar::CLK_TCK).ok().flatten().unwrap_or(100);
        let status = read("status")?;
        let kib = |field: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(field));
            let number = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
            number.unwrap_or(0) * 1024
        };
        let io = read("io")?;
        let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        Ok(Self {
            disk_bytes: written.and_then(|bytes| bytes.parse().ok()).unwrap_or(0),
            cpu_s: ticks as f64 / hertz as f64,
            rss_bytes: kib("VmRSS:"),
            peak_rss_bytes: kib("VmHWM:"),
        })
    }
}

/// Cumulative time of all CPUs of the host, in clock ticks.
struct CpuTimes {
    total: u64,
    idle: u64,
}

impl CpuTimes {
    /// Parses the contents of `/proc/stat`. Steal time counts as busy, because it is not available to this host.
    fn parse(stat: &str) -> Option<Self> {
        let line = stat.lines().next()?.strip_prefix("cpu ")?;
        // Take the fields from `user` to `steal`. The later fields are already included in `user`.
        let ticks: Vec<u64> = line.split_whitespace().take(8).flat_map(str::parse).collect();
        Some(Self { total: ticks.iter().sum(), idle: ticks.get(3)? + ticks.get(4)? })
    }

    fn now() -> Result<Self> {
        let stat = fs::read_to_string("/proc/stat").context("reading /proc/stat")?;
        Self::parse(&stat).context("the first line of /proc/stat is not as expected")
    }

    fn busy_since(&self, before: &Self) -> f64 {
        let total = self.total.saturating_sub(before.total).max(1);
        1.0 - self.idle.saturating_sub(before.idle) as f64 / total as f64
    }
}

/// Samples the host for `duration` and returns the fraction of CPU time that was not idle.
pub async fn cpu_load(duration: Duration) -> Result<f64> {
    let before = CpuTimes::now()?;
    tokio::time::sleep(duration).await;
    Ok(CpuTimes::now()?.busy_since(&before))
}

/// Returns the bytes transferred over the loopback device so far, which covers all traffic of a run.
pub fn loopback_bytes() -> u64 {
    let text = fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let line = text.lines().find_map(|line| line.trim_start().strip_prefix("lo:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// Raises the open file limit of this process and its children.
pub fn raise_file_limit(limit: u64) -> Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).context("reading the open file limit")?;
    if soft < limit {
        setrlimit(Resource::RLIMIT_NOFILE, limit, hard.max(limit)).with_context(|| {
            format!(
                "{limit} open files are needed and {soft} allowed; raise the limit with ulimit -n"
            )
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_time_counts_as_busy() {
        let before = CpuTimes::parse("cpu  100 0 50 800 50 0 0 0 7 0\ncpu0 1 2 3\n").unwrap();
        let after = CpuTimes::parse("cpu  120 0 60 850 60 0 0 10 9 0\n").unwrap();
        assert!((after.busy_since(&before) - 0.4).abs() < 1e-9);
        assert!(CpuTimes::parse("intr 5").is_none());
    }
}
