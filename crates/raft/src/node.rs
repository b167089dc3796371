//! `RaftNode`: a manager's part in consensus, from starting it to shutting it down.
//!
//! Consensus has a small runtime of its own, so that work elsewhere in the process cannot delay
//! heartbeats; dropping the last handle ends everything in it.

mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_daemon::metrics::Registry;
use cluster_model::{Command, NodeId};
use cluster_pb::raft::v1::raft_client::RaftClient;
use futures::future::BoxFuture;
use nix::fcntl::{Flock, FlockArg};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{InitializeError, RaftError};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{mpsc, watch};
use tonic::transport::Channel;

use super::config::{RaftConfig, Threads, Timing};
use super::disk::{Disk as _, OsDisk};
use super::error::StorageError;
use super::joint::finish_changes;
use super::leadership::{Leadership, leader_of, watch_over};
use super::log::{self, Log, LogThread, Owner};
use super::machine::{Machine, Published, View};
use super::network::Network;
use super::peer_versions::PeerVersions;
use super::peers::{Connector, ConnectorError, Lane, Peers};
use super::propose::{Applied, Failure, ProposeError};
use super::read::{self, Reader};
use super::recall::{self, Recall};
use super::recent::Recent;
use super::saving::{save_what_failed, save_what_is_long};
use super::snapshot::SnapshotStore;
use super::storage::LogStore;
use super::types::{Node, Raft};

/// Why consensus did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Its files are unusable.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The settings contradict each other.
    #[error("the settings of consensus are not usable")]
    Config(#[source] openraft::ConfigError),
    /// Threads could not be had.
    #[error("cannot start the threads of consensus")]
    Runtime(#[source] std::io::Error),
    /// openraft refused.
    #[error("cannot start consensus: {0}")]
    Consensus(String),
}

impl StartError {
    fn consensus(error: impl std::fmt::Display) -> Self {
        Self::Consensus(error.to_string())
    }
}

/// Why a cluster was not bootstrapped.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The group of one could not be formed.
    #[error("cannot form a group of managers: {0}")]
    Form(String),
    /// The first command was not applied.
    #[error("cannot write the first entry of the cluster")]
    FirstCommand(#[source] ProposeError),
}

/// A manager's consensus; clones share it.
#[derive(Clone)]
pub struct RaftNode {
    inner: Arc<Inner>,
}

pub(super) struct Inner {
    config: RaftConfig,
    raft: Raft,
    peers: Peers,
    peer_versions: PeerVersions,
    recall: Recall,
    published: Published,
    snapshots: SnapshotStore,
    leadership: watch::Sender<Leadership>,
    fatal: watch::Sender<Option<String>>,
    log: Log,
    readers: mpsc::Sender<Reader>,
    /// Held by the one change of the members that is under way.
    changing: tokio::sync::Mutex<()>,
    metrics: Registry,
    running: Mutex<Option<Running>>,
}

impl From<Arc<Inner>> for RaftNode {
    fn from(inner: Arc<Inner>) -> Self {
        Self { inner }
    }
}

/// What consensus keeps in its folder.
struct Files {
    snapshots: SnapshotStore,
    machine: Machine,
    log: Log,
    thread: LogThread,
    recall: Recall,
}

impl Files {
    /// Blocks while the state is read.
    fn open(config: RaftConfig, published: Published) -> Result<Self, StorageError> {
        let RaftConfig { dir, disk, keys, node_id, .. } = config;
        let owner = Owner { cluster_id: config.cluster_id.0, node_id: node_id.0 };
        let folder = dir.join("snapshots");
        let snapshots =
            SnapshotStore::open_with(disk.clone(), &folder, owner.cluster_id, keys.clone())?;
        let machine =
            Machine::open(snapshots.clone(), published, config.version, config.background)?;
        let folder = log::folder(&dir);
        let (log, thread) =
            Log::open_with(disk.clone(), &folder, owner, config.log, config.threads, keys)?;
        let recall = Recall::open(node_id, disk, dir)?;
        Ok(Self { snapshots, machine, log, thread, recall })
    }
}

/// What ends with the node, in this order.
struct Running {
    /// `None`: the caller's.
    threads: Option<OwnThreads>,
    thread: LogThread,
    _lock: Flock<File>,
}

/// The threads of consensus. A start that is given up drops them inside a runtime, where nobody may wait for their end.
struct OwnThreads(Option<Runtime>);

impl OwnThreads {
    fn start() -> io::Result<Self> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(2).thread_name("raft").enable_all();
        Ok(Self(Some(builder.build()?)))
    }

    fn handle(&self) -> Option<Handle> {
        self.0.as_ref().map(|runtime| runtime.handle().clone())
    }

    /// Waits for them, outside of any runtime.
    fn end(mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_timeout(Duration::from_secs(5));
        }
    }
}

impl Drop for OwnThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl RaftNode {
    /// Opens the files and takes part. A manager of no group yet waits to be bootstrapped or added.
    ///
    /// Boxed here, because an `async` function is compiled with its caller, and all of openraft with this one.
    pub fn start(
        config: RaftConfig,
        connector: Connector,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(config, connector))
    }

    async fn open(config: RaftConfig, connector: Connector) -> Result<Self, StartError> {
        let lock = lock_folder(&config.dir)?;
        let settings = Arc::new(config.openraft().map_err(StartError::Config)?);
        let published = Published::new();
        let opening = cluster_daemon::blocking({
            let (config, published) = (config.clone(), published.clone());
            move || Files::open(config, published)
        });
        let Files { snapshots, machine, log, thread, recall } =
            opening.await.map_err(StartError::consensus)??;

        let threads = match config.threads {
            Threads::Own => Some(OwnThreads::start().map_err(StartError::Runtime)?),
            Threads::Callers => None,
        };
        let handle = threads.as_ref().and_then(OwnThreads::handle).unwrap_or_else(Handle::current);
        let peers = Peers::new(connector, handle.clone());
        let peer_versions = PeerVersions::new(config.node_id, config.version);
        let network = Network {
            peers: peers.clone(),
            peer_versions: peer_versions.clone(),
            recall: recall.clone(),
        };
        let store = LogStore(log.clone());
        let id = config.node_id.0;
        let starting =
            handle.spawn(async move { Raft::new(id, settings, network, store, machine).await });
        let raft = starting.await.map_err(StartError::consensus)?.map_err(StartError::consensus)?;
        handle.spawn(recall::listen(raft.clone(), recall.clone()));
        let stored = (log.clone(), snapshots.clone());
        let others = recall::other_voters(&raft, id).await;
        let alone = others.is_empty();
        let others = (peers.clone(), others);
        let asking =
            recall::take_part(raft.clone(), recall.clone(), stored, others, config.timing.recall);
        if alone {
            // A manager that founds a cluster goes on at once.
            asking.await;
        } else {
            handle.spawn(asking);
        }
        let (readers, waiting) = mpsc::channel(read::READERS_MAX);
        let running = Mutex::new(Some(Running { threads, thread, _lock: lock }));
        let inner = Inner {
            config,
            raft,
            peers,
            peer_versions,
            recall,
            published,
            snapshots,
            leadership: watch::Sender::new(Leadership::default()),
            fatal: watch::Sender::new(None),
            log,
            readers,
            changing: tokio::sync::Mutex::default(),
            metrics: Registry::default(),
            running,
        };
        let inner = Arc::new(inner);
        Self::spawn_loops(&inner, &handle, waiting);
        Ok(Self { inner })
    }

    /// Starts what runs beside openraft. None of it keeps the node alive.
    fn spawn_loops(inner: &Arc<Inner>, handle: &Handle, waiting: mpsc::Receiver<Reader>) {
        let Inner { config, raft, log, published, leadership, fatal, .. } = &**inner;
        let failures = [log.failure(), published.failure.subscribe()];
        handle.spawn(save_what_is_long(
            raft.clone(),
            log.clone(),
            published.unsaved.subscribe(),
            config.clone(),
        ));
        handle.spawn(save_what_failed(
            raft.clone(),
            published.snapshot_failure.subscribe(),
            config.timing.snapshot_again,
        ));
        handle.spawn(watch_over(
            raft.clone(),
            config.timing,
            leadership.clone(),
            fatal.clone(),
            failures,
        ));
        handle.spawn(finish_changes(raft.clone(), Arc::downgrade(inner)));
        let asker = Arc::downgrade(inner);
        let ask = move || {
            let node = asker.upgrade().map(Self::from);
            async move {
                match node {
                    Some(node) => node.ask_leader().await,
                    None => Err(read::stopping()),
                }
            }
        };
        handle.spawn(read::ask_for_all(waiting, config.timing.heartbeat, ask));
    }

    /// Forms a group of this manager alone and applies the cluster's first command. Repeating it
    /// after a crash continues; the command is refused if it was applied before.
    pub async fn bootstrap(&self, first: Command) -> Result<Applied, BootstrapError> {
        let me = BTreeMap::from([(self.id().0, Node::new(&self.inner.config.advertise))]);
        match self.raft().initialize(me).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(BootstrapError::Form(error.to_string())),
        }
        let version = self.peer_versions().own();
        self.propose(cluster_model::Envelope { version, ..first.into() })
            .await
            .map_err(BootstrapError::FirstCommand)
    }

    /// Waits until this manager learns that its log was rolled back, and returns the explanation. Such a manager has not
    /// taken part in consensus since its start, and must never take part again.
    pub async fn went_back(&self) -> String {
        self.recall().went_back().await
    }

    /// The threads of consensus, if it has its own: what other managers ask is served there.
    pub fn threads(&self) -> Option<Handle> {
        let running = lock(&self.inner.running);
        running.as_ref()?.threads.as_ref()?.handle()
    }

    /// This manager.
    pub fn id(&self) -> NodeId {
        self.inner.config.node_id
    }

    /// The series of [`crate::metrics`].
    pub fn metrics(&self) -> &Registry {
        &self.inner.metrics
    }

    pub(super) fn readers(&self) -> &mpsc::Sender<Reader> {
        &self.inner.readers
    }

    /// The state as applied here, maybe a little behind others.
    pub fn view(&self) -> View {
        self.inner.published.view.borrow().clone()
    }

    /// A look at the same. Nothing is published while it lasts, so it must be short.
    pub fn look<T>(&self, look: impl FnOnce(&View) -> T) -> T {
        look(&self.inner.published.view.borrow())
    }

    /// Changes to the last applied index whenever a view was published.
    pub fn feed(&self) -> watch::Receiver<u64> {
        self.inner.published.feed.subscribe()
    }

    /// Who leads.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    /// The leader this manager knows of.
    pub fn leader(&self) -> Option<(NodeId, String)> {
        leader_of(&self.raft().metrics().borrow_watched())
    }

    /// Becomes the reason when this manager can take no further part; it must then exit.
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.inner.fatal.subscribe()
    }

    /// Waits for that reason.
    pub async fn failed(&self) -> String {
        let mut fatal = self.fatal();
        match fatal.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => "consensus has ended".to_owned(),
        }
    }

    /// Waits until `index` is applied here; false if it takes longer than `patience`.
    pub async fn wait_applied(&self, index: u64, patience: Duration) -> bool {
        let mut feed = self.feed();
        let waiting = feed.wait_for(|applied| *applied >= index);
        matches!(tokio::time::timeout(patience, waiting).await, Ok(Ok(_)))
    }

    /// The data keys that present files need; none stands for a file in the clear.
    pub fn key_ids(&self) -> Result<BTreeSet<Option<u64>>, StorageError> {
        let mut ids = self.inner.log.key_ids();
        ids.extend(self.inner.snapshots.key_id()?);
        Ok(ids)
    }

    /// Asks the core of consensus and waits, however long, until it has answered: then it goes round.
    pub async fn answers(&self) -> bool {
        self.raft().with_raft_state(|_| ()).await.is_ok()
    }

    /// Starts writing a snapshot now; older parts of the log go after it.
    pub async fn write_snapshot(&self) {
        // Refused only when consensus has ended, which is reported elsewhere.
        let _ = self.raft().trigger().snapshot().await;
    }

    /// Why the last snapshot could not be written; the log is kept meanwhile.
    pub fn snapshot_failure(&self) -> Option<String> {
        self.inner.published.snapshot_failure.borrow().clone()
    }

    /// Ends this manager's part: consensus stops, the log is synced, the folder is free.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft().shutdown().await {
            tracing::warn!(%error, "consensus did not stop cleanly");
        }
        let recall = self.recall().clone();
        // What it misses then is little.
        let _ = cluster_daemon::blocking(move || recall.keep()).await;
        self.stop().await;
    }

    /// Stops all threads without notifying consensus first.
    pub(crate) async fn stop(&self) {
        let running = lock(&self.inner.running).take();
        let Some(Running { threads, thread, _lock: lock }) = running else { return };
        let log = self.inner.log.clone();
        let ending = cluster_daemon::blocking(move || {
            if let Some(threads) = threads {
                threads.end();
            }
            log.close();
            thread.join();
            drop(lock);
        });
        if let Err(error) = ending.await {
            tracing::warn!(%error, "consensus did not stop cleanly");
        }
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    pub(super) fn changing(&self) -> &tokio::sync::Mutex<()> {
        &self.inner.changing
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    pub(crate) fn peer_versions(&self) -> &PeerVersions {
        &self.inner.peer_versions
    }

    pub(crate) fn recall(&self) -> &Recall {
        &self.inner.recall
    }

    pub(super) fn log(&self) -> &Log {
        &self.inner.log
    }

    pub(crate) fn snapshots(&self) -> &SnapshotStore {
        &self.inner.snapshots
    }

    pub(crate) fn recent(&self) -> &Recent {
        &self.inner.published.recent
    }

    pub(super) fn config(&self) -> &RaftConfig {
        &self.inner.config
    }

    pub(crate) fn timing(&self) -> Timing {
        self.inner.config.timing
    }

    /// The connection for calls between managers other than consensus. It is kept open: a new one would have to wait
    /// among thousands of workers that reconnect.
    pub fn channel_beside(&self, address: &str) -> Result<Channel, ConnectorError> {
        self.peers().channel(address, Lane::Beside)
    }

    pub(crate) fn leader_client(&self, address: &str) -> Result<RaftClient<Channel>, Failure> {
        let client = self.peers().client(address, Lane::Forwarded);
        client.map_err(|error| {
            Failure::NotDone(format!("cannot reach the leader at {address}: {error}"))
        })
    }
}

pub(super) fn lock_folder(dir: &Path) -> Result<Flock<File>, StorageError> {
    OsDisk.create_dir(dir).map_err(StorageError::io("make", dir))?;
    let path = dir.join("lock");
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(StorageError::io("open", &path))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(lock),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Err(StorageError::InUse { path }),
        Err((_, error)) => Err(StorageError::io("lock", &path)(error.into())),
    }
}
