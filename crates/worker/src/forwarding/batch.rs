//! The log entries that are sent to a target in one request. An entry is either a log line or a *loss notice*, which
//! reports lines that the target will never receive.

use std::sync::Arc;

use cluster_daemon::since_epoch;

use super::checkpoint::{CursorPosition, LogGap};
use super::source::SourceLabels;

pub struct BatchEntry {
    pub source: Arc<SourceLabels>,
    pub stream: EntryStream,
    pub unix_nanos: u64,
    pub text: Vec<u8>,
    /// The log position after this line, or `None` for a loss notice.
    pub end_position: Option<CursorPosition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryStream {
    Stdout,
    Stderr,
    /// The stream of loss notices, named `cluster`. A notice carries the current time, and Loki rejects lines that are
    /// an hour older than the newest line of their stream, so notices must not share a stream with delayed lines.
    LossNotice,
}

/// The entries of one request: a loss notice for each unreported range of lost lines, followed by log lines grouped by
/// task.
#[derive(Default)]
pub struct LogBatch {
    pub entries: Vec<BatchEntry>,
    pub bytes: usize,
    /// The error message, if a log could not be read.
    pub read_error: Option<String>,
}

impl EntryStream {
    pub const ALL: [Self; 3] = [Self::Stdout, Self::Stderr, Self::LossNotice];

    pub fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
            Self::LossNotice => "cluster",
        }
    }
}

impl BatchEntry {
    pub fn loss_notice(gap: &LogGap) -> Self {
        let (source, text) = (gap.source.clone(), gap.notice_text().into_bytes());
        Self {
            source,
            stream: EntryStream::LossNotice,
            unix_nanos: now_unix_nanos(),
            text,
            end_position: None,
        }
    }
}

/// Groups the entries by task and stream, and preserves their order.
pub fn group_by_stream(
    entries: &[BatchEntry],
) -> impl Iterator<Item = (&SourceLabels, EntryStream, Vec<&BatchEntry>)> {
    let by_task = entries.chunk_by(|prev, next| Arc::ptr_eq(&prev.source, &next.source));
    let groups = by_task.flat_map(|task_entries| {
        let entries_of =
            |stream| task_entries.iter().filter(|entry| entry.stream == stream).collect::<Vec<_>>();
        EntryStream::ALL.map(|stream| (&*task_entries[0].source, stream, entries_of(stream)))
    });
    groups.filter(|(_, _, entries)| !entries.is_empty())
}

pub fn now_unix_nanos() -> u64 {
    u64::try_from(since_epoch().as_nanos()).unwrap_or(u64::MAX)
}
