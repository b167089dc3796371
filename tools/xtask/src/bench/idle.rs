//! Measures the memory and CPU usage of processes in an idle cluster.

use std::collections::BTreeMap;
use std::fs;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use cluster_lab::Lab;

use super::report::{BenchReport, IdleUsage, Orchestrator};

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
        let (Some(after), Some((rss, pss))) = (cpu_ticks(sample.pid), memory_kib(sample.pid))
        else {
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
        let mut cpu: Vec<f64> = usages.iter().map(|(_, _, cpu)| *cpu).collect();
        cpu.sort_by(f64::total_cmp);
        let cpu_percent = cpu[cpu.len() / 2];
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
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
    Some(fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?)
}

/// Returns the RSS and PSS of the process in KiB.
fn memory_kib(pid: i32) -> Option<(u64, u64)> {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    let field = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_ascii_whitespace().next()?.parse().ok()
    };
    Some((field("Rss:")?, field("Pss:")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_of_own_process_is_readable() {
        let pid = i32::try_from(std::process::id()).unwrap();
        let (rss, pss) = memory_kib(pid).unwrap();
        assert!(rss >= pss && pss > 0, "{rss} {pss}");
        assert!(cpu_ticks(pid).is_some());
        assert!(memory_kib(i32::MAX).is_none());
    }
}
