//! The sources of the log lines for one reader (client). Each worker or manager has its own queue, and the queues are
//! merged by time.

use std::time::Duration;

use cluster_daemon::merge_sorted;
use cluster_pb::control::v1::LogsResponse;
use cluster_pb::control::v1::logs_response::Item;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};

use super::{LogItem, LogSender};

/// Number of lines that are buffered for each source.
const SOURCE_QUEUE_CAPACITY: usize = 32;
/// In follow mode, a source that is idle for this long is assumed to have sent its backlog. Workers use a shorter
/// timeout.
const IDLE_TIMEOUT: Duration = Duration::from_millis(200);

pub type LogStream = BoxStream<'static, LogItem>;

/// A handle for adding sources to a merged stream. Except in follow mode, the stream starts only when all clones of the
/// handle are dropped.
#[derive(Clone)]
pub struct LogSources(mpsc::UnboundedSender<LogStream>);

impl LogSources {
    pub fn new(follow: bool) -> (Self, LogStream) {
        // The channel holds one entry for each request to a worker or manager, and no lines.
        let (sender, receiver) = mpsc::unbounded_channel();
        let sources = UnboundedReceiverStream::new(receiver).boxed();
        (Self(sender), merge_sorted(sources, item_timestamp, follow.then_some(IDLE_TIMEOUT)))
    }

    /// Adds a source, which must send its lines in timestamp order.
    pub fn add_source(&self) -> LogSender {
        let (sender, receiver) = mpsc::channel(SOURCE_QUEUE_CAPACITY);
        // If the reader has disconnected, the returned sender is closed.
        let _ = self.0.send(ReceiverStream::new(receiver).boxed());
        sender
    }

    pub fn send_notice(&self, text: String) {
        // A new queue cannot be full.
        let _ = self.add_source().try_send(super::notice(text));
    }

    /// Resolves when the reader has disconnected.
    pub async fn closed(&self) {
        self.0.closed().await;
    }
}

/// Returns the sort key of an item. Notices and errors sort first.
pub fn item_timestamp(item: &LogItem) -> u64 {
    match item {
        Ok(LogsResponse { item: Some(Item::Line(line)) }) => line.unix_nanos,
        _ => 0,
    }
}
