//! How logs and `exec` carry two streams in one connection.

use bytes::{BufMut, Bytes, BytesMut};

const RAW: &str = "application/vnd.docker.raw-stream";
const MULTIPLEXED: &str = "application/vnd.docker.multiplexed-stream";
/// Earlier versions of the API call both forms raw.
const MULTIPLEXED_SINCE: u32 = 42;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    Stdout = 1,
    Stderr = 2,
    /// Go's clients end with this text as their error.
    Failure = 3,
}

#[derive(Clone, Copy, Debug)]
pub struct Framing {
    /// A terminal has one stream, and no frames.
    pub is_terminal: bool,
}

impl Framing {
    pub fn content_type(self, version: u32) -> &'static str {
        if self.is_terminal || version < MULTIPLEXED_SINCE { RAW } else { MULTIPLEXED }
    }

    /// One frame with all the parts.
    pub fn frame(self, channel: Channel, parts: &[&[u8]]) -> Bytes {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let mut frame = BytesMut::with_capacity(8 + length);
        if !self.is_terminal {
            frame.put_slice(&[channel as u8, 0, 0, 0]);
            // Parts come from gRPC messages of at most 4 MiB.
            frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
        }
        parts.iter().for_each(|part| frame.put_slice(part));
        frame.freeze()
    }
}
