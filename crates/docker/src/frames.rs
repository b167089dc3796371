//! Docker's stream framing, which multiplexes stdout and stderr over one connection for logs and `exec`.

use bytes::{BufMut, Bytes, BytesMut};

const RAW_CONTENT_TYPE: &str = "application/vnd.docker.raw-stream";
const MULTIPLEXED_CONTENT_TYPE: &str = "application/vnd.docker.multiplexed-stream";
/// First minor API version with the multiplexed content type. Earlier versions label both formats as raw.
const MULTIPLEXED_MIN_VERSION: u32 = 42;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamChannel {
    Stdout = 1,
    Stderr = 2,
    /// A server-side error. Go clients stop reading and return the payload as an error.
    SystemError = 3,
}

#[derive(Clone, Copy, Debug)]
pub struct StreamFraming {
    /// Whether the output comes from a terminal, which has a single stream and no frame headers.
    pub is_terminal: bool,
}

impl StreamFraming {
    pub fn content_type(self, api_version: u32) -> &'static str {
        if self.is_terminal || api_version < MULTIPLEXED_MIN_VERSION {
            RAW_CONTENT_TYPE
        } else {
            MULTIPLEXED_CONTENT_TYPE
        }
    }

    /// Concatenates `parts` into one frame.
    pub fn frame(self, channel: StreamChannel, parts: &[&[u8]]) -> Bytes {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let mut frame = BytesMut::with_capacity(8 + length);
        if !self.is_terminal {
            frame.put_slice(&[channel as u8, 0, 0, 0]);
            // The length fits, because the parts come from gRPC messages of at most 4 MiB.
            frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
        }
        parts.iter().for_each(|part| frame.put_slice(part));
        frame.freeze()
    }
}
