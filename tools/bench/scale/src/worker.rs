//! A simulated worker, with a real session and fake containers.
//!
//! It follows the protocol of `cluster-worker` (hello, heartbeats, status reports that are resent until acknowledged,
//! endpoint acknowledgements, usage, failover to the next manager) and accepts the same messages. It persists nothing, and
//! keeps only the digests of its endpoints.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cluster_identity::{
    AdaptiveTimeout, ChannelOptions, ConnectError, TlsClient, TlsIdentity, connect,
};
use cluster_model::ClusterVersion;
use cluster_model::{ObservedState, StatusReport, TaskId};
use cluster_pb::control::v1::InUse;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::dispatcher::v1::manager_message::Item as FromManager;
use cluster_pb::dispatcher::v1::worker_message::Item as ToManager;
use cluster_pb::types::v1::NodeDescription;
use cluster_wire::assignment_state::{self, AssignmentState};
use cluster_wire::dispatch::report_to_pb;
use cluster_wire::endpoint_buckets::BucketDigests;
use prost::Message as _;
use rand::RngExt as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::fleet::FleetState;

const MAX_QUEUED_MESSAGES: usize = 64;
const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// This timeout and the limits below match the real worker's, and back off in the same way.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
const OPEN_TIMEOUT_MAX: Duration = Duration::from_secs(10);
const PING_PERIOD: Duration = Duration::from_millis(1100);
const PING_TIMEOUT: Duration = Duration::from_millis(600);
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(1500);
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(1);
const USAGE_PERIOD: Duration = Duration::from_secs(10);
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
const REPORTS_IN_FLIGHT_MAX: usize = 4;
const MAX_TASKS_PER_REPORT: usize = 256;
const MTU: u32 = 1500;

/// Settings of the simulated containers and of their node.
#[derive(Clone, Copy, Debug, Default)]
pub struct WorkerBehaviour {
    /// Delay from the assignment until the container runs.
    pub start_delay: Duration,
    /// Number of container starts that fail, per thousand.
    pub fail_per_mille: u32,
    pub cpu_nanos: u64,
    /// Whether the node joins networks, and encrypts them in its kernel.
    pub has_router: bool,
}

/// A command from the benchmark to a worker.
#[derive(Clone, Copy, Debug)]
pub enum WorkerCommand {
    /// Makes the task's container exit with code 1.
    Exit(TaskId),
    /// Simulates a power loss: the connection stays open, but the worker sends nothing more.
    Freeze,
    /// Closes the session, as a reset of its connection would.
    Reconnect,
}

/// A [`pb::Endpoints`] without its entries. Real workers decode them on their own hosts, whereas thousands of simulated ones
/// would take the managers' CPU time for it.
#[derive(prost::Message)]
struct EndpointsSummary {
    #[prost(uint64, tag = "1")]
    version: u64,
    #[prost(bool, tag = "2")]
    full: bool,
    #[prost(bool, tag = "3")]
    more: bool,
    #[prost(uint32, repeated, tag = "11")]
    replaced_buckets: Vec<u32>,
    #[prost(btree_map = "uint32, fixed64", tag = "12")]
    digest_changes: BTreeMap<u32, u64>,
}

struct SimulatedTask {
    assignment: AssignmentState,
    state: ObservedState,
    /// Whether a manager has requested the task's shutdown.
    stop_requested: bool,
}

pub struct SimulatedWorker {
    pub number: u32,
    pub tls: TlsIdentity,
    pub description: NodeDescription,
    pub shared: Arc<FleetState>,
    pub commands: mpsc::Receiver<WorkerCommand>,
    tasks: BTreeMap<TaskId, SimulatedTask>,
    starting: VecDeque<(Instant, TaskId)>,
    /// Tasks whose status is not yet reported, in order. Each is reported with its latest state.
    unreported: Vec<TaskId>,
    in_flight: VecDeque<(u64, Vec<TaskId>)>,
    endpoints_version: u64,
    endpoint_digests: BucketDigests,
    /// Whether more chunks of the current update of the endpoints are expected.
    expects_more_endpoints: bool,
    rng: StdRng,
    last_received: Instant,
}

impl SimulatedWorker {
    pub fn new(
        number: u32,
        tls: TlsIdentity,
        description: NodeDescription,
        shared: Arc<FleetState>,
        commands: mpsc::Receiver<WorkerCommand>,
    ) -> Self {
        Self {
            number,
            tls,
            description,
            shared,
            commands,
            tasks: BTreeMap::new(),
            starting: VecDeque::new(),
            unreported: Vec::new(),
            in_flight: VecDeque::new(),
            endpoints_version: 0,
            endpoint_digests: BucketDigests::default(),
            expects_more_endpoints: false,
            rng: StdRng::seed_from_u64(u64::from(number)),
            last_received: Instant::now(),
        }
    }

    /// Keeps a session open, reconnecting as needed, until the worker is frozen.
    pub async fn run(mut self) {
        // Shuffle as real workers do, so that the workers of a failed manager spread over the remaining ones.
        let mut managers = self.shared.managers.clone();
        managers.shuffle(&mut self.rng);
        let mut index = 0;
        let mut backoff = INITIAL_BACKOFF;
        let mut timeouts = AdaptiveTimeout::default();
        loop {
            let address = &managers[index % managers.len()];
            let start = Instant::now();
            self.last_received = start;
            if std::mem::take(&mut self.expects_more_endpoints) {
                self.endpoint_digests = BucketDigests::default();
            }
            let (connected, timed_out) = match self.open_session(address, timeouts).await {
                Ok((inbound, out)) => {
                    let guard = self.shared.open_session();
                    let frozen = self.run_session(inbound, out).await;
                    drop(guard);
                    if frozen {
                        return;
                    }
                    (true, self.last_received.elapsed() >= UNRESPONSIVE_AFTER)
                }
                Err(timed_out) => (false, timed_out),
            };
            let steady = timeouts.record_disconnect(start.elapsed(), timed_out);
            if steady || (connected && !timed_out) {
                backoff = INITIAL_BACKOFF;
            }
            index += 1;
            // Add jitter, so that the workers of a failed manager do not all reconnect at once.
            tokio::time::sleep(backoff.mul_f64(self.rng.random_range(0.5..=1.0))).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Opens a session. The error value is `true` if the attempt timed out.
    async fn open_session(
        &self,
        address: &str,
        timeouts: AdaptiveTimeout,
    ) -> Result<(Streaming<pb::ManagerMessage>, mpsc::Sender<pb::WorkerMessage>), bool> {
        let ping_timeout = timeouts.scale(PING_TIMEOUT);
        let options = ChannelOptions {
            connect_timeout: timeouts.scale(CONNECT_TIMEOUT).min(CONNECT_TIMEOUT_MAX),
            keep_alive_interval: PING_PERIOD,
            keep_alive_timeout: ping_timeout,
            stable_keep_alive_timeout: (ping_timeout > PING_TIMEOUT).then_some(PING_TIMEOUT),
            ..Default::default()
        };
        let channel = connect(address, &TlsClient::for_any_manager(&self.tls), &options).await;
        let channel = channel.map_err(|error| matches!(error, ConnectError::Timeout { .. }))?;
        let (out, receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let digest = assignment_state::digest(
            self.tasks.iter().map(|(task, entry)| (*task, &entry.assignment)),
        );
        let has_router = self.shared.behaviour.has_router;
        let public_key = format!("{:064x}", self.number);
        let hello = pb::Hello {
            mtu: if has_router { MTU } else { 0 },
            encryption: has_router.then_some(pb::Encryption { public_key, by_kernel: true }),
            endpoints: Some(pb::CachedEndpoints {
                version: self.endpoints_version,
                digests: self.endpoint_digests.0.clone(),
                busy_services: None,
            }),
            description: Some(self.description.clone()),
            held: digest,
            knows_image_requests: false,
            understands: ClusterVersion::CURRENT.into(),
            knows_exec: false,
            ..Default::default()
        };
        out.try_send(pb::WorkerMessage { item: Some(ToManager::Hello(hello)) })
            .map_err(|_| false)?;
        let mut client =
            DispatcherClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let opened = client.session(ReceiverStream::new(receiver));
        let timeout = timeouts.scale(OPEN_TIMEOUT).min(OPEN_TIMEOUT_MAX);
        let opened = tokio::time::timeout(timeout, opened).await;
        let opened = opened.map_err(|_| true)?.map_err(|_| false)?;
        Ok((opened.into_inner(), out))
    }

    /// Runs a session. Returns `true` if the worker was frozen, and `false` if the session ended.
    async fn run_session(
        &mut self,
        mut inbound: Streaming<pb::ManagerMessage>,
        out: mpsc::Sender<pb::WorkerMessage>,
    ) -> bool {
        // Resend all reports that were not acknowledged.
        let unacknowledged: Vec<TaskId> =
            self.in_flight.drain(..).flat_map(|(_, tasks)| tasks).collect();
        self.unreported.extend(unacknowledged);
        let mut reports = 0;
        let mut heartbeats = 0;
        let mut period = HEARTBEAT_PERIOD;
        let mut next_heartbeat = Instant::now() + period.mul_f64(self.rng.random_range(0.0..1.0));
        let mut next_usage = next_heartbeat;
        loop {
            let send = |item| out.try_send(pb::WorkerMessage { item: Some(item) }).is_ok();
            while !self.unreported.is_empty() && self.in_flight.len() < REPORTS_IN_FLIGHT_MAX {
                reports += 1;
                if !send(ToManager::Report(self.build_report(reports))) {
                    return false;
                }
            }
            let next_start = self.starting.front().map(|(at, _)| *at);
            tokio::select! {
                received = inbound.message() => {
                    let Ok(Some(message)) = received else { return false };
                    self.last_received = Instant::now();
                    self.shared.timeline.record_message(message_kind(&message));
                    let mut reply = None;
                    match message.item {
                        Some(FromManager::Welcome(welcome)) => {
                            period = Duration::from_millis(welcome.heartbeat_period_ms.max(50));
                        }
                        Some(FromManager::Assignments(message)) => self.apply_assignments(message),
                        Some(FromManager::Reported(reported)) => self.on_acknowledged(reported.sequence),
                        Some(FromManager::Endpoints(message)) => reply = self.apply_endpoints(&message.encode_to_vec()),
                        Some(FromManager::EncodedEndpoints(bytes)) => reply = self.apply_endpoints(&bytes),
                        _ => {}
                    }
                    if !reply.is_none_or(send) {
                        return false;
                    }
                }
                Some(command) = self.commands.recv() => match command {
                    WorkerCommand::Exit(task) => self.finish_task(task, ObservedState::Failed),
                    WorkerCommand::Reconnect => return false,
                    WorkerCommand::Freeze => {
                        // Keep the connection open, because a power loss does not close it.
                        self.shared.keep_open((Box::new(inbound), out.clone()));
                        return true;
                    }
                },
                () = sleep_until(next_start) => self.start_due_tasks(),
                () = tokio::time::sleep_until(next_heartbeat) => {
                    heartbeats += 1;
                    let heartbeat = pb::Heartbeat { sequence: heartbeats, ..Default::default() };
                    if !send(ToManager::Heartbeat(heartbeat)) {
                        return false;
                    }
                    if next_usage <= next_heartbeat {
                        next_usage = next_heartbeat + USAGE_PERIOD;
                        if !send(ToManager::Usage(self.measure_usage())) {
                            return false;
                        }
                    }
                    next_heartbeat = Instant::now() + period.mul_f64(self.rng.random_range(0.9..=1.0));
                }
            }
        }
    }

    /// Returns random figures for the host and for each service with a running task.
    fn measure_usage(&mut self) -> pb::Usage {
        let mut counts = BTreeMap::new();
        for task in self.tasks.values().filter(|task| task.state == ObservedState::Running) {
            *counts.entry(task.assignment.service.0).or_default() += 1;
        }
        let mut sample = || {
            let cpu_microcores = self.rng.random_range(0..1_000_000);
            Some(InUse { cpu_microcores, memory_bytes: 64 << 20, ..Default::default() })
        };
        let services = counts
            .into_iter()
            .map(|(id, count)| pb::UsageSum { id, count, in_use: sample() })
            .collect();
        pb::Usage { services, machine: sample(), ..Default::default() }
    }

    /// Applies an encoded message. Returns the acknowledgement if it is the last one of its set.
    fn apply_endpoints(&mut self, bytes: &[u8]) -> Option<ToManager> {
        self.shared.timeline.record_endpoint_bytes(bytes.len());
        let EndpointsSummary { version, full, more, replaced_buckets, digest_changes } =
            EndpointsSummary::decode(bytes).ok()?;
        if full && !self.expects_more_endpoints {
            self.endpoint_digests = BucketDigests::default();
        }
        self.endpoint_digests.apply(&pb::Endpoints {
            replaced_buckets,
            digest_changes,
            ..Default::default()
        });
        (self.endpoints_version, self.expects_more_endpoints) = (version, more);
        (!more).then_some(ToManager::Acknowledge(pb::Acknowledge { endpoints_version: version }))
    }

    fn apply_assignments(&mut self, message: pb::Assignments) {
        let mut listed = message.full.then(std::collections::HashSet::new);
        for assignment in &message.tasks {
            let Ok(task) = assignment.task_id.parse::<TaskId>() else { continue };
            let Ok(parsed) = AssignmentState::from_pb(assignment) else { continue };
            if let Some(listed) = &mut listed {
                listed.insert(task);
            }
            let should_run = matches!(assignment.desired_state.as_str(), "running");
            let (service, slot) = (parsed.service, assignment.slot);
            let mut existing = self.tasks.get_mut(&task);
            if let Some(entry) = &mut existing {
                entry.assignment = parsed.clone();
            }
            match existing {
                None if should_run => {
                    self.shared.timeline.record_assigned(task, service, slot, self.number);
                    self.tasks.insert(
                        task,
                        SimulatedTask {
                            assignment: parsed,
                            state: ObservedState::Accepted,
                            stop_requested: false,
                        },
                    );
                    self.starting
                        .push_back((Instant::now() + self.shared.behaviour.start_delay, task));
                }
                None => {
                    // The task is either on standby (`ready`), or was shut down before this worker received it.
                    let ready = assignment.desired_state == "ready";
                    let state = if ready { ObservedState::Ready } else { ObservedState::Shutdown };
                    self.tasks.insert(
                        task,
                        SimulatedTask { assignment: parsed, state, stop_requested: false },
                    );
                    self.unreported.push(task);
                }
                Some(entry) if should_run && entry.state == ObservedState::Ready => {
                    self.shared.timeline.record_assigned(task, service, slot, self.number);
                    entry.state = ObservedState::Starting;
                    self.starting
                        .push_back((Instant::now() + self.shared.behaviour.start_delay, task));
                }
                Some(entry) if !should_run && assignment.desired_state != "ready" => {
                    if !entry.stop_requested {
                        entry.stop_requested = true;
                        self.finish_task(task, ObservedState::Shutdown);
                    }
                }
                Some(_) => {}
            }
        }
        for removed in &message.removed {
            if let Ok(task) = removed.parse::<TaskId>() {
                self.tasks.remove(&task);
            }
        }
        // Remove unlisted tasks only if the full set came in one message. A set in several chunks removes none.
        if let Some(listed) = listed.filter(|_| !message.more && message.sequence == 1) {
            self.tasks.retain(|task, _| listed.contains(task));
        }
        if self.shared.behaviour.start_delay.is_zero() {
            self.start_due_tasks();
        }
    }

    fn start_due_tasks(&mut self) {
        let now = Instant::now();
        while let Some((_, task)) = pop_front_if(&mut self.starting, |(at, _)| *at <= now) {
            let failure_rate = self.shared.behaviour.fail_per_mille;
            let failed = failure_rate > 0 && self.rng.random_range(0..1000) < failure_rate;
            let Some(entry) = self.tasks.get_mut(&task).filter(|entry| !entry.state.is_terminal())
            else {
                continue;
            };
            if failed {
                self.finish_task(task, ObservedState::Failed);
                continue;
            }
            entry.state = ObservedState::Running;
            self.shared.timeline.record_running(task);
            self.unreported.push(task);
        }
    }

    fn finish_task(&mut self, task: TaskId, state: ObservedState) {
        let Some(entry) = self.tasks.get_mut(&task).filter(|entry| !entry.state.is_terminal())
        else {
            return;
        };
        entry.state = state;
        self.unreported.push(task);
        self.shared.timeline.record_stopped(task);
    }

    fn build_report(&mut self, sequence: u64) -> pb::Report {
        let count = self.unreported.len().min(MAX_TASKS_PER_REPORT);
        let tasks: Vec<TaskId> = self.unreported.drain(..count).collect();
        let at_ms = self.shared.now_ms();
        let statuses = tasks.iter().filter_map(|task| {
            let entry = self.tasks.get(task)?;
            let mut report = StatusReport::new(*task, entry.state, at_ms);
            report.exit_code = (entry.state == ObservedState::Failed).then_some(1);
            Some(report_to_pb(&report))
        });
        let report = pb::Report { sequence, tasks: statuses.collect(), now_ms: Some(at_ms) };
        self.in_flight.push_back((sequence, tasks));
        report
    }

    fn on_acknowledged(&mut self, sequence: u64) {
        while let Some((_, tasks)) =
            pop_front_if(&mut self.in_flight, |(number, _)| *number <= sequence)
        {
            self.shared.timeline.record_acknowledged(tasks.len());
        }
    }
}

/// Returns the index of the message's kind in [`crate::timeline::MESSAGE_METRICS`].
fn message_kind(message: &pb::ManagerMessage) -> usize {
    match message.item {
        Some(FromManager::Assignments(_)) => 0,
        Some(FromManager::Reported(_)) => 1,
        Some(FromManager::Endpoints(_) | FromManager::EncodedEndpoints(_)) => 2,
        Some(FromManager::Withdrawn(_)) => 3,
        Some(FromManager::Heard(_)) => 4,
        _ => 5,
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn pop_front_if<T>(queue: &mut VecDeque<T>, predicate: impl Fn(&T) -> bool) -> Option<T> {
    queue.front().is_some_and(predicate).then(|| queue.pop_front()).flatten()
}
