//! Measures how quickly tasks that exit are replaced, under a constant rate of exits.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Result;
use cluster_model::ServiceId;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use super::BenchRun;
use crate::report::LatencySamples;
use crate::worker::WorkerCommand;

const DURATION_SECS: u32 = 60;

impl BenchRun {
    /// Makes 1% of the tasks exit each second. Only original tasks are chosen, so every exit is the first failure of
    /// its slot.
    pub(super) async fn churn(&mut self) -> Result<()> {
        let tasks = self.warm_up().await?;
        let mut candidates = self.fleet.timeline().assigned_since(0);
        candidates.sort_unstable_by_key(|(task, _)| *task);
        let mut rng = StdRng::seed_from_u64(1);
        let baseline = self.baseline()?;
        let mut exited: HashMap<(ServiceId, u32), u64> = HashMap::new();
        let mut ticker = tokio::time::interval(Duration::from_secs(1));
        for _ in 0..DURATION_SECS {
            ticker.tick().await;
            candidates.shuffle(&mut rng);
            let remaining = candidates.len().saturating_sub(tasks.div_ceil(100));
            let chosen = candidates.split_off(remaining);
            for (task, entry) in &chosen {
                exited.insert((entry.service, entry.slot), self.fleet.timeline().now_us());
                self.fleet.send_command(entry.worker as usize, WorkerCommand::Exit(*task))?;
            }
        }
        self.wait_for_running(tasks + exited.len()).await?;
        let entries = self.put_placements(&baseline)?;
        let delays = entries.iter().filter_map(|entry| {
            let exit = exited.get(&(entry.service, entry.slot))?;
            Some(entry.running_us?.saturating_sub(*exit))
        });
        let delays = LatencySamples::new(delays, 0);
        self.report.put("exit_to_running_p50_s", delays.percentile_s(50), "s");
        self.report.put("exit_to_running_p99_s", delays.percentile_s(99), "s");
        self.report.put("exit_to_running_max_s", delays.max_s(), "s");
        Ok(())
    }
}
