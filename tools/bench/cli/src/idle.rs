//! Measures the memory and CPU usage of processes in an idle cluster.

use std::fs;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_lab::{Lab, NodeRole};
use nix::time::ClockId;
use nix::unistd::Pid;

use super::report::{BenchReport, Orchestrator, median_f64};

const SAMPLE_WINDOW: Duration = Duration::from_secs(20);
/// The kernel reports CPU time in hundredths of a second on every architecture.
pub(super) const TICKS_PER_SECOND: f64 = 100.0;

/// Reports the mean usage of the nodes of each role. `daemons` are the names of the processes that count.
pub(super) fn measure_nodes(
    lab: &Lab,
    orchestrator: Orchestrator,
    daemons: &[&str],
    report: &mut BenchReport,
) -> Result<()> {
    let nodes = lab.status()?;
    for (role, title) in [(NodeRole::Manager, "manager"), (NodeRole::Worker, "worker")] {
        let nodes: Vec<_> = nodes.iter().filter(|node| node.role == role).collect();
        let pids = find_processes(lab, nodes.iter().map(|node| node.name.as_str()), daemons)?;
        let cpu_time =
            || pids.iter().map(|pid| cpu_time_with_children(*pid)).sum::<Option<Duration>>();
        let usage = || {
            let before = cpu_time()?;
            thread::sleep(SAMPLE_WINDOW);
            let percent = 100.0 * (cpu_time()? - before).div_duration_f64(SAMPLE_WINDOW);
            let kib = pids.iter().map(|pid| memory_kib(*pid, "Rss:")).sum::<Option<u64>>()?;
            Some([percent, kib as f64 / 1024.0].map(|sum| sum / nodes.len() as f64))
        };
        let [percent, mib] = usage().context("a daemon has exited")?;
        let figure = format!("{percent:.2} %, {mib:.0} MiB");
        let title = format!("an idle {title}: its share of a core, and its resident memory");
        report.set_figure(&title, orchestrator, figure);
    }
    Ok(())
}

/// Reports the median memory of the processes named `shim`, of which each container has one.
pub(super) fn measure_shims(
    lab: &Lab,
    orchestrator: Orchestrator,
    shim: &str,
    report: &mut BenchReport,
) -> Result<()> {
    let pids = find_processes(lab, lab.status()?.iter().map(|node| node.name.as_str()), &[shim])?;
    let kib = median_f64(pids.iter().filter_map(|pid| Some(memory_kib(*pid, "Pss:")? as f64)));
    let figure = format!("{:.1} MiB", kib / 1024.0);
    report.set_figure("proportional memory for each container", orchestrator, figure);
    Ok(())
}

fn find_processes<'a>(
    lab: &Lab,
    nodes: impl Iterator<Item = &'a str>,
    names: &[&str],
) -> Result<Vec<i32>> {
    let mut pids = Vec::new();
    for node in nodes {
        let processes = lab.processes(node)?.into_iter();
        let named = processes.filter(|process| names.contains(&process.name.as_str()));
        pids.extend(named.map(|process| process.pid));
    }
    ensure!(!pids.is_empty(), "no process is named {names:?}");
    Ok(pids)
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
