//! The body of a snapshot file: blocks of `length | checksum | bytes`, closed by an empty one. Saved snapshots and
//! the managers' own (`cluster_raft`) share this format.
//!
//! The checksum covers the block's number too, so that blocks cannot change places. With a [`Cipher`] the bytes of
//! each block are sealed, including the empty block, so that the end cannot be forged.

use std::io::{self, Read, Write};

/// Payload of a block.
pub const BLOCK: usize = 256 * 1024;
/// Length and checksum.
pub const HEAD: usize = 8;

/// Why a body was not read. Offsets are those of the block in the file.
#[derive(Debug)]
pub enum Error {
    Io(io::Error),
    CutShort { offset: u64 },
    Damaged { offset: u64, what: &'static str },
}

/// Encrypts the blocks of one file.
pub trait Cipher: Send + Sync {
    /// Bytes that sealing adds to a block.
    fn overhead(&self) -> usize;
    /// Seals `block[start..]` in place.
    fn seal(&self, number: u64, block: &mut Vec<u8>, start: usize);
    /// Opens a block in place; `None` if it was not sealed here under this number.
    fn unseal(&self, number: u64, block: &mut Vec<u8>) -> Option<()>;
}

pub fn checksum(number: u64, bytes: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&number.to_le_bytes());
    sum.update(bytes);
    sum.finalize()
}

/// Reads until the buffer is full or the input ends. Returns how much was read.
pub(crate) fn fill(input: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut got = 0;
    while got < buffer.len() {
        match input.read(&mut buffer[got..]) {
            Ok(0) => break,
            Ok(more) => got += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(got)
}

pub struct BlockWriter<W> {
    out: W,
    number: u64,
    /// Head and payload of the block being filled.
    block: Vec<u8>,
    cipher: Option<Box<dyn Cipher>>,
}

impl<W: Write> BlockWriter<W> {
    pub fn new(out: W, cipher: Option<Box<dyn Cipher>>) -> Self {
        Self { out, number: 0, block: vec![0; HEAD], cipher }
    }

    fn end_block(&mut self) -> io::Result<()> {
        if let Some(cipher) = &self.cipher {
            cipher.seal(self.number, &mut self.block, HEAD);
        }
        let payload = &self.block[HEAD..];
        let len = u32::try_from(payload.len()).map_err(io::Error::other)?;
        let sum = checksum(self.number, payload);
        self.block[..4].copy_from_slice(&len.to_le_bytes());
        self.block[4..HEAD].copy_from_slice(&sum.to_le_bytes());
        let written = self.out.write_all(&self.block);
        self.number += 1;
        // Also after a failure: buffers above write the rest when they are dropped.
        self.block.truncate(HEAD);
        written
    }

    /// Closes the body and returns the output.
    pub fn finish(mut self) -> io::Result<W> {
        if self.block.len() > HEAD {
            self.end_block()?;
        }
        self.end_block()?;
        self.out.flush()?;
        Ok(self.out)
    }
}

impl<W: Write> Write for BlockWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = (HEAD + BLOCK - self.block.len()).min(bytes.len());
        self.block.extend_from_slice(&bytes[..taken]);
        if self.block.len() == HEAD + BLOCK {
            self.end_block()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub struct BlockReader<R> {
    input: R,
    at: u64,
    number: u64,
    block: Vec<u8>,
    used: usize,
    ended: bool,
    error: Option<Error>,
    cipher: Option<Box<dyn Cipher>>,
}

impl<R: Read> BlockReader<R> {
    /// `at`: where in its file the input stands, for errors.
    pub fn new(input: R, at: u64, cipher: Option<Box<dyn Cipher>>) -> Self {
        Self { input, at, number: 0, block: Vec::new(), used: 0, ended: false, error: None, cipher }
    }

    /// Reads the next block; an empty one ends the body.
    fn next_block(&mut self) -> Result<(), Error> {
        let mut head = [0; HEAD];
        self.take(&mut head)?;
        let number =
            |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let (size, stated) = (number(0) as usize, number(4));
        let offset = self.at;
        let damaged = |what| Error::Damaged { offset, what };
        if size > BLOCK + self.cipher.as_ref().map_or(0, |cipher| cipher.overhead()) {
            return Err(damaged("a block is longer than blocks are"));
        }
        let mut block = std::mem::take(&mut self.block);
        block.resize(size, 0);
        self.take(&mut block)?;
        if checksum(self.number, &block) != stated {
            return Err(damaged("the block's checksum does not match"));
        }
        if let Some(cipher) = &self.cipher {
            let foreign = || damaged("the block is not what was encrypted here");
            cipher.unseal(self.number, &mut block).ok_or_else(foreign)?;
        }
        self.at += (HEAD + size) as u64;
        self.number += 1;
        self.used = 0;
        self.ended = block.is_empty();
        self.block = block;
        Ok(())
    }

    fn take(&mut self, buffer: &mut [u8]) -> Result<(), Error> {
        let got = fill(&mut self.input, buffer).map_err(Error::Io)?;
        if got < buffer.len() {
            return Err(Error::CutShort { offset: self.at });
        }
        Ok(())
    }

    /// What made `read` fail; it says more than the error of a decoder above.
    pub fn take_error(&mut self) -> Option<Error> {
        self.error.take()
    }

    /// The decoder is done: nothing may be left.
    pub fn expect_end(&mut self) -> Result<(), Error> {
        if !self.ended && self.used == self.block.len() {
            self.next_block()?;
        }
        let more = fill(&mut self.input, &mut [0]).map_err(Error::Io)?;
        if !self.ended || more > 0 {
            return Err(Error::Damaged {
                offset: self.at,
                what: "data follows the end of the state",
            });
        }
        Ok(())
    }

    /// Checks all blocks and the end, without decoding.
    pub fn check_all(mut self) -> Result<(), Error> {
        while !self.ended {
            self.next_block()?;
        }
        self.expect_end()
    }
}

impl<R: Read> Read for BlockReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        // A caller that reads on after an error gets nothing more.
        if self.error.is_some() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        if self.used == self.block.len()
            && !self.ended
            && let Err(error) = self.next_block()
        {
            self.error = Some(error);
            return Err(io::ErrorKind::InvalidData.into());
        }
        let left = &self.block[self.used..];
        let taken = left.len().min(out.len());
        out[..taken].copy_from_slice(&left[..taken]);
        self.used += taken;
        Ok(taken)
    }
}
