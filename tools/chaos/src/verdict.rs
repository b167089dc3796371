//! The result of a run, which determines the printed summary and the exit code.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::check::RuleViolation;
use crate::check::growth::{DaemonTrends, UsageSample, UsageTrend};
use crate::history::OutcomeCounts;
use crate::load::ProbeStats;

/// Maximum number of violations that are printed for each rule.
const MAX_PRINTED_VIOLATIONS: usize = 10;
const MIB: f64 = (1 << 20) as f64;

/// The statistics and violations of a run.
#[derive(Debug)]
pub struct ChaosVerdict {
    pub(crate) seed: u64,
    pub(crate) duration: Duration,
    pub(crate) faults: usize,
    pub(crate) counts: BTreeMap<&'static str, OutcomeCounts>,
    pub(crate) watch_events: usize,
    pub(crate) probe_stats: BTreeMap<String, ProbeStats>,
    /// The highest number that the counter service returned.
    pub(crate) max_counter: u64,
    pub(crate) failovers: Vec<Duration>,
    pub(crate) convergence_time: Option<Duration>,
    /// Number of samples in which slots could be checked, and the total number of samples.
    pub(crate) samples: (u64, u64),
    pub(crate) daemons: Vec<DaemonUsage>,
    pub(crate) violations: Vec<RuleViolation>,
}

/// The resource usage of one daemon.
#[derive(Debug)]
pub(crate) struct DaemonUsage {
    name: String,
    lifetimes: usize,
    last: Option<UsageSample>,
    trends: DaemonTrends,
}

impl DaemonUsage {
    pub fn new(name: &str, samples: &[UsageSample], trends: DaemonTrends) -> Self {
        let lifetimes = samples.chunk_by(|a, b| a.pid == b.pid).count();
        Self { name: name.to_owned(), lifetimes, last: samples.last().copied(), trends }
    }
}

impl ChaosVerdict {
    /// Returns whether the run found no violations.
    pub fn passed(&self) -> bool {
        self.violations.is_empty()
    }

    pub fn violations(&self) -> &[RuleViolation] {
        &self.violations
    }

    /// Returns the number of injected faults.
    pub fn faults(&self) -> usize {
        self.faults
    }

    /// Returns the number of acknowledged requests of one kind: `create`, `update`, `remove`, `drain` or `read`.
    pub fn acknowledged(&self, kind: &str) -> u64 {
        self.counts.get(kind).map_or(0, |counts| counts.acknowledged)
    }

    /// Returns the number of successful HTTP probes through all workers.
    pub fn successful_probes(&self) -> u64 {
        self.probe_stats.values().map(|stats| stats.succeeded).sum()
    }

    /// Returns the highest number that the counter service returned.
    pub fn max_counter(&self) -> u64 {
        self.max_counter
    }

    /// Returns the number of samples in which at least one slot could be checked.
    pub fn checked_samples(&self) -> u64 {
        self.samples.0
    }
}

impl fmt::Display for ChaosVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} faults in {:.0} s, seed {}",
            self.faults,
            self.duration.as_secs_f64(),
            self.seed
        )?;
        writeln!(f, "\nrequests      acknowledged   refused   unknown")?;
        for (kind, counts) in &self.counts {
            let OutcomeCounts { acknowledged: done, rejected: refused, unknown } = counts;
            writeln!(f, "  {kind:<12}{done:>12}{refused:>10}{unknown:>10}")?;
        }
        writeln!(f, "  {:<12}{:>12}", "watched", self.watch_events)?;
        self.write_probe_stats(f)?;
        self.write_timings(f)?;
        self.write_usage(f)?;
        self.write_violations(f)
    }
}

impl ChaosVerdict {
    fn write_probe_stats(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\nvisits through    answered    failed  of those unprovoked  longest gap")?;
        for (node, stats) in &self.probe_stats {
            let ProbeStats {
                succeeded: answered,
                failed,
                failed_without_fault: failed_though_settled,
                longest_gap,
                ..
            } = stats;
            let gap = longest_gap.as_secs_f64();
            writeln!(
                f,
                "  {node:<14}{answered:>10}{failed:>10}{failed_though_settled:>21}{gap:>11.1} s"
            )?;
        }
        let reasons = self.probe_stats.values().flat_map(|stats| &stats.reasons);
        for reason in reasons.collect::<std::collections::BTreeSet<_>>() {
            writeln!(f, "    unprovoked: {reason}")?;
        }
        Ok(())
    }

    fn write_timings(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\nthe service with data counted to {}", self.max_counter)?;
        if let Some(max) = self.failovers.iter().max() {
            let mut all = self.failovers.clone();
            all.sort_unstable();
            let median = all[all.len() / 2];
            writeln!(
                f,
                "leader killed {} times: the next write acknowledged after {:.1} s (middle), {:.1} s (most)",
                all.len(),
                median.as_secs_f64(),
                max.as_secs_f64()
            )?;
        }
        match self.convergence_time {
            Some(elapsed) => writeln!(
                f,
                "desired equals running {:.1} s after the last fault",
                elapsed.as_secs_f64()
            )?,
            None => writeln!(f, "desired does not equal running")?,
        }
        writeln!(f, "slots judged in {} of {} samples", self.samples.0, self.samples.1)
    }

    fn write_usage(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\ndaemon        lives  memory MiB       descriptors      data folder MiB")?;
        for daemon in &self.daemons {
            let last = |value: fn(&UsageSample) -> u64| daemon.last.as_ref().map_or(0, value);
            let DaemonTrends { rss, fds, disk } = daemon.trends;
            writeln!(
                f,
                "  {:<12}{:>5}  {:<16} {:<16} {}",
                daemon.name,
                daemon.lifetimes,
                format_trend(rss, last(|sample| sample.rss_bytes), MIB),
                format_trend(fds, last(|sample| sample.fds), 1.0),
                format_trend(disk, last(|sample| sample.disk_bytes), MIB),
            )?;
        }
        writeln!(
            f,
            "  (first -> last third of the longest life; one figure: no life was long enough)"
        )
    }

    fn write_violations(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.passed() {
            return write!(f, "\nverdict: good, nothing to object to");
        }
        let mut rules: BTreeMap<&str, Vec<&RuleViolation>> = BTreeMap::new();
        for violation in &self.violations {
            rules.entry(violation.rule).or_default().push(violation);
        }
        writeln!(f, "\nverdict: BAD, {} objections", self.violations.len())?;
        for (rule, all) in rules {
            writeln!(f, "  {rule} ({})", all.len())?;
            for violation in all.iter().take(MAX_PRINTED_VIOLATIONS) {
                writeln!(f, "    {}", violation.detail)?;
            }
        }
        write!(f, "the same faults again: --seed {}", self.seed)
    }
}

fn format_trend(trend: Option<UsageTrend>, last: u64, unit: f64) -> String {
    let digits = usize::from(unit > 1.0);
    match trend {
        Some(trend) => {
            format!("{:.digits$} -> {:.digits$}", trend.from as f64 / unit, trend.to as f64 / unit)
        }
        None => format!("{:.digits$}", last as f64 / unit),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(violations: Vec<RuleViolation>) -> ChaosVerdict {
        let counts = OutcomeCounts { acknowledged: 7, rejected: 1, unknown: 2 };
        ChaosVerdict {
            seed: 42,
            duration: Duration::from_secs(60),
            faults: 9,
            counts: BTreeMap::from([("update", counts)]),
            watch_events: 3,
            probe_stats: BTreeMap::from([("worker-1".to_owned(), ProbeStats::default())]),
            max_counter: 12,
            failovers: vec![Duration::from_millis(900)],
            convergence_time: Some(Duration::from_secs(2)),
            samples: (1, 2),
            daemons: Vec::new(),
            violations,
        }
    }

    #[test]
    fn passing_run_prints_verdict_and_counts() {
        let text = verdict(Vec::new()).to_string();
        assert!(text.contains("verdict: good"), "{text}");
        assert!(text.contains("update                 7         1         2"), "{text}");
    }

    #[test]
    fn failing_run_prints_rules_and_seed() {
        let text = verdict(vec![RuleViolation::new("slot", "two of one")]).to_string();
        assert!(text.contains("verdict: BAD, 1 objections"), "{text}");
        assert!(text.contains("slot (1)") && text.contains("--seed 42"), "{text}");
    }
}
