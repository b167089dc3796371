//! Reads the generation counter of a namespace's nftables ruleset.
//!
//! The kernel increments the counter on every transaction, by any program. A caller that saved the value after its own
//! last transaction can verify with one small request that all rules and elements are unchanged.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{MsgFlags, recv};

use super::{
    FAMILY_HEADER_LEN, NLM_F_REQUEST, encode_message, find_attr, next_message, open, send,
};

/// Message and attribute types from nfnetlink.h and nf_tables.h.
const GET_GENERATION: u16 = 10 << 8 | 16;
const NEW_GENERATION: u16 = 10 << 8 | 15;
const GENERATION_ID: u16 = 1;

/// A reusable socket that queries the ruleset generation in the namespace of the thread that opened it.
#[derive(Debug)]
pub struct GenerationReader(OwnedFd);

impl GenerationReader {
    pub fn open() -> io::Result<Self> {
        open().map(GenerationReader)
    }

    /// Returns the current generation. Never blocks, because the kernel queues the response before the send returns.
    pub fn current(&self) -> io::Result<u32> {
        send(&self.0, &encode_message(GET_GENERATION, NLM_F_REQUEST, [0; FAMILY_HEADER_LEN], &[]))?;
        let mut response = [0; 256];
        let length = recv(self.0.as_raw_fd(), &mut response, MsgFlags::MSG_DONTWAIT)?;
        parse_generation(&response[..length]).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

fn parse_generation(response: &[u8]) -> Option<u32> {
    let (kind, body, _) = next_message(response)?;
    let (_, number) = find_attr(body.get(FAMILY_HEADER_LEN..)?, GENERATION_ID)?;
    (kind == NEW_GENERATION).then_some(u32::from_be_bytes(number.try_into().ok()?))
}
