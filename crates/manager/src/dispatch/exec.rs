//! Connects a user's exec stream to the worker that runs the task.
//!
//! *Flow*: the manager that holds the worker's session sends an *offer* (a request id and a task id) over that session.
//! The worker opens a stream on a separate connection, which is joined to the user's stream. If another manager holds
//! the session, this manager only relays the messages to that manager.
//! *Guarantees*: a process is started at most once. When either side disconnects, the other side is notified. The
//! number of concurrent execs and the queue in each direction are bounded, so a side that does not read applies
//! back-pressure.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::{NodeId, Task};
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::exec_request::Item as FromUser;
use cluster_pb::control::v1::exec_response::Item as FromWorker;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_raft::RaftNode;
use cluster_wire::error::code_of;
use cluster_wire::{ApiError, Code};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt as _, Stream, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::table::SessionTable;
use crate::ids;
use crate::peers::PeerClients;

/// Maximum number of queued messages in each direction.
pub const EXEC_QUEUE_CAPACITY: usize = 4;
/// Maximum number of concurrent execs through one manager.
const CONCURRENT_EXECS_MAX: usize = 512;
/// Timeout for a worker to open its stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);
/// Time that is added to `OPEN_TIMEOUT` when the request goes through another manager.
const PEER_TIMEOUT_MARGIN: Duration = Duration::from_secs(2);

pub struct ExecRequests {
    raft: RaftNode,
    peers: PeerClients,
    sessions: Arc<SessionTable>,
    /// The offers to which workers have not responded yet, keyed by request id.
    pending: Mutex<HashMap<String, (NodeId, oneshot::Sender<ExecChannel>)>>,
    permits: Arc<Semaphore>,
}

/// An open exec stream to a worker. Dropping it terminates the process.
pub struct ExecChannel {
    pub requests: mpsc::Sender<control::ExecRequest>,
    pub responses: BoxStream<'static, Result<control::ExecResponse, Status>>,
}

impl ExecRequests {
    pub fn new(raft: &RaftNode, peers: &PeerClients, sessions: &Arc<SessionTable>) -> Self {
        Self {
            raft: raft.clone(),
            peers: peers.clone(),
            sessions: sessions.clone(),
            pending: Mutex::default(),
            permits: Arc::new(Semaphore::new(CONCURRENT_EXECS_MAX)),
        }
    }

    /// Acquires a permit for one exec, or fails if too many are running.
    pub fn acquire_permit(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let overloaded = |_| {
            let message =
                format!("{CONCURRENT_EXECS_MAX} programs run through this manager already");
            ApiError::new(Code::Busy, message)
        };
        self.permits.clone().try_acquire_owned().map_err(overloaded)
    }

    /// Hands a worker's stream to the user request that waits for it. Returns the messages to send to the worker.
    pub async fn accept_worker_stream(
        &self,
        node: NodeId,
        mut stream: Streaming<pb::ServeExecRequest>,
    ) -> Result<mpsc::Receiver<control::ExecRequest>, ApiError> {
        let not_found =
            || ApiError::new(Code::NotFound, "the client of this program has disconnected");
        let first = stream.message().await.ok().flatten().ok_or_else(not_found)?;
        let channel_tx = {
            let mut pending = lock(&self.pending);
            let is_expected =
                pending.get(&first.request_id).is_some_and(|(expected, _)| *expected == node);
            let found = if is_expected { pending.remove(&first.request_id) } else { None };
            found.ok_or_else(not_found)?.1
        };
        let (requests, receiver) = mpsc::channel(EXEC_QUEUE_CAPACITY);
        let responses = stream.filter_map(async |message| match message {
            Ok(message) => message.response.map(Ok),
            Err(status) => Some(Err(status)),
        });
        channel_tx
            .send(ExecChannel { requests, responses: responses.boxed() })
            .map_err(|_| not_found())?;
        Ok(receiver)
    }

    /// Opens a channel to the task's worker through the manager that holds its session, and sends the start message.
    pub async fn open(
        &self,
        task: &Task,
        start: control::ExecStart,
    ) -> Result<ExecChannel, ApiError> {
        let node =
            task.node.ok_or_else(|| ApiError::new(Code::NotNow, "the task is on no node"))?;
        self.open_on_node(node, control::ExecStart { target: task.id.to_string(), ..start }).await
    }

    /// Like [`Self::open`]. The start's target is the id of a task, or for a backup that of the node.
    pub async fn open_on_node(
        &self,
        node: NodeId,
        start: control::ExecStart,
    ) -> Result<ExecChannel, ApiError> {
        let state = self.raft.view().state;
        let name = state.node(node).map(|node| node.name.clone()).unwrap_or_default();
        match self.open_local(node, &name, start.clone()).await {
            Err(failure) if failure.code == Code::Stopping => {}
            opened => return opened,
        }
        let mut attempts: FuturesUnordered<_> = self
            .peers
            .other_managers(&state)
            .map(|manager| {
                let request = self.open_via_peer(&manager.address, start.clone());
                request.map(|result| (manager.name.as_str(), result))
            })
            .collect();
        let mut problems = Vec::new();
        while let Some((manager, result)) = attempts.next().await {
            match result {
                Ok(channel) => return Ok(channel),
                Err(None) => {}
                Err(Some(failure)) if failure.code == Code::NoLeader => {
                    problems.push(format!("manager {manager} did not answer"));
                }
                Err(Some(failure)) => return Err(failure),
            }
        }
        problems.insert(0, format!("worker {name} is not connected to any reachable manager"));
        Err(ApiError::new(Code::NotNow, problems.join("; ")))
    }

    /// Like [`Self::open`], for a worker whose session is on this manager. Fails with `Code::Stopping` (E0303) for any
    /// other worker.
    pub async fn open_local(
        &self,
        node: NodeId,
        name: &str,
        start: control::ExecStart,
    ) -> Result<ExecChannel, ApiError> {
        let no_session =
            || ApiError::new(Code::Stopping, format!("worker {name} has no session here"));
        let mailbox = self.sessions.get(node).ok_or_else(no_session)?;
        // The password of a repository stays out of the start message, which comes from a user.
        let repository = start.backup.as_ref().map(|backup| {
            let part =
                backup.part.parse().map_err(|_| ApiError::invalid_field("part", "is invalid"))?;
            Ok::<_, ApiError>(super::volumes::repository(
                &self.raft.view().state,
                &backup.volume,
                part,
            ))
        });
        let (id, repository) = (ids::request_id(), repository.transpose()?);
        let (channel_tx, channel_rx) = oneshot::channel();
        let pending = &self.pending;
        lock(pending).insert(id.clone(), (node, channel_tx));
        let offer =
            pb::ExecOffer { request_id: id.clone(), task_id: start.target.clone(), repository };
        let opened = match mailbox.requests.try_send(ToWorker::ExecOffer(offer)) {
            Ok(()) => {
                tokio::time::timeout(OPEN_TIMEOUT, channel_rx).await.ok().and_then(Result::ok)
            }
            Err(_) => None,
        };
        lock(pending).remove(&id);
        let no_response = || {
            if mailbox.requests.is_closed() {
                no_session()
            } else {
                ApiError::new(Code::NotNow, format!("worker {name} did not answer in time"))
            }
        };
        let channel = opened.ok_or_else(no_response)?;
        // The new queue is empty, so sending fails only if the worker has disconnected, which the response stream then
        // shows.
        let _ =
            channel.requests.try_send(control::ExecRequest { item: Some(FromUser::Start(start)) });
        Ok(channel)
    }

    /// Opens a channel through another manager. Returns `Err(None)` if that manager does not hold the worker's session.
    async fn open_via_peer(
        &self,
        address: &str,
        start: control::ExecStart,
    ) -> Result<ExecChannel, Option<ApiError>> {
        let no_response = || Some(ApiError::new(Code::NoLeader, "it did not answer"));
        let mut peer = self
            .peers
            .dedicated_client(address, &cluster_identity::ChannelOptions::for_transfer())
            .map_err(Some)?;
        let (requests, receiver) = mpsc::channel(EXEC_QUEUE_CAPACITY);
        // The queue is empty, so this cannot fail.
        let _ = requests.try_send(control::ExecRequest { item: Some(FromUser::Start(start)) });
        let request = peer.exec(ReceiverStream::new(receiver));
        let result = tokio::time::timeout(OPEN_TIMEOUT + PEER_TIMEOUT_MARGIN, request).await;
        match result.map_err(|_| no_response())? {
            Ok(response) => Ok(ExecChannel { requests, responses: response.into_inner().boxed() }),
            Err(status) => Err(match code_of(&status) {
                Some(Code::Stopping) => None,
                Some(code) => Some(ApiError::new(code, status.message())),
                None => no_response(),
            }),
        }
    }
}

/// Reads the client's first message, which must be `start`.
pub async fn read_start(
    client: &mut Streaming<control::ExecRequest>,
) -> Result<control::ExecStart, ApiError> {
    match client.message().await {
        Ok(Some(control::ExecRequest { item: Some(FromUser::Start(start)) })) => Ok(start),
        Ok(_) => Err(ApiError::new(Code::InvalidField, "the first message must be `start`")),
        Err(status) => Err(ApiError::new(Code::Internal, status.message())),
    }
}

/// Relays messages in both directions until the process exits or one side disconnects. Returns the exit status, if the
/// worker reported it.
pub async fn relay(
    client: impl Stream<Item = Result<control::ExecRequest, Status>> + Unpin,
    mut channel: ExecChannel,
    sender: mpsc::Sender<Result<control::ExecResponse, Status>>,
) -> Option<control::ExecEnded> {
    let forward_responses = async {
        while let Some(response) = channel.responses.next().await {
            let ended = match &response {
                Ok(control::ExecResponse { item: Some(FromWorker::Ended(ended)) }) => {
                    Some(ended.clone())
                }
                _ => None,
            };
            let is_last = ended.is_some() || response.is_err();
            if sender.send(response).await.is_err() || is_last {
                return ended;
            }
        }
        None
    };
    tokio::select! {
        ended = forward_responses => ended,
        () = forward_requests(client, &channel.requests) => None,
        () = sender.closed() => None,
    }
}

/// Forwards the client's messages to the worker. Returns when the client disconnects.
async fn forward_requests(
    mut client: impl Stream<Item = Result<control::ExecRequest, Status>> + Unpin,
    requests: &mpsc::Sender<control::ExecRequest>,
) {
    loop {
        match client.next().await.transpose() {
            // A disconnected worker is detected on the response stream.
            Ok(Some(message)) => drop(requests.send(message).await),
            // The client has closed its input, but may still be reading output.
            Ok(None) => std::future::pending().await,
            Err(_) => return,
        }
    }
}
