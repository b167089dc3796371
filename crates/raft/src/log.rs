//! A manager's durable log: entries, votes, and commit and purge markers, appended to checksummed segments.
//!
//! Callers append and read, and one thread (`writer`) writes. All operations that were queued while the writer was busy
//! become one write and one `fdatasync`. An append is acknowledged only after that sync. The first write or sync error
//! stops the log: nothing is acknowledged afterwards, because the contents of the disk are unknown after a failed sync.
//!
//! This module does not interpret entries. `storage` connects the log to openraft.

// The log is our own because raft-engine, fjall, redb, LMDB and SQLite have slower appends, write amplification or long
// builds, and none of them distinguishes a torn tail from corruption. Votes and truncations are appended as records,
// just as entries are. Segments are zero-filled, because space that `fallocate` merely reserves needs metadata updates
// during the sync.

mod index;
pub(crate) mod record;
mod recover;
pub(crate) mod segment;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use cluster_daemon::delays::SyncMeter;
use cluster_daemon::lock;
use tokio::sync::{Notify, watch};

use cluster_model::mutants::{Mutant, is};

use index::{EntryIndex, EntryLocation};
use record::LogRecord;
pub(crate) use record::{EntryKind, LogEntry, LogPosition, StoredVote};
pub use segment::LogOwner;
use segment::{Segment, SegmentCheckpoint};

use super::cipher::Keyring;
use super::config::ThreadingMode;
use super::disk::Disk;
use super::error::StorageError;
use writer::{LogWriter, WriteOp};

/// A callback that is called once with the result of a log operation.
pub(crate) type DoneCallback = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// Segment and cache sizes of a log.
#[derive(Debug, Clone, Copy)]
pub struct LogSettings {
    /// Size of a segment in bytes. A segment is created larger if a single entry needs more.
    pub segment_bytes: u64,
    /// Maximum bytes of recent entries that are cached in memory for replication and apply.
    pub cache_bytes: usize,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self { segment_bytes: 8 << 20, cache_bytes: 8 << 20 }
    }
}

/// Maximum number of operations queued for the writer. Further callers block, unless they await `wait_for_capacity`
/// first.
const QUEUE_CAPACITY: usize = 8192;
/// Interval between checks for free capacity in the queue.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The location, owner and settings of the log's segment files.
struct LogFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    owner: LogOwner,
    settings: LogSettings,
    /// The data keys, or `None` if the log is not encrypted.
    keys: Option<Keyring>,
}

impl LogFiles {
    /// Creates a segment that is large enough for a record of `record_bytes` bytes.
    fn create_segment(
        &self,
        number: u64,
        record_bytes: u64,
        checkpoint: &SegmentCheckpoint,
    ) -> Result<Segment, StorageError> {
        let capacity = self.settings.segment_bytes.max(segment::FIRST_RECORD_OFFSET + record_bytes);
        let keys = self.keys.as_ref();
        Segment::create(&*self.disk, &self.dir, self.owner, number, capacity, checkpoint, keys)
    }
}

/// The state that the callers and the writer share.
struct SharedLogState {
    index: Mutex<EntryIndex>,
    /// Number of operations queued for the writer.
    queued: AtomicUsize,
    failure: watch::Sender<Option<String>>,
    sync_times: SyncMeter,
}

impl SharedLogState {
    fn index(&self) -> MutexGuard<'_, EntryIndex> {
        // Ignoring poison is safe: every update of the index completes before anything can panic.
        lock(&self.index)
    }

    fn stop_error(&self) -> Option<StorageError> {
        let reason = self.failure.borrow().clone()?;
        Some(StorageError::Stopped { reason })
    }
}

/// A handle to the log. Clones share the log.
#[derive(Clone)]
pub(crate) struct RaftLog {
    shared: Arc<SharedLogState>,
    ops: SyncSender<WriteOp>,
    /// Wakes the writer if it runs as a task instead of a thread.
    wake: Option<Arc<Notify>>,
}

/// Owns the writer thread, if there is one. Dropping it detaches the thread, which finishes the queued operations.
pub(crate) struct LogThread(Option<JoinHandle<()>>);

impl LogThread {
    /// Waits until the writer exits, which it does when the log is closed, has failed, or has no handles left.
    pub(crate) fn join(mut self) {
        if let Some(thread) = self.0.take() {
            // A panic of the writer has already surfaced as failed appends.
            let _ = thread.join();
        }
    }
}

impl RaftLog {
    /// Opens a log that is not encrypted.
    #[cfg(test)]
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        owner: LogOwner,
        settings: LogSettings,
        threading: ThreadingMode,
    ) -> Result<(Self, LogThread), StorageError> {
        Self::open_with(disk, dir, owner, settings, threading, None)
    }

    /// Opens or creates the log in `dir` and starts its writer. With `keys`, new records are encrypted, and existing
    /// plaintext segments remain readable.
    pub(crate) fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        owner: LogOwner,
        settings: LogSettings,
        threading: ThreadingMode,
        keys: Option<Keyring>,
    ) -> Result<(Self, LogThread), StorageError> {
        disk.create_dir(dir).map_err(StorageError::io("create", dir))?;
        let mut index = EntryIndex::new();
        let files = LogFiles { disk, dir: dir.to_path_buf(), owner, settings, keys };
        let active_segment = recover::recover(&files, &mut index)?;
        let shared = Arc::new(SharedLogState {
            index: Mutex::new(index),
            queued: AtomicUsize::new(0),
            failure: watch::Sender::new(None),
            sync_times: SyncMeter::new(),
        });
        let (ops, queue): (_, Receiver<WriteOp>) = sync_channel(QUEUE_CAPACITY);
        let writer = LogWriter::new(files, shared.clone(), active_segment);
        if threading == ThreadingMode::CallerRuntime {
            let wake = Arc::new(Notify::new());
            tokio::spawn(writer.run_as_task(queue, wake.clone()));
            return Ok((Self { shared, ops, wake: Some(wake) }, LogThread(None)));
        }
        let thread = std::thread::Builder::new()
            .name("raft-log".into())
            .spawn(move || writer.run(&queue))
            .map_err(StorageError::io("start the writer of", dir))?;
        Ok((Self { shared, ops, wake: None }, LogThread(Some(thread))))
    }

    /// Returns a receiver that gets the reason when the log fails permanently.
    pub(crate) fn subscribe_failure(&self) -> watch::Receiver<Option<String>> {
        self.shared.failure.subscribe()
    }

    pub(crate) fn sync_times(&self) -> &SyncMeter {
        &self.shared.sync_times
    }

    /// Waits until the queue can accept another operation without blocking.
    pub(crate) async fn wait_for_capacity(&self) {
        let is_full = || self.shared.queued.load(Ordering::Relaxed) >= QUEUE_CAPACITY;
        while is_full() && self.shared.stop_error().is_none() {
            tokio::time::sleep(CAPACITY_POLL_INTERVAL).await;
        }
    }

    fn send(&self, op: WriteOp) -> Result<(), StorageError> {
        if let Some(error) = self.shared.stop_error() {
            return Err(error);
        }
        self.shared.queued.fetch_add(1, Ordering::Relaxed);
        self.ops.send(op).map_err(|_| {
            self.shared
                .stop_error()
                .unwrap_or(StorageError::Stopped { reason: "it was closed".into() })
        })?;
        self.wake();
        Ok(())
    }

    fn wake(&self) {
        if let Some(wake) = &self.wake {
            wake.notify_one();
        }
    }

    /// Appends entries, which are readable immediately. Calls `done` when they are durable.
    pub(crate) fn append(
        &self,
        entries: Vec<LogEntry>,
        done: DoneCallback,
    ) -> Result<(), StorageError> {
        let queued = {
            let mut index = self.shared.index();
            entries
                .into_iter()
                .map(|entry| (index.push(entry.clone(), EntryLocation::Queued), entry))
                .collect()
        };
        self.send(WriteOp::Append { entries: queued, done })
    }

    /// Stores the vote. Calls `done` when it is durable.
    pub(crate) fn save_vote(
        &self,
        vote: StoredVote,
        done: DoneCallback,
    ) -> Result<(), StorageError> {
        self.shared.index().checkpoint.vote = Some(vote);
        // A `Mutant` is a deliberate bug that only tests can enable. This one acknowledges the vote without storing it.
        if is(Mutant::ForgottenVote) {
            done(Ok(()));
            return Ok(());
        }
        self.send(WriteOp::Record { record: LogRecord::Vote(vote), done })
    }

    /// Discards the entries from index `from` on. Calls `done` when the truncation is durable.
    pub(crate) fn truncate(&self, from: u64, done: DoneCallback) -> Result<(), StorageError> {
        self.shared.index().truncate(from);
        self.send(WriteOp::Record { record: LogRecord::Truncate(from), done })
    }

    /// Records the commit position. This triggers no sync, because the marker only speeds up a restart.
    pub(crate) fn save_committed(&self, position: LogPosition) -> Result<(), StorageError> {
        self.shared.index().checkpoint.committed = Some(position);
        self.send(WriteOp::Committed(position))
    }

    /// Discards the entries up to `upto`. Their segments are deleted once the purge is durable.
    pub(crate) fn purge(&self, upto: LogPosition, done: DoneCallback) -> Result<(), StorageError> {
        self.shared.index().purge(upto);
        self.send(WriteOp::Record { record: LogRecord::Purge(upto), done })
    }

    pub(crate) fn vote(&self) -> Option<StoredVote> {
        self.shared.index().checkpoint.vote
    }

    /// Returns the last known commit position, capped at the end of this log.
    pub(crate) fn committed(&self) -> Option<LogPosition> {
        let (_, last) = self.purged_and_last();
        // The marker can be written before the entries that it covers, if other managers committed them first.
        self.shared.index().checkpoint.committed.min(last)
    }

    /// Returns the last purged position and the last position of the log.
    pub(crate) fn purged_and_last(&self) -> (Option<LogPosition>, Option<LogPosition>) {
        let index = self.shared.index();
        let purged = index.checkpoint.purged;
        let last = index
            .slots
            .back()
            .map(|slot| LogPosition { term: slot.term, index: index.next_index() - 1 });
        (purged, last.or(purged))
    }

    /// Reads the available entries of `range`, up to about `max_bytes` but at least one entry.
    pub(crate) fn read(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, StorageError> {
        enum EntrySource {
            Cached(LogEntry),
            /// An entry on disk: its segment, its offset and the maximum size of its record.
            Stored(Segment, u64, usize),
        }
        let sources = {
            let mut index = self.shared.index();
            let range = range.start.max(index.first_index)..range.end.min(index.next_index());
            let mut sources = Vec::new();
            let mut bytes = 0;
            for log_index in range {
                let Some(slot) = index.slot(log_index) else { break };
                bytes += slot.size;
                if bytes > max_bytes && !sources.is_empty() {
                    break;
                }
                let (location, size, cached) = (slot.location, slot.size, slot.cached.clone());
                match (cached, location) {
                    (Some(entry), _) => sources.push(EntrySource::Cached(entry)),
                    (None, EntryLocation::Written { segment, offset }) => {
                        let Some(segment) = index.segments.get(&segment) else { break };
                        sources.push(EntrySource::Stored(segment.clone(), offset, size));
                    }
                    (None, EntryLocation::Queued) => break,
                }
            }
            sources
        };
        sources
            .into_iter()
            .map(|source| match source {
                EntrySource::Cached(entry) => Ok(entry),
                EntrySource::Stored(segment, offset, size) => segment.read_entry(offset, size),
            })
            .collect()
    }

    /// Evicts all written entries from the cache. Later reads of them go to the disk.
    pub(crate) fn clear_cache(&self) {
        self.shared.index().shrink_cache(0);
    }

    /// Returns the ids of the data keys that existing segments use. `None` stands for a plaintext segment.
    pub(crate) fn key_ids(&self) -> BTreeSet<Option<u64>> {
        let index = self.shared.index();
        let key_id = |segment: &Segment| segment.cipher.as_ref().map(|key_id| key_id.key_id());
        index.segments.values().map(key_id).collect()
    }

    /// Stops the writer after it has written and synced all queued operations, including commit markers.
    pub(crate) fn close(&self) {
        // Sending fails only if the writer has already exited after an error.
        let _ = self.ops.send(WriteOp::Close);
        self.wake();
    }
}

/// Returns the log's directory inside a manager's Raft directory.
pub(crate) fn log_dir(raft_dir: &Path) -> PathBuf {
    raft_dir.join("log")
}
