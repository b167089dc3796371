//! Runs the named phases of a command, and prints their progress and timings.

use std::fmt::Write as _;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// The phases of one command, in the order in which they ran.
pub struct PhaseTimer {
    stopwatch: Stopwatch,
    completed: Vec<(String, ElapsedTimes)>,
}

struct ElapsedTimes {
    wall: Duration,
    cpu: Duration,
}

struct Stopwatch {
    wall: Instant,
    cpu: Duration,
}

impl Stopwatch {
    fn start() -> Self {
        Self { wall: Instant::now(), cpu: host_cpu_time() }
    }

    fn elapsed(&self) -> ElapsedTimes {
        ElapsedTimes { wall: self.wall.elapsed(), cpu: host_cpu_time().saturating_sub(self.cpu) }
    }
}

/// The CPU time of all processes since the boot. The daemons of a lab detach themselves, so the resource usage of this
/// process's children would miss them.
fn host_cpu_time() -> Duration {
    busy_time(&fs::read_to_string("/proc/stat").unwrap_or_default())
}

/// Adds the fields user, nice, system, irq and softirq of `/proc/stat`, which count hundredths of a second.
fn busy_time(stat: &str) -> Duration {
    let fields: Vec<&str> = stat.split_ascii_whitespace().take(8).collect();
    let field = |index: usize| fields.get(index)?.parse::<u64>().ok();
    Duration::from_millis(10 * [1, 2, 3, 6, 7].into_iter().filter_map(field).sum::<u64>())
}

impl Default for PhaseTimer {
    fn default() -> Self {
        Self::new()
    }
}

impl PhaseTimer {
    pub fn new() -> Self {
        Self { stopwatch: Stopwatch::start(), completed: Vec::new() }
    }

    /// Runs one phase, and adds its name to the context of an error.
    pub fn run<T>(&mut self, name: &str, phase: impl FnOnce() -> Result<T>) -> Result<T> {
        eprintln!("==> {name}");
        let stopwatch = Stopwatch::start();
        let outcome = phase();
        let times = stopwatch.elapsed();
        let status = if outcome.is_ok() { "done" } else { "FAILED" };
        eprintln!("==> {name}: {status} in {}", format_elapsed(times.wall));
        self.completed.push((name.to_owned(), times));
        outcome.with_context(|| format!("{name} failed"))
    }

    /// Returns a one-line summary of the phases and their durations.
    pub fn summary(&self) -> String {
        let format_phase = |(name, times): &(String, ElapsedTimes)| {
            format!("{name} {}", format_elapsed(times.wall))
        };
        let parts: Vec<_> = self.completed.iter().map(format_phase).collect();
        format!("{} in all ({})", format_elapsed(self.stopwatch.wall.elapsed()), parts.join(", "))
    }

    /// Returns a table with the wall time and the CPU time of each phase.
    pub fn table(&self) -> String {
        let mut text = format!("{:>12} {:>12}  (of the whole machine)\n", "wall time", "CPU time");
        let total = ("total".to_owned(), self.stopwatch.elapsed());
        for (name, ElapsedTimes { wall, cpu }) in self.completed.iter().chain([&total]) {
            let _ = writeln!(
                text,
                "{:>12} {:>12}  {name}",
                format_elapsed(*wall),
                format_elapsed(*cpu)
            );
        }
        text
    }
}

/// Formats a duration as `0.4 s`, `12 s` or `3 min 05 s`.
pub fn format_elapsed(duration: Duration) -> String {
    let secs = duration.as_secs();
    match secs {
        0..10 => format!("{:.1} s", duration.as_secs_f64()),
        10..120 => format!("{secs} s"),
        _ => format!("{} min {:02} s", secs / 60, secs % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_by_magnitude() {
        let format_ms = |ms| format_elapsed(Duration::from_millis(ms));
        assert_eq!(format_ms(400), "0.4 s");
        assert_eq!(format_ms(12_900), "12 s");
        assert_eq!(format_ms(185_000), "3 min 05 s");
    }

    #[test]
    fn cpu_time_excludes_idle_iowait_and_steal() {
        let stat = "cpu  100 20 3 9000 800 4 5 700 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n";
        assert_eq!(busy_time(stat), Duration::from_millis(1320));
        assert_eq!(busy_time(""), Duration::ZERO);
    }

    #[test]
    fn error_names_the_failed_phase() {
        let error =
            PhaseTimer::new().run("build", || anyhow::bail!("no disk") as Result<()>).unwrap_err();
        assert_eq!(format!("{error:#}"), "build failed: no disk");
    }
}
