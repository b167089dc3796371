//! Collects the samples of the comparison with Swarm, and prints their medians and ranges as a table.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

const NOT_MEASURED: &str = "not measured";

/// The timed scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BenchScenario {
    CreateToRunning,
    FirstCreateToRunning,
    ExitToReplaced,
    ExitToReplacedWithoutDelay,
    WorkerLossToReplaced,
    LeaderLossToWrite,
    RollingUpdate,
}

impl BenchScenario {
    fn title(self) -> &'static str {
        match self {
            Self::CreateToRunning => "from `service create` until two replicas answer",
            Self::FirstCreateToRunning => "the same for the first service of a cluster",
            Self::ExitToReplaced => "from a killed container until its replacement answers",
            Self::ExitToReplacedWithoutDelay => "the same with `--restart-delay 0s`",
            Self::WorkerLossToReplaced => {
                "from a worker's power loss until the replacement answers"
            }
            Self::LeaderLossToWrite => "from the leader's power loss to the first write",
            Self::RollingUpdate => "an update of ten replicas, two at a time",
        }
    }
}

/// The columns of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Orchestrator {
    Clusterctl,
    Swarm,
}

/// All results of one benchmark invocation.
#[derive(Default)]
pub struct BenchReport {
    samples: BTreeMap<BenchScenario, [Vec<Duration>; 2]>,
    /// The rows that are measured once, with their titles.
    figures: Vec<(String, [Option<String>; 2])>,
    notes: Vec<String>,
}

impl BenchReport {
    pub fn add_sample(
        &mut self,
        scenario: BenchScenario,
        orchestrator: Orchestrator,
        elapsed: Duration,
    ) {
        eprintln!("    {}: {}", scenario.title(), format_duration(elapsed));
        self.samples.entry(scenario).or_default()[orchestrator as usize].push(elapsed);
    }

    pub fn has_sample(&self, scenario: BenchScenario, orchestrator: Orchestrator) -> bool {
        self.samples.get(&scenario).is_some_and(|row| !row[orchestrator as usize].is_empty())
    }

    pub fn set_figure(&mut self, title: &str, orchestrator: Orchestrator, figure: String) {
        eprintln!("    {title}: {figure}");
        let index =
            self.figures.iter().position(|(other, _)| other == title).unwrap_or_else(|| {
                self.figures.push((title.to_owned(), [None, None]));
                self.figures.len() - 1
            });
        self.figures[index].1[orchestrator as usize] = Some(figure);
    }

    pub fn note(&mut self, text: &str) {
        self.notes.push(text.to_owned());
    }
}

impl fmt::Display for BenchReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| What | clusterctl | Docker Swarm |\n| --- | --- | --- |")?;
        for (scenario, samples) in &self.samples {
            let cells = samples.clone().map(format_range);
            writeln!(f, "| {} | {} |", scenario.title(), cells.join(" | "))?;
        }
        for (title, figures) in &self.figures {
            let cells = figures.each_ref().map(|figure| figure.as_deref().unwrap_or(NOT_MEASURED));
            writeln!(f, "| {title} | {} |", cells.join(" | "))?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "\n{note}"))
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

/// Formats the median, followed by the range if there are several samples.
pub(super) fn format_range(mut samples: Vec<Duration>) -> String {
    samples.sort();
    let seconds = |time: &Duration| match time.as_secs_f64() {
        short if short < 2.0 => format!("{short:.2}"),
        long => format!("{long:.1}"),
    };
    match (median(&samples), samples.as_slice()) {
        (Some(median), [min, .., max]) => {
            format!("{} s ({} to {})", seconds(&median), seconds(min), seconds(max))
        }
        (Some(only), _) => format!("{} s", seconds(&only)),
        (None, _) => NOT_MEASURED.to_owned(),
    }
}

pub(super) fn format_duration(elapsed: Duration) -> String {
    if elapsed < Duration::from_secs(1) {
        format!("{:.0} ms", elapsed.as_secs_f64() * 1000.0)
    } else {
        format!("{:.1} s", elapsed.as_secs_f64())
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
    fn table_has_medians_ranges_and_gaps() {
        let mut report = BenchReport::default();
        for elapsed in [50, 3000, 70].map(Duration::from_millis) {
            report.add_sample(BenchScenario::ExitToReplaced, Orchestrator::Clusterctl, elapsed);
        }
        report.set_figure("memory", Orchestrator::Swarm, "1 MiB".to_owned());
        let text = report.to_string();
        assert!(text.contains("| 0.07 s (0.05 to 3.0) | not measured |"), "{text}");
        assert!(text.ends_with("| memory | not measured | 1 MiB |\n"), "{text}");
    }
}
