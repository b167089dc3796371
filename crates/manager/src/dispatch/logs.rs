//! Log lines on their way from workers to a reader: the requests under way on this manager.
//!
//! A request goes out on the worker's session; the worker answers with a stream of its own, which
//! ends when it has sent all, or, following, when the reader has gone. Bounded: requests at once,
//! lines waiting; a reader that does not read stops the workers' reading, nothing piles up.
//!
//! *On failure*: a following reader misses nothing. When a worker breaks off or comes by another way, the whole
//! stream ends as unavailable, and the reader asks again for what follows the lines that it has: only the
//! reader knows which these are.

mod access;
mod keepers;
mod kept;
mod sources;
mod wanted;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::{OnError, Scope, lock};
use cluster_model::{NodeId, NodeState, State, Task, TaskId};
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Out;
use cluster_raft::RaftNode;
use cluster_wire::{Code, Failure};
use futures::{Stream, StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, Streaming};

use self::keepers::Keepers;
pub use self::sources::{LogSources, LogStream, time_of};
use self::wanted::LineRange;
pub use self::wanted::LogSubject;
use super::table::{Mailbox, SessionTable};
use crate::clock::ClusterClock;
use crate::ids;

/// Lines waiting for a slow reader; the workers wait with them.
pub const QUEUE: usize = 1024;
/// Requests under way on one manager. This is 1,024 more than the connections of Docker sockets, which may all follow logs.
const REQUESTS_MAX: usize = 7168;
/// How long a worker may take to open its stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for one that is down: its session may be no more than a connection that nobody has closed.
const DOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// After a worker broke off or came back, others may do the same: the reader asks again once for all.
const SETTLE: Duration = Duration::from_millis(500);
/// A reader that goes on is sent again what is so much older than its last line: that one may have begun
/// while a longer line was being written.
const OVERLAP_MS: u64 = 1000;

pub type LogItem = Result<control::LogsResponse, Status>;
pub type LogSender = mpsc::Sender<LogItem>;

/// The stream for a reader. If it ends because this manager stops, an error shows the reader that it is incomplete.
pub fn outgoing(calls: &Scope, lines: LogStream) -> impl Stream<Item = LogItem> + use<> {
    let stopping = calls.token();
    let end = stream::once(async move {
        let message = "this manager stops: another one goes on";
        stopping.is_cancelled().then(|| Err(Failure::new(Code::Stopping, message).into()))
    });
    lines.chain(end.filter_map(std::future::ready))
}

pub struct LogRequests {
    pub keepers: Keepers,
    raft: RaftNode,
    clock: ClusterClock,
    sessions: Arc<SessionTable>,
    calls: Arc<Scope>,
    requests: Mutex<HashMap<String, PendingRequest>>,
}

/// A request to one worker that it has not answered yet.
struct PendingRequest {
    node: NodeId,
    node_name: String,
    sources: HashMap<String, LineLabel>,
    lines: LogSender,
    follow: bool,
    /// Dropped when the worker has opened its stream.
    opened: oneshot::Sender<()>,
}

/// How lines of a task are labelled.
struct LineLabel {
    service_name: String,
    slot: u32,
}

impl LogRequests {
    pub fn new(
        raft: &RaftNode,
        clock: &ClusterClock,
        sessions: &Arc<SessionTable>,
        calls: &Arc<Scope>,
    ) -> Self {
        Self {
            keepers: Keepers::default(),
            raft: raft.clone(),
            clock: clock.clone(),
            sessions: sessions.clone(),
            calls: calls.clone(),
            requests: Mutex::default(),
        }
    }

    /// Asks the workers whose sessions are here for the lines of the wanted tasks, and, when following,
    /// of tasks that come later, until a worker comes here from elsewhere. Returns when all was asked, or when
    /// the reader has gone.
    pub async fn collect(
        self: Arc<Self>,
        wanted: LogSubject,
        request: control::LogsRequest,
        lines: LogSources,
    ) {
        if let LogSubject::Route = wanted {
            return self.collect_access(request, lines).await;
        }
        let mut feed = self.raft.feed();
        let mut opened = self.sessions.watch_opened();
        let mut range = LineRange::of(&request);
        let mut asked = AskedSessions::default();
        loop {
            let state = self.raft.view().state;
            if let Some(node) = self.ask(&state, &wanted, &range, &mut asked, &lines) {
                return interrupt(&lines.open(), format!("worker {node} is here again")).await;
            }
            if !request.follow || wanted.is_over(&state) {
                return;
            }
            // Tasks that come from now on are wanted from their first line.
            range.tail = None;
            tokio::select! {
                changed = feed.changed() => if changed.is_err() { return },
                changed = opened.changed() => if changed.is_err() { return },
                () = self.until(&request) => return,
                () = lines.closed() => return,
            }
        }
    }

    /// The workers with wanted lines whose sessions are on this manager.
    pub fn local_workers(&self, wanted: &LogSubject) -> Vec<NodeId> {
        let nodes = wanted.ready_nodes(&self.raft.view().state).into_iter();
        nodes.filter(|node| self.sessions.get(*node).is_some()).collect()
    }

    /// Returns when nothing new will come.
    pub async fn over(&self, wanted: &LogSubject, request: &control::LogsRequest) {
        let mut feed = self.raft.feed();
        // Without a feed this manager ends.
        let gone = async {
            while !wanted.is_over(&self.raft.view().state) && feed.changed().await.is_ok() {}
        };
        tokio::select! {
            () = gone => {}
            () = self.until(request) => {}
        }
    }

    /// Returns when the last moment that is wanted has passed.
    async fn until(&self, request: &control::LogsRequest) {
        let until_ms = request.search.as_ref().map_or(0, |search| search.until_ms);
        if until_ms == 0 {
            return std::future::pending().await;
        }
        let left_ms = until_ms.saturating_sub(self.clock.date_ms());
        tokio::time::sleep(Duration::from_millis(left_ms)).await;
    }

    /// The name of a worker that came from elsewhere, if one did.
    fn ask(
        self: &Arc<Self>,
        state: &State,
        wanted: &LogSubject,
        range: &LineRange,
        asked: &mut AskedSessions,
        lines: &LogSources,
    ) -> Option<String> {
        let mut by_node: HashMap<NodeId, Vec<&Task>> = HashMap::new();
        for task in wanted.tasks(state) {
            let Some(node) = task.node else { continue };
            by_node.entry(node).or_default().push(task);
        }
        let mut sessions = HashMap::new();
        for (node, tasks) in by_node {
            let mailbox = self.sessions.get(node);
            let session = mailbox.as_ref().map(|mailbox| mailbox.session);
            if tasks.iter().any(|task| asked.has_moved(task, session)) {
                return Some(state.node(node).map(|node| node.name.clone()).unwrap_or_default());
            }
            if let Some(mailbox) = mailbox {
                let is_new = |task: &&Task| !asked.sessions.contains_key(&task.id);
                let new = tasks.iter().copied().filter(is_new).collect();
                self.ask_for_tasks(state, node, &mailbox, new, range, lines);
            }
            // Of a worker that is away we remember whom we asked before: it may come back unchanged.
            let known = |task: &Task| asked.sessions.get(&task.id).copied().flatten();
            sessions.extend(tasks.iter().map(|task| (task.id, session.or_else(|| known(task)))));
        }
        *asked = AskedSessions { sessions };
        None
    }

    fn ask_for_tasks(
        self: &Arc<Self>,
        state: &State,
        node: NodeId,
        mailbox: &Mailbox,
        tasks: Vec<&Task>,
        range: &LineRange,
        lines: &LogSources,
    ) {
        // It would send all its lines.
        if range.search.is_some() && !mailbox.knows.search && !tasks.is_empty() {
            let name = state.node(node).map_or("", |node| &node.name);
            let text = format!("worker {name} is too old to search: its lines are missing");
            lines.notify(text);
            return;
        }
        for (tasks, request) in range.split(tasks) {
            if !tasks.is_empty() {
                let labels = tasks.iter().map(|task| (task.id.to_string(), source(state, task)));
                let task_ids = tasks.iter().map(|task| task.id.to_string()).collect();
                let request = pb::LogRequest { task_ids, ..request };
                self.ask_worker(state, node, &mailbox.requests, labels.collect(), request, lines);
            }
        }
    }

    fn ask_worker(
        self: &Arc<Self>,
        state: &State,
        node: NodeId,
        worker: &mpsc::Sender<Out>,
        sources: HashMap<String, LineLabel>,
        request: pb::LogRequest,
        lines: &LogSources,
    ) {
        let node_name = state.node(node).map(|node| node.name.clone()).unwrap_or_default();
        let id = ids::request_id();
        let message = pb::LogRequest { request_id: id.clone(), ..request };
        let follow = message.follow;
        let lines = lines.open();
        let (opened, open) = oneshot::channel();
        let pending = PendingRequest {
            node,
            node_name: node_name.clone(),
            sources,
            lines: lines.clone(),
            follow,
            opened,
        };
        let sent =
            self.register(id.clone(), pending) && worker.try_send(Out::LogRequest(message)).is_ok();
        let worker = Silent { node, node_name, was_down: is_down(state, node) };
        let waiting = self.clone().give_up(id, worker, lines, sent.then_some(open));
        self.calls.spawn("log request", OnError::Log, waiting);
    }

    /// Ends a request that a worker does not answer, or that could not be sent to it, and notifies the reader.
    async fn give_up(
        self: Arc<Self>,
        id: String,
        worker: Silent,
        lines: LogSender,
        open: Option<oneshot::Receiver<()>>,
    ) {
        let Silent { node, node_name, was_down } = worker;
        if let Some(open) = open {
            let goes_down = async {
                let mut feed = self.raft.feed();
                // Without a feed this manager ends.
                while !is_down(&self.raft.view().state, node) && feed.changed().await.is_ok() {}
            };
            tokio::select! {
                // The worker has opened its stream.
                _ = open => return,
                () = lines.closed() => {}
                () = goes_down, if !was_down => {}
                () = tokio::time::sleep(if was_down { DOWN_TIMEOUT } else { OPEN_TIMEOUT }) => {}
            }
        }
        self.take(&id);
        if !was_down {
            let text = format!("worker {node_name} did not answer: its lines are missing");
            // The reader may have gone.
            let _ = lines.send(notice(text)).await;
        }
    }

    fn register(&self, id: String, pending: PendingRequest) -> bool {
        let mut requests = lock(&self.requests);
        let room = requests.len() < REQUESTS_MAX;
        if room {
            requests.insert(id, pending);
        }
        room
    }

    fn take(&self, id: &str) -> Option<PendingRequest> {
        lock(&self.requests).remove(id)
    }

    /// Passes a worker's lines on until it has sent all or the reader has gone.
    pub async fn publish(
        &self,
        node: NodeId,
        mut stream: Streaming<pb::PublishLogsRequest>,
    ) -> Result<(), Failure> {
        let broke = |status: tonic::Status| Failure::new(Code::Internal, status.message());
        let Some(first) = stream.message().await.map_err(broke)? else { return Ok(()) };
        let unknown = || Failure::new(Code::NotFound, "nobody waits for these lines");
        let PendingRequest { node: asked, node_name, sources, lines, follow, opened } =
            self.take(&first.request_id).ok_or_else(unknown)?;
        drop(opened);
        if asked != node {
            return Err(unknown());
        }
        let mut message = first;
        loop {
            for line in message.lines {
                let Some(response) = label(&sources, &node_name, line) else { continue };
                if lines.send(Ok(response)).await.is_err() {
                    return Ok(());
                }
            }
            if !message.notice.is_empty() {
                // The reader may have gone.
                let _ = lines.send(notice(format!("worker {node_name} {}", message.notice))).await;
            }
            let next = tokio::select! {
                () = lines.closed() => return Ok(()),
                next = stream.message() => next,
            };
            message = match next {
                Ok(Some(message)) => message,
                Ok(None) => return Ok(()),
                Err(status) => {
                    if follow {
                        interrupt(&lines, format!("worker {node_name} broke off")).await;
                    } else {
                        let text =
                            format!("worker {node_name} broke off: further lines may be missing");
                        // The reader may have gone.
                        let _ = lines.send(notice(text)).await;
                    }
                    return Err(broke(status));
                }
            };
        }
    }
}

fn label(
    sources: &HashMap<String, LineLabel>,
    node_name: &str,
    line: pb::LogLine,
) -> Option<control::LogsResponse> {
    let source = sources.get(&line.task_id)?;
    let line = control::LogLine {
        task_id: line.task_id,
        service_name: source.service_name.clone(),
        slot: source.slot,
        node_name: node_name.to_owned(),
        stream: line.stream,
        unix_nanos: line.unix_nanos,
        text: line.text,
        after_gap: line.after_gap,
        kept_until_unix_nanos: line.kept_until_unix_nanos,
    };
    Some(control::LogsResponse { item: Some(Item::Line(line)) })
}

/// A message for the reader that is no log line.
pub fn notice(text: String) -> LogItem {
    Ok(control::LogsResponse { item: Some(Item::Notice(text)) })
}

/// Ends a followed stream, so that its reader asks again.
pub async fn interrupt(lines: &LogSender, reason: String) {
    tokio::select! {
        () = lines.closed() => return,
        () = tokio::time::sleep(SETTLE) => {}
    }
    // The reader may have gone.
    let _ = lines.send(Err(Status::unavailable(reason))).await;
}

/// The tasks of one request that exist, and the session whose worker was asked for each; none when
/// its worker has none here. An end of a session ends the worker's streams.
#[derive(Default)]
struct AskedSessions {
    sessions: HashMap<TaskId, Option<u64>>,
}

impl AskedSessions {
    /// Of a task that runs the reader may have had lines from another session, here or elsewhere.
    fn has_moved(&self, task: &Task, session: Option<u64>) -> bool {
        let known = self.sessions.get(&task.id);
        session.is_some()
            && known.is_some_and(|known| *known != session)
            && !task.status.state.is_terminal()
    }
}

fn source(state: &State, task: &Task) -> LineLabel {
    let service_name =
        state.service(task.service).map(|service| service.spec.name.clone()).unwrap_or_default();
    LineLabel { service_name, slot: task.slot }
}

/// A worker that has not answered yet.
struct Silent {
    node: NodeId,
    node_name: String,
    /// The reader was notified of that already.
    was_down: bool,
}

fn is_down(state: &State, node: NodeId) -> bool {
    state.node(node).is_none_or(|node| node.state != NodeState::Ready)
}
