//! The log's only writer. It batches queued operations, syncs and acknowledges them, creates new segments and deletes
//! old segments.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;

use tokio::sync::Notify;

use cluster_model::mutants::{Mutant, is};

use super::record::{LogEntry, LogPosition, LogRecord, RecordLocation, SEAL_SIZE, entry_size};
use super::segment::{self, Segment};
use super::{DoneCallback, LogFiles, SharedLogState};
use crate::error::StorageError;

/// Size at which a batch, which is written with one sync, stops growing.
const MAX_BATCH_BYTES: usize = 4 << 20;
const MAX_BATCH_OPS: usize = 4096;
/// Upper bound on the size of a framed record that is not an entry.
const MAX_CONTROL_RECORD_SIZE: usize = 64 + super::record::SEAL_SIZE;

/// A request to the writer.
pub(super) enum WriteOp {
    /// Appends entries, each paired with the serial number that `EntryIndex` assigned to it.
    Append { entries: Vec<(u64, LogEntry)>, done: DoneCallback },
    /// Writes a record, which must be durable before `done` is called.
    Record { record: LogRecord, done: DoneCallback },
    /// Writes a commit marker, which becomes durable with the next sync.
    Committed(LogPosition),
    /// Stops the writer after a final sync.
    Close,
}

impl WriteOp {
    fn size(&self) -> usize {
        match self {
            Self::Append { entries, .. } => {
                entries.iter().map(|(_, e)| entry_size(e.payload.len())).sum()
            }
            Self::Record { .. } | Self::Committed(_) | Self::Close => MAX_CONTROL_RECORD_SIZE,
        }
    }
}

/// The segment that is currently being written.
pub(super) struct ActiveSegment {
    pub(super) segment: Segment,
    /// Offset of the next write.
    end: u64,
    /// Offset below which all bytes are synced.
    durable_len: u64,
}

impl ActiveSegment {
    pub(super) fn new(segment: Segment, end: u64) -> Self {
        Self { segment, end, durable_len: end }
    }
}

pub(super) struct LogWriter {
    files: LogFiles,
    shared: Arc<SharedLogState>,
    active: ActiveSegment,
    /// Encoded records that are still to be written at `active.end`.
    buffer: Vec<u8>,
    /// The entries of the current batch, as (index, serial, segment, offset).
    batch_entries: Vec<(u64, u64, u64, u64)>,
    /// Whether the current batch contains a record that needs a sync.
    must_sync: bool,
    /// Whether the current batch contains a purge, after which old segments can be deleted.
    has_purge: bool,
}

impl LogWriter {
    pub(super) fn new(files: LogFiles, shared: Arc<SharedLogState>, active: ActiveSegment) -> Self {
        Self {
            files,
            shared,
            active,
            buffer: Vec::new(),
            batch_entries: Vec::new(),
            must_sync: false,
            has_purge: false,
        }
    }

    pub(super) fn run(mut self, queue: &Receiver<WriteOp>) {
        let mut closing = false;
        while !closing {
            let Ok(first) = queue.recv() else { break };
            match self.process_batch(first, queue) {
                Some(is_closed) => closing = is_closed,
                None => return,
            }
        }
        self.finish();
    }

    /// Like `run`, but as an async task. `wake` is notified when an operation is queued.
    pub(super) async fn run_as_task(mut self, queue: Receiver<WriteOp>, wake: Arc<Notify>) {
        let mut closing = false;
        while !closing {
            wake.notified().await;
            let timer = self.shared.sync_times.start();
            tokio::time::sleep(self.files.disk.latency()).await;
            drop(timer);
            while let Ok(first) = queue.try_recv() {
                match self.process_batch(first, &queue) {
                    Some(is_closed) => closing = is_closed,
                    None => return,
                }
            }
        }
        self.finish();
    }

    /// Writes `first` and the operations queued behind it as one batch. Returns whether the batch closed the log, or
    /// `None` if the log has failed.
    fn process_batch(&mut self, first: WriteOp, queue: &Receiver<WriteOp>) -> Option<bool> {
        let mut size = first.size();
        let mut batch = vec![first];
        while size < MAX_BATCH_BYTES && batch.len() < MAX_BATCH_OPS {
            let Ok(op) = queue.try_recv() else { break };
            size += op.size();
            batch.push(op);
        }
        // `Close` operations are not counted in `queued`.
        let close_count = batch.iter().filter(|op| matches!(op, WriteOp::Close)).count();
        self.shared.queued.fetch_sub(batch.len() - close_count, Ordering::Relaxed);
        let mut callbacks = Vec::new();
        let result = self.write_batch(batch, &mut callbacks);
        if let Err(error) = result {
            self.fail(&error, callbacks, queue);
            return None;
        }
        for done in callbacks {
            done(Ok(()));
        }
        Some(close_count > 0)
    }

    fn finish(mut self) {
        if let Err(error) = self.sync() {
            tracing::warn!(error = %error.chain(), "failed to sync the log while closing it");
        }
    }

    /// Marks the log as failed, which fails all pending and future operations.
    fn fail(&self, error: &StorageError, callbacks: Vec<DoneCallback>, queue: &Receiver<WriteOp>) {
        let reason = error.chain();
        tracing::error!(error = %reason, "the log cannot be written; this manager stops");
        self.shared.failure.send_replace(Some(reason.clone()));
        let reject =
            |done: DoneCallback| done(Err(StorageError::Stopped { reason: reason.clone() }));
        callbacks.into_iter().for_each(reject);
        while let Ok(op) = queue.try_recv() {
            if let WriteOp::Append { done, .. } | WriteOp::Record { done, .. } = op {
                reject(done);
            }
        }
    }

    fn write_batch(
        &mut self,
        batch: Vec<WriteOp>,
        callbacks: &mut Vec<DoneCallback>,
    ) -> Result<(), StorageError> {
        let mut first_error = None;
        for op in batch {
            // After an error, only collect the remaining callbacks so that they can be failed.
            let result = match op {
                WriteOp::Append { entries, done } => {
                    callbacks.push(done);
                    self.buffer_entries(entries, first_error.is_some())
                }
                WriteOp::Record { record, done } => {
                    callbacks.push(done);
                    self.has_purge |= matches!(record, LogRecord::Purge(_));
                    if first_error.is_some() {
                        Ok(())
                    } else {
                        self.buffer_and_request_sync(&record, MAX_CONTROL_RECORD_SIZE).map(drop)
                    }
                }
                WriteOp::Committed(position) if first_error.is_none() => self
                    .buffer_record(&LogRecord::Committed(position), MAX_CONTROL_RECORD_SIZE)
                    .map(drop),
                WriteOp::Committed(_) | WriteOp::Close => Ok(()),
            };
            if let Err(error) = result {
                first_error.get_or_insert(error);
            }
        }
        if let Some(error) = first_error {
            return Err(error);
        }
        self.flush()?;
        if self.must_sync {
            self.sync()?;
        }
        self.update_index();
        if self.has_purge {
            self.has_purge = false;
            self.remove_purged_segments()?;
        }
        Ok(())
    }

    fn buffer_entries(
        &mut self,
        entries: Vec<(u64, LogEntry)>,
        batch_has_failed: bool,
    ) -> Result<(), StorageError> {
        if batch_has_failed {
            return Ok(());
        }
        for (serial, entry) in entries {
            let (index, size) = (entry.position.index, entry_size(entry.payload.len()));
            let offset = self.buffer_and_request_sync(&LogRecord::Entry(entry), size)?;
            self.batch_entries.push((index, serial, self.active.segment.number, offset));
        }
        Ok(())
    }

    /// Adds a record to the buffer and returns its offset. Starts a new segment first if the active segment is full or
    /// has an old key.
    fn buffer_record(&mut self, record: &LogRecord, size: usize) -> Result<u64, StorageError> {
        let needed_bytes = (size + SEAL_SIZE) as u64;
        let needed_end = self.active.end + self.buffer.len() as u64 + needed_bytes;
        if needed_end > self.active.segment.capacity || self.has_old_key() {
            self.rotate(needed_bytes)?;
        }
        Ok(self.encode(record))
    }

    /// Returns whether the log has data keys, but the active segment is not encrypted with the current key.
    fn has_old_key(&self) -> bool {
        let active_key_id = self.active.segment.cipher.as_ref().map(|cipher| cipher.key_id());
        self.files.keys.as_ref().is_some_and(|keys| active_key_id != Some(keys.current().id()))
    }

    /// Encodes a record into the buffer and returns its offset.
    fn encode(&mut self, record: &LogRecord) -> u64 {
        let ActiveSegment { segment, end, durable_len: durable } = &self.active;
        let offset = *end + self.buffer.len() as u64;
        let durable_len = u32::try_from(*durable).unwrap_or(u32::MAX);
        let location = RecordLocation { segment: segment.number, offset };
        record.encode(durable_len, location, segment.cipher.as_deref(), &mut self.buffer);
        offset
    }

    /// Like `buffer_record`, but also marks the batch as needing a sync. The flag is set last, because `buffer_record`
    /// may rotate the segment, which syncs only the old segment and clears the flag.
    fn buffer_and_request_sync(
        &mut self,
        record: &LogRecord,
        size: usize,
    ) -> Result<u64, StorageError> {
        let offset = self.buffer_record(record, size)?;
        self.must_sync = true;
        Ok(offset)
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        let ActiveSegment { segment, end, .. } = &mut self.active;
        if !self.buffer.is_empty() {
            segment
                .file
                .write_at(&self.buffer, *end)
                .map_err(StorageError::io("write to", &segment.path))?;
            *end += self.buffer.len() as u64;
            self.buffer.clear();
            self.buffer.shrink_to(1 << 20);
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.flush()?;
        let ActiveSegment { segment, end, durable_len: durable } = &mut self.active;
        // A `Mutant` is a deliberate bug that only tests can enable.
        if !is(Mutant::AckBeforeSync) {
            let _timer = self.shared.sync_times.start();
            segment.file.sync().map_err(StorageError::io("sync", &segment.path))?;
        }
        *durable = *end;
        self.must_sync = false;
        Ok(())
    }

    /// Records the locations of the batch's entries in the index, and trims the cache.
    fn update_index(&mut self) {
        let mut index = self.shared.index();
        for (log_index, serial, segment, offset) in self.batch_entries.drain(..) {
            index.mark_written(log_index, serial, segment, offset);
        }
        index.shrink_cache(self.files.settings.cache_bytes);
    }

    /// Closes the active segment with a `Seal` record, and creates the next segment with space for at least
    /// `needed_bytes`.
    fn rotate(&mut self, needed_bytes: u64) -> Result<(), StorageError> {
        self.encode(&LogRecord::Seal);
        self.sync()?;
        let number = self.active.segment.number + 1;
        let checkpoint = self.shared.index().checkpoint;
        let segment = self.files.create_segment(number, needed_bytes, &checkpoint)?;
        self.shared.index().segments.insert(number, segment.clone());
        self.active = ActiveSegment::new(segment, segment::FIRST_RECORD_OFFSET);
        Ok(())
    }

    /// Deletes the segments whose entries have all been purged, oldest first.
    fn remove_purged_segments(&mut self) -> Result<(), StorageError> {
        let unneeded: Vec<Segment> = {
            let mut index = self.shared.index();
            let first_kept = index.oldest_live_segment().unwrap_or(self.active.segment.number);
            let kept = index.segments.split_off(&first_kept);
            std::mem::replace(&mut index.segments, kept).into_values().collect()
        };
        for segment in &unneeded {
            self.files
                .disk
                .remove(&segment.path)
                .map_err(StorageError::io("remove", &segment.path))?;
        }
        if !unneeded.is_empty() {
            self.files
                .disk
                .sync_dir(&self.files.dir)
                .map_err(StorageError::io("sync", &self.files.dir))?;
        }
        Ok(())
    }
}
