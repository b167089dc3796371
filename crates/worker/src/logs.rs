//! Streams task logs to a manager's clients. For each request, the worker opens a stream to the requesting manager over
//! a separate connection, so that a slow reader's unread data cannot block the session's heartbeats. Each task's most
//! recent output, its [`last_lines`], is also replicated to another worker, the *keeper*.
//!
//! Long lines, which the runtime stores as several records, are reassembled before they are sent.
//!
//! Concurrent requests, line length, lines per message and queued messages are all bounded. A slow reader applies
//! backpressure to the runtime's log reader, so no data accumulates.

pub mod last_lines;
mod reassembly;
mod search;
mod selection;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{OnError, Scope, error_chain, merge_sorted};
use cluster_identity::{ChannelOptions, TlsClient, connect};
use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_runtime::{LogLine, LogQuery, LogStream, OutputStream, RuntimeError};
use cluster_volume::replication::protocol::PeerDialer;
use futures::stream::{self, StreamExt};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use self::last_lines::keeper::LastLinesStore;
use self::last_lines::sender::{self, LastLinesConfig};
use self::reassembly::LineAssembler;
use crate::ingress::access_log;
use crate::node::{Node, container_id};

/// Maximum number of concurrent log requests. A log collector may follow 256 containers through its Docker socket, and
/// users must still be able to read logs.
const MAX_REQUESTS: usize = 640;
const MAX_BATCH_LINES: usize = 64;
/// Maximum size of the log text in one message; well below the gRPC message limit.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Lines longer than this are split.
const MAX_LINE_BYTES: usize = MAX_BATCH_BYTES / 2;
const MAX_QUEUED_MESSAGES: usize = 8;
/// How often to check whether the container of a followed task has been created.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// When following, a task without output for this long is assumed to have sent its existing lines, and no longer delays
/// merging the tasks' lines by timestamp.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// Log state that is shared across sessions.
pub struct LogService {
    /// Selects the local tasks whose last lines are replicated, and the keeper that receives them.
    pub last_lines_config: LastLinesConfig,
    /// The last lines that this node stores for other nodes.
    pub last_lines: LastLinesStore,
    /// Limits the number of log searches that use a blocking thread at the same time.
    search_permits: Arc<Semaphore>,
    request_permits: Arc<Semaphore>,
}

impl Default for LogService {
    fn default() -> Self {
        let search_permits = Arc::new(Semaphore::new(search::MAX_CONCURRENT_STEPS));
        Self {
            last_lines_config: LastLinesConfig::default(),
            last_lines: LastLinesStore::default(),
            search_permits,
            request_permits: Arc::new(Semaphore::new(MAX_REQUESTS)),
        }
    }
}

impl LogService {
    /// Replicates this node's last lines and expires the lines stored for other nodes. Never returns.
    pub async fn run(self: Arc<Self>, node: Arc<Node>, dialer: Arc<dyn PeerDialer>) {
        let log_files = |task| node.drivers.runtime.log_files(&container_id(task));
        tokio::join!(
            sender::run(&self.last_lines_config, &*dialer, log_files),
            self.last_lines.run_expiry()
        );
    }
}

/// The log requests of one session.
pub struct LogRequests {
    node: Arc<Node>,
    logs: Arc<LogService>,
    tls: TlsClient,
    manager_address: String,
    session_scope: Scope,
    /// Owns the requests that do not follow. They outlive the session, because their readers do not resume them.
    worker_scope: Arc<Scope>,
    running: HashMap<String, CancellationToken>,
}

impl LogRequests {
    pub fn new(
        node: &Arc<Node>,
        logs: &Arc<LogService>,
        tls: TlsClient,
        address: &str,
        session_scope: Scope,
        worker_scope: Arc<Scope>,
    ) -> Self {
        let (node, logs, manager_address) = (node.clone(), logs.clone(), address.to_owned());
        let running = HashMap::new();
        Self { node, logs, tls, manager_address, session_scope, worker_scope, running }
    }

    pub fn handle(&mut self, request: pb::LogRequest) {
        self.running.retain(|_, token| !token.is_cancelled());
        if request.cancel {
            if let Some(token) = self.running.remove(&request.request_id) {
                token.cancel();
            }
            return;
        }
        let Ok(permit) = self.logs.request_permits.clone().try_acquire_owned() else {
            tracing::warn!(
                request_id = request.request_id,
                "too many log requests; refusing a new one"
            );
            return;
        };
        let token = CancellationToken::new();
        self.running.insert(request.request_id.clone(), token.clone());
        let (node, tls, address) =
            (self.node.clone(), self.tls.clone(), self.manager_address.clone());
        let logs = self.logs.clone();
        let scope = if request.follow { &self.session_scope } else { &*self.worker_scope };
        scope.spawn("logs", OnError::Log, async move {
            let request_id = request.request_id.clone();
            let publishing = Box::pin(publish(node, &logs, &tls, &address, request));
            if let Some(Err(error)) = token.run_until_cancelled(publishing).await {
                tracing::debug!(request_id, %error, "log stream ended");
            }
            token.cancel();
            drop(permit);
        });
    }
}

/// The response stream of one log request. Its methods return `false` once the receiver is gone.
struct LogResponseStream {
    request_id: String,
    messages: mpsc::Sender<pb::PublishLogsRequest>,
}

impl LogResponseStream {
    /// Sends the lines in batches of bounded size.
    async fn send_lines(&self, lines: Vec<pb::LogLine>) -> bool {
        for batch in batches(lines) {
            if !self.send(batch, String::new()).await {
                return false;
            }
        }
        true
    }

    async fn send_notice(&self, text: String) -> bool {
        self.send(Vec::new(), text).await
    }

    async fn send(&self, lines: Vec<pb::LogLine>, notice: String) -> bool {
        let request_id = self.request_id.clone();
        let message = pb::PublishLogsRequest { request_id, lines, notice, has_more: true };
        self.messages.send(message).await.is_ok()
    }

    /// Marks the response as complete.
    async fn finish(self) {
        let message = pb::PublishLogsRequest { request_id: self.request_id, ..Default::default() };
        // The reader may have disconnected.
        let _ = self.messages.send(message).await;
    }
}

#[derive(Debug, thiserror::Error)]
enum PublishError {
    #[error("{}", error_chain(.0))]
    Connect(#[from] cluster_identity::ConnectError),
    #[error(transparent)]
    Rpc(tonic::Status),
}

async fn send_response(
    node: &Arc<Node>,
    logs: &LogService,
    request: pb::LogRequest,
    response: &LogResponseStream,
) {
    // An empty first message confirms the stream to the manager, even if there are no lines.
    if !response.send(Vec::new(), String::new()).await {
        return;
    }
    // `kept` lists other nodes' tasks whose last lines this node stores.
    if request.search.is_some() || !request.kept.is_empty() {
        return search::run(node, logs, request, response).await;
    }
    let tasks = request.task_ids.iter().filter_map(|id| id.parse::<TaskId>().ok());
    let mut streams: Vec<_> = tasks.map(|task| task_lines(node, task, &request)).collect();
    if !request.route.is_empty() {
        streams.push(access_log::stream_lines(node, &request));
    }
    let idle_timeout = request.follow.then_some(IDLE_TIMEOUT);
    let lines = merge_sorted(stream::iter(streams).boxed(), |line| line.unix_nanos, idle_timeout);
    let mut lines = lines.ready_chunks(MAX_BATCH_LINES);
    while let Some(ready) = lines.next().await {
        if !response.send_lines(ready).await {
            return;
        }
    }
}

async fn publish(
    node: Arc<Node>,
    logs: &LogService,
    tls: &TlsClient,
    address: &str,
    request: pb::LogRequest,
) -> Result<(), PublishError> {
    let channel = connect(address, tls, &ChannelOptions::for_transfer()).await?;
    let (messages, receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let response = LogResponseStream { request_id: request.request_id.clone(), messages };
    let produce = async move {
        send_response(&node, logs, request, &response).await;
        response.finish().await;
    };
    let mut client = DispatcherClient::new(channel);
    let call = client.publish_logs(ReceiverStream::new(receiver));
    tokio::pin!(produce);
    tokio::pin!(call);
    tokio::select! {
        result = &mut call => return result.map(drop).map_err(PublishError::Rpc),
        () = &mut produce => {}
    }
    // `produce` has dropped the sender; the manager responds once it has read all messages.
    call.await.map(drop).map_err(PublishError::Rpc)
}

fn task_lines(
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
    // The final `None` flushes any line that has no terminating newline.
    let records = stream::once(open_log(node, task, query)).flatten().map(Some);
    records
        .chain(stream::once(std::future::ready(None)))
        .scan(LineAssembler::new(MAX_LINE_BYTES), move |assembler, record| {
            let lines = match record {
                None => assembler.flush(),
                Some(Ok(line)) => assembler.push(line).into_iter().collect(),
                Some(Err(RuntimeError::NotFound { .. })) => Vec::new(),
                Some(Err(error)) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(task_id, error, "failed to read the container log");
                    Vec::new()
                }
            };
            let lines =
                lines.into_iter().map(|line| line_to_pb(&task_id, line)).collect::<Vec<_>>();
            std::future::ready(Some(stream::iter(lines)))
        })
        .flatten()
        .boxed()
}

/// Splits lines into batches of bounded size, one for each message.
fn batches(lines: Vec<pb::LogLine>) -> Vec<Vec<pb::LogLine>> {
    let mut batches: Vec<Vec<pb::LogLine>> = Vec::new();
    let mut size = usize::MAX;
    for line in lines {
        size = size.saturating_add(line.text.len());
        match batches.last_mut() {
            Some(batch) if size <= MAX_BATCH_BYTES && batch.len() < MAX_BATCH_LINES => {
                batch.push(line)
            }
            _ => {
                size = line.text.len();
                batches.push(vec![line]);
            }
        }
    }
    batches
}

/// Opens a task's log. When following, first waits until the task's container exists.
async fn open_log(node: Arc<Node>, task: TaskId, query: LogQuery) -> LogStream {
    let id = container_id(task);
    while query.follow && matches!(node.drivers.runtime.inspect(&id).await, Ok(None)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    node.drivers.runtime.logs(&id, query)
}

fn line_to_pb(task_id: &str, line: LogLine) -> pb::LogLine {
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
    fn batches_are_bounded_in_size() {
        let line = |length| pb::LogLine { text: vec![0; length], ..Default::default() };
        let lines = vec![line(5), line(MAX_BATCH_BYTES / 2), line(MAX_BATCH_BYTES / 2), line(7)];
        let sizes: Vec<_> = batches(lines).iter().map(Vec::len).collect();
        assert_eq!(sizes, [2, 2]);
        assert!(batches(Vec::new()).is_empty());
    }
}
