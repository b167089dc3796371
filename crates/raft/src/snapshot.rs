//! Snapshot files: writing, verifying, receiving and replacing them.
//!
//! A file has a checksummed header (format, cluster id and snapshot metadata), followed by a zstd stream of the encoded
//! state. The stream is split into blocks with their own checksums, and ends with an empty block. A file is written
//! under a temporary name, synced and renamed, and then the directory is synced. Only then are older snapshots deleted.
//! A corrupted file is an error that names the file. There is no fallback to an older snapshot, because the log entries
//! in between may have been purged.
//!
//! With data keys, the blocks are encrypted with a per-file key (format 2). Managers do not share data keys, so a
//! snapshot is transferred in plaintext (format 1) over TLS. `plaintext_view` decrypts a file for sending, and
//! `IncomingSnapshot` encrypts the data as it arrives.

mod body;
mod file;
mod plaintext;
mod receive;
#[cfg(test)]
mod tests;

use std::io::{BufReader, BufWriter, IntoInnerError};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use cluster_model::State;
use cluster_model::format::{self, FormatError};
use serde::{Deserialize, Serialize};

use super::cipher::{FileCipher, KEY_BLOCK_LEN, Keyring};
use super::codec;
use super::disk::Disk;
use super::error::StorageError;
use super::log::segment::key_block_error;
use super::types::SnapshotMeta;
pub use file::SnapshotFile;
pub(crate) use receive::IncomingSnapshot;

const MAGIC: &[u8; 8] = b"CLRAFTSN";
/// Format version of plaintext files.
const FORMAT_PLAINTEXT: u32 = 1;
/// Format version of encrypted files, and the newest that this binary reads.
const FORMAT_ENCRYPTED: u32 = 2;
/// Prefix of the HKDF context for snapshot keys.
const HKDF_CONTEXT_PREFIX: &[u8] = b"cluster snapshot";
/// Length of the header's fixed part: magic, checksum, format, cluster id and length of the encoded metadata.
const FIXED_HEADER_LEN: usize = 8 + 4 + 4 + 8 + 4;
/// Maximum size of the encoded metadata, which lists a few members and their addresses.
const MAX_META_BYTES: usize = 1 << 20;
/// A fast compression level. It suffices because the state consists mostly of small numbers and repetitions.
const ZSTD_LEVEL: i32 = 1;
/// Size of the buffer between the serializer and zstd. It batches the fields, most of which are a single byte.
const CODEC_BUFFER_BYTES: usize = 64 << 10;

#[derive(Serialize, Deserialize)]
struct HeaderMeta {
    meta: SnapshotMeta,
}

/// A manager's snapshot directory, in which one snapshot is current. Clones share the store.
#[derive(Clone)]
pub(crate) struct SnapshotStore(Arc<SnapshotStoreInner>);

struct SnapshotStoreInner {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    cluster_id: u64,
    /// The data keys, or `None` if snapshots are not encrypted.
    keys: Option<Keyring>,
    current: Mutex<Option<(SnapshotMeta, SnapshotFile)>>,
    /// Held while a file is being made the current snapshot.
    make_current_lock: Mutex<()>,
    /// A counter that makes the names of temporary files unique within this process.
    next_tmp_number: AtomicU64,
}

/// A verified snapshot header.
struct SnapshotHeader {
    meta: SnapshotMeta,
    /// Offset of the first block.
    body_offset: u64,
    cipher: Option<FileCipher>,
}

fn to_io_error(error: FormatError) -> std::io::Error {
    match error {
        FormatError::Io(error) => error,
        error => std::io::Error::other(error),
    }
}

impl SnapshotStore {
    /// Opens a store without encryption.
    #[cfg(test)]
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        cluster_id: u64,
    ) -> Result<Self, StorageError> {
        Self::open_with(disk, dir, cluster_id, None)
    }

    /// Opens the directory and verifies the newest snapshot's header. With `keys`, new snapshots are encrypted, and an
    /// existing plaintext snapshot remains readable.
    pub(crate) fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        cluster_id: u64,
        keys: Option<Keyring>,
    ) -> Result<Self, StorageError> {
        disk.create_dir(dir).map_err(StorageError::io("create", dir))?;
        let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
        for name in names.iter().filter(|name| name.ends_with(".tmp")) {
            let path = dir.join(name);
            disk.remove(&path).map_err(StorageError::io("remove", &path))?;
        }
        // The previous process may have died between a rename and the directory sync. The snapshot must be durable
        // before the log that it covers is purged.
        disk.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
        let store = Self(Arc::new(SnapshotStoreInner {
            disk,
            dir: dir.to_path_buf(),
            cluster_id,
            keys,
            current: Mutex::new(None),
            make_current_lock: Mutex::new(()),
            next_tmp_number: AtomicU64::new(0),
        }));
        // File names sort by the last log index that the snapshot covers.
        if let Some(name) = names.iter().rfind(|name| name.ends_with(".snap")) {
            let path = dir.join(name);
            let file = store.0.disk.open(&path).map_err(StorageError::io("open", &path))?;
            let len = file.size().map_err(StorageError::io("read", &path))?;
            let file = SnapshotFile::from_complete_file(path, file, len);
            let SnapshotHeader { meta, .. } = store.read_header(&file)?;
            store.set_current(meta, file);
        }
        Ok(store)
    }

    fn set_current(&self, meta: SnapshotMeta, file: SnapshotFile) {
        *lock(&self.0.current) = Some((meta, file));
    }

    /// Returns the current snapshot.
    pub(crate) fn current(&self) -> Option<(SnapshotMeta, SnapshotFile)> {
        lock(&self.0.current).clone()
    }

    fn create_tmp_file(&self) -> Result<SnapshotFile, StorageError> {
        let number = self.0.next_tmp_number.fetch_add(1, Ordering::Relaxed);
        let path = self.0.dir.join(format!("{number}.tmp"));
        SnapshotFile::create_tmp(&self.0.disk, path.clone())
            .map_err(StorageError::io("create", &path))
    }

    /// Writes `state` and makes it the current snapshot, unless a newer snapshot has arrived in the meantime. A
    /// partially written file is deleted, because the log needs the space.
    pub(crate) fn write(
        &self,
        meta: &SnapshotMeta,
        state: &State,
    ) -> Result<SnapshotFile, StorageError> {
        let mut snapshot = self.create_tmp_file()?;
        let SnapshotFile { path, file, .. } = &snapshot;
        let cipher = self.new_cipher(path)?;
        let header = self.encode_header(path, meta, cipher.as_ref())?;
        let written = (|| {
            file.write_at(&header, 0)?;
            let mut blocks = body::writer(file.clone(), header.len() as u64, cipher);
            let compressor = zstd::Encoder::new(&mut blocks, ZSTD_LEVEL)?;
            let mut buffered = BufWriter::with_capacity(CODEC_BUFFER_BYTES, compressor);
            format::encode_state(state, &mut buffered).map_err(to_io_error)?;
            buffered.into_inner().map_err(IntoInnerError::into_error)?.finish()?;
            blocks.finish().map(|output| output.len)
        })();
        snapshot.len = written.map_err(StorageError::io("write the snapshot", path))?;
        self.make_current(meta, snapshot)
    }

    /// Durably makes a complete file the current snapshot, unless the current snapshot is newer.
    pub(crate) fn make_current(
        &self,
        meta: &SnapshotMeta,
        file: SnapshotFile,
    ) -> Result<SnapshotFile, StorageError> {
        let _guard = lock(&self.0.make_current_lock);
        if self.current().is_some_and(|(newest, _)| newest.last_log_id > meta.last_log_id) {
            // A newer snapshot was received while this file was written, and the log now starts after it.
            return Ok(file);
        }
        let (term, index) = meta.last_log_id.map_or((0, 0), |id| (id.leader_id.term, id.index));
        let name = format!("{index:020}-{term:020}.snap");
        let path = self.0.dir.join(&name);
        if path != file.path {
            file.file.sync().map_err(StorageError::io("sync", &file.path))?;
            self.0
                .disk
                .rename(&file.path, &path)
                .map_err(StorageError::io("rename", &file.path))?;
            self.0.disk.sync_dir(&self.0.dir).map_err(StorageError::io("sync", &self.0.dir))?;
        }
        let file = SnapshotFile::from_complete_file(path, file.file, file.len);
        self.set_current(meta.clone(), file.clone());
        self.remove_older(&name)?;
        Ok(file)
    }

    fn remove_older(&self, newest: &str) -> Result<(), StorageError> {
        let SnapshotStoreInner { disk, dir, .. } = &*self.0;
        let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
        for name in names.iter().filter(|name| name.ends_with(".snap") && name.as_str() < newest) {
            let path = dir.join(name);
            disk.remove(&path).map_err(StorageError::io("remove", &path))?;
        }
        Ok(())
    }

    fn hkdf_context(&self) -> Vec<u8> {
        [HKDF_CONTEXT_PREFIX, &self.0.cluster_id.to_le_bytes()].concat()
    }

    /// Creates the cipher for a new file, if the store has data keys.
    fn new_cipher(&self, path: &Path) -> Result<Option<FileCipher>, StorageError> {
        let Some(keys) = &self.0.keys else { return Ok(None) };
        let cipher = FileCipher::create(keys, &[&self.hkdf_context()]);
        cipher
            .map(Some)
            .ok_or_else(|| StorageError::corrupted(path, 0, "its key cannot be derived"))
    }

    /// Returns the id of the current snapshot's data key: `Some(None)` for a plaintext snapshot, and `None` if there is
    /// no snapshot.
    pub(crate) fn key_id(&self) -> Result<Option<Option<u64>>, StorageError> {
        let Some((_, file)) = self.current() else { return Ok(None) };
        let SnapshotHeader { cipher, .. } = self.read_header(&file)?;
        Ok(Some(cipher.map(|cipher| cipher.key_id())))
    }

    fn encode_header(
        &self,
        path: &Path,
        meta: &SnapshotMeta,
        cipher: Option<&FileCipher>,
    ) -> Result<Vec<u8>, StorageError> {
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let encoded_meta = codec::encode(&HeaderMeta { meta: meta.clone() }).map_err(|source| {
            StorageError::InvalidPayload { detail: "the snapshot metadata", index, source }
        })?;
        let mut header = Vec::with_capacity(FIXED_HEADER_LEN + encoded_meta.len());
        header.extend_from_slice(MAGIC);
        header.extend_from_slice(&[0; 4]);
        let format = if cipher.is_some() { FORMAT_ENCRYPTED } else { FORMAT_PLAINTEXT };
        header.extend_from_slice(&format.to_le_bytes());
        header.extend_from_slice(&self.0.cluster_id.to_le_bytes());
        let meta_len = u32::try_from(encoded_meta.len()).unwrap_or(u32::MAX);
        header.extend_from_slice(&meta_len.to_le_bytes());
        header.extend_from_slice(&encoded_meta);
        if encoded_meta.len() > MAX_META_BYTES {
            return Err(StorageError::corrupted(
                path,
                0,
                "its metadata does not fit in its header",
            ));
        }
        if let Some(cipher) = cipher {
            let key_block = cipher.key_block(&header[12..]);
            header.extend_from_slice(&key_block);
        }
        let checksum = crc32fast::hash(&header[12..]);
        header[8..12].copy_from_slice(&checksum.to_le_bytes());
        Ok(header)
    }

    /// Reads and verifies a file's header.
    fn read_header(&self, snapshot: &SnapshotFile) -> Result<SnapshotHeader, StorageError> {
        let SnapshotFile { path, file, len, .. } = snapshot;
        self.parse_header(path, *len, |bytes, offset| file.read_at(bytes, offset))
    }

    /// Parses and verifies a header that is read through `read_at`.
    fn parse_header(
        &self,
        path: &Path,
        file_len: u64,
        read_at: impl Fn(&mut [u8], u64) -> std::io::Result<()>,
    ) -> Result<SnapshotHeader, StorageError> {
        let corrupted = || StorageError::corrupted(path, 0, "the file's header is invalid");
        let truncated = || StorageError::Truncated {
            path: path.to_path_buf(),
            len: file_len,
            expected: FIXED_HEADER_LEN as u64,
        };
        let mut fixed = [0u8; FIXED_HEADER_LEN];
        read_at(&mut fixed, 0).map_err(|_| truncated())?;
        let u32_field =
            |offset: usize| super::log::record::u32_at(&fixed, offset).unwrap_or_default();
        let (format, meta_len) = (u32_field(12), u32_field(24) as usize);
        if &fixed[..8] != MAGIC || meta_len > MAX_META_BYTES {
            return Err(corrupted());
        }
        let mut encoded_meta = vec![0; meta_len];
        read_at(&mut encoded_meta, FIXED_HEADER_LEN as u64).map_err(|_| truncated())?;
        let mut key_block = [0; KEY_BLOCK_LEN];
        let key_offset = (FIXED_HEADER_LEN + meta_len) as u64;
        let key_block = match format {
            FORMAT_PLAINTEXT => &mut key_block[..0],
            _ => &mut key_block[..],
        };
        read_at(key_block, key_offset).map_err(|_| truncated())?;
        let mut checksum = crc32fast::Hasher::new();
        [&fixed[12..], &encoded_meta[..], &*key_block]
            .into_iter()
            .for_each(|part| checksum.update(part));
        if checksum.finalize() != u32_field(8) {
            return Err(corrupted());
        }
        if format > FORMAT_ENCRYPTED {
            let (path, found) = (path.to_path_buf(), format);
            return Err(StorageError::NewerVersion { path, found, known: FORMAT_ENCRYPTED });
        }
        let found = super::log::record::u64_at(&fixed, 16).unwrap_or_default();
        if found != self.0.cluster_id {
            let (path, expected) = (path.to_path_buf(), self.0.cluster_id);
            return Err(StorageError::OtherCluster { path, found, expected });
        }
        let cipher = match key_block.first_chunk::<KEY_BLOCK_LEN>() {
            Some(block) => {
                let authenticated = [&fixed[12..], &encoded_meta[..]].concat();
                let (keys, hkdf_context) = (self.0.keys.as_ref(), self.hkdf_context());
                let opened = FileCipher::open(keys, &[&hkdf_context], &authenticated, block);
                Some(opened.map_err(|error| key_block_error(path, key_offset, error))?)
            }
            None => None,
        };
        let HeaderMeta { meta } = codec::decode(&encoded_meta).map_err(|source| {
            StorageError::InvalidPayload { detail: "the snapshot metadata", index: 0, source }
        })?;
        Ok(SnapshotHeader { meta, body_offset: key_offset + key_block.len() as u64, cipher })
    }

    /// Reads, verifies and decodes a whole snapshot.
    pub(crate) fn read(
        &self,
        snapshot: &SnapshotFile,
    ) -> Result<(SnapshotMeta, State), StorageError> {
        let SnapshotHeader { meta, body_offset, cipher } = self.read_header(snapshot)?;
        let mut blocks = body::reader(snapshot, body_offset, cipher);
        let state = (|| {
            let decompressor = zstd::Decoder::new(&mut blocks)?;
            format::decode_state(&mut BufReader::with_capacity(CODEC_BUFFER_BYTES, decompressor))
                .map_err(to_io_error)
        })();
        // Prefer the block reader's error, which is more specific than the decoder's.
        if let Some(error) = blocks.take_error() {
            return Err(body::to_storage_error(snapshot, error));
        }
        let state = state.map_err(StorageError::io("read the snapshot", &snapshot.path))?;
        blocks.expect_end().map_err(|error| body::to_storage_error(snapshot, error))?;
        Ok((meta, state))
    }

    /// Verifies every block of a snapshot without decoding the state.
    pub(crate) fn verify(&self, snapshot: &SnapshotFile) -> Result<SnapshotMeta, StorageError> {
        let SnapshotHeader { meta, body_offset, cipher } = self.read_header(snapshot)?;
        body::reader(snapshot, body_offset, cipher)
            .verify_all_blocks()
            .map_err(|error| body::to_storage_error(snapshot, error))?;
        Ok(meta)
    }

    /// Returns a read-only plaintext view of a snapshot, for another manager or a backup. The decrypted data is never
    /// written to disk.
    pub(crate) fn plaintext_view(
        &self,
        snapshot: SnapshotFile,
    ) -> Result<SnapshotFile, StorageError> {
        let SnapshotHeader { meta, body_offset, cipher } = self.read_header(&snapshot)?;
        let Some(cipher) = cipher else { return Ok(snapshot) };
        let header = self.encode_header(&snapshot.path, &meta, None)?;
        plaintext::view(snapshot, header, body_offset, cipher)
    }

    /// Starts receiving a plaintext snapshot.
    pub(crate) fn receive(&self) -> Result<IncomingSnapshot, StorageError> {
        Ok(IncomingSnapshot::new(self.clone(), self.create_tmp_file()?))
    }
}
