//! The results of a run, as a table or as one line of JSON.

use std::fmt;

use serde_json::{Map, Value, json};

use crate::process::ProcessUsage;
use crate::timeline::TaskTiming;

/// Named metrics in the order in which they were recorded.
pub struct BenchReport {
    title: String,
    metrics: Vec<(&'static str, f64, &'static str)>,
}

impl BenchReport {
    pub fn new(shape: String, nodes: u32, managers: u32) -> Self {
        let title = format!("shape {shape}: {nodes} simulated workers, {managers} managers");
        Self { title, metrics: Vec::new() }
    }

    /// Records a metric with its unit, replacing any metric of the same name.
    pub fn put(&mut self, name: &'static str, value: f64, unit: &'static str) {
        self.metrics.retain(|(existing, ..)| *existing != name);
        self.metrics.push((name, value, unit));
    }

    /// Records the placement rate and the latencies that workers observed since `start_us`.
    pub fn put_placements(&mut self, start_us: u64, entries: &[TaskTiming]) {
        let assigned = LatencySamples::new(entries.iter().map(|entry| entry.assigned_us), start_us);
        let running =
            LatencySamples::new(entries.iter().filter_map(|entry| entry.running_us), start_us);
        self.put("tasks", entries.len() as f64, "");
        self.put("assigned_s", assigned.max_s(), "s");
        self.put("running_s", running.max_s(), "s");
        self.put("placements_per_s", entries.len() as f64 / assigned.max_s().max(1e-6), "1/s");
        if let Some(worst) = assigned.min_per_second() {
            self.put("placements_worst_second", worst as f64, "");
        }
        self.put("assigned_p50_s", assigned.percentile_s(50), "s");
        self.put("assigned_p90_s", assigned.percentile_s(90), "s");
        self.put("assigned_p99_s", assigned.percentile_s(99), "s");
        self.put("running_p50_s", running.percentile_s(50), "s");
        self.put("running_p90_s", running.percentile_s(90), "s");
        self.put("running_p99_s", running.percentile_s(99), "s");
    }

    /// Records the managers' resource usage between two samples, which must list the same managers.
    pub fn put_usage(&mut self, before: &[ProcessUsage], after: &[ProcessUsage], tasks: usize) {
        let cpu = before.iter().zip(after).map(|(before, after)| after.cpu_s - before.cpu_s);
        let cpu: f64 = cpu.sum();
        self.put("managers_cpu_s", cpu, "s");
        self.put("managers_cpu_us_per_task", cpu * 1e6 / tasks.max(1) as f64, "us");
        let disk = before.iter().zip(after).map(|(b, a)| a.disk_bytes.saturating_sub(b.disk_bytes));
        let disk = disk.max().unwrap_or(0);
        self.put("disk_written_bytes_per_task", disk as f64 / tasks.max(1) as f64, "B");
        let peak = after.iter().map(|usage| usage.peak_rss_bytes).max().unwrap_or(0);
        self.put("manager_peak_rss_mib", peak as f64 / f64::from(1 << 20), "MiB");
        let rss = after.iter().map(|usage| usage.rss_bytes).max().unwrap_or(0);
        self.put("manager_rss_mib", rss as f64 / f64::from(1 << 20), "MiB");
    }

    /// Returns the report as one line of JSON.
    pub fn to_json(&self) -> String {
        let round = |value: f64| (value * 1e6).round() / 1e6;
        let metrics =
            self.metrics.iter().map(|(name, value, _)| ((*name).to_owned(), json!(round(*value))));
        let mut object: Map<String, Value> = metrics.collect();
        object.insert("title".to_owned(), json!(self.title));
        Value::Object(object).to_string()
    }
}

impl fmt::Display for BenchReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.title)?;
        for (name, value, unit) in &self.metrics {
            let formatted = match value.abs() {
                large if large >= 1000.0 => format!("{value:.0}"),
                small if small < 1.0 => format!("{value:.4}"),
                _ => format!("{value:.2}"),
            };
            writeln!(f, "  {name:28} {formatted:>12} {unit}")?;
        }
        Ok(())
    }
}

/// Sorted latencies in microseconds, measured from a common start time.
pub struct LatencySamples(Vec<u64>);

impl LatencySamples {
    pub fn new(timestamps: impl Iterator<Item = u64>, start_us: u64) -> Self {
        let mut times: Vec<u64> = timestamps.map(|at| at.saturating_sub(start_us)).collect();
        times.sort_unstable();
        Self(times)
    }

    pub fn max_s(&self) -> f64 {
        self.0.last().map_or(0.0, |last| *last as f64 / 1e6)
    }

    /// Returns a percentile in seconds.
    pub fn percentile_s(&self, percent: usize) -> f64 {
        let index = (self.0.len() * percent).div_ceil(100).saturating_sub(1);
        self.0.get(index).map_or(0.0, |time| *time as f64 / 1e6)
    }

    /// Returns the lowest number of samples in any full second, or `None` if the samples do not span a full second.
    pub fn min_per_second(&self) -> Option<usize> {
        let full_seconds = self.0.last()? / 1_000_000;
        let second = |time: &u64| time / 1_000_000;
        (0..full_seconds)
            .map(|number| self.0.iter().filter(|time| second(time) == number).count())
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_percentiles_and_minimum_per_second() {
        let seconds = [1u64, 2, 2, 5];
        let times = LatencySamples::new(seconds.iter().map(|s| s * 1_000_000 + 7), 7);
        assert_eq!(
            (times.percentile_s(50), times.percentile_s(99), times.max_s()),
            (2.0, 5.0, 5.0)
        );
        assert_eq!(times.min_per_second(), Some(0));
        assert_eq!(LatencySamples::new([].into_iter(), 0).percentile_s(50), 0.0);
    }
}
