//! The session: a single bidirectional stream to one manager. The worker sends its node description and task status,
//! and receives its assignments.
//!
//! *Flow*: the worker sends a hello, followed by heartbeats, reports and acknowledgements. It receives assignments,
//! endpoints and requests. Any manager can serve the session. If the manager is lost or sends stale state, the worker
//! connects to the next manager, with back-off and jitter.
//!
//! *Guarantees*: a task is persisted before it is started. This module never stops a container because the
//! managers are unreachable; the supervisors do that for tasks that request it (see [`crate::contact`]).
//!
//! *On failure*: a failed manager closes the connection or stops responding to pings. Either ends the session within
//! two seconds. Detection takes longer after repeated timeouts, because the managers may only be slow. Only removal
//! from the cluster, or another server with this node's identity, ends the reconnect loop.
//!
//! *Slow managers*: reconnecting workers make a slow manager slower, so timeouts that prove too short are doubled until
//! a session lasts 30 s. Managers limit reconnections for the same reason: a manager listens only after it has loaded
//! its state, initialises 64 sessions at a time, and without a leader disconnects its workers in small groups.
//!
//! The timeouts cannot simply be longer for all sessions: when a manager really fails, its workers would reconnect too
//! late and their tasks would be restarted. Heartbeat replies cannot replace pings as a liveness signal, because they
//! are withheld while there is no leader.
//!
//! By default a ping is sent after 1.1 s without traffic and times out after 0.6 s, so that another manager is reached
//! before the node's heartbeat lease expires. Doubling has a cost: a second failure within 30 s is detected after 2.3 s
//! instead of 1.7 s, and after up to 11 s if sessions keep timing out.

mod assignments;
mod end_reason;
mod message_loop;

use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{Backoff, Scope, test_slowdown};
use cluster_identity::{
    AdaptiveTimeout, ChannelOptions, ConnectError, TlsClient, TlsIdentity, connect,
};
use cluster_model::ClusterVersion;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::dispatcher::v1::worker_message::Item as ToManager;
use cluster_pb::types::v1::NodeDescription;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::assignments::AssignmentTable;
use crate::docker_socket::SessionManager;
use crate::endpoints::{EndpointReconciler, EndpointsReceiver};
use crate::images::RevisionImages;
use crate::managers::ManagerAddresses;
use crate::managers::image_requests::{ImageRequests, ImageWorkPool};
use crate::managers::trust::TrustTracker;
use crate::managers::usage::UsageReporter;
use crate::managers::watchdog_timer::WatchdogTimer;
use crate::node::Node;
use crate::scraping::MetricsEndpoint;
use crate::stats::StatsCollector;
use crate::task::{SupervisorContext, TaskSupervisors};
use crate::{exec, logs};

use cluster_volume::storage::image_files;
use end_reason::{SessionEnd, end_from_status, log_session_end};
use message_loop::{OutgoingQueue, RequestHandlers};

/// Maximum number of queued outgoing messages. A full queue means that the manager is not reading.
const MAX_QUEUED_MESSAGES: usize = 64;
const MAX_MESSAGE_BYTES: usize = 16 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Upper bound of the scaled connect timeout, so that a dead address does not delay trying the next address for long.
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The ping interval and timeout together bound the time to detect a failed manager. No ping is sent while heartbeats
/// are acknowledged once a second.
///
/// A one-second `PING_TIMEOUT` would be too long. If a manager lost power, its workers would reach another manager 2.1
/// s after the last message. Their heartbeat leases may already expire after 2.0 s, because the last heartbeat may not
/// have reached the leader.
const PING_INTERVAL: Duration = Duration::from_millis(1100);
const PING_TIMEOUT: Duration = Duration::from_millis(600);
/// How long to wait for containers to stop after the node was removed.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// This node is no longer a member of the cluster.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node was removed from the cluster, and its containers were told to stop; keep the data \
     directory, because it holds the node's volumes: move it aside, start the worker with an empty data directory \
     and a join token, and import the data with `clusterctl volume create --from`"
)]
pub struct NodeRemovedError;

/// The worker state that sessions operate on. It outlives individual sessions.
pub struct WorkerAgent {
    pub node: Arc<Node>,
    pub supervision: Arc<SupervisorContext>,
    pub revision_images: Arc<RevisionImages>,
    pub watchdog: Arc<WatchdogTimer>,
    pub stats: StatsCollector,
    pub tls: TlsIdentity,
    pub trust: TrustTracker,
    pub metrics_endpoint: MetricsEndpoint,
    pub managers: Arc<ManagerAddresses>,
    pub description: NodeDescription,
    pub instance_id: u64,
    /// The assignments that are saved and applied.
    pub assignments: AssignmentTable,
    pub writer: assignments::AssignmentWriter,
    /// When the open session's next heartbeat is due.
    pub heartbeat_due_at: Option<Instant>,
    /// Whether the worker is about to restart.
    pub restart: watch::Sender<bool>,
    pub image_pool: Arc<ImageWorkPool>,
    pub tasks: TaskSupervisors,
    pub endpoints: Arc<EndpointReconciler>,
    pub endpoints_receiver: EndpointsReceiver,
    pub scope: Scope,
    pub exec_pool: Arc<exec::ExecPool>,
    pub log_scope: Arc<Scope>,
    /// When the current session last received a message, or when it started.
    pub last_message_at: Instant,
}

impl WorkerAgent {
    /// Keeps a session open, reconnecting as needed, until the node is removed from the cluster.
    pub async fn run(mut self) -> Result<!, NodeRemovedError> {
        let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
        let mut timeouts = AdaptiveTimeout::default();
        let mut failures = 0u32;
        loop {
            self.watchdog.reset();
            let address = self.managers.next();
            let start = Instant::now();
            self.last_message_at = start;
            let end = self.run_session(&address, timeouts, &mut failures).await;
            // A pause may have ended the session before the late heartbeat was sent.
            if let Some(due_at) = self.heartbeat_due_at.take() {
                self.node.delays.check_heartbeat(due_at);
            }
            self.writer.end_session();
            self.endpoints.ingress.manager_channel.send_replace(None);
            let was_connected = self.supervision.session.borrow().connected;
            self.supervision.session.send_modify(|session| {
                session.connected = false;
                session.assignments_applied = false;
            });
            if let SessionEnd::RpcFailed(status) = &end
                && code_of(status) == Some(Code::Removed)
            {
                self.stop_all_tasks().await;
                return Err(NodeRemovedError);
            }
            if let SessionEnd::Duplicate(other) = &end {
                if let Err(error) = super::instance::mark_duplicate(&self.node.data, other) {
                    let error = &error as &dyn std::error::Error;
                    tracing::error!(
                        error,
                        other,
                        "failed to record that another server is this node"
                    );
                }
                self.stop_all_tasks().await;
                return Err(NodeRemovedError);
            }
            if matches!(end, SessionEnd::Connect(ConnectError::LocalCertDatesRejected { .. })) {
                self.trust.record_certificate_refusal();
            }
            let timed_out = end.is_timeout(self.last_message_at.elapsed());
            if matches!(end, SessionEnd::DescriptionChanged) {
                continue;
            }
            let was_stable = timeouts.record_disconnect(start.elapsed(), timed_out);
            if was_stable || (was_connected && !timed_out) {
                backoff.reset();
            }
            failures += 1;
            log_session_end(&address, failures, &end);
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Stops all tasks of a node that was removed.
    async fn stop_all_tasks(&mut self) {
        tracing::warn!("this server is no longer a node of the cluster; stopping its containers");
        self.tasks.apply_assignments(&AssignmentTable::default());
        let start = Instant::now();
        while self.tasks.active_count() > 0 && start.elapsed() < LEAVE_TIMEOUT {
            self.watchdog.reset();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn run_session(
        &mut self,
        address: &str,
        timeouts: AdaptiveTimeout,
        failures: &mut u32,
    ) -> SessionEnd {
        let ping_timeout = PING_TIMEOUT * test_slowdown();
        let scaled_ping_timeout = timeouts.scale(ping_timeout);
        let options = ChannelOptions {
            connect_timeout: timeouts.scale(CONNECT_TIMEOUT).min(MAX_CONNECT_TIMEOUT),
            keep_alive_interval: PING_INTERVAL,
            keep_alive_timeout: scaled_ping_timeout,
            stable_keep_alive_timeout: (scaled_ping_timeout > ping_timeout).then_some(ping_timeout),
            ..Default::default()
        };
        let tls = TlsClient::for_any_manager(&self.tls);
        let channel = match connect(address, &tls, &options).await {
            Ok(channel) => channel,
            Err(error) => return SessionEnd::Connect(error),
        };
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let outgoing = OutgoingQueue(sender);
        self.description.address.clone_from(&self.node.advertised.address.borrow());
        self.description.notices.clone_from(&self.node.advertised.notices.borrow());
        self.description.labels.clone_from(&self.node.advertised.labels.borrow());
        let description = Some(self.description.clone());
        let knows_image_requests = self.node.drivers.images.store_access().is_some();
        let service_ids = self.endpoints.busy_services.borrow().iter().cloned().collect();
        let hello = pb::Hello {
            description,
            // The digest lets the manager skip assignments that this node already has.
            held: self.newest_assignments().digest(),
            held_term: self.newest_assignments().stamp.term,
            held_version: self.newest_assignments().stamp.version,
            endpoints: Some(pb::CachedEndpoints {
                version: self.endpoints.desired_version(),
                digests: self.endpoints_receiver.start_session().0,
                busy_services: Some(pb::BusyServices { service_ids }),
            }),
            knows_image_requests,
            // The worker's feature version.
            understands: ClusterVersion::CURRENT.into(),
            knows_exec: true,
            instance: self.instance_id,
            metrics_port: self.metrics_endpoint.configured_port.map(u32::from),
            mtu: self.node.drivers.network.mtu(),
            volume_room_bytes: image_files::capacity(&self.node.data.volumes()).unwrap_or(0),
            lacks_btrfs: !self.node.drivers.file_systems.supports_btrfs(),
            encryption: self.node.drivers.network.encryption().map(|encryption| pb::Encryption {
                public_key: encryption.public_key,
                by_kernel: encryption.by_kernel,
            }),
        };
        if let Err(end) = outgoing.send(ToManager::Hello(hello)) {
            return end;
        }
        let mut client =
            DispatcherClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let open_request = client.session(ReceiverStream::new(receiver));
        let open_timeout = timeouts.scale(OPEN_TIMEOUT).min(MAX_OPEN_TIMEOUT);
        let inbound = match tokio::time::timeout(open_timeout, open_request).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return end_from_status(status),
            Err(_) => return SessionEnd::OpenTimeout,
        };
        tracing::info!(address, attempts = *failures, "session open");
        *failures = 0;
        self.endpoints.ingress.manager_channel.send_replace(Some(channel.clone()));
        let manager = SessionManager { address: address.to_owned(), tls: tls.clone() };
        self.endpoints.ingress.console_manager.send_replace(Some(manager.clone()));
        self.supervision.manager.send_replace(Some(manager.clone()));
        let scope = self.scope.child("session");
        let handlers = RequestHandlers {
            images: ImageRequests::new(
                self.node.clone(),
                self.supervision.volumes.clone(),
                manager,
                self.image_pool.clone(),
                scope.child("images"),
            ),
            logs: logs::LogRequests::new(
                &self.node,
                &self.supervision.logs,
                tls.clone(),
                address,
                scope,
                self.log_scope.clone(),
            ),
            exec: exec::ExecHandler::new(
                &self.node,
                &self.supervision.volumes,
                tls,
                address,
                &self.exec_pool,
            ),
            usage: UsageReporter::new(&self.stats, &self.tls),
        };
        match self.run_message_loop(inbound, outgoing, handlers).await {
            Ok(never) => match never {},
            Err(end) => end,
        }
    }
}
