//! Continuous client load: writers, a drainer, watchers and HTTP probes. All run in the lab's client namespace and use
//! real connections.
//!
//! *Flow.* [`ClientLoad::start`] creates the long-running services and starts all clients. [`ClientLoad::quiesce`]
//! stops the writers and reactivates all nodes. [`ClientLoad::desired_services`] reads the final desired state.
//! [`ClientLoad::finish`] stops the remaining clients.
//!
//! *Guarantees.* Every write is recorded in the history with its start time and outcome. A write that gets no response
//! is recorded as unknown.

mod client;
mod counter;
mod discovery;
mod drainer;
mod http_probe;
mod spec;
mod watcher;
mod writer;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_identity::{Context, TlsClient, TlsIdentity};
use cluster_lab::Lab;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;

use crate::check::RuleViolation;
use crate::check::slots::DesiredService;
use crate::error::{ChaosError, Result};
use crate::fault_tracker::FaultTracker;
use crate::history::{Micros, RunHistory, WriteId};

use client::ChaosClient;
pub use http_probe::ProbeStats;

/// Name prefix of all services that chaos runs create.
pub const SERVICE_PREFIX: &str = "chaos-";
pub const WEB_SERVICE: &str = "chaos-web";
pub const GLOBAL_SERVICE: &str = "chaos-everywhere";
pub const COUNTER_SERVICE: &str = "chaos-counter";
const CONTENDED_SERVICES: usize = 6;
const WRITERS: u32 = 4;
const WATCHED_SERVICES: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// State shared by all clients.
pub(crate) struct LoadState {
    pub tls: TlsClient,
    pub managers: Vec<String>,
    pub image: String,
    pub started_at: Instant,
    pub fault_tracker: Arc<FaultTracker>,
    /// Set to stop the writers.
    pub quiescing: AtomicBool,
    /// Set before the web service is removed, so that HTTP probes stop instead of counting failures.
    pub removing_services: AtomicBool,
    /// Set to stop all remaining clients.
    pub finished: AtomicBool,
    run_id: u32,
    next_write_id: AtomicU64,
    records: Mutex<LoadRecords>,
}

#[derive(Default)]
pub(crate) struct LoadRecords {
    pub history: RunHistory,
    pub violations: Vec<RuleViolation>,
    /// Time at which each service's removal was acknowledged, by service id.
    pub removed: BTreeMap<String, Instant>,
    pub probe_stats: BTreeMap<String, ProbeStats>,
    /// The highest number that the counter service has returned.
    pub max_counter: u64,
    /// The id and version that each watcher last received, by service name. `None` while it has no stream.
    pub watched_versions: BTreeMap<String, Option<(String, u64)>>,
}

impl LoadState {
    pub fn now(&self) -> Micros {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub fn lock(&self) -> MutexGuard<'_, LoadRecords> {
        lock(&self.records)
    }

    pub fn is_quiescing(&self) -> bool {
        self.quiescing.load(Ordering::Acquire)
    }

    pub fn is_finished(&self) -> bool {
        self.finished.load(Ordering::Acquire)
    }

    /// Returns a new write id and the label value that carries it. The label is unique across runs.
    pub fn new_write_id(&self) -> (WriteId, String) {
        let id = self.next_write_id.fetch_add(1, Ordering::Relaxed);
        (id, format!("{:08x}-{id}", self.run_id))
    }

    /// Parses the write id in a label. Returns 0 for a missing label or one from another run.
    pub fn parse_write_id(&self, label: Option<&String>) -> WriteId {
        let suffix = label.and_then(|text| text.strip_prefix(&format!("{:08x}-", self.run_id)));
        suffix.and_then(|id| id.parse().ok()).unwrap_or(0)
    }
}

/// The clients of one run.
pub struct ClientLoad {
    pub(crate) shared: Arc<LoadState>,
    runtime: Runtime,
    seed: u64,
    writers: Vec<tokio::task::JoinHandle<()>>,
    observers: Vec<tokio::task::JoinHandle<()>>,
}

/// The results that the clients collected during a run.
pub struct LoadResults {
    pub history: RunHistory,
    pub violations: Vec<RuleViolation>,
    pub probe_stats: BTreeMap<String, ProbeStats>,
    pub max_counter: u64,
}

/// Parameters for starting the clients.
pub struct LoadConfig<'a> {
    pub lab: &'a Lab,
    pub image: &'a str,
    pub seed: u64,
    pub fault_tracker: Arc<FaultTracker>,
    pub started_at: Instant,
    pub workers: Vec<(String, IpAddr)>,
}

impl ClientLoad {
    pub fn start(config: LoadConfig<'_>) -> Result<Self> {
        let context = Context::load(&config.lab.client_context_file())?;
        let identity = TlsIdentity::new(context.identity()?)?;
        // Threads inherit the network namespace of the thread that spawns them.
        let runtime = config.lab.in_netns("client", || {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            builder.worker_threads(2).enable_all().build()
        })?;
        let runtime = runtime.map_err(|source| ChaosError::Runtime { source })?;
        let shared = Arc::new(LoadState {
            tls: TlsClient::for_any_manager(&identity),
            managers: context.managers.clone(),
            image: config.image.to_owned(),
            started_at: config.started_at,
            fault_tracker: config.fault_tracker,
            quiescing: AtomicBool::new(false),
            removing_services: AtomicBool::new(false),
            finished: AtomicBool::new(false),
            run_id: rand::rng().random(),
            next_write_id: AtomicU64::new(1),
            records: Mutex::default(),
        });
        let (writers, observers) = (Vec::new(), Vec::new());
        let mut load = Self { shared, runtime, seed: config.seed, writers, observers };
        load.remove_all()?;
        let ports =
            load.with_client(
                |mut client| async move { spec::create_long_running(&mut client).await },
            )?;
        load.spawn_all(&config.workers, ports);
        Ok(load)
    }

    fn spawn_all(&mut self, workers: &[(String, IpAddr)], ports: spec::PublishedPorts) {
        let names: Vec<String> =
            (0..CONTENDED_SERVICES).map(|n| format!("{SERVICE_PREFIX}{n}")).collect();
        for number in 0..WRITERS {
            let client = self.client(number + 1);
            self.writers.push(self.runtime.spawn(writer::run(client, names.clone())));
        }
        let updater = self.client(WRITERS + 1);
        self.writers
            .push(self.runtime.spawn(writer::run_rollouts(updater, WEB_SERVICE.to_owned())));
        let number = WRITERS + 3 + u32::try_from(WATCHED_SERVICES).unwrap_or(0) + 1;
        let updater = self.client(number);
        self.writers
            .push(self.runtime.spawn(writer::run_rollouts(updater, COUNTER_SERVICE.to_owned())));
        let targets =
            workers.iter().map(|(_, address)| SocketAddr::from((*address, ports.counter)));
        let counter_client = counter::run(self.shared.clone(), targets.collect());
        self.observers.push(self.runtime.spawn(counter_client));
        let drainer = self.client(WRITERS + 2);
        let nodes: Vec<String> = workers.iter().map(|(name, _)| name.clone()).collect();
        self.writers.push(self.runtime.spawn(drainer::run(drainer, nodes)));
        let watched = names.iter().take(WATCHED_SERVICES).cloned().chain([WEB_SERVICE.to_owned()]);
        for (number, name) in (0u32..).zip(watched) {
            let client = self.client(WRITERS + 3 + number);
            self.observers.push(self.runtime.spawn(watcher::run(client, name)));
        }
        for (name, address) in workers {
            let target = SocketAddr::from((*address, ports.web));
            let probe = http_probe::run(self.shared.clone(), name.clone(), target);
            self.observers.push(self.runtime.spawn(probe));
        }
    }

    fn client(&self, number: u32) -> ChaosClient {
        let rng = StdRng::seed_from_u64(self.seed.wrapping_add(u64::from(number) << 32));
        ChaosClient::new(self.shared.clone(), number, rng)
    }

    /// Runs one operation to completion on the clients' runtime.
    fn with_client<T, F>(&self, operation: impl FnOnce(ChaosClient) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let task = self.runtime.spawn(operation(self.client(0)));
        self.runtime.block_on(task).unwrap_or_else(|error| {
            Err(ChaosError::Request {
                operation: "querying the cluster",
                reason: error.to_string(),
            })
        })
    }

    /// Stops the writers and reactivates all nodes. Any later change is made by the cluster itself.
    pub fn quiesce(&mut self) -> Result<()> {
        self.shared.quiescing.store(true, Ordering::Release);
        for writer in self.writers.drain(..) {
            // A writer that panicked has already recorded its history, and the panic is printed on stderr.
            let _ = self.runtime.block_on(writer);
        }
        self.with_client(|mut client| async move {
            drainer::undrain_all(&mut client, RETRY_TIMEOUT).await
        })
    }

    /// Reads the desired state after the writers have stopped. The reads are recorded in the history.
    pub fn desired_services(&self) -> Result<Vec<DesiredService>> {
        self.with_client(|mut client| async move {
            spec::read_desired(&mut client, RETRY_TIMEOUT).await
        })
    }

    /// Returns a violation for each watcher that does not receive the final state of its service in time.
    pub fn watch_gaps(&self, desired: &[DesiredService], timeout: Duration) -> Vec<RuleViolation> {
        let deadline = Instant::now() + timeout;
        loop {
            let gaps = watcher::gaps(&self.shared, desired);
            if gaps.is_empty() || Instant::now() > deadline {
                return gaps;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Returns a violation for each node whose task cannot reach the web service by name.
    pub fn check_service_discovery(&self, timeout: Duration) -> Result<Vec<RuleViolation>> {
        self.with_client(move |mut client| async move {
            discovery::check_all_nodes(&mut client, timeout).await
        })
    }

    /// Removes all chaos services, including leftovers from earlier runs.
    pub fn remove_all(&self) -> Result<()> {
        self.shared.removing_services.store(!self.observers.is_empty(), Ordering::Release);
        self.with_client(|mut client| async move {
            spec::remove_all(&mut client, RETRY_TIMEOUT).await?;
            counter::remove_volume(&mut client, RETRY_TIMEOUT).await
        })
    }

    /// Removes a node from the cluster, so that it can be replaced.
    pub fn remove_node(&self, name: &str) -> Result<()> {
        let name = name.to_owned();
        self.with_client(|mut client| async move { client.remove_node(&name, RETRY_TIMEOUT).await })
    }

    /// Returns the name of the leader.
    pub fn leader(&self, timeout: Duration) -> Result<String> {
        self.with_client(move |mut client| async move { client.leader(timeout).await })
    }

    /// Returns the names of the managers that are voters.
    pub fn voters(&self) -> Result<Vec<String>> {
        self.with_client(|mut client| async move { client.voters(RETRY_TIMEOUT).await })
    }

    /// Stops all clients and returns their results.
    pub fn finish(mut self) -> LoadResults {
        self.shared.finished.store(true, Ordering::Release);
        for observer in self.observers.drain(..) {
            let _ = self.runtime.block_on(observer);
        }
        self.runtime.shutdown_timeout(Duration::from_secs(2));
        let mut records = self.shared.lock();
        LoadResults {
            history: std::mem::take(&mut records.history),
            violations: std::mem::take(&mut records.violations),
            probe_stats: std::mem::take(&mut records.probe_stats),
            max_counter: records.max_counter,
        }
    }
}
