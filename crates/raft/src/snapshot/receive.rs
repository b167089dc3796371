//! Receives a plaintext snapshot and writes it to disk, encrypted if the store has data keys.

use std::io::Write as _;

use cluster_archive::blocks::{BLOCK_HEADER_BYTES, BLOCK_PAYLOAD_BYTES, BlockWriter, checksum};

use super::body::{self, FileWriter};
use super::{
    FIXED_HEADER_LEN, FORMAT_ENCRYPTED, FORMAT_PLAINTEXT, MAX_META_BYTES, SnapshotFile,
    SnapshotHeader, SnapshotStore,
};
use crate::error::StorageError;
use crate::log::record::u32_at;

/// A snapshot that is being received.
pub(crate) struct IncomingSnapshot {
    store: SnapshotStore,
    file: SnapshotFile,
    received: u64,
    /// Received bytes that do not yet form a complete header or block.
    buffer: Vec<u8>,
    stage: ReceiveStage,
}

/// The part of the snapshot that the receiver expects next.
enum ReceiveStage {
    /// The store has no data keys, so all bytes are written unchanged.
    Passthrough,
    Header,
    Block {
        writer: Box<BlockWriter<FileWriter>>,
        number: u64,
    },
    End,
}

impl IncomingSnapshot {
    pub(super) fn new(store: SnapshotStore, file: SnapshotFile) -> Self {
        let stage =
            if store.0.keys.is_some() { ReceiveStage::Header } else { ReceiveStage::Passthrough };
        Self { store, file, received: 0, buffer: Vec::new(), stage }
    }

    pub(crate) fn write(&mut self, chunk: &[u8]) -> Result<(), StorageError> {
        let file = &mut self.file;
        self.received += chunk.len() as u64;
        if let ReceiveStage::Passthrough = self.stage {
            file.file.write_at(chunk, file.len).map_err(StorageError::io("write", &file.path))?;
            file.len += chunk.len() as u64;
            return Ok(());
        }
        self.buffer.extend_from_slice(chunk);
        let mut total_consumed = 0;
        loop {
            let offset = self.received - (self.buffer.len() - total_consumed) as u64;
            let consumed = consume_next(
                &self.store,
                file,
                &mut self.stage,
                &self.buffer[total_consumed..],
                offset,
            )?;
            if consumed == 0 {
                break;
            }
            total_consumed += consumed;
        }
        self.buffer.drain(..total_consumed);
        Ok(())
    }

    /// Returns the number of bytes received so far.
    pub(crate) fn len(&self) -> u64 {
        self.received
    }

    /// Verifies and syncs the received file. Corruption is checked here because an error at this point only fails the
    /// transfer, whereas an error while openraft installs the snapshot would stop the manager.
    pub(crate) fn finish(self) -> Result<SnapshotFile, StorageError> {
        let Self { store, file, received: len, stage, .. } = self;
        if matches!(stage, ReceiveStage::Header | ReceiveStage::Block { .. }) {
            return Err(StorageError::Truncated {
                path: file.path,
                len,
                expected: len + BLOCK_HEADER_BYTES as u64,
            });
        }
        store.verify(&file)?;
        file.file.sync().map_err(StorageError::io("sync", &file.path))?;
        Ok(file)
    }
}

/// Consumes one complete header or block from the start of `bytes`. Returns the number of bytes consumed, or 0 if more
/// are needed.
fn consume_next(
    store: &SnapshotStore,
    file: &mut SnapshotFile,
    stage: &mut ReceiveStage,
    bytes: &[u8],
    offset: u64,
) -> Result<usize, StorageError> {
    let corrupted = |detail| StorageError::corrupted(&file.path, offset, detail);
    match stage {
        ReceiveStage::Passthrough => Ok(0),
        ReceiveStage::Header => {
            let Some(meta_len) = u32_at(bytes, 24) else { return Ok(0) };
            if let Some(found) = u32_at(bytes, 12).filter(|format| *format > FORMAT_ENCRYPTED) {
                let path = file.path.clone();
                return Err(StorageError::NewerVersion { path, found, known: FORMAT_ENCRYPTED });
            }
            if meta_len as usize > MAX_META_BYTES || u32_at(bytes, 12) != Some(FORMAT_PLAINTEXT) {
                return Err(corrupted("the received data has no plaintext snapshot header"));
            }
            if bytes.len() < FIXED_HEADER_LEN + meta_len as usize {
                return Ok(0);
            }
            let read_at = |out: &mut [u8], position: u64| {
                let from = usize::try_from(position).map_err(std::io::Error::other)?;
                let range = bytes.get(from..from + out.len());
                out.copy_from_slice(range.ok_or(std::io::ErrorKind::UnexpectedEof)?);
                Ok(())
            };
            let SnapshotHeader { meta, body_offset, .. } =
                store.parse_header(&file.path, bytes.len() as u64, read_at)?;
            let cipher = store.new_cipher(&file.path)?;
            let header = store.encode_header(&file.path, &meta, cipher.as_ref())?;
            file.file.write_at(&header, 0).map_err(StorageError::io("write", &file.path))?;
            let stored_header_len = header.len() as u64;
            let writer = Box::new(body::writer(file.file.clone(), stored_header_len, cipher));
            *stage = ReceiveStage::Block { writer, number: 0 };
            Ok(usize::try_from(body_offset).unwrap_or(usize::MAX))
        }
        ReceiveStage::Block { writer, number } => {
            let Some((size, expected_checksum)) = u32_at(bytes, 0).zip(u32_at(bytes, 4)) else {
                return Ok(0);
            };
            let size = size as usize;
            if size > BLOCK_PAYLOAD_BYTES {
                return Err(corrupted("a block exceeds the maximum size"));
            }
            let Some(block) = bytes.get(BLOCK_HEADER_BYTES..BLOCK_HEADER_BYTES + size) else {
                return Ok(0);
            };
            if checksum(*number, block) != expected_checksum {
                return Err(corrupted("the block's checksum does not match"));
            }
            *number += 1;
            if !block.is_empty() {
                writer.write_all(block).map_err(StorageError::io("write", &file.path))?;
                return Ok(BLOCK_HEADER_BYTES + size);
            }
            if let ReceiveStage::Block { writer, .. } = std::mem::replace(stage, ReceiveStage::End)
            {
                file.len = writer.finish().map_err(StorageError::io("write", &file.path))?.len;
            }
            Ok(BLOCK_HEADER_BYTES)
        }
        ReceiveStage::End if bytes.is_empty() => Ok(0),
        ReceiveStage::End => Err(corrupted("data follows the end of the state")),
    }
}
