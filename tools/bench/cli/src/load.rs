//! Sends a constant load to the published port during a disruption of the cluster, and counts the failed requests.
//!
//! The load is open-loop: requests are scheduled at fixed intervals, whether or not earlier ones have completed, so a
//! stall of the cluster shows in the results. The rate, the duration and the number of requests in flight are bounded.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::cluster::{LabCluster, http_get};

/// Total request rate across all workers.
pub(super) const REQUESTS_PER_SECOND: u64 = 500;
/// Number of threads that share the rate, and hence the maximum number of requests in flight.
const CLIENTS: u64 = 50;
/// The load stops by itself after this time.
const MAX_DURATION: Duration = Duration::from_secs(120);

/// A running load generator.
pub(super) struct LoadGenerator {
    stop: Arc<AtomicBool>,
    sent: Arc<AtomicU64>,
    clients: Vec<JoinHandle<Vec<RequestOutcome>>>,
}

struct RequestOutcome {
    address: SocketAddr,
    latency: Duration,
    error: Option<String>,
}

/// Statistics of the requests that a load generator sent.
pub(super) struct LoadSummary {
    pub sent: usize,
    pub failed: usize,
    pub p99: Duration,
    pub first_error: Option<String>,
}

impl LoadGenerator {
    /// Starts the load in the client's network namespace, and waits until requests are being sent.
    pub fn start(cluster: &LabCluster) -> Result<Self> {
        let workers = cluster.workers()?;
        ensure!(!workers.is_empty(), "no worker is running");
        let addresses: Arc<Vec<IpAddr>> =
            Arc::new(workers.into_iter().map(|(_, address)| address).collect());
        let stop = Arc::new(AtomicBool::new(false));
        let sent = Arc::new(AtomicU64::new(0));
        let started = Instant::now();
        let clients = (0..CLIENTS).map(|number| {
            let (stop, sent, addresses) = (stop.clone(), sent.clone(), addresses.clone());
            // A new thread inherits the network namespace of the thread that spawns it.
            let start = move || {
                std::thread::spawn(move || run_client(number, started, &addresses, &stop, &sent))
            };
            cluster.lab.in_netns("client", start).context("starting the load")
        });
        let clients = clients.collect::<Result<Vec<_>>>()?;
        let load = Self { stop, sent, clients };
        load.wait_for_progress()?;
        Ok(load)
    }

    /// Waits for another half second's worth of requests.
    fn wait_for_progress(&self) -> Result<()> {
        let target = self.sent.load(Ordering::Acquire) + REQUESTS_PER_SECOND / 2;
        let started = Instant::now();
        while self.sent.load(Ordering::Acquire) < target {
            ensure!(
                started.elapsed() < Duration::from_secs(20),
                "the load generator makes no progress"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Waits for some more requests, and then stops the load. Requests to `dead_worker` are excluded, because their
    /// failure is not the cluster's fault.
    pub fn stop(self, dead_worker: Option<IpAddr>) -> Result<LoadSummary> {
        self.wait_for_progress()?;
        self.stop.store(true, Ordering::Release);
        let mut outcomes = Vec::new();
        for client in self.clients {
            outcomes.extend(client.join().map_err(|_| anyhow::anyhow!("a client panicked"))?);
        }
        outcomes.retain(|outcome| Some(outcome.address.ip()) != dead_worker);
        let mut latencies: Vec<Duration> = outcomes.iter().map(|outcome| outcome.latency).collect();
        latencies.sort_unstable();
        let p99 = latencies.get(latencies.len() * 99 / 100).copied().unwrap_or_default();
        let failed = outcomes.iter().filter(|outcome| outcome.error.is_some()).count();
        let first_error = outcomes.iter().find_map(|outcome| outcome.error.clone());
        Ok(LoadSummary { sent: outcomes.len(), failed, p99, first_error })
    }
}

fn run_client(
    number: u64,
    started: Instant,
    addresses: &[IpAddr],
    stop: &AtomicBool,
    sent: &AtomicU64,
) -> Vec<RequestOutcome> {
    let period = Duration::from_secs(1) * u32::try_from(CLIENTS).unwrap_or(1)
        / u32::try_from(REQUESTS_PER_SECOND).unwrap_or(1);
    let mut due =
        started + period * u32::try_from(number).unwrap_or(0) / u32::try_from(CLIENTS).unwrap_or(1);
    let mut next_index = usize::try_from(number).unwrap_or(0);
    let mut outcomes = Vec::new();
    while !stop.load(Ordering::Acquire) && started.elapsed() < MAX_DURATION {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        due += period;
        let address = SocketAddr::from((addresses[next_index % addresses.len()], 80));
        next_index += 1;
        let sent_at = Instant::now();
        let response = http_get(address, "/");
        sent.fetch_add(1, Ordering::AcqRel);
        let error = response.err().map(|error| error.to_string());
        outcomes.push(RequestOutcome { address, latency: sent_at.elapsed(), error });
    }
    outcomes
}
