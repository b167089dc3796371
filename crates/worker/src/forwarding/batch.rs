//! The log entries that are sent to a target in one request.

use std::sync::Arc;

use cluster_daemon::since_epoch;

use super::ledger::{Gap, Place};
use super::source::Source;

pub struct Entry {
    pub source: Arc<Source>,
    pub stream: Stream,
    pub unix_nanos: u64,
    pub text: Vec<u8>,
    /// None for a notice.
    pub behind: Option<Place>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    Stdout,
    Stderr,
    /// Notices of losses. They have the present time, and Loki refuses lines that are an hour older than the newest of
    /// their stream, so they must not share one with lines that wait.
    Cluster,
}

/// The notices of all gaps in the ledger, then lines, task by task.
#[derive(Default)]
pub struct Batch {
    pub entries: Vec<Entry>,
    pub bytes: usize,
    /// Why some log could not be read.
    pub unreadable: Option<String>,
}

impl Stream {
    pub const ALL: [Self; 3] = [Self::Stdout, Self::Stderr, Self::Cluster];

    pub fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
            Self::Cluster => "cluster",
        }
    }
}

impl Entry {
    pub fn notice(gap: &Gap) -> Self {
        let (source, text) = (gap.source.clone(), gap.notice().into_bytes());
        Self { source, stream: Stream::Cluster, unix_nanos: now(), text, behind: None }
    }
}

/// The entries of each task and stream, in their order.
pub fn streams(entries: &[Entry]) -> impl Iterator<Item = (&Source, Stream, Vec<&Entry>)> {
    let tasks = entries.chunk_by(|one, next| Arc::ptr_eq(&one.source, &next.source));
    let all = tasks.flat_map(|task| {
        let of = |stream| task.iter().filter(|entry| entry.stream == stream).collect::<Vec<_>>();
        Stream::ALL.map(|stream| (&*task[0].source, stream, of(stream)))
    });
    all.filter(|(_, _, entries)| !entries.is_empty())
}

pub fn now() -> u64 {
    u64::try_from(since_epoch().as_nanos()).unwrap_or(u64::MAX)
}
