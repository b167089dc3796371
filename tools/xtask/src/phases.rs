//! Named steps with timings, so that whoever waits knows for what.

use std::fmt::Write as _;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// The steps of one command, in the order they ran.
pub struct Phases {
    begin: Stopwatch,
    done: Vec<(String, Times)>,
}

struct Times {
    wall: Duration,
    cpu: Duration,
}

struct Stopwatch {
    wall: Instant,
    cpu: Duration,
}

impl Stopwatch {
    fn start() -> Self {
        Self { wall: Instant::now(), cpu: machine_cpu_time() }
    }

    fn read(&self) -> Times {
        Times { wall: self.wall.elapsed(), cpu: machine_cpu_time().saturating_sub(self.cpu) }
    }
}

/// The CPU time of all processes since the boot. The daemons of a lab detach themselves, so the resource usage of this
/// process's children would miss them.
fn machine_cpu_time() -> Duration {
    busy_time(&fs::read_to_string("/proc/stat").unwrap_or_default())
}

/// Adds the fields user, nice, system, irq and softirq of `/proc/stat`, which count hundredths of a second.
fn busy_time(stat: &str) -> Duration {
    let fields: Vec<&str> = stat.split_ascii_whitespace().take(8).collect();
    let field = |index: usize| fields.get(index)?.parse::<u64>().ok();
    Duration::from_millis(10 * [1, 2, 3, 6, 7].into_iter().filter_map(field).sum::<u64>())
}

impl Phases {
    pub fn new() -> Self {
        Self { begin: Stopwatch::start(), done: Vec::new() }
    }

    /// Runs one step; its error names it.
    pub fn run<T>(&mut self, name: &str, step: impl FnOnce() -> Result<T>) -> Result<T> {
        eprintln!("==> {name}");
        let stopwatch = Stopwatch::start();
        let outcome = step();
        let times = stopwatch.read();
        let word = if outcome.is_ok() { "done" } else { "FAILED" };
        eprintln!("==> {name}: {word} in {}", seconds(times.wall));
        self.done.push((name.to_owned(), times));
        outcome.with_context(|| format!("{name} failed"))
    }

    /// One closing line: what ran and how long it took.
    pub fn summary(&self) -> String {
        let part = |(name, times): &(String, Times)| format!("{name} {}", seconds(times.wall));
        let parts: Vec<_> = self.done.iter().map(part).collect();
        format!("{} in all ({})", seconds(self.begin.wall.elapsed()), parts.join(", "))
    }

    /// The wall time and the CPU time of each step.
    pub fn table(&self) -> String {
        let mut text = format!("{:>12} {:>12}  (of the whole machine)\n", "wall time", "CPU time");
        let total = ("total".to_owned(), self.begin.read());
        for (name, Times { wall, cpu }) in self.done.iter().chain([&total]) {
            let _ = writeln!(text, "{:>12} {:>12}  {name}", seconds(*wall), seconds(*cpu));
        }
        text
    }
}

/// `0.4 s`, `12 s`, `3 min 05 s`.
pub fn seconds(took: Duration) -> String {
    let whole = took.as_secs();
    match whole {
        0..10 => format!("{:.1} s", took.as_secs_f64()),
        10..120 => format!("{whole} s"),
        _ => format!("{} min {:02} s", whole / 60, whole % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_read_well() {
        let shown = |ms| seconds(Duration::from_millis(ms));
        assert_eq!(shown(400), "0.4 s");
        assert_eq!(shown(12_900), "12 s");
        assert_eq!(shown(185_000), "3 min 05 s");
    }

    #[test]
    fn cpu_time_leaves_out_idle_waiting_and_stolen_time() {
        let stat = "cpu  100 20 3 9000 800 4 5 700 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n";
        assert_eq!(busy_time(stat), Duration::from_millis(1320));
        assert_eq!(busy_time(""), Duration::ZERO);
    }

    #[test]
    fn a_failed_step_is_named() {
        let error =
            Phases::new().run("build", || anyhow::bail!("no disk") as Result<()>).unwrap_err();
        assert_eq!(format!("{error:#}"), "build failed: no disk");
    }
}
