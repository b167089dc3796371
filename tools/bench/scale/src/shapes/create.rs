//! Shapes that create services and wait for their tasks.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cluster_pb::types::v1 as types;

use super::BenchRun;
use crate::api::service_spec;
use crate::fleet::CLASSES;

const MEBIBYTE: u64 = 1 << 20;

impl BenchRun {
    pub(super) async fn one_service(&mut self) -> Result<()> {
        let replicas = self.scaled(10_000);
        let baseline = self.baseline()?;
        self.managers.api.create(&service_spec("one", replicas)).await?;
        self.wait_for_running(replicas as usize).await?;
        self.wait_for_acknowledged(u64::from(replicas)).await?;
        self.put_placements(&baseline)?;
        Ok(())
    }

    pub(super) async fn many_services(&mut self) -> Result<()> {
        let services = self.scaled(1_000);
        let baseline = self.baseline()?;
        let specs = (0..services).map(|number| {
            let mut spec = service_spec(&format!("many-{number}"), 100);
            let class = format!("engine.labels.class==c{}", number % CLASSES);
            task_spec_mut(&mut spec).constraints = vec![class];
            spec
        });
        self.create_all(specs).await?;
        let tasks = services as usize * 100;
        self.wait_for_running(tasks).await?;
        self.wait_for_acknowledged(tasks as u64).await?;
        self.put_placements(&baseline)?;
        self.measure_lists().await
    }

    pub(super) async fn single_task_services(&mut self) -> Result<()> {
        let initial_tasks = self.scaled(5_000);
        self.managers.api.create(&service_spec("warm", initial_tasks)).await?;
        self.wait_for_running(initial_tasks as usize).await?;
        self.wait_for_acknowledged(u64::from(initial_tasks)).await?;
        let services = self.scaled(50_000);
        let baseline = self.baseline()?;
        let specs = (0..services).map(|number| service_spec(&format!("single-{number}"), 1));
        self.create_all(specs).await?;
        let tasks = initial_tasks as usize + services as usize;
        self.wait_for_running(tasks).await?;
        self.put_placements(&baseline)?;
        Ok(())
    }

    pub(super) async fn spread(&mut self) -> Result<()> {
        let services = self.scaled(100);
        let nodes = self.fleet.workers.len();
        ensure!(nodes >= 100, "field `--nodes`: this shape needs 100, one for each host port");
        let baseline = self.baseline()?;
        let specs = (0..services).map(|number| {
            let mut spec = service_spec(&format!("spread-{number}"), 100);
            let task = task_spec_mut(&mut spec);
            task.spread_over =
                vec!["engine.labels.zone".to_owned(), "engine.labels.rack".to_owned()];
            task.reservations =
                Some(types::Resources { cpu_nanos: 100_000_000, memory_bytes: 64 * MEBIBYTE });
            task.host_ports = vec![types::PortSpec {
                published: 10_000 + number % 5_000,
                target: 80,
                host: true,
                ..Default::default()
            }];
            spec
        });
        self.create_all(specs).await?;
        self.wait_for_running(services as usize * 100).await?;
        self.put_placements(&baseline)?;
        Ok(())
    }

    pub(super) async fn rolling_update(&mut self) -> Result<()> {
        let replicas = self.scaled(1_000);
        let mut spec = service_spec("roll", replicas);
        spec.update = Some(types::UpdatePolicy {
            parallelism: "10%".to_owned(),
            monitor_ms: Some(0),
            ..Default::default()
        });
        self.managers.api.create(&spec).await?;
        self.wait_for_running(replicas as usize).await?;
        self.wait_for_acknowledged(u64::from(replicas)).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let baseline = self.baseline()?;
        let edit = |spec: &mut types::ServiceSpec| {
            let container = spec.task.as_mut().and_then(|task| task.container.as_mut());
            if let Some(container) = container {
                container.env = vec!["VERSION=2".to_owned()];
            }
        };
        self.managers.api.update("roll", edit).await?;
        self.wait_for_running(replicas as usize * 2).await?;
        self.put_placements(&baseline)?;
        let rollout = self.managers.api.service("roll").await?.rollout.context("no rollout")?;
        self.report.put("rollout_failures", f64::from(rollout.failures), "");
        Ok(())
    }

    /// Runs shape 1 and kills the leader once a tenth of the tasks is assigned.
    pub(super) async fn failover(&mut self) -> Result<()> {
        let replicas = self.scaled(10_000);
        let leader = self.managers.leader_index().await?;
        let baseline = self.baseline()?;
        self.managers.api.starting_at(leader + 1).create(&service_spec("one", replicas)).await?;
        let threshold = replicas as usize / 10;
        self.wait_until("a tenth assigned", |fleet| fleet.timeline().assigned_count() >= threshold)
            .await?;
        let killed_at_us = self.fleet.timeline().now_us();
        self.managers.kill(leader)?;
        self.wait_for_running(replicas as usize).await?;
        let entries = self.put_placements(&baseline)?;
        let last =
            entries.iter().filter_map(|entry| entry.running_us).max().unwrap_or(killed_at_us);
        self.report.put("after_kill_s", last.saturating_sub(killed_at_us) as f64 / 1e6, "s");
        self.ensure_no_duplicate_tasks()
    }
}

pub(super) fn task_spec_mut(spec: &mut types::ServiceSpec) -> &mut types::TaskSpec {
    spec.task.get_or_insert_default()
}
