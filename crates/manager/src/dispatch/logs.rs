//! Streams log lines from workers to a reader (the client of a log request), and tracks this manager's pending log
//! requests.
//!
//! A request is sent on the worker's session. The worker responds on a separate stream, which ends when all lines are
//! sent or, in follow mode, when the reader disconnects. The numbers of pending requests and of buffered lines are
//! bounded: a slow reader applies backpressure to the workers.
//!
//! *On failure*: a reader in follow mode misses no lines. When a worker's stream breaks or the worker reconnects, the
//! whole stream ends as unavailable. The reader then sends a new request that starts after the lines it has received,
//! because only the reader knows that position.

mod access_log;
mod keepers;
mod last_lines;
mod selection;
mod sources;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::{OnError, Scope, lock};
use cluster_model::{NodeId, NodeState, State, Task, TaskId};
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_raft::RaftNode;
use cluster_wire::{ApiError, Code};
use futures::{Stream, StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, Streaming};

use self::keepers::KeeperRing;
use self::selection::LineRange;
pub use self::selection::LogSubject;
pub use self::sources::{LogSources, LogStream, item_timestamp};
use super::table::{SessionMailbox, SessionTable};
use crate::clock::ClusterClock;
use crate::ids;

/// Number of lines that are buffered for a slow reader before the workers have to wait.
pub const LINE_QUEUE_CAPACITY: usize = 1024;
/// Maximum number of pending requests on one manager. Every connection to a task's Docker socket may follow logs, so
/// this is the maximum number of such connections plus 1,024.
const MAX_PENDING_REQUESTS: usize = 7168;
/// Timeout for a worker to open its stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces `OPEN_TIMEOUT` for a worker that is down, whose session may be only a dead connection that was never
/// closed.
const DOWN_NODE_OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// An open stream is closed if it was silent for this long and its worker is down.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(8);

/// Delay before a followed stream is interrupted. When one worker disconnects or reconnects, others may do the same,
/// and the reader then retries only once for all of them.
const INTERRUPT_DELAY: Duration = Duration::from_millis(500);
/// A resumed request starts this long before the reader's last line, because that line may have begun while a longer
/// line was still being written.
const RESUME_OVERLAP_MS: u64 = 1000;

pub type LogItem = Result<control::LogsResponse, Status>;
pub type LogSender = mpsc::Sender<LogItem>;

/// Returns the response stream for a reader. If the stream ends because this manager stops, a final error shows the
/// reader that lines are missing.
pub fn response_stream(
    request_scope: &Scope,
    lines: LogStream,
) -> impl Stream<Item = LogItem> + use<> {
    let stopping = request_scope.token();
    let end = stream::once(async move {
        let message = "this manager stops: another one goes on";
        stopping.is_cancelled().then(|| Err(ApiError::new(Code::Stopping, message).into()))
    });
    lines.chain(end.filter_map(std::future::ready))
}

pub struct LogRequests {
    pub keepers: KeeperRing,
    raft: RaftNode,
    clock: ClusterClock,
    sessions: Arc<SessionTable>,
    request_scope: Arc<Scope>,
    requests: Mutex<HashMap<String, PendingRequest>>,
}

/// A request for which the worker has not opened its stream yet.
struct PendingRequest {
    node: NodeId,
    node_name: String,
    labels: HashMap<String, LineLabel>,
    lines: LogSender,
    follow: bool,
    /// Dropped when the worker has opened its stream.
    opened: oneshot::Sender<()>,
}

/// The service name and slot that are attached to the lines of a task.
struct LineLabel {
    service_name: String,
    slot: u32,
}

impl LogRequests {
    pub fn new(
        raft: &RaftNode,
        clock: &ClusterClock,
        sessions: &Arc<SessionTable>,
        request_scope: &Arc<Scope>,
    ) -> Self {
        Self {
            keepers: KeeperRing::default(),
            raft: raft.clone(),
            clock: clock.clone(),
            sessions: sessions.clone(),
            request_scope: request_scope.clone(),
            requests: Mutex::default(),
        }
    }

    /// Requests the subject's lines from the workers that have a session with this manager. In follow mode, also
    /// requests the lines of later tasks, until a worker reconnects to this manager. Returns when all requests are
    /// sent, or when the reader disconnects.
    pub async fn collect(
        self: Arc<Self>,
        subject: LogSubject,
        request: control::LogsRequest,
        sources: LogSources,
    ) {
        if let LogSubject::Route = subject {
            return self.collect_access_log(request, sources).await;
        }
        let mut feed = self.raft.subscribe_applied();
        let mut session_opened = self.sessions.watch_opened();
        let mut range = LineRange::from_request(&request);
        let mut queried = QueriedSessions::default();
        loop {
            let state = self.raft.view().state;
            if let Some(node) =
                self.request_new_tasks(&state, &subject, &range, &mut queried, &sources)
            {
                return interrupt(&sources.add_source(), format!("worker {node} has reconnected"))
                    .await;
            }
            if !request.follow || subject.is_finished(&state) {
                return;
            }
            // Tasks that appear from now on are read from their first line.
            range.tail = None;
            tokio::select! {
                changed = feed.changed() => if changed.is_err() { return },
                changed = session_opened.changed() => if changed.is_err() { return },
                () = self.wait_for_end_time(&request) => return,
                () = sources.closed() => return,
            }
        }
    }

    /// Returns the workers that have lines of the subject and a session with this manager.
    pub fn local_workers(&self, subject: &LogSubject) -> Vec<NodeId> {
        let nodes = subject.ready_nodes(&self.raft.view().state).into_iter();
        nodes.filter(|node| self.sessions.get(*node).is_some()).collect()
    }

    /// Resolves when the request can produce no further lines.
    pub async fn wait_until_finished(&self, subject: &LogSubject, request: &control::LogsRequest) {
        let mut feed = self.raft.subscribe_applied();
        // The feed closes only when this manager stops.
        let finished = async {
            while !subject.is_finished(&self.raft.view().state) && feed.changed().await.is_ok() {}
        };
        tokio::select! {
            () = finished => {}
            () = self.wait_for_end_time(request) => {}
        }
    }

    /// Resolves when the request's end time has passed, or never if it has none.
    async fn wait_for_end_time(&self, request: &control::LogsRequest) {
        let until_ms = request.search.as_ref().map_or(0, |search| search.until_ms);
        if until_ms == 0 {
            return std::future::pending().await;
        }
        let remaining_ms = until_ms.saturating_sub(self.clock.wall_clock_ms());
        tokio::time::sleep(Duration::from_millis(remaining_ms)).await;
    }

    /// Requests the lines of tasks that were not queried yet. If a running task's worker has a new session, stops and
    /// returns that worker's name.
    fn request_new_tasks(
        self: &Arc<Self>,
        state: &State,
        subject: &LogSubject,
        range: &LineRange,
        queried: &mut QueriedSessions,
        sources: &LogSources,
    ) -> Option<String> {
        let mut by_node: HashMap<NodeId, Vec<&Task>> = HashMap::new();
        for task in subject.tasks(state) {
            let Some(node) = task.node else { continue };
            by_node.entry(node).or_default().push(task);
        }
        let mut sessions = HashMap::new();
        for (node, tasks) in by_node {
            let mailbox = self.sessions.get(node);
            let session = mailbox.as_ref().map(|mailbox| mailbox.session_id);
            if tasks.iter().any(|task| queried.has_new_session(task, session)) {
                return Some(state.node(node).map(|node| node.name.clone()).unwrap_or_default());
            }
            if let Some(mailbox) = mailbox {
                let is_new = |task: &&Task| !queried.sessions.contains_key(&task.id);
                let new_tasks = tasks.iter().copied().filter(is_new).collect();
                self.request_task_logs(state, node, &mailbox, new_tasks, range, sources);
            }
            // For a disconnected worker, remember the session that was queried before: the worker may come back
            // unchanged.
            let previous = |task: &Task| queried.sessions.get(&task.id).copied().flatten();
            sessions.extend(tasks.iter().map(|task| (task.id, session.or_else(|| previous(task)))));
        }
        *queried = QueriedSessions { sessions };
        None
    }

    fn request_task_logs(
        self: &Arc<Self>,
        state: &State,
        node: NodeId,
        mailbox: &SessionMailbox,
        tasks: Vec<&Task>,
        range: &LineRange,
        sources: &LogSources,
    ) {
        for (tasks, request) in range.split_new_and_resumed(tasks) {
            if !tasks.is_empty() {
                let labels =
                    tasks.iter().map(|task| (task.id.to_string(), label_for_task(state, task)));
                let task_ids = tasks.iter().map(|task| task.id.to_string()).collect();
                let request = pb::LogRequest { task_ids, ..request };
                self.send_request(
                    state,
                    node,
                    &mailbox.requests,
                    labels.collect(),
                    request,
                    sources,
                );
            }
        }
    }

    fn send_request(
        self: &Arc<Self>,
        state: &State,
        node: NodeId,
        to_worker: &mpsc::Sender<ToWorker>,
        labels: HashMap<String, LineLabel>,
        request: pb::LogRequest,
        sources: &LogSources,
    ) {
        let node_name = state.node(node).map(|node| node.name.clone()).unwrap_or_default();
        let id = ids::request_id();
        let message = pb::LogRequest { request_id: id.clone(), ..request };
        let follow = message.follow;
        let lines = sources.add_source();
        let (opened, open_signal) = oneshot::channel();
        let pending = PendingRequest {
            node,
            node_name: node_name.clone(),
            labels,
            lines: lines.clone(),
            follow,
            opened,
        };
        let sent = self.register(id.clone(), pending)
            && to_worker.try_send(ToWorker::LogRequest(message)).is_ok();
        let worker = PendingWorker { node, node_name, was_down: is_down(state, node) };
        let watchdog =
            self.clone().cancel_if_unanswered(id, worker, lines, sent.then_some(open_signal));
        self.request_scope.spawn("log request", OnError::Log, watchdog);
    }

    /// Cancels a request that could not be sent, or whose worker does not respond, and notifies the reader.
    async fn cancel_if_unanswered(
        self: Arc<Self>,
        id: String,
        worker: PendingWorker,
        lines: LogSender,
        open_signal: Option<oneshot::Receiver<()>>,
    ) {
        let PendingWorker { node, node_name, was_down } = worker;
        if let Some(open_signal) = open_signal {
            let goes_down = async {
                let mut feed = self.raft.subscribe_applied();
                // The feed closes only when this manager stops.
                while !is_down(&self.raft.view().state, node) && feed.changed().await.is_ok() {}
            };
            tokio::select! {
                // The worker has opened its stream.
                _ = open_signal => return,
                () = lines.closed() => {}
                () = goes_down, if !was_down => {}
                () = tokio::time::sleep(if was_down { DOWN_NODE_OPEN_TIMEOUT } else { OPEN_TIMEOUT }) => {}
            }
        }
        self.take_pending(&id);
        if !was_down {
            let text = format!("worker {node_name} did not answer: its lines are missing");
            // The reader may have disconnected.
            let _ = lines.send(notice(text)).await;
        }
    }

    fn register(&self, id: String, pending: PendingRequest) -> bool {
        let mut requests = lock(&self.requests);
        let has_capacity = requests.len() < MAX_PENDING_REQUESTS;
        if has_capacity {
            requests.insert(id, pending);
        }
        has_capacity
    }

    fn take_pending(&self, id: &str) -> Option<PendingRequest> {
        lock(&self.requests).remove(id)
    }

    /// Forwards a worker's lines until the worker has sent all of them or the reader disconnects.
    pub async fn forward_worker_lines(
        self: &Arc<Self>,
        node: NodeId,
        stream: Streaming<pb::PublishLogsRequest>,
    ) -> Result<(), ApiError> {
        // The server drops a handler whose stream the worker has cancelled, but the reader must still be notified.
        let (requests, (result_tx, result)) = (self.clone(), oneshot::channel());
        self.request_scope.spawn("log lines", OnError::Log, async move {
            let _ = result_tx.send(requests.forward_stream(node, stream).await);
        });
        result.await.map_err(|_| ApiError::new(Code::Stopping, "this manager is stopping"))?
    }

    /// Returns the worker's next message. Fails if the worker is down, long before its connection times out.
    async fn next_message(
        &self,
        node: NodeId,
        stream: &mut Streaming<pb::PublishLogsRequest>,
    ) -> Result<Option<pb::PublishLogsRequest>, Status> {
        loop {
            if let Ok(next) = tokio::time::timeout(SILENCE_TIMEOUT, stream.message()).await {
                return next;
            }
            if self.raft.with_view(|view| is_down(&view.state, node)) {
                return Err(Status::unavailable("the worker is down"));
            }
        }
    }

    async fn forward_stream(
        &self,
        node: NodeId,
        mut stream: Streaming<pb::PublishLogsRequest>,
    ) -> Result<(), ApiError> {
        let stream_error = |status: tonic::Status| ApiError::new(Code::Internal, status.message());
        let Some(first) = stream.message().await.map_err(stream_error)? else { return Ok(()) };
        let not_found =
            || ApiError::new(Code::NotFound, "the client of these logs has disconnected");
        let PendingRequest { node: expected_node, node_name, labels, lines, follow, opened } =
            self.take_pending(&first.request_id).ok_or_else(not_found)?;
        drop(opened);
        if expected_node != node {
            return Err(not_found());
        }
        let mut message = first;
        loop {
            for line in message.lines {
                let Some(response) = label_line(&labels, &node_name, line) else { continue };
                if lines.send(Ok(response)).await.is_err() {
                    return Ok(());
                }
            }
            if !message.notice.is_empty() {
                // The reader may have disconnected.
                let _ = lines.send(notice(format!("worker {node_name} {}", message.notice))).await;
            }
            let next = tokio::select! {
                () = lines.closed() => return Ok(()),
                next = self.next_message(node, &mut stream) => next,
            };
            // A followed stream is cancelled whenever its session ends, and is requested again in the next session.
            let is_cut_off = matches!(next, Ok(None)) && message.has_more && !follow;
            let next =
                if is_cut_off { Err(Status::cancelled("the stream is incomplete")) } else { next };
            message = match next {
                Ok(Some(message)) => message,
                Ok(None) => return Ok(()),
                Err(status) => {
                    if follow {
                        interrupt(&lines, format!("worker {node_name} disconnected")).await;
                    } else {
                        let text = format!(
                            "worker {node_name} disconnected: further lines may be missing"
                        );
                        // The reader may have disconnected.
                        let _ = lines.send(notice(text)).await;
                    }
                    return Err(stream_error(status));
                }
            };
        }
    }
}

fn label_line(
    labels: &HashMap<String, LineLabel>,
    node_name: &str,
    line: pb::LogLine,
) -> Option<control::LogsResponse> {
    let label = labels.get(&line.task_id)?;
    let line = control::LogLine {
        task_id: line.task_id,
        service_name: label.service_name.clone(),
        slot: label.slot,
        node_name: node_name.to_owned(),
        stream: line.stream,
        unix_nanos: line.unix_nanos,
        text: line.text,
        after_gap: line.after_gap,
        kept_until_unix_nanos: line.kept_until_unix_nanos,
    };
    Some(control::LogsResponse { item: Some(Item::Line(line)) })
}

/// Wraps a message for the reader that is not a log line.
pub fn notice(text: String) -> LogItem {
    Ok(control::LogsResponse { item: Some(Item::Notice(text)) })
}

/// Ends a followed stream as unavailable, so that its reader retries.
pub async fn interrupt(lines: &LogSender, reason: String) {
    tokio::select! {
        () = lines.closed() => return,
        () = tokio::time::sleep(INTERRUPT_DELAY) => {}
    }
    // The reader may have disconnected.
    let _ = lines.send(Err(Status::unavailable(reason))).await;
}

/// Maps each existing task of a request to the id of the session on which its lines were requested, or to `None` if its
/// worker has no session with this manager. A worker's streams end when its session ends.
#[derive(Default)]
struct QueriedSessions {
    sessions: HashMap<TaskId, Option<u64>>,
}

impl QueriedSessions {
    /// Returns whether the worker of a running task has a new session. The reader may then have received the task's
    /// lines through another session, on this or another manager.
    fn has_new_session(&self, task: &Task, session: Option<u64>) -> bool {
        let previous = self.sessions.get(&task.id);
        session.is_some()
            && previous.is_some_and(|previous| *previous != session)
            && !task.status.state.is_terminal()
    }
}

fn label_for_task(state: &State, task: &Task) -> LineLabel {
    let service_name =
        state.service(task.service).map(|service| service.spec.name.clone()).unwrap_or_default();
    LineLabel { service_name, slot: task.slot }
}

/// A worker that has not responded to a log request yet.
struct PendingWorker {
    node: NodeId,
    node_name: String,
    /// Whether the node was down when the request was sent. The reader has then been notified already.
    was_down: bool,
}

fn is_down(state: &State, node: NodeId) -> bool {
    state.node(node).is_none_or(|node| node.state != NodeState::Ready)
}
