//! Entry points for fuzz targets: the decoders of bytes that come from a disk or from another manager.
//!
//! Random input almost never has a valid checksum, so a fuzzer alone would not reach the parsers behind the checksums,
//! although an attacker or a bug can reach them. The entry points therefore offer to supply valid checksums. The module
//! exists only with the feature `fuzzing` and is not part of a manager.

use std::io;
use std::path::Path;
use std::sync::Arc;

use cluster_model::format;
use cluster_model::testing::round_trip;
use cluster_model::{State, apply_entry};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::codec;
use super::disk::{Disk, DiskFile};
use super::log::LogOwner;
use super::log::record::{self, LogRecord, RecordLocation, ScanEnd};
use super::log::segment::{self, Segment};
use super::snapshot::SnapshotStore;
use super::types::{
    ApplyResponse, EncodedCommand, Membership, SnapshotMeta, StreamAppendResult, Types, Vote,
};
use super::vote_request::WireVoteRequest;

/// Number of the segment that the records belong to. It salts their checksums.
const SEGMENT_NUMBER: u64 = 3;
const OWNER: LogOwner = LogOwner { cluster_id: 7, node_id: 1 };

/// The state of a segment's tail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentEnd {
    /// The segment ends with its last record or with zeros.
    Intact,
    /// The segment ends with a torn write.
    Torn,
    /// The segment ends with bytes that a crash cannot explain.
    Corrupted,
}

/// Parses `bytes` as the records of a segment, and returns their count and the state of the tail. Checks that each
/// entry encodes to the same bytes again.
pub fn records(bytes: &[u8]) -> (usize, SegmentEnd) {
    let mut count = 0;
    let scan_end = record::scan(bytes, 0, SEGMENT_NUMBER, None, |offset, record| {
        count += 1;
        // Only entries are compared: other record types may have trailing bytes that the decoder ignores.
        if matches!(record, LogRecord::Entry(_)) {
            let durable_len = record::u32_at(bytes, offset + 4).unwrap_or_default();
            let mut encoded = Vec::new();
            let location = RecordLocation { segment: SEGMENT_NUMBER, offset: offset as u64 };
            record.encode(durable_len, location, None, &mut encoded);
            assert!(bytes[offset..].starts_with(&encoded), "{record:?}");
        }
    });
    let end = match scan_end {
        ScanEnd::Sealed | ScanEnd::Clean { .. } => SegmentEnd::Intact,
        ScanEnd::Torn { end, dirty_end } => {
            assert!(end < dirty_end && dirty_end <= bytes.len());
            SegmentEnd::Torn
        }
        ScanEnd::Corrupted { offset, .. } => {
            assert!(offset <= bytes.len());
            SegmentEnd::Corrupted
        }
    };
    (count, end)
}

/// Frames an arbitrary body as a record with valid checksums. `durable_len` goes into the record header: it is the
/// number of bytes of the segment that were synced when the record was written.
pub fn frame(body: &[u8], durable_len: u32) -> Vec<u8> {
    let mut out = Vec::with_capacity(record::HEADER_LEN + body.len() + 1);
    let len = u32::try_from(body.len()).unwrap_or(u32::MAX);
    for number in [len, durable_len, crc32fast::hash(body)] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(&out);
    checksum.update(&SEGMENT_NUMBER.to_le_bytes());
    out.extend_from_slice(&checksum.finalize().to_le_bytes());
    out.extend_from_slice(body);
    out.push(0xA5);
    out
}

/// Parses `bytes` as a segment file. With `fix_checksum`, the header's magic and checksum are corrected first.
pub fn segment(bytes: &[u8], fix_checksum: bool) {
    let mut bytes = bytes.to_vec();
    if fix_checksum && bytes.len() >= 512 {
        bytes[..8].copy_from_slice(b"CLRAFTLG");
        let checksum = crc32fast::hash(&bytes[12..512]);
        bytes[8..12].copy_from_slice(&checksum.to_le_bytes());
    }
    let path = segment::file_path(Path::new("/log"), SEGMENT_NUMBER);
    let disk = SingleFileDisk { name: file_name(&path), content: bytes.into() };
    // Errors are acceptable. Loading only has to terminate without a panic.
    let _ = Segment::load(&disk, Path::new("/log"), OWNER, SEGMENT_NUMBER, None, &mut |_, _| {});
}

/// Parses `bytes` as a snapshot file and returns its state, if it is valid. With `fix_checksum`, the header's magic and
/// checksum are corrected first.
pub fn snapshot(bytes: &[u8], fix_checksum: bool) -> Option<State> {
    let mut bytes = bytes.to_vec();
    if fix_checksum && bytes.len() >= 28 {
        bytes[..8].copy_from_slice(b"CLRAFTSN");
        let len = record::u32_at(&bytes, 24).unwrap_or_default() as usize;
        let end = bytes.len().min(len.saturating_add(28));
        let checksum = crc32fast::hash(&bytes[12..end]);
        bytes[8..12].copy_from_slice(&checksum.to_le_bytes());
    }
    let disk = SingleFileDisk { name: "1-1.snap".to_owned(), content: bytes.into() };
    let store =
        SnapshotStore::open_with(Arc::new(disk), Path::new("/snapshots"), OWNER.cluster_id, None);
    let (_, file) = store.as_ref().ok()?.current()?;
    let store = store.ok()?;
    let decoded = store.read(&file);
    if decoded.is_ok() {
        assert!(store.verify(&file).is_ok(), "a readable snapshot fails verification");
    }
    decoded.ok().map(|(_, state)| state)
}

/// Parses `bytes` as the uncompressed state of a snapshot, and checks that the state survives a round trip.
pub fn state(bytes: &[u8]) -> Option<State> {
    let decoded = format::decode_state(&mut &*bytes).ok()?;
    assert!(round_trip(&decoded) == decoded, "the state changed in a round trip");
    Some(decoded)
}

/// Parses `bytes` as a message between managers. The first byte selects the message type.
pub fn envelope(bytes: &[u8]) {
    let Some((&kind, bytes)) = bytes.split_first() else { return };
    match kind % 10 {
        0 => check_round_trip::<AppendEntriesRequest<Types>>(bytes),
        1 => check_round_trip::<WireVoteRequest>(bytes),
        2 => check_round_trip::<(Vote, SnapshotMeta)>(bytes),
        3 => check_round_trip::<TransferLeaderRequest<Types>>(bytes),
        4 => check_round_trip::<StreamAppendResult>(bytes),
        5 => check_round_trip::<VoteResponse<Types>>(bytes),
        6 => check_round_trip::<SnapshotResponse<Types>>(bytes),
        7 => check_round_trip::<ApplyResponse>(bytes),
        8 => check_round_trip::<Membership>(bytes),
        _ => check_round_trip::<EncodedCommand>(bytes),
    }
}

/// Checks that a decodable value has a stable encoding across round trips.
fn check_round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) {
    let Ok(decoded) = codec::decode::<T>(bytes) else { return };
    let once = codec::encode(&decoded).expect("a decoded value can be encoded");
    let decoded: T = codec::decode(&once).expect("an encoded value can be decoded");
    let twice = codec::encode(&decoded).expect("a decoded value can be encoded");
    assert_eq!(once, twice, "the encoding is not stable");
}

/// Applies encoded commands in order to an empty cluster. Checks that `apply` never panics, that it is deterministic,
/// and that a snapshot preserves the whole state.
pub fn commands(encoded: &[&[u8]]) -> State {
    let mut state = State::default();
    let mut replica_state = State::default();
    for (index, bytes) in (1..).zip(encoded) {
        let Ok(command) = format::decode_command(bytes) else { continue };
        let before = state.clone();
        let outcome = apply_entry(&mut state, index, &command);
        if outcome.reply.is_err() {
            assert!(state == before, "a refused command changed something: {command:?}");
        }
        let replica_outcome = apply_entry(&mut replica_state, index, &command);
        assert_eq!(outcome, replica_outcome, "apply is not deterministic: {command:?}");
    }
    assert!(state == replica_state, "equal commands produce different states");
    assert!(round_trip(&state) == state, "a snapshot loses part of the state");
    state
}

/// A read-only disk with a single file.
#[derive(Debug)]
struct SingleFileDisk {
    name: String,
    content: Arc<[u8]>,
}

fn file_name(path: &Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

fn read_only_error() -> io::Error {
    io::ErrorKind::ReadOnlyFilesystem.into()
}

impl Disk for SingleFileDisk {
    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        Ok(vec![self.name.clone()])
    }

    fn create(&self, _: &Path, _: u64) -> io::Result<Arc<dyn DiskFile>> {
        Err(read_only_error())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        if file_name(path) != self.name {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Arc::new(ReadOnlyFile(self.content.clone())))
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(read_only_error())
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Err(read_only_error())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}

struct ReadOnlyFile(Arc<[u8]>);

impl DiskFile for ReadOnlyFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let bytes = start.checked_add(buffer.len()).and_then(|end| self.0.get(start..end));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(read_only_error())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }
}
