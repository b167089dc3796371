//! Measures the memory and CPU usage of processes in an idle cluster.

use std::collections::BTreeMap;
use std::fs;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use cluster_lab::Lab;
use nix::time::ClockId;
use nix::unistd::Pid;

use super::report::{BenchReport, IdleUsage, Orchestrator, median_f64};

const SAMPLE_WINDOW: Duration = Duration::from_secs(10);
/// The kernel reports CPU time in hundredths of a second on every architecture.
pub(super) const TICKS_PER_SECOND: f64 = 100.0;

struct CpuSample {
    pid: i32,
    kind: String,
    ticks: u64,
}

/// Measures every process on the lab's nodes whose name `classify` maps to a kind, and reports the medians of each
/// kind.
pub(super) fn measure(
    lab: &Lab,
    orchestrator: Orchestrator,
    classify: fn(&str) -> Option<&'static str>,
    report: &mut BenchReport,
) -> Result<()> {
    let mut before = Vec::new();
    for node in lab.status()? {
        for process in lab.processes(&node.name)? {
            if let (Some(kind), Some(ticks)) = (classify(&process.name), cpu_ticks(process.pid)) {
                before.push(CpuSample { pid: process.pid, kind: kind.to_owned(), ticks });
            }
        }
    }
    thread::sleep(SAMPLE_WINDOW);
    let mut kinds: BTreeMap<String, Vec<(u64, u64, f64)>> = BTreeMap::new();
    for sample in before {
        let [rss, pss] = ["Rss:", "Pss:"].map(|field| memory_kib(sample.pid, field));
        let (Some(after), Some(rss), Some(pss)) = (cpu_ticks(sample.pid), rss, pss) else {
            continue;
        };
        let seconds = after.saturating_sub(sample.ticks) as f64 / TICKS_PER_SECOND;
        kinds.entry(sample.kind).or_default().push((
            rss,
            pss,
            100.0 * seconds / SAMPLE_WINDOW.as_secs_f64(),
        ));
    }
    for (process, mut usages) in kinds {
        usages.sort_by_key(|(_, pss, _)| *pss);
        let (rss_kib, pss_kib, _) = usages[usages.len() / 2];
        let cpu_percent = median_f64(usages.iter().map(|(_, _, cpu)| *cpu));
        report.idle_usage(IdleUsage {
            orchestrator,
            process,
            count: usages.len(),
            rss_kib,
            pss_kib,
            cpu_percent,
        });
    }
    Ok(())
}

/// Returns the user and system time that the process has used so far, in clock ticks.
pub(super) fn cpu_ticks(pid: i32) -> Option<u64> {
    sum_of_two_stat_fields(pid, 14)
}

/// Returns the exact CPU time of the process, plus that of its children that have exited.
pub(super) fn cpu_time_with_children(pid: i32) -> Option<Duration> {
    let own = ClockId::pid_cpu_clock_id(Pid::from_raw(pid)).ok()?.now().ok()?;
    let children = sum_of_two_stat_fields(pid, 16)? as f64 / TICKS_PER_SECOND;
    Some(Duration::from(own) + Duration::from_secs_f64(children))
}

/// Adds two consecutive fields of `/proc/PID/stat`. proc_pid_stat(5) gives their numbers.
fn sum_of_two_stat_fields(pid: i32, first_number: usize) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(first_number - 3);
    Some(fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?)
}

/// Returns a field of the process's `smaps_rollup`, such as `Pss:`, in KiB.
pub(super) fn memory_kib(pid: i32, field: &str) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_of_own_process_is_readable() {
        let pid = i32::try_from(std::process::id()).unwrap();
        let [rss, pss] = ["Rss:", "Pss:"].map(|field| memory_kib(pid, field).unwrap());
        assert!(rss >= pss && pss > 0, "{rss} {pss}");
        assert!(cpu_ticks(pid).is_some());
        assert!(memory_kib(i32::MAX, "Rss:").is_none());
    }
}
