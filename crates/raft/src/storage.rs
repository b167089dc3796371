//! Adapts the log to openraft's storage traits. It only converts entries, votes and positions.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use super::codec;
use super::error::StorageError;
use super::log::{DoneCallback, EntryKind, LogEntry, RaftLog};
use super::types::{self, EncodedCommand, Entry, LogId, Membership, Payload, Types, Vote};

/// Maximum bytes of entries that are sent to a follower in one message.
const MAX_APPEND_BYTES: usize = 1 << 20;

/// The log as openraft's storage. Clones share the log.
#[derive(Clone)]
pub(crate) struct LogStore(pub(crate) RaftLog);

impl LogStore {
    /// Returns the log once its queue has capacity, so that Raft does not block a thread while a slow disk catches up.
    async fn log_when_writable(&self) -> &RaftLog {
        self.0.wait_for_capacity().await;
        &self.0
    }

    fn entries(&self, range: std::ops::Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let found = self.0.read(range, max_bytes)?;
        found.into_iter().map(|entry| decode(entry).map_err(io::Error::from)).collect()
    }
}

fn decode(entry: LogEntry) -> Result<Entry, StorageError> {
    let payload = match entry.kind {
        EntryKind::Blank => EntryPayload::Blank,
        EntryKind::Command => EntryPayload::Normal(EncodedCommand(entry.payload)),
        EntryKind::Membership => {
            let members: Membership =
                codec::decode(&entry.payload).map_err(|source| StorageError::InvalidPayload {
                    detail: "the members",
                    index: entry.position.index,
                    source,
                })?;
            EntryPayload::Membership(members)
        }
    };
    Ok(Entry::new(types::log_id(entry.position), payload))
}

fn encode(entry: Entry) -> Result<LogEntry, StorageError> {
    let position = types::to_log_position(entry.log_id());
    let (kind, payload) = match entry.payload {
        Payload::Blank => (EntryKind::Blank, Default::default()),
        Payload::Normal(EncodedCommand(bytes)) => (EntryKind::Command, bytes),
        Payload::Membership(members) => {
            let bytes = codec::encode(&members).map_err(|source| StorageError::InvalidPayload {
                detail: "the members",
                index: position.index,
                source,
            })?;
            (EntryKind::Membership, bytes)
        }
    };
    Ok(LogEntry { position, kind, payload })
}

/// Returns a completion callback and a future that resolves with the callback's result.
fn completion_channel() -> (DoneCallback, impl Future<Output = io::Result<()>>) {
    let (sender, receiver) = oneshot::channel();
    let callback: DoneCallback = Box::new(move |result| {
        // The caller may have stopped waiting.
        let _ = sender.send(result);
    });
    let completion = async move {
        let result = receiver
            .await
            .unwrap_or_else(|_| Err(StorageError::Stopped { reason: "its writer exited".into() }));
        Ok(result?)
    };
    (callback, completion)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        self.entries(start..end, usize::MAX)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.0.vote().map(types::to_openraft_vote))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.entries(start..end, MAX_APPEND_BYTES)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let (purged, last) = self.0.purged_and_last();
        Ok(LogState {
            last_purged_log_id: purged.map(types::log_id),
            last_log_id: last.map(types::log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (callback, completion) = completion_channel();
        self.log_when_writable().await.save_vote(types::to_stored_vote(vote), callback)?;
        completion.await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        match committed {
            Some(id) => {
                Ok(self.log_when_writable().await.save_committed(types::to_log_position(id))?)
            }
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.0.committed().map(types::log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().map(encode).collect::<Result<_, _>>()?;
        let done: DoneCallback =
            Box::new(move |result| callback.io_completed(result.map_err(io::Error::from)));
        Ok(self.log_when_writable().await.append(entries, done)?)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        let (callback, completion) = completion_channel();
        self.log_when_writable().await.truncate(from, callback)?;
        completion.await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        // Do not wait: nothing depends on when the segments are deleted.
        Ok(self
            .log_when_writable()
            .await
            .purge(types::to_log_position(log_id), Box::new(|_| {}))?)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::config::ThreadingMode;
    use crate::disk::sim::SimDisk;
    use crate::log::{LogOwner, LogPosition, LogSettings};

    /// The writer shares the test's only thread, so blocking on a full queue would deadlock.
    #[tokio::test]
    async fn full_queue_does_not_block_the_thread() {
        let owner = LogOwner { cluster_id: 7, node_id: 1 };
        let (disk, dir) = (Arc::new(SimDisk::default()), Path::new("/raft/log"));
        let (log, _thread) =
            RaftLog::open(disk, dir, owner, LogSettings::default(), ThreadingMode::CallerRuntime)
                .unwrap();
        let mut store = LogStore(log);
        for index in 0..20_000 {
            let log_id = types::log_id(LogPosition { term: 1, index });
            store.save_committed(Some(log_id)).await.unwrap();
        }
    }
}
