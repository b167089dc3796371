//! Measures how the managers recover when all workers reconnect at once, optionally with too little CPU time.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::BenchRun;
use crate::worker::WorkerCommand;

const IDLE_WINDOW: Duration = Duration::from_secs(5);
const DEFAULT_LEASE: Duration = Duration::from_secs(3);
/// Time for which no session may be lost. It exceeds the 30 s after which workers return to their short ping timeout.
const STABLE_PERIOD: Duration = Duration::from_secs(35);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl BenchRun {
    pub(super) async fn mass_reconnect(&mut self) -> Result<()> {
        let tasks = self.warm_up().await?;
        self.reconnect_all_workers(tasks).await
    }

    pub(super) async fn reconnect_all_workers(&mut self, tasks: usize) -> Result<()> {
        let workers = self.fleet.workers.len();
        let idle_start_cpu_s = self.mean_cpu_s()?;
        tokio::time::sleep(IDLE_WINDOW).await;
        let start_cpu_s = self.mean_cpu_s()?;
        let idle_cores = (start_cpu_s - idle_start_cpu_s) / IDLE_WINDOW.as_secs_f64();
        self.report.put("idle_cores_per_manager", idle_cores, "cores");

        let (changes, opened) = (self.task_changes(), self.fleet.sessions_opened());
        let endpoint_bytes = self.fleet.timeline().endpoint_bytes();
        let limits = self.manager_cores.map(|cores| self.managers.limit_cpu(cores)).transpose()?;
        let (start, start_ms) = (Instant::now(), self.fleet.shared.now_ms());
        (0..workers)
            .try_for_each(|index| self.fleet.send_command(index, WorkerCommand::Reconnect))?;
        let (mut last_opened, mut recovery_time) = (opened, Duration::ZERO);
        let mut first_completion = None;
        while start.elapsed() < self.timeout.min(recovery_time + STABLE_PERIOD) {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.managers.ensure_running()?;
            let now_opened = self.fleet.sessions_opened();
            let is_complete = self.fleet.sessions() == workers && now_opened >= opened + workers;
            if is_complete && first_completion.is_none() {
                first_completion = Some((start.elapsed().as_secs_f64(), self.mean_cpu_s()?));
            }
            if !is_complete || now_opened != last_opened {
                (last_opened, recovery_time) = (now_opened, start.elapsed());
            }
        }

        if let Some((elapsed_s, cpu_s)) = first_completion {
            self.report.put("sessions_back_s", elapsed_s, "s");
            // This is the CPU with which a manager would admit all workers within one lease. On average, half of them
            // have a session and send heartbeats in that time.
            let extra_cpu_s = cpu_s - start_cpu_s - idle_cores * elapsed_s / 2.0;
            let needed_cores = idle_cores / 2.0 + extra_cpu_s / DEFAULT_LEASE.as_secs_f64();
            self.report.put("needed_cores_per_manager", needed_cores, "cores");
        }
        let has_recovered =
            start.elapsed() >= recovery_time + STABLE_PERIOD && self.all_ready().await;
        self.report.put("recovered", f64::from(u8::from(has_recovered)), "");
        self.report.put("last_session_change_s", recovery_time.as_secs_f64(), "s");
        self.report.put("sessions_opened", (self.fleet.sessions_opened() - opened) as f64, "");
        let endpoint_bytes = self.fleet.timeline().endpoint_bytes() - endpoint_bytes;
        self.report.put(
            "reconnect_endpoint_bytes_per_worker",
            (endpoint_bytes / workers) as f64,
            "B",
        );
        self.report.put("tasks", tasks as f64, "");
        self.report.put("tasks_touched", (self.task_changes() - changes) as f64, "");
        drop(limits);
        // The storm guard may keep the tasks of nodes that were declared down, so these nodes are counted too.
        let nodes = self.managers.api.list_nodes().await?;
        let changed = nodes.iter().filter(|node| node.state_since_ms >= start_ms);
        self.report.put("nodes_declared_down", changed.count() as f64, "");
        Ok(())
    }

    /// Returns the mean CPU time that a manager has used so far.
    fn mean_cpu_s(&self) -> Result<f64> {
        let usage = self.managers.usage()?;
        Ok(usage.iter().map(|usage| usage.cpu_s).sum::<f64>() / usage.len() as f64)
    }
}
