//! A fake worker that implements the dispatcher protocol but runs no containers.

use cluster_model::ClusterVersion;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster_identity::{Context, TlsIdentity};
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::control::v1::{ExecRequest, GetNodeRequest};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::dispatcher::v1::manager_message::Item as FromManager;
use cluster_pb::dispatcher::v1::worker_message::Item as ToManager;
use cluster_pb::types::v1 as types;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::{ManagerProcess, channel, eventually, hang_timeout};

pub struct FakeWorker {
    pub id: String,
    pub identity: TlsIdentity,
    pub boot_number: u64,
    /// Digest of the assignments that the worker already has.
    pub assignments_digest: Vec<u8>,
    /// Their term and version.
    pub held_stamp: (u64, u64),
    /// Whether the worker announces support for image requests.
    pub supports_images: bool,
    pub feature_version: ClusterVersion,
    pub lacks_btrfs: bool,
}

impl FakeWorker {
    pub fn new(identity: TlsIdentity) -> Self {
        let id = identity.identity().node_id.clone();
        Self {
            id,
            identity,
            boot_number: 1,
            assignments_digest: Vec::new(),
            held_stamp: (0, 0),
            supports_images: false,
            feature_version: ClusterVersion::CURRENT,
            lacks_btrfs: false,
        }
    }

    fn hello(&self) -> pb::Hello {
        let description = types::NodeDescription {
            address: "127.0.0.1".into(),
            mesh_port: 7101,
            os: "linux".into(),
            arch: "x86_64".into(),
            boot: self.boot_number,
            capacity: Some(types::Resources { cpu_nanos: 4_000_000_000, memory_bytes: 1 << 32 }),
            healthy: true,
            ..Default::default()
        };
        pb::Hello {
            description: Some(description),
            held: self.assignments_digest.clone(),
            knows_image_requests: self.supports_images,
            understands: self.feature_version.into(),
            knows_exec: true,
            lacks_btrfs: self.lacks_btrfs,
            held_term: self.held_stamp.0,
            held_version: self.held_stamp.1,
            ..Default::default()
        }
    }

    /// Opens a session, sends the hello message and starts the heartbeats.
    pub async fn open_session(&self, manager: &ManagerProcess) -> WorkerSession {
        let channel = channel(&manager.address, &self.identity);
        let (outbound, receiver) = mpsc::channel(64);
        outbound.send(to_message(ToManager::Hello(self.hello()))).await.unwrap();
        let inbound = DispatcherClient::new(channel.clone())
            .session(ReceiverStream::new(receiver))
            .await
            .unwrap()
            .into_inner();
        WorkerSession {
            channel,
            heartbeat_task: tokio::spawn(send_heartbeats(outbound.clone())),
            outbound,
            inbound,
            report_sequence: 0,
            sent_reports: Vec::new(),
            view: WorkerView::default(),
        }
    }

    /// Opens a session, and waits until it has all assignments and endpoints and the node is `ready`. The manager sends
    /// the assignments and endpoints before it has stored the node's state.
    pub async fn connect(&self, manager: &ManagerProcess) -> WorkerSession {
        let mut session = self.open_session(manager).await;
        session
            .wait_for("all assignments and endpoints", |view| {
                view.is_synced && view.endpoints_version.is_some()
            })
            .await;
        eventually("the node to be ready", async || {
            // The manager renews this file, so it works even after the test's own certificate has expired.
            let path = manager.data_dir.with_file_name("manager-1").join("admin.json");
            let admin = TlsIdentity::new(Context::load(&path).ok()?.identity().ok()?).ok()?;
            let request = GetNodeRequest { node: self.id.clone(), stale: false };
            let mut control = ControlClient::new(channel(&manager.address, &admin));
            let node = control.get_node(request).await.ok()?.into_inner().node?;
            (node.state == "ready").then_some(())
        })
        .await;
        session
    }
}

fn to_message(item: ToManager) -> pb::WorkerMessage {
    pb::WorkerMessage { item: Some(item) }
}

async fn send_heartbeats(outbound: mpsc::Sender<pb::WorkerMessage>) {
    let mut interval = tokio::time::interval(Duration::from_millis(200));
    loop {
        interval.tick().await;
        if outbound.send(to_message(ToManager::Heartbeat(pb::Heartbeat::default()))).await.is_err()
        {
            return;
        }
    }
}

/// The worker's view of the cluster, built from the messages that its session has received.
#[derive(Debug, Default)]
pub struct WorkerView {
    pub welcome: Option<pb::Welcome>,
    pub managers: Vec<String>,
    /// Whether the complete set of assignments has been received or confirmed.
    pub is_synced: bool,
    /// Whether the manager confirmed the worker's digest instead of sending the full set of assignments.
    pub digest_matched: bool,
    /// Term and version of the last assignments message.
    pub term_and_version: (u64, u64),
    pub assignments_sequence: u64,
    pub assignments: BTreeMap<String, pb::Assignment>,
    /// Version of the last endpoints message.
    pub endpoints_version: Option<u64>,
    /// Task IDs of the backends, keyed by service ID.
    pub backends: BTreeMap<String, BTreeSet<String>>,
    /// Services with routes, keyed by service ID.
    pub routed_services: BTreeMap<String, pb::RoutedService>,
    /// Route certificates, keyed by host.
    pub certificates: BTreeMap<String, pb::HostCertificate>,
    pub ingress_rules: pb::IngressRules,
    /// Endpoints version that every live worker has acknowledged. Backends removed up to it get no new connections.
    pub withdrawn_version: u64,
    /// Sequence number of the last status report that the manager has recorded.
    pub acked_report_sequence: u64,
    /// The worker that stores the last log lines of this worker, in case this one goes down.
    pub keeper: pb::Keeper,
    pub log_requests: Vec<pb::LogRequest>,
    pub image_requests: Vec<pb::ImageRequest>,
    pub exec_offers: Vec<pb::ExecOffer>,
    pub usage_watches: Vec<pb::WatchUsage>,
    /// Registries for which the worker has credentials.
    pub login_registries: Vec<String>,
    /// Contents of secrets and configs, in order of arrival.
    pub files: Vec<Vec<u8>>,
    /// The most recent volume instructions.
    pub volume_work: pb::VolumeWork,
    pub log_targets: Vec<pb::LogOrder>,
    pub trust: Option<pb::Trust>,
}

impl WorkerView {
    pub fn desired_state(&self, task: &str) -> Option<&str> {
        self.assignments.get(task).map(|assignment| assignment.desired_state.as_str())
    }

    fn apply_message(&mut self, item: FromManager) {
        match item {
            FromManager::Welcome(welcome) => self.welcome = Some(welcome),
            FromManager::Managers(managers) => self.managers = managers.addresses,
            FromManager::Duplicate(other) => panic!("{} runs as this node", other.address),
            FromManager::EncodedEndpoints(_) => panic!("this worker sends no `Hello.endpoints`"),
            FromManager::Assignments(message) => self.apply_assignments(message),
            FromManager::Endpoints(message) => {
                if message.full {
                    self.backends.clear();
                    self.routed_services.clear();
                    self.certificates.clear();
                }
                let ingress = message.ingress.unwrap_or_default();
                self.routed_services.extend(
                    ingress.services.into_iter().map(|route| (route.service_id.clone(), route)),
                );
                self.routed_services.retain(|id, _| !ingress.services_gone.contains(id));
                self.certificates
                    .extend(ingress.certificates.into_iter().map(|cert| (cert.host.clone(), cert)));
                self.certificates.retain(|host, _| !ingress.certificates_gone.contains(host));
                if let Some(rules) = ingress.rules {
                    self.ingress_rules = rules;
                }
                for service in message.services {
                    let backends = self.backends.entry(service.service_id).or_default();
                    if !service.delta {
                        backends.clear();
                    }
                    backends.extend(service.backends.into_iter().map(|backend| backend.task_id));
                    backends.retain(|task| !service.gone.contains(task));
                }
                for service_id in message.gone {
                    self.backends.remove(&service_id);
                }
                self.endpoints_version = Some(message.version);
            }
            FromManager::Withdrawn(withdrawn) => {
                assert!(
                    withdrawn.version >= self.withdrawn_version,
                    "the withdrawn version decreased"
                );
                self.withdrawn_version = withdrawn.version;
            }
            FromManager::Heard(_) => {}
            FromManager::Trust(trust) => self.trust = Some(trust),
            FromManager::Reported(reported) => self.acked_report_sequence = reported.sequence,
            FromManager::Keeper(keeper) => self.keeper = keeper,
            FromManager::LogRequest(request) => self.log_requests.push(request),
            // The leader sends these at any time, so they would take the place of the request that a test expects.
            FromManager::ImageRequest(pb::ImageRequest {
                ask: Some(pb::image_request::Ask::Prefetch(_)),
                ..
            }) => {}
            FromManager::ImageRequest(request) => self.image_requests.push(request),
            FromManager::ExecOffer(offer) => self.exec_offers.push(offer),
            FromManager::WatchUsage(watch) => self.usage_watches.push(watch),
            FromManager::Logins(logins) => {
                self.login_registries =
                    logins.logins.into_iter().map(|login| login.registry).collect();
            }
            FromManager::TaskFile(file) => self.files.push(file.content),
            FromManager::VolumeWork(work) => self.volume_work = work,
            FromManager::LogOrders(orders) => self.log_targets = orders.targets,
            FromManager::KeptImages(_) | FromManager::Scraping(_) => {}
        }
    }

    fn apply_assignments(&mut self, message: pb::Assignments) {
        assert_eq!(message.sequence, self.assignments_sequence + 1, "gap in the sequence numbers");
        let stamp = (message.term, message.version);
        assert!(
            stamp >= self.term_and_version,
            "{stamp:?} is older than {:?}",
            self.term_and_version
        );
        (self.assignments_sequence, self.term_and_version) = (message.sequence, stamp);
        for mut task in message.tasks {
            let previous = self.assignments.get(&task.task_id);
            let same_spec = |other: &pb::Assignment| {
                (&other.service_id, other.revision) == (&task.service_id, task.revision)
            };
            let shared_spec =
                || self.assignments.values().find(|other| same_spec(other))?.spec.clone();
            task.spec = task.spec.clone().or_else(|| previous?.spec.clone()).or_else(shared_spec);
            assert!(task.spec.is_some(), "no spec for {}", task.task_id);
            self.assignments.insert(task.task_id.clone(), task);
        }
        for task in message.removed {
            self.assignments.remove(&task);
        }
        // `as_held` means that the worker's digest matched, so the assignments that it already holds are current.
        self.is_synced |= (message.full && !message.more) || message.as_held;
        self.digest_matched |= message.as_held;
    }
}

pub struct WorkerSession {
    channel: Channel,
    outbound: mpsc::Sender<pb::WorkerMessage>,
    inbound: Streaming<pb::ManagerMessage>,
    heartbeat_task: JoinHandle<()>,
    report_sequence: u64,
    sent_reports: Vec<pb::Report>,
    pub view: WorkerView,
}

impl Drop for WorkerSession {
    fn drop(&mut self) {
        self.heartbeat_task.abort();
    }
}

impl WorkerSession {
    /// Stops the heartbeats but keeps the connection open.
    pub fn stop_heartbeats(&self) {
        self.heartbeat_task.abort();
    }

    pub fn resume_heartbeats(&mut self) {
        self.heartbeat_task = tokio::spawn(send_heartbeats(self.outbound.clone()));
    }

    async fn send_item(&self, item: ToManager) {
        self.outbound.send(to_message(item)).await.unwrap();
    }

    pub async fn send(&self, item: ToManager) {
        self.outbound.send(to_message(item)).await.unwrap();
    }

    pub async fn call_hook(&self, request: pb::CallHookRequest) -> pb::CallHookResponse {
        DispatcherClient::new(self.channel.clone()).call_hook(request).await.unwrap().into_inner()
    }

    pub async fn acknowledge_endpoints(&self, endpoints_version: u64) {
        self.send_item(ToManager::Acknowledge(pb::Acknowledge { endpoints_version })).await;
    }

    /// Waits for an image request, replies to it, and returns the request.
    pub async fn reply_to_image_request(&mut self, reply: pb::ImageReply) -> pb::ImageRequest {
        self.wait_for("an image request", |view| !view.image_requests.is_empty()).await;
        let request = self.view.image_requests.remove(0);
        let request_id = request.request_id.clone();
        self.send_item(ToManager::ImageReply(pb::ImageReply { request_id, ..reply })).await;
        request
    }

    /// Reports that the transfer of volume data with this operation id has finished. `last` marks the final
    /// transfer of a move.
    pub async fn report_copied(&self, operation_id: u64, last: bool) {
        let copied = vec![pb::CopiedPart { ticket: operation_id, last, error: String::new() }];
        self.send_item(ToManager::VolumeReport(pb::VolumeReport {
            copied,
            discarded: Vec::new(),
            ..Default::default()
        }))
        .await;
    }

    /// Waits for an exec offer, and opens the stream that serves it.
    pub async fn accept_exec(
        &mut self,
    ) -> (mpsc::Sender<pb::ServeExecRequest>, Streaming<ExecRequest>) {
        self.wait_for("an offer", |view| !view.exec_offers.is_empty()).await;
        let offer = self.view.exec_offers.remove(0);
        let (sender, receiver) = mpsc::channel(4);
        let first = pb::ServeExecRequest { request_id: offer.request_id, response: None };
        sender.send(first).await.unwrap();
        let mut client = DispatcherClient::new(self.channel.clone());
        let response = client.serve_exec(ReceiverStream::new(receiver)).await.unwrap();
        (sender, response.into_inner())
    }

    /// Reports task states, and returns the sequence number of the report.
    pub async fn report_states(&mut self, tasks: &[(&str, &str)]) -> u64 {
        let report = |(task, state): &(&str, &str)| pb::TaskReport {
            task_id: (*task).into(),
            state: (*state).into(),
            at_ms: 1,
            ready: *state == "running",
            ..Default::default()
        };
        self.send_report(tasks.iter().map(report).collect()).await
    }

    pub async fn send_report(&mut self, tasks: Vec<pb::TaskReport>) -> u64 {
        self.report_sequence += 1;
        let report = pb::Report { sequence: self.report_sequence, tasks, now_ms: None };
        self.sent_reports.push(report.clone());
        self.send_item(ToManager::Report(report)).await;
        self.report_sequence
    }

    /// Reports a task's state and waits until the manager has recorded it.
    pub async fn set_task_state(&mut self, task: &str, state: &str) {
        let sequence = self.report_states(&[(task, state)]).await;
        self.wait_for("the report to be recorded", |view| view.acked_report_sequence >= sequence)
            .await;
    }

    /// Waits for at least `count` assignments, reports all of them as running, and returns their task IDs.
    pub async fn run_tasks(&mut self, count: usize) -> Vec<String> {
        self.wait_for("assignments", |view| view.assignments.len() >= count).await;
        let tasks: Vec<String> = self.view.assignments.keys().cloned().collect();
        for task in &tasks {
            self.set_task_state(task, "running").await;
        }
        tasks
    }

    /// Receives messages until `condition` holds.
    pub async fn wait_for(&mut self, description: &str, condition: impl Fn(&WorkerView) -> bool) {
        let receive = async {
            while !condition(&self.view) {
                match self.inbound.message().await {
                    Ok(Some(message)) => self.view.apply_message(message.item.unwrap()),
                    result => panic!("the session ended ({result:?}) before {description}"),
                }
            }
        };
        if tokio::time::timeout(hang_timeout(), receive).await.is_err() {
            panic!("timed out waiting for {description}: {:?}", self.view);
        }
    }

    /// Receives one message. Returns false if the session has ended.
    pub async fn receive_one(&mut self) -> bool {
        let Ok(Some(message)) = self.inbound.message().await else { return false };
        self.view.apply_message(message.item.unwrap());
        true
    }

    /// Receives messages until the assignments are complete. Returns false if the manager closes the session first.
    pub async fn wait_for_sync(&mut self) -> bool {
        while !self.view.is_synced {
            let Ok(Some(message)) = self.inbound.message().await else { return false };
            self.view.apply_message(message.item.unwrap());
        }
        true
    }

    /// Receives messages for `duration`, and asserts that `condition` never holds.
    pub async fn assert_never(
        &mut self,
        duration: Duration,
        description: &str,
        condition: impl Fn(&WorkerView) -> bool,
    ) {
        let receive = async {
            while let Ok(Some(message)) = self.inbound.message().await {
                self.view.apply_message(message.item.unwrap());
                assert!(!condition(&self.view), "{description}: {:?}", self.view);
            }
            panic!("the session ended");
        };
        let _: Result<(), _> = tokio::time::timeout(duration, receive).await;
    }

    /// Receives messages until the manager closes the session, and returns the final status.
    pub async fn wait_for_close(&mut self) -> Status {
        let receive = async {
            loop {
                match self.inbound.message().await {
                    Ok(Some(message)) => self.view.apply_message(message.item.unwrap()),
                    Ok(None) => panic!("the session ended without an error status"),
                    Err(status) => return status,
                }
            }
        };
        tokio::time::timeout(hang_timeout(), receive).await.expect("the session should end")
    }

    /// Opens a stream for the requested log lines. It stays open until the sender is dropped.
    pub fn publish_logs(&self) -> mpsc::Sender<pb::PublishLogsRequest> {
        let (sender, receiver) = mpsc::channel(8);
        let mut client = DispatcherClient::new(self.channel.clone());
        tokio::spawn(async move { client.publish_logs(ReceiverStream::new(receiver)).await });
        sender
    }
}
