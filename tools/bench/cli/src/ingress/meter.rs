//! Measures the CPU time and memory of one proxy's processes only.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use cluster_lab::NodeProcess;
use nix::time::ClockId;
use nix::unistd::Pid;

use crate::idle::memory_kib;

const PROCESS_EXITED: &str = "a process of the proxy has exited";
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct ProxyMeter {
    /// The processes that handle HTTP.
    proxy_pids: Vec<i32>,
    /// The proxy's processes plus the traffic processes, which relay its connections and would also run without it.
    all_pids: Vec<i32>,
}

impl ProxyMeter {
    pub fn new(proxy: &[NodeProcess], relays: &[NodeProcess]) -> Result<Self> {
        ensure!(!proxy.is_empty(), "the proxy has no process");
        let all_pids = proxy.iter().chain(relays).map(|process| process.pid).collect();
        Ok(Self { proxy_pids: proxy.iter().map(|process| process.pid).collect(), all_pids })
    }

    /// Returns the CPU time used so far, in seconds.
    pub fn cpu_seconds(&self) -> Result<f64> {
        let cpu_time_of =
            |pid: &i32| ClockId::pid_cpu_clock_id(Pid::from_raw(*pid))?.now().map(Duration::from);
        let total: nix::Result<Duration> = self.all_pids.iter().map(cpu_time_of).sum();
        Ok(total.context(PROCESS_EXITED)?.as_secs_f64())
    }

    /// Returns the resident and the anonymous memory of the proxy's own processes.
    pub fn idle_kib(&self) -> Result<(f64, f64)> {
        Ok((
            sum_smaps_field(&self.proxy_pids, "Rss:")?,
            sum_smaps_field(&self.proxy_pids, "Pss_Anon:")?,
        ))
    }

    pub fn anonymous_kib(&self) -> Result<f64> {
        sum_smaps_field(&self.all_pids, "Pss_Anon:")
    }

    /// Returns the peak increase of anonymous memory while `work` runs.
    pub fn growth_kib(&self, work: impl FnOnce() -> Result<()> + Send) -> Result<f64> {
        let before = self.anonymous_kib()?;
        thread::scope(|scope| {
            let (work, mut peak) = (scope.spawn(work), before);
            while !work.is_finished() {
                thread::sleep(POLL_INTERVAL);
                peak = peak.max(self.anonymous_kib()?);
            }
            work.join().map_err(|_| anyhow!("the load thread panicked"))??;
            Ok(peak - before)
        })
    }
}

fn sum_smaps_field(pids: &[i32], field: &str) -> Result<f64> {
    let total = pids.iter().map(|pid| memory_kib(*pid, field)).sum::<Option<u64>>();
    Ok(total.context(PROCESS_EXITED)? as f64)
}
