//! The body of a snapshot file: a sequence of `length | checksum | payload` blocks, terminated by an empty block. Saved
//! snapshots and the managers' Raft snapshots (`cluster_raft`) share this format.
//!
//! The checksum also covers the block number, so reordered blocks are detected. With a [`BlockCipher`], every payload
//! is encrypted and authenticated, including that of the empty block, so the end marker cannot be forged.

use std::io::{self, Read, Write};

/// Maximum size of a block's plaintext payload.
pub const BLOCK_PAYLOAD_BYTES: usize = 256 * 1024;
/// Size of a block header: length and checksum.
pub const BLOCK_HEADER_BYTES: usize = 8;

/// An error in reading a snapshot body. `offset` is the file offset of the affected block.
#[derive(Debug)]
pub enum BlockError {
    Io(io::Error),
    Truncated { offset: u64 },
    Corrupt { offset: u64, reason: &'static str },
}

/// Encrypts the blocks of one file.
pub trait BlockCipher: Send + Sync {
    /// Returns the number of bytes that encryption adds to a block.
    fn overhead(&self) -> usize;
    /// Encrypts and authenticates `block[start..]` in place.
    fn seal(&self, block_number: u64, block: &mut Vec<u8>, start: usize);
    /// Decrypts a block in place. Returns `None` if it was not encrypted for this file with this block number.
    fn unseal(&self, block_number: u64, block: &mut Vec<u8>) -> Option<()>;
}

pub fn checksum(block_number: u64, bytes: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&block_number.to_le_bytes());
    sum.update(bytes);
    sum.finalize()
}

/// Reads until the buffer is full or the input ends. Returns the number of bytes read.
pub(crate) fn read_up_to(input: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match input.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

pub struct BlockWriter<W> {
    out: W,
    block_number: u64,
    /// Header and payload of the block that is being filled.
    block: Vec<u8>,
    cipher: Option<Box<dyn BlockCipher>>,
}

impl<W: Write> BlockWriter<W> {
    pub fn new(out: W, cipher: Option<Box<dyn BlockCipher>>) -> Self {
        Self { out, block_number: 0, block: vec![0; BLOCK_HEADER_BYTES], cipher }
    }

    fn write_block(&mut self) -> io::Result<()> {
        if let Some(cipher) = &self.cipher {
            cipher.seal(self.block_number, &mut self.block, BLOCK_HEADER_BYTES);
        }
        let payload = &self.block[BLOCK_HEADER_BYTES..];
        let len = u32::try_from(payload.len()).map_err(io::Error::other)?;
        let sum = checksum(self.block_number, payload);
        self.block[..4].copy_from_slice(&len.to_le_bytes());
        self.block[4..BLOCK_HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
        let write_result = self.out.write_all(&self.block);
        self.block_number += 1;
        // Reset the block even after a failure. A buffered writer that wraps this writer flushes when it is dropped,
        // and would otherwise append to a block that was already encrypted and sent to the output.
        self.block.truncate(BLOCK_HEADER_BYTES);
        write_result
    }

    /// Writes the remaining data and the end marker, and returns the output.
    pub fn finish(mut self) -> io::Result<W> {
        if self.block.len() > BLOCK_HEADER_BYTES {
            self.write_block()?;
        }
        self.write_block()?;
        self.out.flush()?;
        Ok(self.out)
    }
}

impl<W: Write> Write for BlockWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = (BLOCK_HEADER_BYTES + BLOCK_PAYLOAD_BYTES - self.block.len()).min(bytes.len());
        self.block.extend_from_slice(&bytes[..count]);
        if self.block.len() == BLOCK_HEADER_BYTES + BLOCK_PAYLOAD_BYTES {
            self.write_block()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub struct BlockReader<R> {
    input: R,
    offset: u64,
    block_number: u64,
    block: Vec<u8>,
    consumed: usize,
    saw_end_marker: bool,
    error: Option<BlockError>,
    cipher: Option<Box<dyn BlockCipher>>,
}

impl<R: Read> BlockReader<R> {
    /// Creates a reader. `offset` is the position of `input` in its file, and is used in errors.
    pub fn new(input: R, offset: u64, cipher: Option<Box<dyn BlockCipher>>) -> Self {
        Self {
            input,
            offset,
            block_number: 0,
            block: Vec::new(),
            consumed: 0,
            saw_end_marker: false,
            error: None,
            cipher,
        }
    }

    /// Reads the next block. An empty block marks the end of the body.
    fn next_block(&mut self) -> Result<(), BlockError> {
        let mut header = [0; BLOCK_HEADER_BYTES];
        self.read_input(&mut header)?;
        let read_u32 = |index: usize| {
            u32::from_le_bytes([
                header[index],
                header[index + 1],
                header[index + 2],
                header[index + 3],
            ])
        };
        let (size, stored_checksum) = (read_u32(0) as usize, read_u32(4));
        let offset = self.offset;
        let corrupt = |reason| BlockError::Corrupt { offset, reason };
        if size > BLOCK_PAYLOAD_BYTES + self.cipher.as_ref().map_or(0, |cipher| cipher.overhead()) {
            return Err(corrupt("a block exceeds the maximum size"));
        }
        let mut block = std::mem::take(&mut self.block);
        block.resize(size, 0);
        self.read_input(&mut block)?;
        if checksum(self.block_number, &block) != stored_checksum {
            return Err(corrupt("the block's checksum does not match"));
        }
        if let Some(cipher) = &self.cipher {
            let decrypt_error = || corrupt("the block fails authenticated decryption");
            cipher.unseal(self.block_number, &mut block).ok_or_else(decrypt_error)?;
        }
        self.offset += (BLOCK_HEADER_BYTES + size) as u64;
        self.block_number += 1;
        self.consumed = 0;
        self.saw_end_marker = block.is_empty();
        self.block = block;
        Ok(())
    }

    fn read_input(&mut self, buffer: &mut [u8]) -> Result<(), BlockError> {
        let filled = read_up_to(&mut self.input, buffer).map_err(BlockError::Io)?;
        if filled < buffer.len() {
            return Err(BlockError::Truncated { offset: self.offset });
        }
        Ok(())
    }

    /// Returns the error that made `read` fail. It is more specific than the error of a decoder that wraps this reader.
    pub fn take_error(&mut self) -> Option<BlockError> {
        self.error.take()
    }

    /// Verifies that no data remains after the decoder has finished.
    pub fn expect_end(&mut self) -> Result<(), BlockError> {
        if !self.saw_end_marker && self.consumed == self.block.len() {
            self.next_block()?;
        }
        let trailing = read_up_to(&mut self.input, &mut [0]).map_err(BlockError::Io)?;
        if !self.saw_end_marker || trailing > 0 {
            return Err(BlockError::Corrupt {
                offset: self.offset,
                reason: "data follows the end of the state",
            });
        }
        Ok(())
    }

    /// Verifies all blocks and the end marker without decoding the payload.
    pub fn verify_all_blocks(mut self) -> Result<(), BlockError> {
        while !self.saw_end_marker {
            self.next_block()?;
        }
        self.expect_end()
    }
}

impl<R: Read> Read for BlockReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        // After an error, all further reads fail too.
        if self.error.is_some() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        if self.consumed == self.block.len()
            && !self.saw_end_marker
            && let Err(error) = self.next_block()
        {
            self.error = Some(error);
            return Err(io::ErrorKind::InvalidData.into());
        }
        let remaining = &self.block[self.consumed..];
        let count = remaining.len().min(out.len());
        out[..count].copy_from_slice(&remaining[..count]);
        self.consumed += count;
        Ok(count)
    }
}
