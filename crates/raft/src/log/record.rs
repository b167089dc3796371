//! Record framing: the layout of a record in a segment, and the scan of a segment after a crash.
//!
//! A record is `length | durable_len | body checksum | header checksum | body | 0xA5`. `durable_len` is the number of
//! bytes of the segment that were known to be synced when the record was written. Recovery uses it to distinguish a
//! torn tail from corruption: bytes below the `durable_len` of any later record were synced, so if their checksum fails
//! now, the disk has changed them.
//!
//! A segment is zero-filled before use, so a power loss during a write leaves a mix of new sectors and zeros. Invalid
//! bytes that do not match this pattern are corruption.
//!
//! In an encrypted segment the body is encrypted and bound to the segment, the offset and `durable_len`. Checksums
//! cover the ciphertext, so framing and the detection of torn writes need no key.

use bytes::{BufMut, Bytes};

use crate::cipher::{ENCRYPTION_OVERHEAD, FileCipher};

/// Length of a record's header in bytes.
pub(crate) const HEADER_LEN: usize = 16;
/// The last byte of every record. It is not zero, so that the loss of the last byte is detected.
const TRAILER: u8 = 0xA5;
/// The smallest unit that a disk writes.
const SECTOR_SIZE: usize = 512;

/// A log position: the term of the leader that created the entry, and the entry's index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogPosition {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// This manager's latest vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredVote {
    pub(crate) term: u64,
    pub(crate) node: u64,
    /// Whether a quorum has granted the vote.
    pub(crate) committed: bool,
}

/// The type of a log entry's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// No payload. A new leader's first entry is blank.
    Blank,
    /// An encoded command.
    Command,
    /// An encoded membership.
    Membership,
}

/// An entry of the replicated log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogEntry {
    pub(crate) position: LogPosition,
    pub(crate) kind: EntryKind,
    pub(crate) payload: Bytes,
}

/// One record of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LogRecord {
    Entry(LogEntry),
    Vote(StoredVote),
    /// Entries from this index on are discarded.
    Truncate(u64),
    /// Entries up to this position are committed.
    Committed(LogPosition),
    /// Entries up to this position are covered by a snapshot and may be deleted.
    Purge(LogPosition),
    /// The segment is complete, and the log continues in the next segment.
    Seal,
}

/// Returns the maximum record size, encrypted or not, of an entry with a payload of `payload_len` bytes.
pub(crate) fn entry_size(payload_len: usize) -> usize {
    HEADER_LEN + 18 + payload_len + ENCRYPTION_OVERHEAD + 1
}

/// Maximum size of a `Seal` record. Every segment reserves this much space.
pub(crate) const SEAL_SIZE: usize = HEADER_LEN + 2 + ENCRYPTION_OVERHEAD;

/// The location of a record. An encrypted body is bound to it as associated data.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordLocation {
    /// The segment's number. It also salts the header checksum, so that a record is never valid in another segment.
    pub(crate) segment: u64,
    /// Offset in the segment.
    pub(crate) offset: u64,
}

impl RecordLocation {
    fn aad(self, durable_len: u32) -> [u8; 20] {
        let mut aad = [0; 20];
        aad[..8].copy_from_slice(&self.segment.to_le_bytes());
        aad[8..16].copy_from_slice(&self.offset.to_le_bytes());
        aad[16..].copy_from_slice(&durable_len.to_le_bytes());
        aad
    }
}

impl LogRecord {
    /// Appends the framed record to `out`, with an encrypted body if `cipher` is given.
    pub(crate) fn encode(
        &self,
        durable_len: u32,
        location: RecordLocation,
        cipher: Option<&FileCipher>,
        out: &mut Vec<u8>,
    ) {
        let start = out.len();
        out.extend_from_slice(&[0; HEADER_LEN]);
        match cipher {
            Some(cipher) => cipher.seal(&location.aad(durable_len), out, |out| self.put_body(out)),
            None => self.put_body(out),
        }
        let body = &out[start + HEADER_LEN..];
        // A body is bounded by the proposal limit, far below 4 GiB.
        let len = u32::try_from(body.len()).unwrap_or(u32::MAX);
        let body_checksum = crc32fast::hash(body);
        let header = &mut out[start..start + HEADER_LEN];
        header[0..4].copy_from_slice(&len.to_le_bytes());
        header[4..8].copy_from_slice(&durable_len.to_le_bytes());
        header[8..12].copy_from_slice(&body_checksum.to_le_bytes());
        let checksum = header_checksum(&header[..12], location.segment);
        header[12..16].copy_from_slice(&checksum.to_le_bytes());
        out.put_u8(TRAILER);
    }

    fn put_body(&self, out: &mut Vec<u8>) {
        match self {
            Self::Entry(entry) => {
                out.put_u8(1);
                put_position(out, entry.position);
                out.put_u8(match entry.kind {
                    EntryKind::Blank => 0,
                    EntryKind::Command => 1,
                    EntryKind::Membership => 2,
                });
                out.extend_from_slice(&entry.payload);
            }
            Self::Vote(vote) => {
                out.put_u8(2);
                out.put_u64_le(vote.term);
                out.put_u64_le(vote.node);
                out.put_u8(u8::from(vote.committed));
            }
            Self::Truncate(index) => {
                out.put_u8(3);
                out.put_u64_le(*index);
            }
            Self::Committed(position) => {
                out.put_u8(4);
                put_position(out, *position);
            }
            Self::Purge(position) => {
                out.put_u8(5);
                put_position(out, *position);
            }
            Self::Seal => out.put_u8(6),
        }
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let (&kind, rest) = body.split_first()?;
        Some(match kind {
            1 => {
                let position = read_position(rest)?;
                let kind = match rest.get(16)? {
                    0 => EntryKind::Blank,
                    1 => EntryKind::Command,
                    2 => EntryKind::Membership,
                    _ => return None,
                };
                let payload = Bytes::copy_from_slice(rest.get(17..)?);
                Self::Entry(LogEntry { position, kind, payload })
            }
            2 => Self::Vote(StoredVote {
                term: u64_at(rest, 0)?,
                node: u64_at(rest, 8)?,
                committed: *rest.get(16)? != 0,
            }),
            3 => Self::Truncate(u64_at(rest, 0)?),
            4 => Self::Committed(read_position(rest)?),
            5 => Self::Purge(read_position(rest)?),
            6 => Self::Seal,
            _ => return None,
        })
    }
}

fn put_position(out: &mut Vec<u8>, position: LogPosition) {
    out.put_u64_le(position.term);
    out.put_u64_le(position.index);
}

fn read_position(bytes: &[u8]) -> Option<LogPosition> {
    Some(LogPosition { term: u64_at(bytes, 0)?, index: u64_at(bytes, 8)? })
}

pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(offset..offset + 8)?.try_into().ok()?))
}

pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(offset..offset + 4)?.try_into().ok()?))
}

fn header_checksum(header: &[u8], segment_number: u64) -> u32 {
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(header);
    checksum.update(&segment_number.to_le_bytes());
    checksum.finalize()
}

/// A record header whose checksum was verified.
struct RecordHeader {
    len: usize,
    durable_len: usize,
    body_checksum: u32,
}

fn parse_header(bytes: &[u8], offset: usize, segment_number: u64) -> Option<RecordHeader> {
    let raw = bytes.get(offset..offset + HEADER_LEN)?;
    let len = u32_at(raw, 0)?;
    // A body is never empty, which also rules out a header of zeros.
    if len == 0 || header_checksum(&raw[..12], segment_number) != u32_at(raw, 12)? {
        return None;
    }
    Some(RecordHeader {
        len: usize::try_from(len).ok()?,
        durable_len: usize::try_from(u32_at(raw, 4)?).ok()?,
        body_checksum: u32_at(raw, 8)?,
    })
}

/// Verifies a record's checksums, and returns its body, its `durable_len` field and the offset of the next record.
fn parse_frame(
    bytes: &[u8],
    offset: usize,
    segment_number: u64,
) -> Result<(&[u8], u32, usize), &'static str> {
    let header =
        parse_header(bytes, offset, segment_number).ok_or("the record's header is invalid")?;
    let start = offset + HEADER_LEN;
    let body = bytes
        .get(start..start + header.len)
        .ok_or("the record reaches past the end of its file")?;
    if bytes.get(start + header.len) != Some(&TRAILER)
        || crc32fast::hash(body) != header.body_checksum
    {
        return Err("the record's checksum does not match");
    }
    let durable_len = u32::try_from(header.durable_len).unwrap_or(u32::MAX);
    Ok((body, durable_len, start + header.len + 1))
}

/// Decrypts a record's body, if there is a cipher, and decodes it.
fn decode_body(
    body: &[u8],
    durable_len: u32,
    location: RecordLocation,
    cipher: Option<&FileCipher>,
) -> Result<LogRecord, &'static str> {
    let decoded = match cipher {
        Some(cipher) => {
            let plaintext = cipher.unseal(&location.aad(durable_len), body);
            LogRecord::decode(&plaintext.ok_or("the record fails authentication")?)
        }
        None => LogRecord::decode(body),
    };
    decoded.ok_or("the record's kind is unknown to this version")
}

/// Reads the record at the start of `bytes`, which were read from `location`. Returns the record and its length.
pub(crate) fn read(
    bytes: &[u8],
    location: RecordLocation,
    cipher: Option<&FileCipher>,
) -> Result<(LogRecord, usize), &'static str> {
    let (body, durable_len, next_offset) = parse_frame(bytes, 0, location.segment)?;
    Ok((decode_body(body, durable_len, location, cipher)?, next_offset))
}

/// The condition that ended the scan of a segment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ScanEnd {
    /// The scan reached a `Seal` record.
    Sealed,
    /// Only zeros follow `end`.
    Clean { end: usize },
    /// A torn write, which was never acknowledged, spans `end..dirty_end`.
    Torn { end: usize, dirty_end: usize },
    /// The bytes at `offset` are invalid, and a torn write cannot explain it: they had been synced, or do not look
    /// torn.
    Corrupted { offset: usize, detail: &'static str },
}

/// Reads all records of a segment from offset `from` on.
pub(crate) fn scan(
    bytes: &[u8],
    from: usize,
    segment_number: u64,
    cipher: Option<&FileCipher>,
    mut on_record: impl FnMut(usize, LogRecord),
) -> ScanEnd {
    let mut offset = from;
    loop {
        let (body, durable_len, next_offset) = match parse_frame(bytes, offset, segment_number) {
            Ok(framed) => framed,
            Err(detail) => return classify_tail(bytes, offset, segment_number, detail),
        };
        let location = RecordLocation { segment: segment_number, offset: offset as u64 };
        match decode_body(body, durable_len, location, cipher) {
            Ok(LogRecord::Seal) => return ScanEnd::Sealed,
            Ok(record) => {
                on_record(offset, record);
                offset = next_offset;
            }
            // The checksums are valid, so this is not a torn write.
            Err(detail) => return ScanEnd::Corrupted { offset, detail },
        }
    }
}

/// Decides whether the unreadable record at `offset` is the clean end of the segment, a torn write or corruption.
fn classify_tail(
    bytes: &[u8],
    offset: usize,
    segment_number: u64,
    detail: &'static str,
) -> ScanEnd {
    let corrupted = ScanEnd::Corrupted { offset, detail };
    let tail = &bytes[offset..];
    let Some(last_nonzero) = tail.iter().rposition(|byte| *byte != 0) else {
        return ScanEnd::Clean { end: offset };
    };
    let dirty_end = offset + last_nonzero + 1;
    if was_durable(bytes, offset, dirty_end, segment_number) {
        return corrupted;
    }
    let torn = ScanEnd::Torn { end: offset, dirty_end };
    let span = match parse_header(bytes, offset, segment_number) {
        Some(header) => match offset.checked_add(HEADER_LEN + header.len + 1) {
            Some(end) if end <= bytes.len() => offset..end,
            _ => return corrupted,
        },
        // The write was torn within the header, and only zeros follow.
        None if dirty_end <= offset + HEADER_LEN => return torn,
        None => offset..offset + HEADER_LEN.min(bytes.len() - offset),
    };
    // The trailer is never zero, so a record that ends with a zero was not written completely.
    let unfinished = span.len() > HEADER_LEN && bytes[span.end - 1] == 0;
    if unfinished || has_lost_sector(bytes, span) { torn } else { corrupted }
}

/// Returns whether the record in `span` overlaps a sector that never reached the disk. Such a sector still has its
/// initial zeros, from the start of the record or sector up to the sector's end. Bytes before the record are not
/// checked, because an earlier write may have made them durable.
fn has_lost_sector(bytes: &[u8], span: std::ops::Range<usize>) -> bool {
    let mut start = span.start;
    while start < span.end {
        let end = ((start / SECTOR_SIZE + 1) * SECTOR_SIZE).min(bytes.len());
        if bytes[start..end].iter().all(|byte| *byte == 0) {
            return true;
        }
        start = end;
    }
    false
}

/// Returns whether a later record proves that the bytes at `offset` had been synced.
fn was_durable(bytes: &[u8], offset: usize, dirty_end: usize, segment_number: u64) -> bool {
    (offset + 1..dirty_end).any(|start| {
        parse_header(bytes, start, segment_number).is_some_and(|header| header.durable_len > offset)
            && parse_frame(bytes, start, segment_number).is_ok()
    })
}
