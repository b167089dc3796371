//! All simulated workers of a run.

use std::any::Any;
use std::error::Error as _;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use cluster_daemon::lock;
use cluster_identity::{
    ChannelOptions, Identity, JoinToken, KeyAndCsr, Role, TlsClient, TlsIdentity, connect_lazy,
    now_unix,
};
use cluster_pb::ca::v1::JoinRequest;
use cluster_pb::ca::v1::ca_client::CaClient;
use cluster_pb::types::v1::{NodeDescription, Resources};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{self, error::TrySendError};
use tonic::transport::Channel;

use crate::managers::ManagerGroup;
use crate::timeline::TaskTimeline;
use crate::worker::{SimulatedWorker, WorkerBehaviour, WorkerCommand};

/// Capacity of each worker's command queue.
const MAX_QUEUED_COMMANDS: usize = 1024;
/// Maximum number of concurrent joins.
const MAX_CONCURRENT_JOINS: usize = 64;
/// Number of node classes: the values of the engine label `class`, starting at `c0`.
pub const CLASSES: u32 = 10;
/// Number of values of the engine labels `zone` and `rack`. Each rack belongs to one zone.
pub const ZONES: u32 = 4;
pub const RACKS: u32 = 40;
const CPU_NANOS: u64 = 16_000_000_000;
const MEMORY_BYTES: u64 = 64 << 30;
const JOIN_RETRIES: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// State shared by all simulated workers.
pub struct FleetState {
    pub managers: Vec<String>,
    pub timeline: TaskTimeline,
    pub behaviour: WorkerBehaviour,
    sessions: AtomicUsize,
    sessions_opened: AtomicUsize,
    /// Maximum scheduling delay of the worker threads, in microseconds.
    lag_us: AtomicU64,
    /// Connections of frozen workers. They stay open so that the managers do not see a disconnect.
    frozen: Mutex<Vec<Box<dyn Any + Send>>>,
}

impl FleetState {
    pub fn now_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    /// Counts a session as open until the returned guard is dropped.
    pub fn open_session(self: &Arc<Self>) -> impl Drop + use<> {
        self.sessions.fetch_add(1, Ordering::Relaxed);
        self.sessions_opened.fetch_add(1, Ordering::Relaxed);
        SessionGuard(self.clone())
    }

    pub fn keep_open(&self, connection: impl Any + Send) {
        let mut frozen = lock(&self.frozen);
        frozen.push(Box::new(connection));
    }
}

struct SessionGuard(Arc<FleetState>);

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.0.sessions.fetch_sub(1, Ordering::Relaxed);
    }
}

pub struct WorkerHandle {
    pub name: String,
    pub commands: mpsc::Sender<WorkerCommand>,
}

pub struct WorkerFleet {
    pub shared: Arc<FleetState>,
    pub workers: Vec<WorkerHandle>,
    /// Time from the first join until the last node was ready.
    pub join_duration: Duration,
}

impl WorkerFleet {
    /// Joins `count` workers, runs them on the given runtime, and waits until the managers report all of them as ready.
    pub async fn join(
        managers: &ManagerGroup,
        count: u32,
        behaviour: WorkerBehaviour,
        timeout: Duration,
        runtime: &Handle,
    ) -> Result<Self> {
        let token = managers.api.join_token("worker").await?;
        let addresses = managers.addresses();
        let shared = Arc::new(FleetState {
            managers: addresses.clone(),
            timeline: TaskTimeline::start(),
            behaviour,
            sessions: AtomicUsize::new(0),
            sessions_opened: AtomicUsize::new(0),
            lag_us: AtomicU64::new(0),
            frozen: Mutex::default(),
        });
        runtime.spawn(watch_lag(shared.clone()));
        eprintln!("scale: {count} workers are joining");
        let start = Instant::now();
        let digest = token.parse::<JoinToken>().context("reading the join token")?.ca_digest;
        let tls = TlsClient::pinned(digest)?;
        let options = ChannelOptions::default();
        let ca_clients: Vec<CaClient<Channel>> = addresses
            .iter()
            .map(|address| Ok(CaClient::new(connect_lazy(address, &tls, &options)?)))
            .collect::<Result<_>>()?;
        let joins = (0..count).map(|number| {
            let client = ca_clients[number as usize % ca_clients.len()].clone();
            let (token, shared) = (token.clone(), shared.clone());
            runtime.spawn(async move {
                let identity = join(client, token, number).await?;
                let (commands, receiver) = mpsc::channel(MAX_QUEUED_COMMANDS);
                let tls = TlsIdentity::new(identity)?;
                let worker = SimulatedWorker::new(
                    number,
                    tls,
                    node_description(number, behaviour),
                    shared,
                    receiver,
                );
                tokio::spawn(worker.run());
                Ok(WorkerHandle { name: worker_name(number), commands })
            })
        });
        let handles: Vec<WorkerHandle> = stream::iter(joins)
            .buffered(MAX_CONCURRENT_JOINS)
            .map(|joined| joined.context("a join was interrupted").and_then(std::convert::identity))
            .try_collect()
            .await?;
        let mut fleet = Self { shared, workers: handles, join_duration: Duration::ZERO };
        fleet.wait_until_ready(managers, timeout).await?;
        fleet.join_duration = start.elapsed();
        eprintln!(
            "scale: all ready after {:.1} s; workers had a scheduling delay of up to {:.1} s",
            fleet.join_duration.as_secs_f64(),
            fleet.take_lag().as_secs_f64()
        );
        Ok(fleet)
    }

    async fn wait_until_ready(&self, managers: &ManagerGroup, timeout: Duration) -> Result<()> {
        let start = Instant::now();
        loop {
            let ready = managers.api.cluster().await?.workers_ready;
            if ready as usize >= self.workers.len() {
                return Ok(());
            }
            ensure!(
                start.elapsed() < timeout,
                "{ready} of {} workers are ready after {timeout:?}; allow more with --patience",
                self.workers.len()
            );
            tokio::time::sleep(POLL_INTERVAL * 10).await;
        }
    }

    /// Returns the number of open sessions.
    pub fn sessions(&self) -> usize {
        self.shared.sessions.load(Ordering::Relaxed)
    }

    /// Returns the number of sessions that have been opened so far.
    pub fn sessions_opened(&self) -> usize {
        self.shared.sessions_opened.load(Ordering::Relaxed)
    }

    /// Returns and resets the maximum scheduling delay of the worker threads. Workers on their own hosts would have no
    /// such delay, so a delay that exceeds their timeouts is an artefact of the benchmark.
    pub fn take_lag(&self) -> Duration {
        Duration::from_micros(self.shared.lag_us.swap(0, Ordering::Relaxed))
    }

    pub fn timeline(&self) -> &TaskTimeline {
        &self.shared.timeline
    }

    /// Sends a command to a worker. A frozen worker ignores it, as intended.
    pub fn send_command(&self, index: usize, send_command: WorkerCommand) -> Result<()> {
        match self.workers[index].commands.try_send(send_command) {
            Ok(()) | Err(TrySendError::Closed(_)) => Ok(()),
            Err(TrySendError::Full(_)) => {
                bail!(
                    "{} has not read its last {MAX_QUEUED_COMMANDS} commands",
                    self.workers[index].name
                )
            }
        }
    }
}

async fn watch_lag(shared: Arc<FleetState>) {
    loop {
        let start = Instant::now();
        tokio::time::sleep(POLL_INTERVAL).await;
        let delay = start.elapsed().saturating_sub(POLL_INTERVAL).as_micros();
        shared.lag_us.fetch_max(u64::try_from(delay).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

fn worker_name(number: u32) -> String {
    format!("worker-{number}")
}

async fn join(mut client: CaClient<Channel>, token: String, number: u32) -> Result<Identity> {
    let key = KeyAndCsr::generate()?;
    let csr_der = pem::parse(&key.csr_pem).context("parsing the generated CSR")?.into_contents();
    let request = JoinRequest {
        token,
        csr_der,
        name: worker_name(number),
        role: Role::Worker.to_string(),
        now_ms: now_unix() * 1000,
    };
    let mut response = client.join(request.clone()).await;
    // All joins share a few connections, and managers soon close unauthenticated ones.
    for _ in 0..JOIN_RETRIES {
        if response.as_ref().is_err_and(|status| status.source().is_some()) {
            response = client.join(request.clone()).await;
        }
    }
    let response = response.context("joining")?.into_inner();
    Ok(Identity::new(response.chain, key.key_pem, response.ca)?)
}

fn node_description(number: u32, behaviour: WorkerBehaviour) -> NodeDescription {
    let labels = [
        ("class", format!("c{}", number % CLASSES)),
        ("zone", format!("z{}", number % RACKS % ZONES)),
        ("rack", format!("r{}", number % RACKS)),
    ];
    let cpu_nanos = if behaviour.cpu_nanos > 0 { behaviour.cpu_nanos } else { CPU_NANOS };
    NodeDescription {
        address: format!("10.{}.{}.{}", number >> 16 & 255, number >> 8 & 255, number & 255),
        mesh_port: 7200,
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        boot: 1,
        capacity: Some(Resources { cpu_nanos, memory_bytes: MEMORY_BYTES }),
        labels: labels.map(|(key, value)| (key.to_owned(), value)).into(),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        runtime: "simulated".to_owned(),
        healthy: true,
        ..Default::default()
    }
}
