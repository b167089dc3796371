//! Measures API write throughput, and the behaviour of managers under more writes than they can handle.

use std::io::Read as _;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cluster_pb::control::v1 as pb;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use tokio::task::JoinSet;
use tonic::{Code as Grpc, Status};

use super::BenchRun;
use crate::api::{ApiClient, service_spec};
use crate::managers::ManagerGroup;

const PROBE_DURATION: Duration = Duration::from_secs(10);
const OVERLOAD_DURATION: Duration = Duration::from_secs(60);
const OVERLOAD_FACTOR: f64 = 10.0;
/// Number of clients that write concurrently.
const WRITERS: usize = 64;
/// Maximum number of requests in flight. The generator skips further requests.
const MAX_IN_FLIGHT: usize = 20_000;
const TICK_INTERVAL: Duration = Duration::from_millis(10);

/// Request counters by outcome.
#[derive(Default)]
struct RequestStats {
    sent: AtomicU64,
    acknowledged: AtomicU64,
    throttled: AtomicU64,
    other_errors: AtomicU64,
    /// Requests that the generator skipped because it had too many in flight.
    skipped: AtomicU64,
    in_flight: AtomicUsize,
    slowest_us: AtomicU64,
}

impl BenchRun {
    /// Measures the write latency of one client and the throughput of 64. Each client sends one write at a time.
    pub(super) async fn writes(&mut self) -> Result<()> {
        let serial_rate = self.sustained_rate(1).await?;
        self.report.put("one_client_ms", 1e3 / serial_rate, "ms");
        let concurrent_rate = self.sustained_rate(WRITERS).await?;
        self.report.put("writes_per_s", concurrent_rate, "1/s");
        Ok(())
    }

    /// Returns the number of acknowledged writes per second with `clients` concurrent clients.
    async fn sustained_rate(&mut self, clients: usize) -> Result<f64> {
        let totals = Arc::new(RequestStats::default());
        let stop = Arc::new(AtomicBool::new(false));
        let mut running = JoinSet::new();
        for number in 0..clients {
            let (api, stats, stop) = (self.managers.api.clone(), totals.clone(), stop.clone());
            running.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    create_and_remove(&api, &format!("calm-{number}"), number, &stats).await;
                }
            });
        }
        tokio::time::sleep(PROBE_DURATION).await;
        stop.store(true, Ordering::Relaxed);
        while running.join_next().await.is_some() {}
        let sustained =
            totals.acknowledged.load(Ordering::Relaxed) as f64 / PROBE_DURATION.as_secs_f64();
        ensure!(sustained > 0.0, "no write was acknowledged");
        Ok(sustained)
    }

    /// Measures the throughput of 16 clients, then offers ten times that rate for one minute.
    pub(super) async fn overload(&mut self) -> Result<()> {
        let sustained = self.sustained_rate(super::CLIENTS).await?;
        self.report.put("sustained_writes_per_s", sustained, "1/s");
        let offered = sustained * OVERLOAD_FACTOR * self.scale;
        let baseline = self.baseline()?;
        let mut generator = LoadGenerator::start(&self.managers, offered)?;
        let mut min_ready = usize::MAX;
        let mut ticker = tokio::time::interval(Duration::from_secs(1));
        let results = loop {
            ticker.tick().await;
            self.managers.ensure_running()?;
            // Use a stale read, which does not wait behind the writes.
            let request = pb::GetClusterRequest { stale: true, state_hash: false };
            if let Ok(cluster) = self.managers.api.manager_client(0).get_cluster(request).await {
                min_ready = min_ready.min(cluster.into_inner().workers_ready as usize);
            }
            if let Some(results) = generator.try_results()? {
                break results;
            }
        };
        self.report.put("offered_per_s", offered, "1/s");
        for (name, value) in GENERATOR_METRICS.iter().zip(results) {
            self.report.put(name, value, "");
        }
        self.report.put("workers_ready_least", min_ready as f64, "");
        self.put_cost(&baseline, 1)?;
        self.report.put("sessions_open", self.fleet.sessions() as f64, "");
        tokio::time::sleep(super::SETTLE_TIME).await;
        let rss = self.managers.usage()?.iter().map(|usage| usage.rss_bytes).max().unwrap_or(0);
        self.report.put("manager_rss_after_mib", rss as f64 / f64::from(1 << 20), "MiB");
        Ok(())
    }
}

/// Names of the values that the generator prints, in order.
const GENERATOR_METRICS: [&str; 6] = [
    "sent_per_s",
    "acknowledged_per_s",
    "pushed_back_per_s",
    "unclear",
    "withheld_by_generator",
    "slowest_acknowledged_s",
];

/// The load generator's process. It runs at the lowest priority, as if it were on other hosts, because its own CPU cost
/// is not being measured.
struct LoadGenerator(Child);

impl LoadGenerator {
    fn start(managers: &ManagerGroup, offered: f64) -> Result<Self> {
        let binary = std::env::current_exe().context("finding this program")?;
        let child = Command::new("nice")
            .args(["-n", "19"])
            .arg(binary)
            .args(["--bin-dir", "-", "--flood", &offered.to_string()])
            .arg("--flood-context")
            .arg(managers.context_file())
            .args(["--flood-managers", &managers.addresses().join(",")])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .context("starting the load generator")?;
        Ok(Self(child))
    }

    /// Returns the generator's results, or `None` while it is still running.
    fn try_results(&mut self) -> Result<Option<Vec<f64>>> {
        let Some(status) = self.0.try_wait().context("polling the load generator")? else {
            return Ok(None);
        };
        ensure!(status.success(), "the load generator failed: {status}");
        let mut text = String::new();
        let mut out = self.0.stdout.take().context("the generator has no stdout")?;
        out.read_to_string(&mut text).context("reading the generator's results")?;
        let values = text.split_whitespace().map(str::parse).collect::<Result<_, _>>();
        Ok(Some(values.context("parsing the generator's results")?))
    }
}

impl Drop for LoadGenerator {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends `offered` requests per second for one minute, then prints the statistics.
pub async fn generate_load(api: ApiClient, offered: f64) {
    let stats = Arc::new(RequestStats::default());
    let mut tick = tokio::time::interval(TICK_INTERVAL);
    let start = Instant::now();
    let mut operations = 0u64;
    while start.elapsed() < OVERLOAD_DURATION {
        tick.tick().await;
        // Each operation sends two requests: a create and a remove.
        let due = (start.elapsed().as_secs_f64() * offered / 2.0) as u64;
        while operations < due {
            operations += 1;
            spawn_operation(&api, operations, &stats);
        }
    }
    let elapsed = start.elapsed().as_secs_f64();
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
    let rate = |counter: &AtomicU64| count(counter) / elapsed;
    println!(
        "{} {} {} {} {} {}",
        rate(&stats.sent),
        rate(&stats.acknowledged),
        rate(&stats.throttled),
        count(&stats.other_errors),
        count(&stats.skipped),
        count(&stats.slowest_us) / 1e6
    );
}

fn spawn_operation(api: &ApiClient, number: u64, stats: &Arc<RequestStats>) {
    if stats.in_flight.load(Ordering::Relaxed) >= MAX_IN_FLIGHT {
        stats.skipped.fetch_add(1, Ordering::Relaxed);
        return;
    }
    stats.in_flight.fetch_add(1, Ordering::Relaxed);
    let (api, stats) = (api.clone(), stats.clone());
    tokio::spawn(async move {
        let name = format!("flood-{number}");
        create_and_remove(&api, &name, number as usize, &stats).await;
        stats.in_flight.fetch_sub(1, Ordering::Relaxed);
    });
}

/// Creates a service without tasks and removes it.
async fn create_and_remove(api: &ApiClient, name: &str, index: usize, stats: &RequestStats) {
    let mut control = api.manager_client(index);
    let request =
        pb::CreateServiceRequest { spec: Some(service_spec(name, 0)), ..Default::default() };
    let start = Instant::now();
    if !record_result(stats, start, control.create_service(request).await.map(drop)) {
        return;
    }
    let request = pb::RemoveServiceRequest { service: name.to_owned(), version: None };
    let start = Instant::now();
    record_result(stats, start, control.remove_service(request).await.map(drop));
}

fn record_result(stats: &RequestStats, start: Instant, result: Result<(), Status>) -> bool {
    stats.sent.fetch_add(1, Ordering::Relaxed);
    let counter = match &result {
        Ok(()) => {
            let elapsed = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
            stats.slowest_us.fetch_max(elapsed, Ordering::Relaxed);
            &stats.acknowledged
        }
        Err(status) if code_of(status) == Some(Code::Busy) => &stats.throttled,
        Err(status) if status.code() == Grpc::ResourceExhausted => &stats.throttled,
        Err(_) => &stats.other_errors,
    };
    counter.fetch_add(1, Ordering::Relaxed);
    result.is_ok()
}
