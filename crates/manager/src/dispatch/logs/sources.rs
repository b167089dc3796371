//! The sources of one reader's lines. Each worker or manager has its own queue, and the queues are merged by time.

use std::time::Duration;

use cluster_daemon::merge_sorted;
use cluster_pb::control::v1::LogsResponse;
use cluster_pb::control::v1::logs_response::Item;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};

use super::{LogItem, LogSender};

/// The number of lines that one source can send ahead.
const SOURCE_QUEUE: usize = 32;
/// When following, a source that is silent for this long has sent its backlog. Workers use a shorter time.
const IDLE_TIMEOUT: Duration = Duration::from_millis(200);

pub type LogStream = BoxStream<'static, LogItem>;

/// Adds sources to a merged stream. Unless the reader follows, that stream begins when all clones are dropped.
#[derive(Clone)]
pub struct LogSources(mpsc::UnboundedSender<LogStream>);

impl LogSources {
    pub fn new(follow: bool) -> (Self, LogStream) {
        // The channel holds one entry for each request to a worker or manager, and no lines.
        let (sender, receiver) = mpsc::unbounded_channel();
        let sources = UnboundedReceiverStream::new(receiver).boxed();
        (Self(sender), merge_sorted(sources, time_of, follow.then_some(IDLE_TIMEOUT)))
    }

    /// Adds a source, which must send its lines in the order of their times.
    pub fn open(&self) -> LogSender {
        let (sender, receiver) = mpsc::channel(SOURCE_QUEUE);
        // If the reader has gone, the returned sender is closed.
        let _ = self.0.send(ReceiverStream::new(receiver).boxed());
        sender
    }

    pub fn notify(&self, text: String) {
        // A new queue has room.
        let _ = self.open().try_send(super::notice(text));
    }

    /// Returns when the reader has gone.
    pub async fn closed(&self) {
        self.0.closed().await;
    }
}

/// The sort key of an item. Notices and errors come as early as possible.
pub fn time_of(item: &LogItem) -> u64 {
    match item {
        Ok(LogsResponse { item: Some(Item::Line(line)) }) => line.unix_nanos,
        _ => 0,
    }
}
