//! Logs the malformed requests that h2 rejects.
//!
//! h2 resets their streams without notifying its caller, so they can be detected only in the frames that h2 writes.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::ByteStream;
use crate::client::{ClientConnection, parse_error};

/// Frame layout and error code from RFC 9113, sections 4.1, 6.4 and 7.
const FRAME_HEADER_BYTES: usize = 9;
const RST_STREAM: u8 = 3;
const RST_STREAM_BYTES: usize = FRAME_HEADER_BYTES + 4;
const PROTOCOL_ERROR: [u8; 4] = [0, 0, 0, 1];

pub struct ResetLogger<'a> {
    stream: &'a mut Box<dyn ByteStream>,
    client: &'a ClientConnection,
    scanner: FrameScanner,
}

#[derive(Default)]
struct FrameScanner {
    /// The first bytes of the current frame.
    prefix: [u8; RST_STREAM_BYTES],
    prefix_len: usize,
    payload_remaining: usize,
}

impl FrameScanner {
    /// Returns the number of `RST_STREAM` frames with `PROTOCOL_ERROR` that `bytes` completes.
    fn count_protocol_errors(&mut self, mut bytes: &[u8]) -> usize {
        let mut resets = 0;
        loop {
            let skipped = self.payload_remaining.min(bytes.len());
            self.payload_remaining -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first() else { return resets };
            bytes = rest;
            self.prefix[self.prefix_len] = *byte;
            self.prefix_len += 1;
            let [high, middle, low, frame_type, ..] = self.prefix;
            if self.prefix_len == FRAME_HEADER_BYTES && frame_type != RST_STREAM {
                self.payload_remaining = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.prefix_len = 0;
            } else if self.prefix_len == RST_STREAM_BYTES {
                resets += usize::from(self.prefix.ends_with(&PROTOCOL_ERROR));
                self.prefix_len = 0;
            }
        }
    }
}

impl<'a> ResetLogger<'a> {
    pub fn new(stream: &'a mut Box<dyn ByteStream>, client: &'a ClientConnection) -> Self {
        Self { stream, client, scanner: FrameScanner::default() }
    }
}

impl AsyncRead for ResetLogger<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for ResetLogger<'_> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices))?;
        let mut remaining = written;
        for slice in slices {
            let slice = &slice[..slice.len().min(remaining)];
            remaining -= slice.len();
            for _ in 0..self.scanner.count_protocol_errors(slice) {
                parse_error::log_rejected_request(
                    self.client,
                    &[],
                    StatusCode::BAD_REQUEST,
                    parse_error::BAD_REQUEST_REASON,
                );
            }
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scanner_counts_protocol_errors_across_split_frames() {
        let reset = |code| [0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, code];
        let data_header = |length| [0, 0, length, 0, 0, 0, 0, 0, 1];
        let frames =
            [&data_header(13)[..], &reset(1), &reset(8), &data_header(0), &reset(1)].concat();
        for size in 1..=frames.len() {
            let mut scanner = FrameScanner::default();
            assert_eq!(
                frames
                    .chunks(size)
                    .map(|slice| scanner.count_protocol_errors(slice))
                    .sum::<usize>(),
                1
            );
        }
    }
}
