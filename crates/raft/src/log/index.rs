//! The in-memory index of the log: the location of every entry, and a cache of recent entries.
//!
//! Callers update the index when they append, and the writer updates it after it has written. The index does no file
//! I/O.

use std::collections::{BTreeMap, VecDeque};

use super::record::{LogEntry, LogPosition, LogRecord, entry_size};
use super::segment::{Segment, SegmentCheckpoint};

/// The location of an entry.
#[derive(Debug, Clone, Copy)]
pub(super) enum EntryLocation {
    /// The entry is queued for the writer.
    Queued,
    /// The entry was written to a segment at this offset.
    Written { segment: u64, offset: u64 },
}

/// The metadata of one log entry, and the entry itself while it is cached.
pub(super) struct EntrySlot {
    pub(super) term: u64,
    /// A unique number that distinguishes this entry from an entry that replaces it at the same index after a
    /// truncation.
    pub(super) serial: u64,
    pub(super) size: usize,
    pub(super) location: EntryLocation,
    pub(super) cached: Option<LogEntry>,
}

/// The contents of the log as readers see them.
pub(super) struct EntryIndex {
    pub(super) first_index: u64,
    pub(super) slots: VecDeque<EntrySlot>,
    pub(super) next_serial: u64,
    /// Total size of the cached entries.
    pub(super) cached_bytes: usize,
    /// The log index below which no entry is cached.
    pub(super) first_cached_index: u64,
    /// The current vote, purge position and commit position.
    pub(super) checkpoint: SegmentCheckpoint,
    pub(super) segments: BTreeMap<u64, Segment>,
}

impl EntryIndex {
    pub(super) fn new() -> Self {
        Self {
            first_index: 0,
            slots: VecDeque::new(),
            next_serial: 0,
            cached_bytes: 0,
            first_cached_index: 0,
            checkpoint: SegmentCheckpoint::default(),
            segments: BTreeMap::new(),
        }
    }

    pub(super) fn next_index(&self) -> u64 {
        self.first_index + self.slots.len() as u64
    }

    /// Appends and caches an entry, and returns its serial number.
    pub(super) fn push(&mut self, entry: LogEntry, location: EntryLocation) -> u64 {
        if self.slots.is_empty() {
            self.first_index = entry.position.index;
            self.first_cached_index = self.first_index;
        }
        let serial = self.next_serial;
        self.next_serial += 1;
        let size = entry_size(entry.payload.len());
        self.cached_bytes += size;
        self.slots.push_back(EntrySlot {
            term: entry.position.term,
            serial,
            size,
            location,
            cached: Some(entry),
        });
        serial
    }

    pub(super) fn slot(&mut self, index: u64) -> Option<&mut EntrySlot> {
        let offset = usize::try_from(index.checked_sub(self.first_index)?).ok()?;
        self.slots.get_mut(offset)
    }

    pub(super) fn truncate(&mut self, from: u64) {
        while self.next_index() > from && !self.slots.is_empty() {
            if let Some(EntrySlot { cached: Some(_), size, .. }) = self.slots.pop_back() {
                self.cached_bytes -= size;
            }
        }
        self.first_cached_index = self.first_cached_index.min(self.next_index());
    }

    pub(super) fn purge(&mut self, upto: LogPosition) {
        while self.first_index <= upto.index && !self.slots.is_empty() {
            if let Some(EntrySlot { cached: Some(_), size, .. }) = self.slots.pop_front() {
                self.cached_bytes -= size;
            }
            self.first_index += 1;
        }
        if self.slots.is_empty() {
            self.first_index = upto.index + 1;
        }
        self.first_cached_index = self.first_cached_index.max(self.first_index);
        if self.checkpoint.purged < Some(upto) {
            self.checkpoint.purged = Some(upto);
        }
    }

    /// Records where an entry was written, unless it was truncated or purged in the meantime.
    pub(super) fn mark_written(&mut self, index: u64, serial: u64, segment: u64, offset: u64) {
        if let Some(slot) = self.slot(index)
            && slot.serial == serial
        {
            slot.location = EntryLocation::Written { segment, offset };
        }
    }

    /// Evicts the oldest written entries until the cache fits in `limit` bytes.
    pub(super) fn shrink_cache(&mut self, limit: usize) {
        while self.cached_bytes > limit {
            let index = self.first_cached_index;
            let Some(slot) = self.slot(index) else { return };
            if let EntryLocation::Queued = slot.location {
                return;
            }
            let size = slot.size;
            if slot.cached.take().is_some() {
                self.cached_bytes -= size;
            }
            self.first_cached_index += 1;
        }
    }

    /// Returns the number of the oldest segment that contains an entry that has not been purged.
    pub(super) fn oldest_live_segment(&self) -> Option<u64> {
        match self.slots.front()?.location {
            EntryLocation::Written { segment, .. } => Some(segment),
            EntryLocation::Queued => None,
        }
    }

    pub(super) fn replay(&mut self, segment: u64, offset: u64, record: LogRecord) {
        match record {
            LogRecord::Entry(entry) => {
                let is_purged = self
                    .checkpoint
                    .purged
                    .is_some_and(|position| entry.position.index <= position.index);
                if !is_purged {
                    self.truncate(entry.position.index);
                    self.push(entry, EntryLocation::Written { segment, offset });
                }
            }
            LogRecord::Vote(vote) => self.checkpoint.vote = Some(vote),
            LogRecord::Truncate(from) => self.truncate(from),
            LogRecord::Committed(position) => self.checkpoint.committed = Some(position),
            LogRecord::Purge(upto) => self.purge(upto),
            LogRecord::Seal => {}
        }
    }
}
