//! Collects the samples of the comparison with Swarm, and prints their medians and ranges as a table.

use std::fmt;
use std::time::Duration;

/// The measured scenarios, in the order of the table. Each has a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BenchScenario {
    CreateToRunning,
    ExitToReplaced,
    ExitToReplacedWithoutDelay,
    WorkerLossToReplaced,
    LeaderLossToWrite,
    RollingUpdate,
}

impl BenchScenario {
    const ALL: [Self; 6] = [
        Self::CreateToRunning,
        Self::ExitToReplaced,
        Self::ExitToReplacedWithoutDelay,
        Self::WorkerLossToReplaced,
        Self::LeaderLossToWrite,
        Self::RollingUpdate,
    ];

    fn title(self) -> &'static str {
        match self {
            Self::CreateToRunning => "create, until two replicas answer",
            Self::ExitToReplaced => "container killed, until its replacement answers",
            Self::ExitToReplacedWithoutDelay => "the same with `--restart-delay 0s`",
            Self::WorkerLossToReplaced => "worker loses power, until the replacement answers",
            Self::LeaderLossToWrite => "leader loses power to first write",
            Self::RollingUpdate => {
                "update of ten replicas, two at a time, to all ten new ones running"
            }
        }
    }

    fn target(self) -> &'static str {
        match self {
            Self::CreateToRunning => "10 times as fast as Swarm",
            Self::ExitToReplaced | Self::ExitToReplacedWithoutDelay => "8 times as fast as Swarm",
            Self::WorkerLossToReplaced => "<= 3.5 s, never > 4 s",
            Self::LeaderLossToWrite => "<= 1 s, never > 3 s",
            Self::RollingUpdate => "< 1.5 s beside the monitor time",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Orchestrator {
    Clusterctl,
    Swarm,
}

/// Resource usage of one kind of process in an idle cluster.
pub struct IdleUsage {
    pub orchestrator: Orchestrator,
    pub process: String,
    pub count: usize,
    pub rss_kib: u64,
    pub pss_kib: u64,
    pub cpu_percent: f64,
}

/// All results of one benchmark invocation.
pub struct BenchReport {
    runs: usize,
    samples: Vec<(BenchScenario, Orchestrator, Duration)>,
    idle: Vec<IdleUsage>,
    notes: Vec<String>,
}

impl BenchReport {
    pub fn new(runs: usize) -> Self {
        Self { runs, samples: Vec::new(), idle: Vec::new(), notes: Vec::new() }
    }

    pub fn add_sample(
        &mut self,
        scenario: BenchScenario,
        orchestrator: Orchestrator,
        elapsed: Duration,
    ) {
        eprintln!("    {}: {}", scenario.title(), format_duration(elapsed));
        self.samples.push((scenario, orchestrator, elapsed));
    }

    pub fn idle_usage(&mut self, idle_usage: IdleUsage) {
        self.idle.push(idle_usage);
    }

    pub fn note(&mut self, text: &str) {
        self.notes.push(text.to_owned());
    }

    fn cell(&self, scenario: BenchScenario, orchestrator: Orchestrator) -> String {
        let matching = self.samples.iter().filter(|(f, c, _)| (*f, *c) == (scenario, orchestrator));
        let mut samples: Vec<Duration> = matching.map(|(_, _, elapsed)| *elapsed).collect();
        samples.sort();
        match (samples.first(), samples.last(), median(&samples)) {
            (Some(min), Some(max), Some(median)) => {
                format!(
                    "**{}** ({} to {}, n={})",
                    format_duration(median),
                    format_duration(*min),
                    format_duration(*max),
                    samples.len()
                )
            }
            _ => "-".to_owned(),
        }
    }
}

impl fmt::Display for BenchReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        writeln!(
            f,
            "Medians of {} runs (least to most), {cores} cores, Linux {}.\n",
            self.runs,
            kernel.trim()
        )?;
        writeln!(f, "| what | here | Docker Swarm | target |\n| --- | --- | --- | --- |")?;
        for scenario in BenchScenario::ALL {
            let (ours, swarm) = (
                self.cell(scenario, Orchestrator::Clusterctl),
                self.cell(scenario, Orchestrator::Swarm),
            );
            writeln!(f, "| {} | {ours} | {swarm} | {} |", scenario.title(), scenario.target())?;
        }
        writeln!(f, "\nIdle, median process of each kind:\n")?;
        writeln!(
            f,
            "| process | of | count | RSS MiB | PSS MiB | CPU % of a core |\n| --- | --- | --- | --- | --- | --- |"
        )?;
        for idle in &self.idle {
            let system =
                if idle.orchestrator == Orchestrator::Clusterctl { "here" } else { "Docker Swarm" };
            let mib = |kib: u64| format!("{:.1}", kib as f64 / 1024.0);
            writeln!(
                f,
                "| {} | {system} | {} | {} | {} | {:.2} |",
                idle.process,
                idle.count,
                mib(idle.rss_kib),
                mib(idle.pss_kib),
                idle.cpu_percent
            )?;
        }
        if !self.notes.is_empty() {
            writeln!(f)?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "- {note}"))
    }
}

/// Returns the median of sorted samples. For an even count, this is the mean of the two middle samples.
pub(super) fn median(sorted: &[Duration]) -> Option<Duration> {
    let upper = *sorted.get(sorted.len() / 2)?;
    let lower = sorted[(sorted.len() - 1) / 2];
    Some((lower + upper) / 2)
}

/// Returns the median, or NaN if there are no values.
pub(super) fn median_f64(values: impl Iterator<Item = f64>) -> f64 {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.get(sorted.len() / 2);
    middle.map_or(f64::NAN, |upper| (sorted[(sorted.len() - 1) / 2] + upper) / 2.0)
}

pub(super) fn format_duration(elapsed: Duration) -> String {
    if elapsed < Duration::from_secs(1) {
        format!("{:.0} ms", elapsed.as_secs_f64() * 1000.0)
    } else {
        format!("{:.2} s", elapsed.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_empty_odd_and_even_counts() {
        let ms =
            |values: &[u64]| values.iter().copied().map(Duration::from_millis).collect::<Vec<_>>();
        assert_eq!(median(&[]), None);
        assert_eq!(median(&ms(&[1, 2, 9])), Some(Duration::from_millis(2)));
        assert_eq!(median(&ms(&[1, 2, 4, 9])), Some(Duration::from_millis(3)));
    }

    #[test]
    fn table_has_a_row_for_every_scenario() {
        let mut report = BenchReport::new(10);
        report.add_sample(
            BenchScenario::ExitToReplaced,
            Orchestrator::Clusterctl,
            Duration::from_millis(50),
        );
        let text = report.to_string();
        assert!(text.contains("**50 ms** (50 ms to 50 ms, n=1) | - | 8 times"), "{text}");
        assert!(BenchScenario::ALL.iter().all(|scenario| text.contains(scenario.title())));
    }
}
