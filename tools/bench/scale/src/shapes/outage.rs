//! Shapes in which nodes or managers fail.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cluster_model::ServiceId;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::BenchRun;
use crate::api::service_spec;
use crate::worker::WorkerCommand;

const SERVICES: u32 = 100;
/// One in this many nodes fails, and another one in this many is drained.
const FAILURE_STRIDE: usize = 20;
/// Time to wait for late task changes before they are counted.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// Time for which the cluster must stay healthy to count as recovered.
const STABLE_PERIOD: Duration = Duration::from_secs(5);

impl BenchRun {
    /// Creates the initial services, waits until all their tasks run, and returns the number of tasks.
    pub(super) async fn warm_up(&mut self) -> Result<usize> {
        let replicas = self.scaled(100);
        self.create_all(
            (0..SERVICES).map(|number| service_spec(&format!("warm-{number}"), replicas)),
        )
        .await?;
        let tasks = (SERVICES * replicas) as usize;
        self.wait_for_running(tasks).await?;
        self.wait_for_acknowledged(tasks as u64).await?;
        Ok(tasks)
    }

    pub(super) async fn node_loss(&mut self) -> Result<()> {
        let tasks = self.warm_up().await?;
        let failures = self.fleet.workers.len() / FAILURE_STRIDE;
        ensure!(failures > 0, "field `--nodes`: this shape needs at least {FAILURE_STRIDE}");
        // Every twentieth node fails, and the node after it is drained.
        let dead: HashSet<u32> =
            (0..failures).map(|number| (number * FAILURE_STRIDE) as u32).collect();
        let drained: HashSet<u32> = dead.iter().map(|index| index + 1).collect();
        let is_affected = |worker: u32| dead.contains(&worker) || drained.contains(&worker);
        let running_slots = |bench: &Self| {
            let entries = bench.fleet.timeline().assigned_since(0);
            let unaffected = entries.into_iter().filter(|(_, entry)| !is_affected(entry.worker));
            let slots: HashSet<(ServiceId, u32)> = unaffected
                .filter(|(_, entry)| entry.running_us.is_some() && !entry.ended)
                .map(|(_, entry)| (entry.service, entry.slot))
                .collect();
            slots.len()
        };
        let lost = tasks - running_slots(self);
        let baseline = self.baseline()?;
        for index in &dead {
            self.fleet.send_command(*index as usize, WorkerCommand::Freeze)?;
        }
        let names = drained.iter().map(|index| self.fleet.workers[*index as usize].name.clone());
        let drains = names.map(|name| {
            let api = self.managers.api.clone();
            async move { api.drain(&name).await }
        });
        let drains: Vec<_> = drains.collect();
        stream::iter(drains).buffer_unordered(super::CLIENTS).try_collect::<()>().await?;
        let drained_us = self.fleet.timeline().now_us();
        let start = Instant::now();
        while running_slots(self) < tasks {
            self.managers.ensure_running()?;
            ensure!(
                start.elapsed() < self.timeout,
                "{} of {tasks} slots run elsewhere after {:?}; allow more with --patience",
                running_slots(self),
                self.timeout
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        self.report.put("tasks_lost", lost as f64, "");
        self.report.put(
            "drains_asked_s",
            drained_us.saturating_sub(baseline.at_us) as f64 / 1e6,
            "s",
        );
        self.put_placements(&baseline)?;
        Ok(())
    }

    pub(super) async fn reconnect(&mut self) -> Result<()> {
        let tasks = self.warm_up().await?;
        let workers = self.fleet.workers.len();
        ensure!(self.fleet.sessions() == workers, "not all workers have a session");
        let leader = self.managers.leader_index().await?;
        let baseline = self.baseline()?;
        let changes = self.task_changes();
        let victim = leader + 1;
        let count = self.managers.addresses().len();
        ensure!(count > 2, "field `--managers`: this shape needs three");
        let start = Instant::now();
        self.managers.kill(victim % count)?;
        let detection_time =
            self.wait_until("workers to notice", |fleet| fleet.sessions() < workers).await?;
        let lost = workers - self.fleet.sessions();
        self.wait_until("all workers reconnected", |fleet| fleet.sessions() == workers).await?;
        self.report.put("noticed_s", detection_time.as_secs_f64(), "s");
        self.report.put("sessions_lost_at_first", lost as f64, "");
        self.report.put("reconnected_s", start.elapsed().as_secs_f64(), "s");
        tokio::time::sleep(QUIET_PERIOD).await;
        let disrupted = self.task_changes() - changes;
        self.report.put("tasks", tasks as f64, "");
        self.report.put("tasks_touched", disrupted as f64, "");
        self.put_cost(&baseline, tasks)?;
        self.ensure_no_duplicate_tasks()
    }

    /// Pauses all managers until every worker has dropped its session, as happens when the managers' hosts are
    /// suspended or overloaded. Measures the time until all workers have a stable session again.
    pub(super) async fn stall(&mut self) -> Result<()> {
        let tasks = self.warm_up().await?;
        let workers = self.fleet.workers.len();
        let changes = self.task_changes();
        let baseline = self.baseline()?;
        self.managers.pause().await?;
        let start = Instant::now();
        let (mut healthy_since, mut reconnect_time): (Option<Instant>, _) = (None, None);
        let mut min_sessions = workers;
        while healthy_since.is_none_or(|since| since.elapsed() < STABLE_PERIOD) {
            self.managers.ensure_running()?;
            let sessions = self.fleet.sessions();
            min_sessions = min_sessions.min(sessions);
            if sessions == workers && reconnect_time.is_none() {
                reconnect_time = Some(start.elapsed());
            }
            let healthy = sessions == workers && self.all_ready().await;
            healthy_since = healthy.then(|| healthy_since.unwrap_or_else(Instant::now));
            ensure!(
                start.elapsed() < self.timeout,
                "{sessions} of {workers} workers have a session {:?} after the managers were paused",
                start.elapsed()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let recovery_time =
            healthy_since.map_or(Duration::ZERO, |since| since.duration_since(start));
        self.report.put("sessions_back_s", reconnect_time.unwrap_or_default().as_secs_f64(), "s");
        self.report.put("all_well_s", recovery_time.as_secs_f64(), "s");
        self.report.put("sessions_least", min_sessions as f64, "");
        let disrupted = self.task_changes() - changes;
        self.report.put("tasks", tasks as f64, "");
        self.report.put("tasks_touched", disrupted as f64, "");
        self.put_cost(&baseline, tasks)
    }

    /// Returns the number of tasks that have been assigned so far, plus the number that have stopped.
    pub(super) fn task_changes(&self) -> usize {
        self.fleet.timeline().assigned_count() + self.fleet.timeline().stopped_count()
    }

    /// Returns whether the managers report all workers as ready. Returns false while no manager responds.
    pub(super) async fn all_ready(&self) -> bool {
        let cluster = self.managers.api.cluster().await;
        cluster.is_ok_and(|cluster| cluster.workers_ready as usize == self.fleet.workers.len())
    }

    /// Returns an error if any slot has more than one live task.
    pub(super) fn ensure_no_duplicate_tasks(&self) -> Result<()> {
        let mut live_tasks: HashMap<(ServiceId, u32), u32> = HashMap::new();
        for (_, entry) in self.fleet.timeline().assigned_since(0) {
            if !entry.ended {
                *live_tasks.entry((entry.service, entry.slot)).or_default() += 1;
            }
        }
        let duplicates = live_tasks.values().filter(|count| **count > 1).count();
        ensure!(duplicates == 0, "{duplicates} slots have more than one task");
        Ok(())
    }
}
