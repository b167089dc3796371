//! A plaintext view of an encrypted snapshot, which decrypts blocks as they are read.
//!
//! All blocks are full, except the last data block and the empty end block, so plaintext offsets can be converted to
//! file offsets arithmetically.

use std::io;
use std::sync::{Arc, Mutex};

use cluster_archive::blocks::{BLOCK_HEADER_BYTES, BLOCK_PAYLOAD_BYTES, checksum};
use cluster_daemon::lock;

use super::SnapshotFile;
use crate::cipher::{FileCipher, TAG_LEN};
use crate::disk::DiskFile;
use crate::error::StorageError;

const PLAINTEXT_BLOCK_LEN: u64 = (BLOCK_HEADER_BYTES + BLOCK_PAYLOAD_BYTES) as u64;
const ENCRYPTED_BLOCK_LEN: u64 = PLAINTEXT_BLOCK_LEN + TAG_LEN as u64;

struct PlaintextView {
    /// The header of the equivalent plaintext file.
    header: Vec<u8>,
    encrypted: SnapshotFile,
    /// Offset of the first block in the encrypted file.
    body_start: u64,
    cipher: FileCipher,
    len: u64,
    /// The number and plaintext of the most recently read block, including its block header.
    cached_block: Mutex<Option<(u64, Vec<u8>)>>,
}

pub(super) fn view(
    encrypted: SnapshotFile,
    header: Vec<u8>,
    body_start: u64,
    cipher: FileCipher,
) -> Result<SnapshotFile, StorageError> {
    let (block_header_len, tag_len) = (BLOCK_HEADER_BYTES as u64, TAG_LEN as u64);
    let truncated = || StorageError::Truncated {
        path: encrypted.path.clone(),
        len: encrypted.len,
        expected: body_start + block_header_len + tag_len,
    };
    let body_len =
        encrypted.len.checked_sub(body_start + block_header_len + tag_len).ok_or_else(truncated)?;
    let (full_blocks, last_block_len) =
        (body_len / ENCRYPTED_BLOCK_LEN, body_len % ENCRYPTED_BLOCK_LEN);
    let last_block_len = if last_block_len == 0 {
        0
    } else {
        last_block_len.checked_sub(tag_len).ok_or_else(truncated)?
    };
    let len =
        header.len() as u64 + full_blocks * PLAINTEXT_BLOCK_LEN + last_block_len + block_header_len;
    let path = encrypted.path.clone();
    let view = PlaintextView {
        header,
        encrypted,
        body_start,
        cipher,
        len,
        cached_block: Mutex::new(None),
    };
    Ok(SnapshotFile::from_complete_file(path, Arc::new(view), len))
}

impl PlaintextView {
    /// Decrypts block `number`, and returns it with its plaintext block header.
    fn decrypt_block(&self, number: u64) -> io::Result<Vec<u8>> {
        let offset = self.body_start + number * ENCRYPTED_BLOCK_LEN;
        let end = self.encrypted.len.min(offset + ENCRYPTED_BLOCK_LEN);
        let corrupted = |detail| {
            io::Error::other(StorageError::corrupted(&self.encrypted.path, offset, detail).chain())
        };
        let mut block_header = [0; BLOCK_HEADER_BYTES];
        self.encrypted.file.read_at(&mut block_header, offset)?;
        let size = u64::from(u32::from_le_bytes([
            block_header[0],
            block_header[1],
            block_header[2],
            block_header[3],
        ]));
        if offset + BLOCK_HEADER_BYTES as u64 + size > end {
            return Err(corrupted("a block exceeds the maximum size"));
        }
        let mut body = vec![0; usize::try_from(size).map_err(io::Error::other)?];
        self.encrypted.file.read_at(&mut body, offset + BLOCK_HEADER_BYTES as u64)?;
        self.cipher
            .unseal_block(number, &mut body)
            .ok_or_else(|| corrupted("the block fails authentication"))?;
        let mut plain = Vec::with_capacity(BLOCK_HEADER_BYTES + body.len());
        plain
            .extend_from_slice(&u32::try_from(body.len()).map_err(io::Error::other)?.to_le_bytes());
        plain.extend_from_slice(&checksum(number, &body).to_le_bytes());
        plain.extend_from_slice(&body);
        Ok(plain)
    }

    /// Copies bytes from `offset` up to the end of the header or of the current block. Returns the number of bytes
    /// copied.
    fn read_some(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        let copy = |from: &[u8], start: u64, out: &mut [u8]| {
            let start = usize::try_from(start).unwrap_or(usize::MAX);
            let Some(remaining) = from.get(start..).filter(|remaining| !remaining.is_empty())
            else {
                return Err(io::ErrorKind::UnexpectedEof.into());
            };
            let count = remaining.len().min(out.len());
            out[..count].copy_from_slice(&remaining[..count]);
            Ok(count)
        };
        let Some(body_offset) = offset.checked_sub(self.header.len() as u64) else {
            return copy(&self.header, offset, out);
        };
        // The last data block may be short, so the empty end block is handled separately below.
        let number = (body_offset / PLAINTEXT_BLOCK_LEN).min(self.data_block_count() - 1);
        let mut cached_block = lock(&self.cached_block);
        let mut block_offset = body_offset - number * PLAINTEXT_BLOCK_LEN;
        let mut number = number;
        if cached_block.as_ref().is_none_or(|(cached_number, _)| *cached_number != number) {
            *cached_block = Some((number, self.decrypt_block(number)?));
        }
        let size = cached_block.as_ref().map_or(0, |(_, block)| block.len() as u64);
        if block_offset >= size {
            block_offset -= size;
            number += 1;
            return copy(&self.decrypt_end_block(number)?, block_offset, out);
        }
        match &*cached_block {
            Some((_, block)) => copy(block, block_offset, out),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Returns the number of blocks, not counting the empty end block, but at least one.
    fn data_block_count(&self) -> u64 {
        let body_len = self.encrypted.len - self.body_start - (BLOCK_HEADER_BYTES + TAG_LEN) as u64;
        body_len.div_ceil(ENCRYPTED_BLOCK_LEN).max(1)
    }

    /// Decrypts the empty end block, which directly follows the last data block.
    fn decrypt_end_block(&self, number: u64) -> io::Result<Vec<u8>> {
        let offset = self.encrypted.len - (BLOCK_HEADER_BYTES + TAG_LEN) as u64;
        let mut body = vec![0; TAG_LEN];
        self.encrypted.file.read_at(&mut body, offset + BLOCK_HEADER_BYTES as u64)?;
        let corrupted = || {
            let detail = "the block fails authentication";
            io::Error::other(StorageError::corrupted(&self.encrypted.path, offset, detail).chain())
        };
        self.cipher.unseal_block(number, &mut body).ok_or_else(corrupted)?;
        let mut plain = vec![0; 4];
        plain.extend_from_slice(&checksum(number, &body).to_le_bytes());
        Ok(plain)
    }
}

impl DiskFile for PlaintextView {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < buffer.len() {
            done += self.read_some(&mut buffer[done..], offset + done as u64)?;
        }
        Ok(())
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.len)
    }
}
