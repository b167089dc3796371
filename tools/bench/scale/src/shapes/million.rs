//! Measures a cluster with one million tasks: memory, snapshot size, restart time, lists and watches.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cluster_pb::control::v1 as pb;
use futures::StreamExt as _;

use super::BenchRun;
use crate::api::service_spec;

const REPLICAS: u32 = 10_000;
const WATCHERS: usize = 100;
/// Number of list requests from which the median latency is taken.
const LIST_SAMPLES: usize = 5;
const SMALL_SERVICES: u32 = 900;

impl BenchRun {
    pub(super) async fn million_tasks(&mut self) -> Result<()> {
        let services = self.scaled(100);
        let baseline = self.baseline()?;
        self.create_all(
            (0..services).map(|number| service_spec(&format!("million-{number}"), REPLICAS)),
        )
        .await?;
        let tasks = services as usize * REPLICAS as usize;
        self.wait_for_running(tasks).await?;
        self.wait_for_acknowledged(tasks as u64).await?;
        self.put_placements(&baseline)?;
        let specs = (0..SMALL_SERVICES).map(|number| service_spec(&format!("small-{number}"), 1));
        self.create_all(specs).await?;
        self.wait_for_running(tasks + SMALL_SERVICES as usize).await?;
        self.put_memory("manager_rss_held_mib").await?;
        self.measure_lists().await?;
        self.measure_watch_fan_out().await?;
        self.measure_restart().await
    }

    /// Measures the latency of listing all services and all nodes.
    pub(super) async fn measure_lists(&mut self) -> Result<()> {
        let api = self.managers.api.clone();
        let mut services = Vec::new();
        let mut nodes = Vec::new();
        for _ in 0..LIST_SAMPLES {
            let start = Instant::now();
            let count = api.list_services().await?;
            services.push(start.elapsed());
            self.report.put("services", count as f64, "");
            let start = Instant::now();
            api.list_nodes().await?;
            nodes.push(start.elapsed());
        }
        self.report.put("service_ls_ms", median_ms(services), "ms");
        self.report.put("node_ls_ms", median_ms(nodes), "ms");
        Ok(())
    }

    /// Measures the time from a service update until all of its 100 watchers have received it.
    async fn measure_watch_fan_out(&mut self) -> Result<()> {
        let name = "small-0";
        let mut streams = Vec::new();
        for index in 0..WATCHERS {
            let request = pb::WatchServiceRequest { service: name.to_owned() };
            let stream = self.managers.api.manager_client(index).watch_service(request).await;
            let mut stream = stream.context("opening a watch")?.into_inner();
            stream.message().await.context("receiving the first message of a watch")?;
            streams.push(stream);
        }
        let start = Instant::now();
        let update = self.managers.api.update(name, |spec| {
            spec.labels.insert("seen".to_owned(), "yes".to_owned());
        });
        let watchers = futures::stream::iter(streams).map(|mut stream| async move {
            while let Ok(Some(view)) = stream.message().await {
                let spec = view.service.and_then(|service| service.spec);
                if spec.is_some_and(|spec| spec.labels.contains_key("seen")) {
                    break;
                }
            }
        });
        let watchers = watchers.buffer_unordered(WATCHERS).count();
        let (updated, _) = tokio::join!(update, watchers);
        updated?;
        self.report.put("watch_100_ms", start.elapsed().as_secs_f64() * 1e3, "ms");
        Ok(())
    }

    /// Updates a service until a manager has a snapshot with all tasks. Otherwise the size of its snapshot and the time
    /// of its restart would depend on when it last wrote one. Long labels reach the log's size limit within a few
    /// hundred writes.
    async fn force_snapshot(&self, manager: usize) -> Result<()> {
        let (before, start) = (self.managers.snapshot_names(manager), Instant::now());
        for write in 0_u64.. {
            if !self.managers.snapshot_names(manager).is_subset(&before) {
                break;
            }
            ensure!(start.elapsed() < self.timeout, "no snapshot after {write} writes");
            let change = |spec: &mut cluster_pb::types::v1::ServiceSpec| {
                let label = |number| (format!("write-{number}"), format!("{write:04000}"));
                spec.labels.extend((0..8).map(label));
            };
            self.managers.api.update("small-1", change).await?;
        }
        tokio::time::sleep(super::SETTLE_TIME).await;
        Ok(())
    }

    /// Kills and restarts a follower twice. Its workers move to other managers the first time and stay there, so the
    /// second restart measures the start-up time alone.
    async fn measure_restart(&mut self) -> Result<()> {
        let leader = self.managers.leader_index().await?;
        let victim = (leader + 1) % self.managers.addresses().len();
        self.force_snapshot(victim).await?;
        self.report.put(
            "snapshot_mib",
            self.managers.snapshot_bytes(victim) as f64 / f64::from(1 << 20),
            "MiB",
        );
        self.put_lag("workers_lag_before_s");
        let timeline = self.fleet.timeline();
        let (assigned, stopped) = (timeline.assigned_count(), timeline.stopped_count());
        let (ready_after, reconnected) = self.restart_manager(victim, true).await?;
        self.report.put("restart_s", ready_after.as_secs_f64(), "s");
        self.report.put("reconnected_s", reconnected.as_secs_f64(), "s");
        tokio::time::sleep(super::SETTLE_TIME).await;
        let (ready_after, _) = self.restart_manager(victim, false).await?;
        self.report.put("restart_without_workers_s", ready_after.as_secs_f64(), "s");
        tokio::time::sleep(super::SETTLE_TIME).await;
        let timeline = self.fleet.timeline();
        let disrupted = timeline.assigned_count() - assigned + timeline.stopped_count() - stopped;
        self.report.put("tasks_touched", disrupted as f64, "");
        let usage = self.managers.usage_of(victim)?;
        self.report.put("restart_rss_mib", usage.rss_bytes as f64 / f64::from(1 << 20), "MiB");
        Ok(())
    }

    /// Kills and restarts a manager. Returns the time until it serves a linearizable read, and the time until all of
    /// its workers, if it had any, have reconnected.
    async fn restart_manager(
        &mut self,
        victim: usize,
        had_workers: bool,
    ) -> Result<(Duration, Duration)> {
        let workers = self.fleet.workers.len();
        self.managers.kill(victim)?;
        let start = Instant::now();
        self.managers.restart(victim)?;
        let api = self.managers.api.manager_client(victim);
        let first_response = async {
            let request = pb::GetServiceRequest { service: "small-0".to_owned(), stale: false };
            while api.clone().get_service(request.clone()).await.is_err() {
                tokio::time::sleep(super::POLL_INTERVAL).await;
            }
            start.elapsed()
        };
        let reconnected = async {
            let mut noticed = !had_workers;
            loop {
                let sessions = self.fleet.sessions();
                noticed |= sessions < workers;
                if noticed && sessions == workers {
                    return start.elapsed();
                }
                tokio::time::sleep(super::POLL_INTERVAL).await;
            }
        };
        let both = async { tokio::join!(first_response, reconnected) };
        let both = tokio::time::timeout(self.timeout, both).await;
        self.managers.ensure_running()?;
        both.with_context(|| {
            let sessions = self.fleet.sessions();
            format!(
                "{:?} after its restart, a manager does not respond or workers have not reconnected: \
                 {sessions} of {workers} have a session",
                self.timeout
            )
        })
    }
}

fn median_ms(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    times.get(times.len() / 2).map_or(0.0, |time| time.as_secs_f64() * 1e3)
}
