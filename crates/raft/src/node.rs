//! `RaftNode`: a manager's Raft instance, from start-up to shutdown.
//!
//! Raft has its own small runtime, so that other work in the process cannot delay heartbeats. Dropping the last handle
//! stops all tasks on that runtime.

mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_daemon::metrics::MetricsRegistry;
use cluster_model::{Command, NodeId};
use cluster_pb::raft::v1::raft_client::RaftClient;
use futures::future::BoxFuture;
use nix::fcntl::{Flock, FlockArg};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{InitializeError, RaftError};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{mpsc, watch};
use tonic::transport::Channel;

use super::config::{RaftConfig, RaftTiming, ThreadingMode};
use super::disk::{Disk as _, OsDisk};
use super::error::StorageError;
use super::joint_consensus::finish_joint_changes;
use super::leadership::{LeadershipState, LeadershipWatcher, current_leader};
use super::liveness::SharedDetector;
use super::log::{self, LogOwner, LogThread, RaftLog};
use super::network::PeerClientFactory;
use super::peer_versions::PeerVersions;
use super::peers::{ConnectionPool, Connector, ConnectorError, TrafficClass};
use super::propose::{AppliedCommand, AttemptError, ProposeError};
use super::read::{self, ReadWaiter};
use super::recent_commands::RecentCommands;
use super::rollback_detection::{self, RollbackDetector};
use super::snapshot::SnapshotStore;
use super::snapshot_policy::{retry_failed_snapshots, trigger_snapshots_by_size};
use super::state_machine::{StateMachine, StatePublisher, StateView};
use super::storage::LogStore;
use super::types::{Node, Raft};

/// An error from starting a `RaftNode`.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log or a snapshot cannot be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The configuration is inconsistent.
    #[error("the settings of consensus are not usable")]
    Config(#[source] openraft::ConfigError),
    /// The runtime's threads cannot be created.
    #[error("cannot start the threads of consensus")]
    Runtime(#[source] std::io::Error),
    /// openraft failed to start.
    #[error("cannot start consensus: {0}")]
    Raft(String),
}

impl StartError {
    fn raft(error: impl std::fmt::Display) -> Self {
        Self::Raft(error.to_string())
    }
}

/// An error from bootstrapping a cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The single-member Raft group could not be initialized.
    #[error("cannot form a group of managers: {0}")]
    Initialize(String),
    /// The first command was not applied.
    #[error("cannot write the first entry of the cluster")]
    FirstCommand(#[source] ProposeError),
}

/// A handle to a manager's Raft instance. Clones share the instance.
#[derive(Clone)]
pub struct RaftNode {
    inner: Arc<RaftNodeInner>,
}

pub(super) struct RaftNodeInner {
    config: RaftConfig,
    raft: Raft,
    peers: ConnectionPool,
    peer_versions: PeerVersions,
    rollback_detector: RollbackDetector,
    detector: SharedDetector,
    publisher: StatePublisher,
    snapshots: SnapshotStore,
    leadership: watch::Sender<LeadershipState>,
    fatal_error: watch::Sender<Option<String>>,
    log: RaftLog,
    read_queue: mpsc::Sender<ReadWaiter>,
    /// Serializes membership changes.
    membership_lock: tokio::sync::Mutex<()>,
    metrics: MetricsRegistry,
    resources: Mutex<Option<NodeResources>>,
}

impl From<Arc<RaftNodeInner>> for RaftNode {
    fn from(inner: Arc<RaftNodeInner>) -> Self {
        Self { inner }
    }
}

/// The components that are loaded from the Raft directory.
struct OpenedStorage {
    snapshots: SnapshotStore,
    state_machine: StateMachine,
    log: RaftLog,
    log_thread: LogThread,
    rollback_detector: RollbackDetector,
}

impl OpenedStorage {
    /// Opens the Raft directory. Blocks while the state is loaded.
    fn open(config: RaftConfig, publisher: StatePublisher) -> Result<Self, StorageError> {
        let RaftConfig { dir, disk, keys, node_id, .. } = config;
        let owner = LogOwner { cluster_id: config.cluster_id.0, node_id: node_id.0 };
        let snapshot_dir = dir.join("snapshots");
        let snapshots =
            SnapshotStore::open_with(disk.clone(), &snapshot_dir, owner.cluster_id, keys.clone())?;
        let state_machine =
            StateMachine::open(snapshots.clone(), publisher, config.version, config.background)?;
        let log_dir = log::log_dir(&dir);
        let (log, log_thread) =
            RaftLog::open_with(disk.clone(), &log_dir, owner, config.log, config.threading, keys)?;
        let rollback_detector = RollbackDetector::open(node_id, disk, dir)?;
        Ok(Self { snapshots, state_machine, log, log_thread, rollback_detector })
    }
}

/// The resources that are released, in field order, when the node stops.
struct NodeResources {
    /// The dedicated runtime, or `None` if Raft runs on the caller's runtime.
    runtime: Option<RaftRuntime>,
    log_thread: LogThread,
    _lock: Flock<File>,
}

/// The dedicated Raft runtime. Dropping it does not block, because a cancelled start drops it inside another runtime,
/// where blocking is not allowed.
struct RaftRuntime(Option<Runtime>);

impl RaftRuntime {
    fn start() -> io::Result<Self> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(2).thread_name("raft").enable_all();
        Ok(Self(Some(builder.build()?)))
    }

    fn handle(&self) -> Option<Handle> {
        self.0.as_ref().map(|runtime| runtime.handle().clone())
    }

    /// Shuts the runtime down and waits for its threads. Must not be called from async code.
    fn shutdown(mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_timeout(Duration::from_secs(5));
        }
    }
}

impl Drop for RaftRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl RaftNode {
    /// Opens the storage and starts Raft. A manager that is not in a group yet waits to be bootstrapped or added.
    ///
    /// The future is boxed to save build time: an `async` function is compiled in its caller's crate, so each caller
    /// would compile all of openraft's generic code again.
    pub fn start(
        config: RaftConfig,
        connector: Connector,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(config, connector))
    }

    async fn open(config: RaftConfig, connector: Connector) -> Result<Self, StartError> {
        let lock = lock_dir(&config.dir)?;
        let openraft_config = Arc::new(config.to_openraft().map_err(StartError::Config)?);
        let publisher = StatePublisher::new();
        let opening = cluster_daemon::run_blocking({
            let (config, publisher) = (config.clone(), publisher.clone());
            move || OpenedStorage::open(config, publisher)
        });
        let OpenedStorage { snapshots, state_machine: machine, log, log_thread, rollback_detector } =
            opening.await.map_err(StartError::raft)??;

        let runtime = match config.threading {
            ThreadingMode::Dedicated => Some(RaftRuntime::start().map_err(StartError::Runtime)?),
            ThreadingMode::CallerRuntime => None,
        };
        let handle = runtime.as_ref().and_then(RaftRuntime::handle).unwrap_or_else(Handle::current);
        let peers = ConnectionPool::new(connector, handle.clone());
        let peer_versions = PeerVersions::new(config.node_id, config.version);
        let detector = SharedDetector::new(&config);
        let network = PeerClientFactory {
            detector: detector.clone(),
            pool: peers.clone(),
            peer_versions: peer_versions.clone(),
            rollback_detector: rollback_detector.clone(),
        };
        let store = LogStore(log.clone());
        let id = config.node_id.0;
        let starting = handle
            .spawn(async move { Raft::new(id, openraft_config, network, store, machine).await });
        let raft = starting.await.map_err(StartError::raft)?.map_err(StartError::raft)?;
        handle.spawn(rollback_detection::track_positions(raft.clone(), rollback_detector.clone()));
        let storage = (log.clone(), snapshots.clone());
        let other_voters = rollback_detection::other_voters(&raft, id).await;
        let is_only_voter = other_voters.is_empty();
        let other_voters = (peers.clone(), other_voters);
        let rollback_check = rollback_detection::check_at_startup(
            rollback_detector.clone(),
            storage,
            other_voters,
            config.timing.rollback_check_timeout,
        );
        if is_only_voter {
            // Without other voters the check completes immediately, so a bootstrap can follow at once.
            rollback_check.await;
        } else {
            handle.spawn(rollback_check);
        }
        let (read_queue, pending_reads) = mpsc::channel(read::MAX_PENDING_READS);
        let resources = Mutex::new(Some(NodeResources { runtime, log_thread, _lock: lock }));
        let inner = RaftNodeInner {
            config,
            raft,
            peers,
            peer_versions,
            rollback_detector,
            detector,
            publisher,
            snapshots,
            leadership: watch::Sender::new(LeadershipState::default()),
            fatal_error: watch::Sender::new(None),
            log,
            read_queue,
            membership_lock: tokio::sync::Mutex::default(),
            metrics: MetricsRegistry::default(),
            resources,
        };
        let inner = Arc::new(inner);
        Self::spawn_background_tasks(&inner, &handle, pending_reads);
        Ok(Self { inner })
    }

    /// Spawns the background tasks that run alongside openraft. None of them keeps the node alive.
    fn spawn_background_tasks(
        inner: &Arc<RaftNodeInner>,
        handle: &Handle,
        pending_reads: mpsc::Receiver<ReadWaiter>,
    ) {
        let RaftNodeInner { config, raft, log, publisher, .. } = &**inner;
        handle.spawn(trigger_snapshots_by_size(
            raft.clone(),
            log.clone(),
            publisher.bytes_since_snapshot.subscribe(),
            config.clone(),
        ));
        handle.spawn(retry_failed_snapshots(
            raft.clone(),
            publisher.snapshot_failure.subscribe(),
            config.timing.snapshot_retry_delay,
        ));
        let watcher = LeadershipWatcher {
            raft: raft.clone(),
            log: log.clone(),
            publisher: publisher.clone(),
            detector: inner.detector.clone(),
            rollback_detector: inner.rollback_detector.clone(),
            leadership: inner.leadership.clone(),
            fatal_error: inner.fatal_error.clone(),
        };
        handle.spawn(watcher.run());
        handle.spawn(finish_joint_changes(raft.clone(), Arc::downgrade(inner)));
        let weak_node = Arc::downgrade(inner);
        let fetch_read_index = move || {
            let node = weak_node.upgrade().map(Self::from);
            async move {
                match node {
                    Some(node) => node.fetch_read_index().await,
                    None => Err(read::stopping_error()),
                }
            }
        };
        handle.spawn(read::batch_read_index_requests(
            pending_reads,
            config.timing.heartbeat_interval,
            fetch_read_index,
        ));
    }

    /// Initializes a group with this manager as its only member, and applies the cluster's first command. This method
    /// can be called again after a crash; the command is refused if it was already applied.
    pub async fn bootstrap(
        &self,
        first_command: Command,
    ) -> Result<AppliedCommand, BootstrapError> {
        let members =
            BTreeMap::from([(self.id().0, Node::new(&self.inner.config.advertise_address))]);
        match self.raft().initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(BootstrapError::Initialize(error.to_string())),
        }
        let version = self.peer_versions().own_version();
        self.propose(cluster_model::Envelope { version, ..first_command.into() })
            .await
            .map_err(BootstrapError::FirstCommand)
    }

    /// Waits until this manager learns that its log was restored from an old copy or lost, and returns the explanation.
    /// Such a manager has not taken part in consensus since its start, and must never take part again.
    pub async fn wait_for_log_rollback(&self) -> String {
        self.rollback_detector().wait_for_rollback().await
    }

    /// Returns the dedicated Raft runtime, if there is one. Requests from other managers are served on it.
    pub fn runtime_handle(&self) -> Option<Handle> {
        let resources = lock(&self.inner.resources);
        resources.as_ref()?.runtime.as_ref()?.handle()
    }

    /// Returns the id of this manager.
    pub fn id(&self) -> NodeId {
        self.inner.config.node_id
    }

    /// Returns the registry that holds the metrics of [`crate::metrics`].
    pub fn metrics(&self) -> &MetricsRegistry {
        &self.inner.metrics
    }

    pub(super) fn read_queue(&self) -> &mpsc::Sender<ReadWaiter> {
        &self.inner.read_queue
    }

    /// Returns the locally applied state, which may lag slightly behind other managers.
    pub fn view(&self) -> StateView {
        self.inner.publisher.view.borrow().clone()
    }

    /// Runs a closure on the locally applied state without cloning it. The closure must be short, because it blocks the
    /// publishing of new views.
    pub fn with_view<T>(&self, read: impl FnOnce(&StateView) -> T) -> T {
        read(&self.inner.publisher.view.borrow())
    }

    /// Returns a receiver that gets the last applied index whenever a view is published.
    pub fn subscribe_applied(&self) -> watch::Receiver<u64> {
        self.inner.publisher.applied_index.subscribe()
    }

    /// Returns a receiver for leadership changes.
    pub fn leadership(&self) -> watch::Receiver<LeadershipState> {
        self.inner.leadership.subscribe()
    }

    /// Returns the id and address of the leader, if this manager knows it.
    pub fn leader(&self) -> Option<(NodeId, String)> {
        current_leader(&self.raft().metrics().borrow_watched())
    }

    /// Returns a receiver that gets the reason when Raft fails permanently. The manager must then exit.
    pub fn fatal_error(&self) -> watch::Receiver<Option<String>> {
        self.inner.fatal_error.subscribe()
    }

    /// Waits until Raft fails permanently, and returns the reason.
    pub async fn wait_for_failure(&self) -> String {
        let mut fatal_error = self.fatal_error();
        match fatal_error.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => "consensus has ended".to_owned(),
        }
    }

    /// Waits until `index` is applied locally. Returns `false` if `timeout` expires first.
    pub async fn wait_applied(&self, index: u64, timeout: Duration) -> bool {
        let mut applied_index = self.subscribe_applied();
        let waiting = applied_index.wait_for(|applied| *applied >= index);
        matches!(tokio::time::timeout(timeout, waiting).await, Ok(Ok(_)))
    }

    /// Returns the ids of the data keys that existing files use. `None` stands for a plaintext file.
    pub fn key_ids(&self) -> Result<BTreeSet<Option<u64>>, StorageError> {
        let mut ids = self.inner.log.key_ids();
        ids.extend(self.inner.snapshots.key_id()?);
        Ok(ids)
    }

    /// Liveness check: sends a request to openraft's core loop, and waits without a timeout until the loop has handled
    /// it.
    pub async fn is_responsive(&self) -> bool {
        self.raft().with_raft_state(|_| ()).await.is_ok()
    }

    /// Triggers a snapshot now. Older log entries are purged after it is written.
    pub async fn write_snapshot(&self) {
        // The trigger fails only if Raft has stopped, which is reported elsewhere.
        let _ = self.raft().trigger().snapshot().await;
    }

    /// Returns the error of the last snapshot attempt, if it failed. The log is retained until a snapshot succeeds.
    pub fn snapshot_failure(&self) -> Option<String> {
        self.inner.publisher.snapshot_failure.borrow().clone()
    }

    /// Shuts down gracefully: stops Raft, syncs the log and unlocks the directory.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft().shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
        let rollback_detector = self.rollback_detector().clone();
        // If this fails, only the positions recorded since the last periodic write are lost.
        let _ = cluster_daemon::run_blocking(move || rollback_detector.persist()).await;
        self.stop().await;
    }

    /// Stops all threads without notifying openraft first.
    pub(crate) async fn stop(&self) {
        let resources = lock(&self.inner.resources).take();
        let Some(NodeResources { runtime: raft_runtime, log_thread, _lock: lock }) = resources
        else {
            return;
        };
        let log = self.inner.log.clone();
        let stopping = cluster_daemon::run_blocking(move || {
            if let Some(runtime) = raft_runtime {
                runtime.shutdown();
            }
            log.close();
            log_thread.join();
            drop(lock);
        });
        if let Err(error) = stopping.await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    pub(super) fn membership_lock(&self) -> &tokio::sync::Mutex<()> {
        &self.inner.membership_lock
    }

    pub(crate) fn peers(&self) -> &ConnectionPool {
        &self.inner.peers
    }

    pub(crate) fn peer_versions(&self) -> &PeerVersions {
        &self.inner.peer_versions
    }

    pub(crate) fn rollback_detector(&self) -> &RollbackDetector {
        &self.inner.rollback_detector
    }

    pub(crate) fn detector(&self) -> &SharedDetector {
        &self.inner.detector
    }

    pub(super) fn log(&self) -> &RaftLog {
        &self.inner.log
    }

    pub(crate) fn snapshots(&self) -> &SnapshotStore {
        &self.inner.snapshots
    }

    pub(crate) fn recent_commands(&self) -> &RecentCommands {
        &self.inner.publisher.recent_commands
    }

    pub(super) fn config(&self) -> &RaftConfig {
        &self.inner.config
    }

    pub(crate) fn timing(&self) -> RaftTiming {
        self.inner.config.timing
    }

    /// Returns a channel to another manager for RPCs other than Raft's own. The connection is kept open, because a new
    /// connection would have to queue behind thousands of reconnecting workers.
    pub fn auxiliary_channel(&self, address: &str) -> Result<Channel, ConnectorError> {
        self.peers().channel(address, TrafficClass::Auxiliary)
    }

    pub(crate) fn leader_client(&self, address: &str) -> Result<RaftClient<Channel>, AttemptError> {
        let client = self.peers().client(address, TrafficClass::Forwarded);
        client.map_err(|error| {
            AttemptError::NoEffect(format!("cannot reach the leader at {address}: {error}"))
        })
    }
}

pub(super) fn lock_dir(dir: &Path) -> Result<Flock<File>, StorageError> {
    OsDisk.create_dir(dir).map_err(StorageError::io("create", dir))?;
    let path = dir.join("lock");
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(StorageError::io("open", &path))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(lock),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Err(StorageError::DirLocked { path }),
        Err((_, error)) => Err(StorageError::io("lock", &path)(error.into())),
    }
}
