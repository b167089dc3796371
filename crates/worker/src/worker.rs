//! Starts a worker from its identity and the node's drivers, and runs its session with the managers indefinitely.
//!
//! *Flow*: the worker first loads and supervises its persisted assignments, and then connects to a manager. Dropping
//! the `Scope` that owns its async tasks stops the worker and leaves its containers running.

use std::path::PathBuf;
use std::sync::Arc;

use cluster_daemon::{OnError, Scope};
use cluster_identity::TlsIdentity;
use cluster_model::NodeDescription;
use cluster_model::scrape::WORKER_PORT;
use cluster_volume::LocalVolumes;
use cluster_wire::object::description_to_pb;
use tokio::sync::watch;

use crate::assignments::{AssignmentTable, store};
use crate::contact::SessionState;
use crate::endpoints::EndpointReconciler;
use crate::exec::ExecPool;
use crate::forwarding::LogForwarder;
use crate::images::RevisionImages;
use crate::ingress;
use crate::logs::LogService;
use crate::managers::ManagerAddresses;
use crate::managers::image_requests::ImageWorkPool;
use crate::managers::member::MemberRecord;
use crate::managers::renewal;
use crate::managers::session::WorkerAgent;
use crate::managers::trust::TrustTracker;
use crate::managers::watchdog_timer::WatchdogTimer;
use crate::node::data_dir::DataDir;
use crate::node::health::NodeHealth;
use crate::node::{AdvertisedState, Node, NodeDrivers};
use crate::scraping::MetricsEndpoint;
use crate::stats::StatsCollector;
use crate::task::{self, SupervisorContext, TaskSupervisors};

/// Name of the async task that runs the session. Its only possible error is
/// [`crate::managers::session::NodeRemovedError`].
pub const SESSION_TASK: &str = "session";
/// The announcement of a restart needs only half a round trip, whereas its acknowledgement may take a second.
const ANNOUNCEMENT_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(200);

/// The identity, configuration and drivers that a worker starts with.
pub struct WorkerConfig {
    pub data: DataDir,
    pub tls: TlsIdentity,
    pub member: MemberRecord,
    /// Manager addresses from the command line.
    pub join_addresses: Vec<String>,
    pub description: NodeDescription,
    pub allowed_binds: Vec<PathBuf>,
    /// Whether tasks start with the defaults of release 0.2.0 instead of the current defaults.
    pub legacy_defaults: bool,
    /// The bandwidth limit for low-priority backups and backup checks, in KiB per second.
    pub backup_bandwidth_kib: Option<u32>,
    pub drivers: NodeDrivers,
    /// The ingress options, or `None` if this node serves no routes.
    pub ingress: Option<ingress::IngressOptions>,
    /// Whether to export host metrics, under the names that node-exporter uses.
    pub export_host_metrics: bool,
}

/// Handles to a started worker, for the background loops that run alongside the session.
pub struct WorkerHandle {
    pub node: Arc<Node>,
    pub volumes: Arc<LocalVolumes>,
    pub log_forwarder: Arc<LogForwarder>,
    pub logs: Arc<LogService>,
    pub metrics_endpoint: MetricsEndpoint,
    pub session: watch::Receiver<SessionState>,
    /// The channel of the open session, if there is one.
    pub manager_channel: watch::Receiver<Option<tonic::transport::Channel>>,
    pub revision_images: Arc<RevisionImages>,
    /// The watchdog timer that the session loop resets.
    pub watchdog: Arc<WatchdogTimer>,
    /// The stats collector, which samples periodically only while [`StatsCollector::run`] is running.
    pub stats: StatsCollector,
    /// Set when the worker is about to exit while its containers go on.
    restart: watch::Sender<bool>,
    supervision: Arc<SupervisorContext>,
}

impl WorkerHandle {
    /// Tells the managers that this worker will be back soon, and briefly waits for their acknowledgement.
    pub async fn announce_restart(&self) {
        let acknowledged = self.supervision.manager_contact.acknowledged.notified();
        self.restart.send_replace(true);
        if self.session.borrow().connected {
            let _ = tokio::time::timeout(ANNOUNCEMENT_TIMEOUT, acknowledged).await;
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum WorkerStartError {
    #[error("taking over this node's containers")]
    Adopt(#[from] task::AdoptError),
    #[error("loading the assignments was interrupted")]
    Interrupted,
    #[error("storing the id of this boot")]
    Instance(#[from] crate::node::atomic_file::FileError),
}

/// Spawns the worker's async tasks in `scope`. A fatal error triggers [`Scope::failed`].
pub async fn start(config: WorkerConfig, scope: &Scope) -> Result<WorkerHandle, WorkerStartError> {
    let WorkerConfig {
        data,
        tls,
        member,
        join_addresses,
        description,
        allowed_binds,
        legacy_defaults,
        backup_bandwidth_kib,
        drivers,
        ingress,
        export_host_metrics,
    } = config;
    let node = Arc::new(Node {
        id: tls.identity().node_id.clone(),
        name: member.name.clone(),
        boot_count: member.start_count,
        data: data.clone(),
        allowed_binds,
        legacy_defaults,
        backup_bandwidth_kib,
        drivers,
        health: NodeHealth::default(),
        delays: Default::default(),
        disk_pressure: Default::default(),
        advertised: AdvertisedState::new(&description),
    });
    let supervision = Arc::new(SupervisorContext::new(&node));
    let stats =
        StatsCollector::new(node.clone(), supervision.task_info.clone(), export_host_metrics);
    let custom_metrics_port = description.worker.metrics_port.filter(|port| *port != WORKER_PORT);
    let endpoints = Arc::new(EndpointReconciler::default());
    let worker = WorkerHandle {
        node: node.clone(),
        volumes: supervision.volumes.clone(),
        log_forwarder: supervision.log_forwarder.clone(),
        logs: supervision.logs.clone(),
        metrics_endpoint: MetricsEndpoint::new(custom_metrics_port),
        session: supervision.session.subscribe(),
        manager_channel: endpoints.ingress.manager_channel.subscribe(),
        revision_images: Arc::default(),
        watchdog: Arc::default(),
        restart: watch::Sender::default(),
        supervision: supervision.clone(),
        stats: stats.clone(),
    };

    let path = data.assignments_file();
    let assignments = cluster_daemon::run_blocking(move || load_assignments(&path));
    let assignments = assignments.await.map_err(|_| WorkerStartError::Interrupted)?;
    if let Some(options) = ingress {
        endpoints.ingress.start(options, &node, scope);
    }
    scope.spawn("balancers", OnError::Shutdown, {
        let (endpoints, path) = (endpoints.clone(), data.endpoints_file());
        let (balancers, network) = (node.drivers.balancers.clone(), node.drivers.network.clone());
        async move { endpoints.run(balancers, network, path).await }
    });
    let tasks = TaskSupervisors::adopt(
        node.clone(),
        supervision.clone(),
        scope.child("tasks"),
        &assignments,
    )
    .await?;

    let trust = TrustTracker::start(tls.clone(), node.drivers.balancers.clone(), scope);
    let managers = Arc::new(ManagerAddresses::new(data.clone(), member, join_addresses));
    scope.spawn(
        "renewal",
        OnError::Shutdown,
        renewal::run(tls.clone(), data.root().to_owned(), managers.clone(), trust.subscribe()),
    );
    let agent = WorkerAgent {
        instance_id: crate::managers::instance::load_or_create_id(&data)?,
        last_message_at: tokio::time::Instant::now(),
        node,
        supervision,
        revision_images: worker.revision_images.clone(),
        watchdog: worker.watchdog.clone(),
        stats: worker.stats.clone(),
        tls,
        trust,
        metrics_endpoint: worker.metrics_endpoint.clone(),
        managers,
        description: description_to_pb(&description),
        assignments,
        writer: Default::default(),
        heartbeat_due_at: None,
        restart: worker.restart.clone(),
        image_pool: Arc::new(ImageWorkPool::new(scope.child("transfers"))),
        tasks,
        endpoints,
        endpoints_receiver: Default::default(),
        scope: scope.child("sessions"),
        exec_pool: Arc::new(ExecPool::new(scope.child("programs"))),
        log_scope: Arc::new(scope.child("logs")),
    };
    scope.spawn(SESSION_TASK, OnError::Shutdown, async { agent.run().await.map(drop) });
    Ok(worker)
}

/// Loads the persisted assignments. An unreadable file is renamed and an empty table is returned. The managers then
/// resend the assignments, and no container is touched until they do.
fn load_assignments(path: &std::path::Path) -> AssignmentTable {
    match store::load(path) {
        Ok(table) => table,
        Err(error) => {
            tracing::error!(
                error = &error as &dyn std::error::Error,
                "failed to load the persisted assignments; waiting for the managers to send them again"
            );
            let renamed = path.with_extension("damaged");
            if let Err(error) = std::fs::rename(path, &renamed) {
                tracing::warn!(%error, "failed to rename the corrupt assignments file");
            }
            AssignmentTable::default()
        }
    }
}
