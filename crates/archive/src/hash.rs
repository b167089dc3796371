//! The hash of an encoded state.

use std::io::{self, Read, Write};

use cluster_model::{State, format};
use sha2::{Digest as _, Sha256};

use crate::ArchiveError;

/// Returns the SHA-256 of the encoded state, in hexadecimal. Managers that applied the same log get the same hash.
pub fn state_hash(state: &State) -> Result<String, ArchiveError> {
    let mut hashing = HashingStream::new(io::sink());
    format::encode_state(state, &mut hashing).map_err(ArchiveError::Encode)?;
    Ok(hashing.finish())
}

/// Hashes an encoded state while it is read or written. The first byte, the format version, is not part of the hash.
pub(crate) struct HashingStream<T> {
    inner: T,
    hasher: Sha256,
    bytes_to_skip: usize,
}

impl<T> HashingStream<T> {
    pub(crate) fn new(inner: T) -> Self {
        Self { inner, hasher: Sha256::new(), bytes_to_skip: 1 }
    }

    pub(crate) fn finish(self) -> String {
        hex::encode(self.hasher.finalize())
    }

    /// Hashes the bytes and returns their count, including skipped bytes.
    fn update(&mut self, bytes: &[u8]) -> usize {
        let skipped = self.bytes_to_skip.min(bytes.len());
        self.bytes_to_skip -= skipped;
        self.hasher.update(&bytes[skipped..]);
        bytes.len()
    }
}

impl<T: Read> Read for HashingStream<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        Ok(self.update(&buffer[..length]))
    }
}

impl<T: Write> Write for HashingStream<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.inner.write(bytes)?;
        Ok(self.update(&bytes[..length]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
