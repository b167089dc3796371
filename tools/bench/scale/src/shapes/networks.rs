//! Measures the distribution of endpoints, with services that have networks and published ports.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cluster_pb::types::v1 as types;

use super::BenchRun;
use crate::api::service_spec;
use crate::worker::WorkerCommand;

const SERVICES_PER_NETWORK: u32 = 5;
const REPLICAS: u32 = 100;
const FIRST_PORT: u32 = 10_000;
/// Number of tasks that fail one after another.
const FAILURES: usize = 10;
/// The endpoints count as distributed once no worker has received any for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

impl BenchRun {
    pub(super) async fn networks(&mut self) -> Result<()> {
        let networks = self.scaled(200);
        for number in 0..networks {
            self.managers.api.create_network(&format!("net-{number}")).await?;
        }
        self.wait_for_endpoints().await?;
        let sessions_opened = self.fleet.sessions_opened();
        let (baseline, start) = (self.baseline()?, Instant::now());
        // Each network stands for a stack, whose deploy ends before the next one begins.
        let mut tasks = 0;
        for first in (0..networks).map(|network| network * SERVICES_PER_NETWORK) {
            for number in first..first + SERVICES_PER_NETWORK {
                self.managers.api.create(&attached_service(number)).await?;
                tasks += REPLICAS as usize;
            }
            self.wait_for_running(tasks).await?;
        }
        self.wait_for_acknowledged(tasks as u64).await?;
        let distributed_at = self.wait_for_endpoints().await?;
        self.put_placements(&baseline)?;
        self.report.put("endpoints_distributed_s", (distributed_at - start).as_secs_f64(), "s");
        let bytes_per_worker = self.fleet.timeline().endpoint_bytes() / self.fleet.workers.len();
        self.report.put("endpoint_bytes_per_worker", bytes_per_worker as f64, "B");
        self.report.put("tasks_touched_during_start", (self.task_changes() - tasks) as f64, "");
        let sessions_lost = self.fleet.sessions_opened() - sessions_opened;
        self.report.put("sessions_lost_during_start", sessions_lost as f64, "");
        self.put_lag("workers_lag_during_start_s");
        self.measure_replacements().await?;
        self.reconnect_all_workers(tasks).await
    }

    /// Measures the endpoints that all workers together receive when one task fails and is replaced.
    async fn measure_replacements(&mut self) -> Result<()> {
        let mut tasks = self.fleet.timeline().assigned_since(0);
        tasks.retain(|(_, timing)| !timing.ended);
        tasks.sort_unstable_by_key(|(task, _)| *task);
        let bytes_before = self.fleet.timeline().endpoint_bytes();
        let mut slowest = Duration::ZERO;
        for (task, timing) in tasks.iter().step_by(tasks.len() / FAILURES).take(FAILURES) {
            let (running, start) = (self.fleet.timeline().running_count(), Instant::now());
            self.fleet.send_command(timing.worker as usize, WorkerCommand::Exit(*task))?;
            self.wait_for_running(running + 1).await?;
            slowest = slowest.max(self.wait_for_endpoints().await? - start);
        }
        let bytes = self.fleet.timeline().endpoint_bytes() - bytes_before;
        self.report.put("endpoint_bytes_per_replacement", (bytes / FAILURES) as f64, "B");
        self.report.put("replacement_distributed_max_s", slowest.as_secs_f64(), "s");
        Ok(())
    }

    /// Waits until the workers receive no more endpoints. Returns the time at which they last did.
    async fn wait_for_endpoints(&mut self) -> Result<Instant> {
        let (mut bytes, mut changed_at) = (0, Instant::now());
        self.wait_until("endpoints distributed", |fleet| {
            let current = fleet.timeline().endpoint_bytes();
            if std::mem::replace(&mut bytes, current) != current {
                changed_at = Instant::now();
            }
            changed_at.elapsed() >= QUIET_PERIOD
        })
        .await?;
        ensure!(bytes > 0, "the workers have received no endpoints");
        Ok(changed_at)
    }
}

fn attached_service(number: u32) -> types::ServiceSpec {
    let mut spec = service_spec(&format!("app-{number}"), REPLICAS);
    let network = format!("net-{}", number / SERVICES_PER_NETWORK);
    let container = spec.task.get_or_insert_default().container.get_or_insert_default();
    container.options.get_or_insert_default().networks =
        vec![types::NetworkAttachment { network, ..Default::default() }];
    spec.ports =
        vec![types::PortSpec { published: FIRST_PORT + number, target: 80, ..Default::default() }];
    spec
}
