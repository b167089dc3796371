//! A segment file of the log: its header format, its creation and its loading.
//!
//! The header contains a checkpoint of earlier segments (vote, purge position and commit position), so that whole
//! segments can be deleted without losing that state. The header is plaintext, because these values are not secret, but
//! in an encrypted segment (format 2) it is authenticated with the segment's key. A manager that has data keys reads
//! segments of format 1 but never writes them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::record::{
    self, LogPosition, LogRecord, RecordLocation, ScanEnd, StoredVote, u32_at, u64_at,
};
use crate::cipher::{FileCipher, KEY_BLOCK_LEN, KeyBlockError, Keyring};
use crate::disk::{Disk, DiskFile};
use crate::error::StorageError;

/// Offset of the first record. The header occupies a whole sector.
pub(crate) const FIRST_RECORD_OFFSET: u64 = 512;
const MAGIC: &[u8; 8] = b"CLRAFTLG";
/// Format version of plaintext segments.
const FORMAT_PLAINTEXT: u32 = 1;
/// Format version of encrypted segments, and the newest that this binary reads.
pub(crate) const FORMAT_ENCRYPTED: u32 = 2;
/// Offset of the key block in format 2, right after the header fields of format 1.
const KEY_BLOCK_OFFSET: usize = 100;
/// Prefix of the HKDF context for segment keys.
const HKDF_CONTEXT_PREFIX: &[u8] = b"cluster log segment";

/// The cluster and the manager that a log belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOwner {
    /// The cluster's id.
    pub cluster_id: u64,
    /// The manager's id.
    pub node_id: u64,
}

/// The vote, purge position and commit position at the start of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct SegmentCheckpoint {
    pub(crate) vote: Option<StoredVote>,
    pub(crate) purged: Option<LogPosition>,
    pub(crate) committed: Option<LogPosition>,
}

/// An open segment.
#[derive(Clone)]
pub(crate) struct Segment {
    pub(crate) number: u64,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) capacity: u64,
    /// The segment's cipher, or `None` for a plaintext segment.
    pub(crate) cipher: Option<Arc<FileCipher>>,
}

pub(crate) fn file_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.log"))
}

/// Parses the segment number from a file name.
pub(crate) fn parse_number(name: &str) -> Option<u64> {
    name.strip_suffix(".log")?.parse().ok()
}

/// Returns the HKDF context, which binds a key to one segment of one owner.
fn hkdf_context(owner: LogOwner, number: u64) -> Vec<u8> {
    let numbers = [owner.cluster_id, owner.node_id, number];
    HKDF_CONTEXT_PREFIX
        .iter()
        .copied()
        .chain(numbers.into_iter().flat_map(u64::to_le_bytes))
        .collect()
}

fn encode_header(
    owner: LogOwner,
    number: u64,
    capacity: u64,
    checkpoint: &SegmentCheckpoint,
    cipher: Option<&FileCipher>,
) -> [u8; FIRST_RECORD_OFFSET as usize] {
    let mut header = [0u8; FIRST_RECORD_OFFSET as usize];
    let mut body = Vec::with_capacity(256);
    let format = if cipher.is_some() { FORMAT_ENCRYPTED } else { FORMAT_PLAINTEXT };
    body.extend_from_slice(&format.to_le_bytes());
    for value in [owner.cluster_id, owner.node_id, number, capacity] {
        body.extend_from_slice(&value.to_le_bytes());
    }
    let vote = checkpoint.vote.unwrap_or(StoredVote { term: 0, node: 0, committed: false });
    body.push(u8::from(checkpoint.vote.is_some()));
    body.push(u8::from(vote.committed));
    body.extend_from_slice(&vote.term.to_le_bytes());
    body.extend_from_slice(&vote.node.to_le_bytes());
    for position in [checkpoint.purged, checkpoint.committed] {
        let value = position.unwrap_or(LogPosition { term: 0, index: 0 });
        body.push(u8::from(position.is_some()));
        body.extend_from_slice(&value.term.to_le_bytes());
        body.extend_from_slice(&value.index.to_le_bytes());
    }
    header[..8].copy_from_slice(MAGIC);
    header[12..12 + body.len()].copy_from_slice(&body);
    if let Some(cipher) = cipher {
        let key_block = cipher.key_block(&header[12..KEY_BLOCK_OFFSET]);
        header[KEY_BLOCK_OFFSET..KEY_BLOCK_OFFSET + KEY_BLOCK_LEN].copy_from_slice(&key_block);
    }
    let checksum = crc32fast::hash(&header[12..]);
    header[8..12].copy_from_slice(&checksum.to_le_bytes());
    header
}

fn decode_checkpoint(header: &[u8]) -> Option<SegmentCheckpoint> {
    let position_at = |offset: usize| -> Option<Option<LogPosition>> {
        let is_set = *header.get(offset)? != 0;
        let position =
            LogPosition { term: u64_at(header, offset + 1)?, index: u64_at(header, offset + 9)? };
        Some(is_set.then_some(position))
    };
    let vote = StoredVote {
        committed: header[49] != 0,
        term: u64_at(header, 50)?,
        node: u64_at(header, 58)?,
    };
    Some(SegmentCheckpoint {
        vote: (header[48] != 0).then_some(vote),
        purged: position_at(66)?,
        committed: position_at(83)?,
    })
}

impl Segment {
    /// Creates a segment, and returns once it is durable under its final name.
    pub(crate) fn create(
        disk: &dyn Disk,
        dir: &Path,
        owner: LogOwner,
        number: u64,
        capacity: u64,
        checkpoint: &SegmentCheckpoint,
        keys: Option<&Keyring>,
    ) -> Result<Self, StorageError> {
        let path = file_path(dir, number);
        let cipher = match keys {
            Some(keys) => {
                let created = FileCipher::create(keys, &[&hkdf_context(owner, number)]);
                Some(created.ok_or_else(|| {
                    StorageError::corrupted(&path, 0, "its key cannot be derived")
                })?)
            }
            None => None,
        };
        let tmp_path = path.with_extension("tmp");
        let to_error = StorageError::io("create", &path);
        let file = (|| {
            let file = disk.create(&tmp_path, capacity)?;
            let header = encode_header(owner, number, capacity, checkpoint, cipher.as_ref());
            file.write_at(&header, 0)?;
            file.sync()?;
            disk.rename(&tmp_path, &path)?;
            disk.sync_dir(dir)?;
            Ok(file)
        })()
        .map_err(to_error)?;
        Ok(Self { number, path, file, capacity, cipher: cipher.map(Arc::new) })
    }

    /// Opens and scans a segment. Calls `on_record` with every record and its offset.
    pub(crate) fn load(
        disk: &dyn Disk,
        dir: &Path,
        owner: LogOwner,
        number: u64,
        keys: Option<&Keyring>,
        on_record: &mut dyn FnMut(u64, LogRecord),
    ) -> Result<(Self, SegmentCheckpoint, ScanEnd), StorageError> {
        let path = file_path(dir, number);
        let file = disk.open(&path).map_err(StorageError::io("open", &path))?;
        let len = file.size().map_err(StorageError::io("read", &path))?;
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
        file.read_at(&mut bytes, 0).map_err(StorageError::io("read", &path))?;
        let (capacity, checkpoint) = check_header(&path, &bytes, owner, number)?;
        if len < capacity {
            return Err(StorageError::Truncated { path, len, expected: capacity });
        }
        let cipher = open_cipher(&path, &bytes, owner, number, keys)?.map(Arc::new);
        let scan_end = record::scan(
            &bytes,
            FIRST_RECORD_OFFSET as usize,
            number,
            cipher.as_deref(),
            |offset, record| on_record(offset as u64, record),
        );
        if let ScanEnd::Corrupted { offset, detail } = scan_end {
            return Err(StorageError::corrupted(&path, offset as u64, detail));
        }
        Ok((Self { number, path, file, capacity, cipher }, checkpoint, scan_end))
    }

    /// Reads the entry whose record starts at `offset` and is at most `size` bytes long.
    pub(crate) fn read_entry(
        &self,
        offset: u64,
        size: usize,
    ) -> Result<record::LogEntry, StorageError> {
        let end = self.capacity.min(offset.saturating_add(size as u64));
        let mut bytes = vec![0; usize::try_from(end.saturating_sub(offset)).unwrap_or(size)];
        self.file.read_at(&mut bytes, offset).map_err(StorageError::io("read", &self.path))?;
        let location = RecordLocation { segment: self.number, offset };
        match record::read(&bytes, location, self.cipher.as_deref()) {
            Ok((LogRecord::Entry(entry), _)) => Ok(entry),
            Ok(_) => Err(StorageError::corrupted(
                &self.path,
                offset,
                "expected an entry, found another kind of record",
            )),
            Err(detail) => Err(StorageError::corrupted(&self.path, offset, detail)),
        }
    }
}

/// Returns the cipher of a segment whose header was verified, or `None` for a plaintext segment.
fn open_cipher(
    path: &Path,
    bytes: &[u8],
    owner: LogOwner,
    number: u64,
    keys: Option<&Keyring>,
) -> Result<Option<FileCipher>, StorageError> {
    if u32_at(bytes, 12) == Some(FORMAT_PLAINTEXT) {
        return Ok(None);
    }
    let key_block =
        bytes.get(KEY_BLOCK_OFFSET..).and_then(|rest| rest.first_chunk::<KEY_BLOCK_LEN>());
    let Some(key_block) = key_block else {
        return Err(StorageError::corrupted(
            path,
            KEY_BLOCK_OFFSET as u64,
            "the header has no key block",
        ));
    };
    FileCipher::open(keys, &[&hkdf_context(owner, number)], &bytes[12..KEY_BLOCK_OFFSET], key_block)
        .map(Some)
        .map_err(|error| key_block_error(path, KEY_BLOCK_OFFSET as u64, error))
}

pub(crate) fn key_block_error(path: &Path, offset: u64, error: KeyBlockError) -> StorageError {
    match error {
        KeyBlockError::MissingKey(key_id) => {
            StorageError::MissingKey { path: path.to_path_buf(), key_id }
        }
        KeyBlockError::UnknownSuite(_) => {
            StorageError::corrupted(path, offset, "this version does not support its cipher")
        }
        KeyBlockError::HeaderMismatch => StorageError::corrupted(
            path,
            offset,
            "its header fails authentication with its data key",
        ),
    }
}

/// Validates the header of a segment, and returns the segment's capacity and checkpoint.
fn check_header(
    path: &Path,
    bytes: &[u8],
    owner: LogOwner,
    number: u64,
) -> Result<(u64, SegmentCheckpoint), StorageError> {
    let truncated = StorageError::Truncated {
        path: path.to_path_buf(),
        len: bytes.len() as u64,
        expected: FIRST_RECORD_OFFSET,
    };
    let Some(header) = bytes.get(..FIRST_RECORD_OFFSET as usize) else {
        return Err(truncated);
    };
    if &header[..8] != MAGIC || u32_at(header, 8) != Some(crc32fast::hash(&header[12..])) {
        return Err(StorageError::corrupted(path, 0, "the file's header is invalid"));
    }
    let parse_fields = || {
        Some((
            u32_at(header, 12)?,
            LogOwner { cluster_id: u64_at(header, 16)?, node_id: u64_at(header, 24)? },
            u64_at(header, 32)?,
            u64_at(header, 40)?,
            decode_checkpoint(header)?,
        ))
    };
    let Some((format, stored_owner, stored_number, capacity, checkpoint)) = parse_fields() else {
        return Err(truncated);
    };
    let path = path.to_path_buf();
    if format > FORMAT_ENCRYPTED {
        return Err(StorageError::NewerVersion { path, found: format, known: FORMAT_ENCRYPTED });
    }
    if stored_owner.cluster_id != owner.cluster_id {
        return Err(StorageError::OtherCluster {
            path,
            found: stored_owner.cluster_id,
            expected: owner.cluster_id,
        });
    }
    if stored_owner.node_id != owner.node_id {
        return Err(StorageError::OtherNode {
            path,
            found: stored_owner.node_id,
            expected: owner.node_id,
        });
    }
    if stored_number != number {
        return Err(StorageError::corrupted(
            &path,
            32,
            "the file was renamed: its name does not match its segment number",
        ));
    }
    Ok((capacity, checkpoint))
}
