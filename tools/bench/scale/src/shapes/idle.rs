//! Measures the cost of worker sessions in an idle cluster.

use std::time::Duration;

use anyhow::Result;

use super::BenchRun;

const MEASUREMENT_WINDOW: Duration = Duration::from_secs(20);

impl BenchRun {
    pub(super) async fn idle(&mut self) -> Result<()> {
        let sessions = self.fleet.sessions();
        self.report.put("sessions", sessions as f64, "");
        self.report.put("join_s", self.fleet.join_duration.as_secs_f64(), "s");
        tokio::time::sleep(super::SETTLE_TIME).await;
        let baseline = self.baseline()?;
        tokio::time::sleep(MEASUREMENT_WINDOW).await;
        self.put_cost(&baseline, self.fleet.workers.len())?;
        let usage = self.managers.usage()?;
        let cpu_times =
            baseline.usage.iter().zip(&usage).map(|(before, after)| after.cpu_s - before.cpu_s);
        let max_percent = cpu_times.fold(0.0, f64::max) / MEASUREMENT_WINDOW.as_secs_f64() * 100.0;
        self.report.put("manager_cpu_percent_max", max_percent, "% of a core");
        let rss: u64 = usage.iter().map(|usage| usage.rss_bytes).sum();
        self.report.put("managers_rss_mib", rss as f64 / f64::from(1 << 20), "MiB");
        Ok(())
    }
}
