//! Output of tasks for clients of a manager: one stream of lines per request, opened by
//! us on the manager that asked, over a connection of its own: what a reader leaves unread would else take
//! the room of the session's heartbeats.
//!
//! Long lines, which the runtime keeps in pieces, are sent as they were written.
//!
//! Bounded: requests at once, length of a line, lines per message, messages on their way; a reader that
//! does not read stops the runtime's reading, nothing piles up.

mod joining;
pub mod last_lines;
mod search;
mod selection;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{OnError, Scope, chain, merge_sorted};
use cluster_identity::{ChannelOptions, TlsClient, connect};
use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_runtime::{Error as RuntimeError, LogLine, LogQuery, LogStream, OutputStream};
use cluster_volume::replication::protocol::Dialer;
use futures::stream::{self, StreamExt};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use self::joining::Joining;
use self::last_lines::keeping::Kept;
use self::last_lines::sending::{self, Orders};
use crate::ingress::access_log;
use crate::node::{Node, container_id};

/// A log collector may follow 256 containers through its Docker socket, and users must still be able to read logs.
const REQUESTS_MAX: usize = 640;
const LINES_MAX: usize = 64;
/// Text of one message; well under gRPC's bound.
const TEXT_MAX: usize = 1 << 20;
/// Longer lines are sent in pieces.
const LINE_MAX: usize = TEXT_MAX / 2;
const MESSAGES_MAX: usize = 8;
/// How often a task that is followed but has no container yet is looked at.
const LOOK_PERIOD: Duration = Duration::from_millis(250);
/// When following, a task that is silent for this long has sent its backlog, and no longer delays the others.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// What outlasts sessions.
pub struct Logs {
    /// For the last lines of this node's tasks.
    pub orders: Orders,
    /// Those of other nodes.
    pub kept: Kept,
    /// For steps of searches.
    turns: Arc<Semaphore>,
}

impl Default for Logs {
    fn default() -> Self {
        let turns = Arc::new(Semaphore::new(search::TURNS));
        Self { orders: Orders::default(), kept: Kept::default(), turns }
    }
}

impl Logs {
    /// Sends this node's last lines, and lets those of others expire. Does not end.
    pub async fn run(self: Arc<Self>, node: Arc<Node>, dialer: Arc<dyn Dialer>) {
        let files_of = |task| node.parts.runtime.log_files(&container_id(task));
        tokio::join!(sending::run(&self.orders, &*dialer, files_of), self.kept.expire());
    }
}

/// The log requests of one session.
pub struct Requests {
    node: Arc<Node>,
    logs: Arc<Logs>,
    tls: TlsClient,
    address: String,
    scope: Scope,
    running: HashMap<String, CancellationToken>,
}

impl Requests {
    pub fn new(
        node: &Arc<Node>,
        logs: &Arc<Logs>,
        tls: TlsClient,
        address: &str,
        scope: Scope,
    ) -> Self {
        let (node, logs, address) = (node.clone(), logs.clone(), address.to_owned());
        Self { node, logs, tls, address, scope, running: HashMap::new() }
    }

    pub fn take(&mut self, request: pb::LogRequest) {
        self.running.retain(|_, token| !token.is_cancelled());
        if request.cancel {
            if let Some(token) = self.running.remove(&request.request_id) {
                token.cancel();
            }
            return;
        }
        if self.running.len() >= REQUESTS_MAX {
            tracing::warn!(request_id = request.request_id, "too many log requests; one refused");
            return;
        }
        let token = CancellationToken::new();
        self.running.insert(request.request_id.clone(), token.clone());
        let (node, tls, address) = (self.node.clone(), self.tls.clone(), self.address.clone());
        let logs = self.logs.clone();
        self.scope.spawn("logs", OnError::Log, async move {
            let request_id = request.request_id.clone();
            let published = Box::pin(publish(node, &logs, &tls, &address, request));
            if let Some(Err(error)) = token.run_until_cancelled(published).await {
                tracing::debug!(request_id, %error, "log stream ended");
            }
            token.cancel();
        });
    }
}

/// The stream that answers one request. Its methods return whether it is still read.
struct Outlet {
    request_id: String,
    messages: mpsc::Sender<pb::PublishLogsRequest>,
}

impl Outlet {
    async fn lines(&self, lines: Vec<pb::LogLine>) -> bool {
        for batch in batches(lines) {
            if !self.send(batch, String::new()).await {
                return false;
            }
        }
        true
    }

    async fn notice(&self, text: String) -> bool {
        self.send(Vec::new(), text).await
    }

    async fn send(&self, lines: Vec<pb::LogLine>, notice: String) -> bool {
        let request_id = self.request_id.clone();
        self.messages.send(pb::PublishLogsRequest { request_id, lines, notice }).await.is_ok()
    }
}

#[derive(Debug, thiserror::Error)]
enum PublishError {
    #[error("{}", chain(.0))]
    Connect(#[from] cluster_identity::ConnectError),
    #[error(transparent)]
    Call(tonic::Status),
}

async fn publish(
    node: Arc<Node>,
    logs: &Logs,
    tls: &TlsClient,
    address: &str,
    request: pb::LogRequest,
) -> Result<(), PublishError> {
    let channel = connect(address, tls, &ChannelOptions::default()).await?;
    let (messages, receiver) = mpsc::channel(MESSAGES_MAX);
    let outlet = Outlet { request_id: request.request_id.clone(), messages };
    let feed = async move {
        // Shows that we are there, even without any lines.
        if !outlet.send(Vec::new(), String::new()).await {
            return;
        }
        if request.search.is_some() || !request.kept.is_empty() {
            return search::run(&node, logs, request, &outlet).await;
        }
        let tasks = request.task_ids.iter().filter_map(|id| id.parse::<TaskId>().ok());
        let mut streams: Vec<_> = tasks.map(|task| lines(&node, task, &request)).collect();
        if !request.route.is_empty() {
            streams.push(access_log::lines(&node, &request));
        }
        let idle_timeout = request.follow.then_some(IDLE_TIMEOUT);
        let lines =
            merge_sorted(stream::iter(streams).boxed(), |line| line.unix_nanos, idle_timeout);
        let mut lines = lines.ready_chunks(LINES_MAX);
        while let Some(ready) = lines.next().await {
            if !outlet.lines(ready).await {
                return;
            }
        }
    };
    let mut client = DispatcherClient::new(channel);
    let call = client.publish_logs(ReceiverStream::new(receiver));
    tokio::pin!(feed);
    tokio::pin!(call);
    tokio::select! {
        ended = &mut call => return ended.map(drop).map_err(PublishError::Call),
        () = &mut feed => {}
    }
    // The sender went with the feed; the manager answers when it has read all.
    call.await.map(drop).map_err(PublishError::Call)
}

fn lines(
    node: &Arc<Node>,
    task: TaskId,
    request: &pb::LogRequest,
) -> stream::BoxStream<'static, pb::LogLine> {
    let query = LogQuery {
        tail: request.tail.map(|tail| usize::try_from(tail).unwrap_or(usize::MAX)),
        since_unix_nanos: (request.since_ms > 0)
            .then(|| request.since_ms.saturating_mul(1_000_000)),
        follow: request.follow,
    };
    let node = node.clone();
    let task_id = task.to_string();
    // What is left at the end had no line end.
    let records = stream::once(open(node, task, query)).flatten().map(Some);
    records
        .chain(stream::once(std::future::ready(None)))
        .scan(Joining::new(LINE_MAX), move |joining, record| {
            let lines = match record {
                None => joining.rest(),
                Some(Ok(line)) => joining.take(line).into_iter().collect(),
                Some(Err(RuntimeError::NotFound { .. })) => Vec::new(),
                Some(Err(error)) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(task_id, error, "reading output failed");
                    Vec::new()
                }
            };
            let lines = lines.into_iter().map(|line| wire_line(&task_id, line)).collect::<Vec<_>>();
            std::future::ready(Some(stream::iter(lines)))
        })
        .flatten()
        .boxed()
}

/// Cuts lines into messages of bounded size.
fn batches(lines: Vec<pb::LogLine>) -> Vec<Vec<pb::LogLine>> {
    let mut batches: Vec<Vec<pb::LogLine>> = Vec::new();
    let mut size = usize::MAX;
    for line in lines {
        size = size.saturating_add(line.text.len());
        match batches.last_mut() {
            Some(batch) if size <= TEXT_MAX && batch.len() < LINES_MAX => batch.push(line),
            _ => {
                size = line.text.len();
                batches.push(vec![line]);
            }
        }
    }
    batches
}

/// A client that follows a task that is being prepared sees its output when it comes.
async fn open(node: Arc<Node>, task: TaskId, query: LogQuery) -> LogStream {
    let id = container_id(task);
    while query.follow && matches!(node.parts.runtime.inspect(&id).await, Ok(None)) {
        tokio::time::sleep(LOOK_PERIOD).await;
    }
    node.parts.runtime.logs(&id, query)
}

fn wire_line(task_id: &str, line: LogLine) -> pb::LogLine {
    pb::LogLine {
        task_id: task_id.to_owned(),
        stream: match line.stream {
            OutputStream::Stdout => "stdout",
            OutputStream::Stderr => "stderr",
        }
        .to_owned(),
        unix_nanos: line.unix_nanos,
        text: line.text,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_bounded() {
        let line = |length| pb::LogLine { text: vec![0; length], ..Default::default() };
        let lines = vec![line(5), line(TEXT_MAX / 2), line(TEXT_MAX / 2), line(7)];
        let sizes: Vec<_> = batches(lines).iter().map(Vec::len).collect();
        assert_eq!(sizes, [2, 2]);
        assert!(batches(Vec::new()).is_empty());
    }
}
