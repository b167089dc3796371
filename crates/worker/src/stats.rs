//! Collects the resource usage of containers and the host: as rates for managers, and as Prometheus metrics with the
//! names that cAdvisor and node-exporter use.
//!
//! *Flow*: [`StatsCollector::run`] takes a sample every 10 s, or every 2 s while a client is watching, and publishes
//! the [`ResourceUsage`] between the last two samples. [`StatsCollector::render`] reads fresh values from the kernel,
//! because Prometheus timestamps each value with the scrape time, and cached counters would make its rates jump.
//!
//! *On failure*: unreadable values are omitted, and waits for a mount or another process have short timeouts.

mod containers;
mod host;
mod mounts;
mod oom_kills;
mod usage;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::metrics::{Exposition, Metric};
use cluster_daemon::{error_chain, lock, panics, run_blocking, unix_time_ms};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::node::Node;
use crate::task::task_info::TaskInfoMap;
use crate::{ingress, traffic};
use containers::ContainerSample;
use host::HostTotals;
use mounts::MountStats;
use oom_kills::{OomKills, OomReading};
use usage::StatsSample;
pub use usage::{IoBytes, NodeUsage, ResourceUsage, TaskUsage};

cluster_daemon::metrics! {
    /// Panics of the worker, its traffic and ingress processes and its shims, according to the node's panic record.
    PANICS: Counter "cluster_worker_panics_total" [];
    /// The slowest fsync of the worker's own files in the last minute.
    FSYNC: Gauge "cluster_worker_fsync_seconds" [];
    /// The longest delay of a heartbeat in the last minute.
    PAUSE: Gauge "cluster_worker_pause_seconds" [];
}

/// Returns the declarations of all metrics that a worker exports, including the metrics of its companion processes.
pub fn all_metrics() -> Vec<&'static Metric> {
    let companions = [cluster_network::metrics::ALL, ingress::metrics::ALL].concat();
    [ALL, containers::ALL, host::metrics::ALL, mounts::ALL, &companions].concat()
}

pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
pub const WATCH_INTERVAL: Duration = Duration::from_secs(2);
const MAX_WATCH_DURATION: Duration = Duration::from_secs(60);
/// How long a scrape waits for the traffic and ingress processes.
const COMPANION_TIMEOUT: Duration = Duration::from_secs(2);

/// Collects resource usage and renders the worker's metrics. Clones share their state.
#[derive(Clone)]
pub struct StatsCollector(Arc<StatsCollectorInner>);

struct StatsCollectorInner {
    node: Arc<Node>,
    task_info: TaskInfoMap,
    export_host_metrics: bool,
    usage: watch::Sender<Arc<ResourceUsage>>,
    watched_until: Mutex<Option<Instant>>,
    watch_started: Notify,
    mounts: MountStats,
    /// Serializes scrapes.
    scrape_lock: tokio::sync::Mutex<()>,
}

impl StatsCollector {
    pub fn new(node: Arc<Node>, task_info: TaskInfoMap, export_host_metrics: bool) -> Self {
        Self(Arc::new(StatsCollectorInner {
            node,
            task_info,
            export_host_metrics,
            usage: watch::Sender::default(),
            watched_until: Mutex::default(),
            watch_started: Notify::new(),
            mounts: MountStats::default(),
            scrape_lock: tokio::sync::Mutex::default(),
        }))
    }

    /// Returns a receiver for the usage between consecutive samples. The first update follows the second sample.
    pub fn subscribe(&self) -> watch::Receiver<Arc<ResourceUsage>> {
        self.0.usage.subscribe()
    }

    /// Samples every [`WATCH_INTERVAL`] for the given duration, at most one minute. Samples immediately if the last
    /// sample is older than that interval.
    pub fn sample_faster_for(&self, duration: Duration) {
        let mut until = lock(&self.0.watched_until);
        *until = until.max(Some(Instant::now() + duration.min(MAX_WATCH_DURATION)));
        self.0.watch_started.notify_one();
    }

    /// Runs the sampling loop. Never returns.
    pub async fn run(self) {
        let mut last: Option<StatsSample> = None;
        let mut kills = OomKills::default();
        loop {
            let start = Instant::now();
            if let Some(sample) = self.take_sample().await {
                let readings = sample.containers.iter().map(|container| OomReading {
                    task: container.task(),
                    started_ms: container.counters.started_unix_ms,
                    kills: container.counters.memory.oom_kills,
                });
                kills.record(readings, sample.at_ms);
                if let Some(last) = &last {
                    self.0.usage.send_replace(Arc::new(sample.usage_since(last, &kills)));
                }
                last = Some(sample);
            }
            loop {
                let is_watched = *lock(&self.0.watched_until) > Some(Instant::now());
                let has_no_usage_yet = self.0.usage.borrow().at_ms == 0;
                let interval =
                    if is_watched || has_no_usage_yet { WATCH_INTERVAL } else { SAMPLE_INTERVAL };
                tokio::select! {
                    () = sleep_until(start + interval) => break,
                    () = self.0.watch_started.notified() => {}
                }
            }
        }
    }

    async fn take_sample(&self) -> Option<StatsSample> {
        let (at, at_ms) = (Instant::now(), unix_time_ms());
        self.0.node.delays.sample_steal();
        let containers = self.read_containers().await?;
        let inner = self.0.clone();
        let read =
            move || (HostTotals::read(Path::new("/")), inner.mounts.usage(inner.node.data.root()));
        let (host, data_dir_usage) = run_blocking(read).await.ok()?;
        Some(StatsSample { at, at_ms, containers, host, data_dir_usage })
    }

    /// Returns the counters of all running task containers, sorted by task id.
    async fn read_containers(&self) -> Option<Vec<ContainerSample>> {
        let counters = self.0.node.drivers.runtime.counters().await;
        let log_error = |error: &_| {
            tracing::warn!(error = error_chain(error), "failed to read container counters")
        };
        let samples = counters.inspect_err(|error| log_error(error)).ok()?.into_iter().filter_map(
            |counters| {
                Some(ContainerSample::new(
                    self.0.task_info.get(counters.id.as_str().parse().ok()?)?,
                    counters,
                ))
            },
        );
        let mut containers: Vec<_> = samples.collect();
        containers.sort_by_key(ContainerSample::task);
        for container in &mut containers {
            container.disk_bytes = self.0.node.disk_pressure.layer_bytes(container.task());
        }
        Some(containers)
    }

    /// Renders all metrics of this worker in the Prometheus text format.
    pub async fn render(&self) -> String {
        let run_dir = self.0.node.data.run_dir();
        let (worker_text, traffic_text, ingress_text) = tokio::join!(
            self.render_worker_metrics(),
            timeout(COMPANION_TIMEOUT, traffic::metrics(run_dir)),
            timeout(COMPANION_TIMEOUT, ingress::metrics::render(run_dir)),
        );
        let traffic_text = traffic_text.ok().and_then(Result::ok);
        worker_text + &traffic_text.unwrap_or_default() + &ingress_text.unwrap_or_default()
    }

    async fn render_worker_metrics(&self) -> String {
        let _guard = self.0.scrape_lock.lock().await;
        let (containers, inner) = (self.read_containers().await, self.0.clone());
        let router_connections = inner.node.drivers.network.tracked_connections().await;
        let write = move || {
            let (mut exposition, root) = (Exposition::default(), Path::new("/"));
            containers::write(
                &mut exposition,
                &inner.node,
                containers.as_deref(),
                &HostTotals::read(root),
            );
            exposition.add(PANICS, &[], panics::read_own_record().len() as f64);
            exposition.add(FSYNC, &[], cluster_daemon::fs_util::SYNC_TIMES.recent().as_secs_f64());
            exposition.add(PAUSE, &[], inner.node.delays.recent_pause().as_secs_f64());
            if inner.export_host_metrics {
                host::write(&mut exposition, root, to_f64(router_connections));
                inner.mounts.write(&mut exposition, &inner.node.data);
            }
            exposition.to_string()
        };
        run_blocking(write).await.unwrap_or_default()
    }
}

/// Converts a value for Prometheus, which supports only floats. Byte counts are exact up to 9 PB.
fn to_f64(number: u64) -> f64 {
    number as f64
}
