//! The load scenarios (shapes), and the helpers that they share.

mod burst;
mod churn;
mod console;
mod create;
mod idle;
mod mass_reconnect;
mod million;
mod networks;
mod outage;
pub mod overload;
mod preempt;

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cluster_pb::types::v1 as types;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::fleet::WorkerFleet;
use crate::managers::ManagerGroup;
use crate::process::{ProcessUsage, loopback_bytes};
use crate::report::BenchReport;
use crate::timeline::{MESSAGE_METRICS, TaskTiming};
use crate::worker::WorkerBehaviour;

/// Number of clients that create services concurrently.
const CLIENTS: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Delay between the end of a load and the measurement of memory.
const SETTLE_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadShape {
    /// 1: one service of 10,000 replicas.
    OneService,
    /// 2: 1,000 services of 100 replicas, each constrained to one node class.
    ManyServices,
    /// 3: 5,000 tasks, then 50,000 services of one task each.
    SingleTaskServices,
    /// 4: two spread levels, resources and host ports.
    Spread,
    /// 5: 1% of the tasks exit each second, for one minute.
    Churn,
    /// 6: 5% of the nodes fail while another 5% are drained.
    NodeLoss,
    /// 7: like shape 1, but the leader is killed during placement.
    Failover,
    /// 8: a rolling update of a service with 1,000 replicas.
    RollingUpdate,
    /// 9: a cluster with 1,000,000 running tasks.
    MillionTasks,
    /// 10: a full cluster, then a service of higher priority.
    Preempt,
    /// 1,000 services of 100 replicas in 200 networks, each with a published port.
    Networks,
    /// An idle cluster with only heartbeats.
    Idle,
    /// A follower is killed, and its workers reconnect to other managers.
    Reconnect,
    /// All workers drop their sessions at once.
    MassReconnect,
    /// All managers are paused for a few seconds while many tasks run.
    Stall,
    /// API writes, first from one client and then from many.
    Writes,
    /// API writes at ten times the sustainable rate.
    Overload,
    /// 100,000 tasks are created and removed twice, to check that memory is released.
    Burst,
    /// The web console, with 1,000 services of 10 replicas.
    Console,
}

const SHAPE_NAMES: &[(&str, LoadShape)] = &[
    ("1", LoadShape::OneService),
    ("2", LoadShape::ManyServices),
    ("3", LoadShape::SingleTaskServices),
    ("4", LoadShape::Spread),
    ("5", LoadShape::Churn),
    ("6", LoadShape::NodeLoss),
    ("7", LoadShape::Failover),
    ("8", LoadShape::RollingUpdate),
    ("9", LoadShape::MillionTasks),
    ("10", LoadShape::Preempt),
    ("networks", LoadShape::Networks),
    ("idle", LoadShape::Idle),
    ("reconnect", LoadShape::Reconnect),
    ("mass-reconnect", LoadShape::MassReconnect),
    ("stall", LoadShape::Stall),
    ("writes", LoadShape::Writes),
    ("overload", LoadShape::Overload),
    ("burst", LoadShape::Burst),
    ("console", LoadShape::Console),
];

pub fn parse(text: &str) -> Result<LoadShape, String> {
    let found = SHAPE_NAMES.iter().find(|(name, _)| *name == text);
    found.map(|(_, shape)| *shape).ok_or_else(|| {
        let names: Vec<&str> = SHAPE_NAMES.iter().map(|(name, _)| *name).collect();
        format!("there is no such shape; use one of {}", names.join(", "))
    })
}

impl fmt::Display for LoadShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name =
            SHAPE_NAMES.iter().find(|(_, shape)| shape == self).map_or("?", |(name, _)| *name);
        f.write_str(name)
    }
}

impl LoadShape {
    pub fn behaviour(self) -> WorkerBehaviour {
        WorkerBehaviour {
            // Use small nodes, so that few tasks fill the cluster.
            cpu_nanos: if self == LoadShape::Preempt { preempt::NODE_CPU_NANOS } else { 0 },
            has_router: self == LoadShape::Networks,
            ..WorkerBehaviour::default()
        }
    }
}

/// A running cluster under measurement.
pub struct BenchRun {
    pub managers: ManagerGroup,
    pub fleet: WorkerFleet,
    pub report: BenchReport,
    pub bin_dir: std::path::PathBuf,
    pub scale: f64,
    pub manager_cores: Option<f64>,
    pub timeout: Duration,
}

/// Counter values at the start of a measurement.
struct CounterBaseline {
    at_us: u64,
    usage: Vec<ProcessUsage>,
    wire_bytes: u64,
    messages: [u64; MESSAGE_METRICS.len()],
}

impl BenchRun {
    pub async fn run(&mut self, shape: LoadShape) -> Result<()> {
        match shape {
            LoadShape::OneService => self.one_service().await,
            LoadShape::ManyServices => self.many_services().await,
            LoadShape::SingleTaskServices => self.single_task_services().await,
            LoadShape::Spread => self.spread().await,
            LoadShape::Churn => self.churn().await,
            LoadShape::NodeLoss => self.node_loss().await,
            LoadShape::Failover => self.failover().await,
            LoadShape::RollingUpdate => self.rolling_update().await,
            LoadShape::MillionTasks => self.million_tasks().await,
            LoadShape::Preempt => self.preempt().await,
            LoadShape::Networks => self.networks().await,
            LoadShape::Idle => self.idle().await,
            LoadShape::Reconnect => self.reconnect().await,
            LoadShape::MassReconnect => self.mass_reconnect().await,
            LoadShape::Stall => self.stall().await,
            LoadShape::Writes => self.writes().await,
            LoadShape::Overload => self.overload().await,
            LoadShape::Burst => self.burst().await,
            LoadShape::Console => Box::pin(self.console()).await,
        }?;
        self.managers.ensure_running()
    }

    /// Multiplies a count by `--scale`. The result is at least 1.
    fn scaled(&self, count: u32) -> u32 {
        ((f64::from(count) * self.scale) as u32).max(1)
    }

    fn baseline(&self) -> Result<CounterBaseline> {
        Ok(CounterBaseline {
            usage: self.managers.usage()?,
            wire_bytes: loopback_bytes(),
            messages: self.fleet.timeline().message_counts(),
            at_us: self.fleet.timeline().now_us(),
        })
    }

    pub fn put_lag(&mut self, name: &'static str) {
        let lag = self.fleet.take_lag();
        self.report.put(name, lag.as_secs_f64(), "s");
    }

    /// Reports the latencies and cost of the tasks that were assigned since `baseline`, and returns these tasks.
    fn put_placements(&mut self, baseline: &CounterBaseline) -> Result<Vec<TaskTiming>> {
        let entries = self.fleet.timeline().assigned_since(baseline.at_us);
        let entries: Vec<TaskTiming> = entries.into_iter().map(|(_, entry)| entry).collect();
        self.report.put_placements(baseline.at_us, &entries);
        self.put_cost(baseline, entries.len())?;
        Ok(entries)
    }

    fn put_cost(&mut self, baseline: &CounterBaseline, tasks: usize) -> Result<()> {
        let usage = self.managers.usage()?;
        // After a manager is lost, the two samples can no longer be matched by index.
        if usage.len() == baseline.usage.len() {
            self.report.put_usage(&baseline.usage, &usage, tasks);
        }
        let divisor = tasks.max(1) as f64;
        let wire = loopback_bytes().saturating_sub(baseline.wire_bytes);
        self.report.put("wire_bytes_per_task", wire as f64 / divisor, "B");
        let messages = self.fleet.timeline().message_counts();
        for (kind, (before, after)) in
            MESSAGE_METRICS.iter().zip(baseline.messages.iter().zip(&messages))
        {
            self.report.put(kind, (after - before) as f64 / divisor, "");
        }
        Ok(())
    }

    /// Waits until `condition` is true. The timeout error includes `description`.
    async fn wait_until(
        &mut self,
        description: &str,
        mut condition: impl FnMut(&WorkerFleet) -> bool,
    ) -> Result<Duration> {
        let start = Instant::now();
        while !condition(&self.fleet) {
            self.managers.ensure_running()?;
            let timeline = self.fleet.timeline();
            ensure!(
                start.elapsed() < self.timeout,
                "{description}: timed out after {:?}; {} tasks were assigned, {} ran, {} ended; allow more with \
                 --patience",
                self.timeout,
                timeline.assigned_count(),
                timeline.running_count(),
                timeline.stopped_count()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(start.elapsed())
    }

    /// Waits until a total of `count` tasks have started.
    async fn wait_for_running(&mut self, count: usize) -> Result<()> {
        let description = format!("{count} tasks running");
        self.wait_until(&description, |fleet| fleet.timeline().running_count() >= count).await?;
        Ok(())
    }

    /// Waits until the managers have acknowledged `count` task statuses.
    async fn wait_for_acknowledged(&mut self, count: u64) -> Result<()> {
        let description = format!("reports of {count} tasks recorded");
        self.wait_until(&description, |fleet| fleet.timeline().acknowledged_count() >= count)
            .await?;
        Ok(())
    }

    /// Creates services from several clients, spread over the managers.
    async fn create_all(&mut self, specs: impl Iterator<Item = types::ServiceSpec>) -> Result<()> {
        let creates = specs.enumerate().map(|(index, spec)| {
            let api = self.managers.api.starting_at(index);
            async move { api.create(&spec).await }
        });
        let start = Instant::now();
        stream::iter(creates).buffer_unordered(CLIENTS).try_collect::<()>().await?;
        self.report.put("creates_answered_s", start.elapsed().as_secs_f64(), "s");
        Ok(())
    }
}
