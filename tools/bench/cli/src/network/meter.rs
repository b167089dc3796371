//! Measures the CPU time of only the processes that carry the traffic. Other work on the host adds noise to the
//! results, but does not inflate them.

use std::fs;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use cluster_lab::Lab;

use super::super::idle::{TICKS_PER_SECOND, cpu_ticks};

const SAMPLE_WINDOW: Duration = Duration::from_secs(1);

/// The measured processes: this process, whose threads are the clients and servers; the lab's processes, including
/// HAProxy; and the kernel's softirq threads.
pub(super) struct CpuMeter(Vec<i32>);

impl CpuMeter {
    pub fn new(lab: &Lab) -> Result<Self> {
        let mut pids = vec![i32::try_from(std::process::id())?];
        for node in lab.status()? {
            pids.extend(lab.processes(&node.name)?.iter().map(|process| process.pid));
        }
        for entry in fs::read_dir("/proc").context("listing processes")?.flatten() {
            let name = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
            if name.starts_with("ksoftirqd/") {
                pids.extend(entry.file_name().to_str().and_then(|pid| pid.parse::<i32>().ok()));
            }
        }
        Ok(Self(pids))
    }

    /// Returns the CPU time used so far, in seconds.
    pub fn cpu_seconds(&self) -> f64 {
        self.0.iter().filter_map(|pid| cpu_ticks(*pid)).sum::<u64>() as f64 / TICKS_PER_SECOND
    }
}

/// Returns the CPU utilization of the whole host. Call it while no traffic is sent.
pub fn busy_percent() -> Result<f64> {
    let before = host_cpu_ticks()?;
    thread::sleep(SAMPLE_WINDOW);
    let after = host_cpu_ticks()?;
    let (busy, idle) = ((after.0 - before.0) as f64, (after.1 - before.1) as f64);
    Ok(100.0 * busy / (busy + idle))
}

/// Returns the busy and the idle ticks of all CPUs.
fn host_cpu_ticks() -> Result<(u64, u64)> {
    let stat = fs::read_to_string("/proc/stat").context("reading /proc/stat")?;
    // The fields are user, nice, system, idle, iowait, irq and softirq.
    let fields = stat.split_ascii_whitespace().skip(1).take(7).map(str::parse);
    let fields: Vec<u64> = fields.collect::<Result<_, _>>().context("reading /proc/stat")?;
    let idle = fields.iter().skip(3).take(2).sum();
    Ok((fields.iter().sum::<u64>() - idle, idle))
}
