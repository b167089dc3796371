//! Adapts the block format of `cluster_archive` to this crate's files, cipher and errors.

use std::io::{self, Read, Write};
use std::sync::Arc;

use cluster_archive::blocks::{self, BLOCK_HEADER_BYTES, BlockCipher, BlockReader, BlockWriter};

use super::SnapshotFile;
use crate::cipher::{FileCipher, TAG_LEN};
use crate::disk::DiskFile;
use crate::error::StorageError;

/// Returns a block writer for a body that starts at `offset`.
pub(super) fn writer(
    file: Arc<dyn DiskFile>,
    offset: u64,
    cipher: Option<FileCipher>,
) -> BlockWriter<FileWriter> {
    BlockWriter::new(FileWriter { file, len: offset }, boxed_cipher(cipher))
}

/// Returns a block reader for a body that starts at `offset`.
pub(super) fn reader(
    snapshot: &SnapshotFile,
    offset: u64,
    cipher: Option<FileCipher>,
) -> BlockReader<FileReader<'_>> {
    BlockReader::new(FileReader { snapshot, offset }, offset, boxed_cipher(cipher))
}

pub(super) fn to_storage_error(snapshot: &SnapshotFile, error: blocks::BlockError) -> StorageError {
    let SnapshotFile { path, len, .. } = snapshot;
    match error {
        blocks::BlockError::Io(source) => StorageError::io("read", path)(source),
        blocks::BlockError::Truncated { offset } => StorageError::Truncated {
            path: path.clone(),
            len: *len,
            expected: offset + BLOCK_HEADER_BYTES as u64,
        },
        blocks::BlockError::Corrupt { offset, reason } => {
            StorageError::corrupted(path, offset, reason)
        }
    }
}

/// A `Write` adapter that appends to a file.
pub(super) struct FileWriter {
    file: Arc<dyn DiskFile>,
    /// The current length of the file.
    pub len: u64,
}

impl Write for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(bytes, self.len)?;
        self.len += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct FileReader<'a> {
    snapshot: &'a SnapshotFile,
    offset: u64,
}

impl Read for FileReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let remaining = self.snapshot.len.saturating_sub(self.offset);
        let count = out.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
        if count > 0 {
            self.snapshot.file.read_at(&mut out[..count], self.offset)?;
            self.offset += count as u64;
        }
        Ok(count)
    }
}

fn boxed_cipher(cipher: Option<FileCipher>) -> Option<Box<dyn BlockCipher>> {
    Some(Box::new(cipher?))
}

impl BlockCipher for FileCipher {
    fn overhead(&self) -> usize {
        TAG_LEN
    }

    fn seal(&self, number: u64, block: &mut Vec<u8>, start: usize) {
        self.seal_block(number, block, start);
    }

    fn unseal(&self, number: u64, block: &mut Vec<u8>) -> Option<()> {
        self.unseal_block(number, block)
    }
}
