//! The blocks of `cluster_archive` on a file of our disk, under our cipher and with our errors.

use std::io::{self, Read, Write};
use std::sync::Arc;

use cluster_archive::blocks::{self, BlockReader, BlockWriter, Cipher, HEAD};

use super::SnapshotFile;
use crate::cipher::{FileCipher, TAG};
use crate::disk::DiskFile;
use crate::error::StorageError;

/// Writes a body that begins at `at`.
pub(super) fn writer(
    file: Arc<dyn DiskFile>,
    at: u64,
    cipher: Option<FileCipher>,
) -> BlockWriter<Output> {
    BlockWriter::new(Output { file, len: at }, boxed(cipher))
}

/// Reads a body that begins at `at`.
pub(super) fn reader(
    snapshot: &SnapshotFile,
    at: u64,
    cipher: Option<FileCipher>,
) -> BlockReader<Input<'_>> {
    BlockReader::new(Input { snapshot, at }, at, boxed(cipher))
}

pub(super) fn error(snapshot: &SnapshotFile, error: blocks::Error) -> StorageError {
    let SnapshotFile { path, len, .. } = snapshot;
    match error {
        blocks::Error::Io(source) => StorageError::io("read", path)(source),
        blocks::Error::CutShort { offset } => {
            StorageError::CutShort { path: path.clone(), len: *len, expected: offset + HEAD as u64 }
        }
        blocks::Error::Damaged { offset, what } => StorageError::damaged(path, offset, what),
    }
}

/// Appends to a file.
pub(super) struct Output {
    file: Arc<dyn DiskFile>,
    /// Of the file so far.
    pub len: u64,
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(bytes, self.len)?;
        self.len += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct Input<'a> {
    snapshot: &'a SnapshotFile,
    at: u64,
}

impl Read for Input<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let left = self.snapshot.len.saturating_sub(self.at);
        let count = out.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        if count > 0 {
            self.snapshot.file.read_at(&mut out[..count], self.at)?;
            self.at += count as u64;
        }
        Ok(count)
    }
}

fn boxed(cipher: Option<FileCipher>) -> Option<Box<dyn Cipher>> {
    Some(Box::new(cipher?))
}

impl Cipher for FileCipher {
    fn overhead(&self) -> usize {
        TAG
    }

    fn seal(&self, number: u64, block: &mut Vec<u8>, start: usize) {
        self.seal_block(number, block, start);
    }

    fn unseal(&self, number: u64, block: &mut Vec<u8>) -> Option<()> {
        self.unseal_block(number, block)
    }
}
