//! The session of one worker.
//!
//! *Flow*: the worker sends a hello, and passes the [`admission`].
//! The manager subscribes to changes before it reads the state. It sends a welcome,
//! the full set of assignments (unless the worker already has exactly that set) and the endpoints that it lacks. After
//! that it sends deltas of both, acknowledgements of reports, and log requests.
//!
//! The `inbound` half never waits for the writes of the `outbound` half, so that the heartbeats of a worker that reads
//! slowly still count.
//!
//! *Guarantees*: assignment messages are numbered without gaps and carry a (term, version) stamp. A session that cannot
//! keep up is closed; messages are never skipped silently. A session is also closed if the state records a later boot
//! of its worker.
//!
//! *Assumes*: the worker resends unacknowledged reports in its next session.
//!
//! *On failure*: the session ends, and the worker opens a new session with this or another manager.

mod admission;
mod endpoint_progress;
mod heartbeats;
mod inbound;
mod outbound;
mod pauses;
mod report_acks;
mod shared_state;
mod version_check;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_model::ClusterVersion;
use cluster_model::node::NodeEncryption;
use cluster_model::node::WorkerCapabilities;
use cluster_model::scrape::WORKER_PORT;
use cluster_model::{Node, NodeDescription, NodeId, State, TaskId};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_pb::dispatcher::v1::worker_message::Item as FromWorker;
use cluster_raft::RaftNode;
use cluster_wire::{ApiError, Code, object};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use self::admission::Admission;
use self::inbound::InboundHandler;
use self::outbound::OutboundHandler;
use self::shared_state::SharedSessionState;
use super::DispatchState;
use super::loads::RequestCounts;
use crate::ids::random_id;
use crate::store;

/// Number of messages that are buffered for a slow worker before sending blocks.
pub const SEND_QUEUE_CAPACITY: usize = 64;
/// Timeout for the worker's hello, which it sends immediately after connecting.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for queueing a message for a worker that does not read.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a new session waits for the latest state before it falls back to this manager's local state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

type SessionSender = mpsc::Sender<Result<pb::ManagerMessage, Status>>;

/// Identifies the worker process that owns a session.
#[derive(Clone, Copy, Debug)]
struct WorkerInstance {
    node: NodeId,
    /// Counter that increases with each start of the worker.
    boot: u64,
    /// The id of the host's boot, or 0 for a worker before 0.5.0.
    id: u64,
}

impl WorkerInstance {
    /// Returns the worker's node, or an error if the session must end because the node was removed or the worker has
    /// restarted.
    fn current_node(self, state: &State) -> Result<&Node, ApiError> {
        let Some(node) = state.node(self.node) else {
            return Err(ApiError::new(
                Code::Removed,
                format!("node `{}` is not in the cluster", self.node),
            ));
        };
        let is_replaced = self.id != 0 && ![0, self.id].contains(&node.instance.id);
        if node.description.boot > self.boot || is_replaced {
            return Err(ApiError::new(
                Code::Stopping,
                "a later start of this worker has taken over",
            ));
        }
        Ok(node)
    }
}

/// Runs a session until it ends.
pub async fn run(
    dispatch: Arc<DispatchState>,
    node: NodeId,
    source: Option<IpAddr>,
    mut inbound: Streaming<pb::WorkerMessage>,
    out: SessionSender,
) {
    // The future is boxed, so that its memory is not held for the lifetime of the session.
    let result = match Box::pin(open(&dispatch, node, source, &mut inbound, &out)).await {
        Ok(hello) => serve(&dispatch, node, hello, inbound, out.clone()).await,
        Err(failure) => Err(failure),
    };
    if let Err(failure) = result {
        tracing::info!(node_id = %node, reason = %failure, "session ended");
        // The worker may have disconnected already.
        let _ = timeout(SEND_TIMEOUT, out.send(Err(failure.into()))).await;
    }
}

/// Returns the hello of an admitted worker.
async fn open(
    dispatch: &DispatchState,
    node: NodeId,
    source: Option<IpAddr>,
    inbound: &mut Streaming<pb::WorkerMessage>,
    out: &SessionSender,
) -> Result<WorkerHello, ApiError> {
    let mut hello = receive_hello(inbound).await?;
    let worker = WorkerInstance { node, boot: hello.description.boot, id: hello.instance };
    match admission::admit(dispatch, worker, &hello.description.address, source).await? {
        Admission::Admitted { boot } => {
            hello.description.boot = boot;
            Ok(hello)
        }
        Admission::Duplicate { address } => {
            let item = Some(ToWorker::Duplicate(pb::Duplicate { address }));
            // The queue is empty, because this is the first message.
            let _ = out.try_send(Ok(pb::ManagerMessage { item }));
            Err(ApiError::new(Code::Stopping, "another server runs as this node"))
        }
    }
}

/// The features that a worker supports, which depend on its release.
#[derive(Clone, Copy, Debug)]
struct WorkerFeatures {
    /// The newest feature version of task specs that the worker supports.
    version: ClusterVersion,
    /// Whether the worker's tasks share networks with tasks on other nodes.
    has_router: bool,
}

/// A worker's first message.
struct WorkerHello {
    description: NodeDescription,
    /// Digest of the assignments that the worker already has.
    assignments_digest: Vec<u8>,
    /// Their term and version.
    held_stamp: (u64, u64),
    /// The endpoints that the worker already has, or `None` for a worker before 0.5.0.
    cached_endpoints: Option<pb::CachedEndpoints>,
    /// Whether the worker answers requests about images.
    serves_images: bool,
    instance: u64,
}

async fn receive_hello(
    inbound: &mut Streaming<pb::WorkerMessage>,
) -> Result<WorkerHello, ApiError> {
    let first_message = timeout(HELLO_TIMEOUT, inbound.message()).await;
    let invalid = |message: &str| ApiError::new(Code::InvalidField, message);
    match first_message {
        Ok(Ok(Some(pb::WorkerMessage { item: Some(FromWorker::Hello(hello)) }))) => {
            if ClusterVersion::from(hello.understands) < ClusterVersion::PREVIOUS {
                let message = "this worker is more than one release older than the managers";
                return Err(ApiError::new(Code::OlderWorker, message));
            }
            let description = hello
                .description
                .ok_or_else(|| ApiError::invalid_field("hello.description", "is missing"))?;
            let mut description = object::description_from_pb(description)?;
            let encryption = hello.encryption.map(|offered| {
                let pb::Encryption { public_key, by_kernel } = offered;
                NodeEncryption { public_key, by_kernel }
            });
            // The public key is distributed to all workers, so it is validated here.
            let is_valid_key =
                |text: &str| text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit());
            if encryption.as_ref().is_some_and(|offered| !is_valid_key(&offered.public_key)) {
                return Err(ApiError::invalid_field(
                    "hello.encryption.public_key",
                    "is not 64 hexadecimal digits",
                ));
            }
            let metrics_port = hello.metrics_port.and_then(|port| port.try_into().ok());
            description.worker = WorkerCapabilities {
                version: hello.understands.into(),
                mtu: Some(hello.mtu).filter(|mtu| *mtu > 0),
                volume_capacity_bytes: Some(hello.volume_room_bytes).filter(|bytes| *bytes > 0),
                metrics_port: metrics_port.filter(|port| *port != WORKER_PORT),
                encryption,
                lacks_btrfs: hello.lacks_btrfs,
                // The worker reports them in a later message, because its tests take a while.
                runtimes: Default::default(),
            };
            Ok(WorkerHello {
                description,
                assignments_digest: hello.held,
                held_stamp: (hello.held_term, hello.held_version),
                cached_endpoints: hello.endpoints,
                serves_images: hello.knows_image_requests,
                instance: hello.instance,
            })
        }
        Ok(Ok(_)) => Err(invalid("the first message of a session must be hello")),
        Ok(Err(status)) => Err(ApiError::new(Code::Internal, status.message())),
        Err(_) => Err(invalid("no hello came in time")),
    }
}

async fn serve(
    dispatch: &Arc<DispatchState>,
    node: NodeId,
    hello: WorkerHello,
    messages: Streaming<pb::WorkerMessage>,
    out: SessionSender,
) -> Result<(), ApiError> {
    let WorkerHello {
        description,
        assignments_digest,
        held_stamp,
        cached_endpoints,
        serves_images,
        instance,
    } = hello;
    let worker = WorkerInstance { node, boot: description.boot, id: instance };
    let features = WorkerFeatures {
        version: description.worker.version,
        has_router: description.worker.mtu.is_some(),
    };
    let session = random_id();
    let (mailbox, requests) = dispatch.sessions.open(node, session, worker.boot, serves_images);
    let _guard = SessionGuard { dispatch, node, session };
    // A known node counts as alive immediately, with endpoints version 0. It acknowledges its actual version later.
    if worker.current_node(&dispatch.raft.view().state).is_ok() {
        dispatch.live_nodes.record_new_session(node);
    }
    let is_current = Box::pin(catch_up(&dispatch.raft, worker)).await?;
    if is_current {
        dispatch.state_rollback.check(&dispatch.raft.view(), node, held_stamp);
    }
    let shared = SharedSessionState::new(is_current, mailbox.clone());
    if let Some(busy) = cached_endpoints.as_ref().and_then(|cached| cached.busy_services.as_ref()) {
        shared.set_busy_services(busy);
    }
    dispatch.live_nodes.record_new_session(node);
    tracing::info!(node_id = %node, session_id = %TaskId(session), boot = worker.boot, "session opened");
    let (committed_tx, committed_rx) = watch::channel(0);
    let inbound = InboundHandler::new(
        dispatch,
        worker,
        session,
        description,
        committed_tx,
        &shared,
        out.clone(),
    );
    let outbound = OutboundHandler::new(dispatch, worker, out, features, &shared);
    // Unlike `select!`, the set polls only the part that was woken, so a heartbeat costs nothing in the outbound half.
    let mut parts = FuturesUnordered::from_iter([
        inbound.run(messages).boxed(),
        outbound.run(assignments_digest, cached_endpoints, committed_rx, requests).boxed(),
        mailbox.closed().map(|reason| Err(ApiError::new(Code::Stopping, reason))).boxed(),
    ]);
    parts.next().await.unwrap_or(Ok(()))
}

/// Waits until the local state is at least as new as any state that a manager has sent to this worker, provided that a
/// leader is reachable. The worker may also have just joined through another manager. Returns whether a leader
/// responded.
async fn catch_up(raft: &RaftNode, worker: WorkerInstance) -> Result<bool, ApiError> {
    let read = match timeout(CATCH_UP_TIMEOUT, store::read(raft, false)).await {
        Ok(read) => read,
        Err(_) => Err(ApiError::new(Code::NoLeader, "no leader answered in time")),
    };
    let is_current = read.is_ok();
    let view = match read {
        Ok(view) => view,
        // Do not report an unknown node as removed while this manager may be behind: a worker that learns of its
        // removal stops its containers.
        Err(failure) => Some(raft.view())
            .filter(|view| view.state.node(worker.node).is_some())
            .ok_or(failure)?,
    };
    worker.current_node(&view.state)?;
    Ok(is_current)
}

/// Removes a session from the table when it is dropped, together with its request counts, log report and usage.
struct SessionGuard<'a> {
    dispatch: &'a DispatchState,
    node: NodeId,
    session: u64,
}

impl Drop for SessionGuard<'_> {
    fn drop(&mut self) {
        self.dispatch.sessions.close(self.node, self.session);
        self.dispatch.live_nodes.record_endpoints(self.node, 0, false);
        self.dispatch.request_loads.set_session_counts(self.session, RequestCounts::new());
        self.dispatch.log_targets.remove_session_report(self.node, self.session);
        self.dispatch.usage.remove_session(self.node, self.session);
    }
}
