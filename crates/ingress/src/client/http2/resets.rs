//! Logs the malformed requests that h2 refuses.
//!
//! h2 resets their streams without reporting them to its caller, so they are visible only in the frames that it writes.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::Connection;
use crate::client::{Client, refusal};

/// RFC 9113, sections 4.1, 6.4 and 7.
const HEADER_BYTES: usize = 9;
const RST_STREAM: u8 = 3;
const RST_STREAM_BYTES: usize = HEADER_BYTES + 4;
const PROTOCOL_ERROR: [u8; 4] = [0, 0, 0, 1];

pub struct ResetLogger<'a> {
    stream: &'a mut Box<dyn Connection>,
    client: &'a Client,
    scanner: FrameScanner,
}

#[derive(Default)]
struct FrameScanner {
    /// The first bytes of the current frame.
    prefix: [u8; RST_STREAM_BYTES],
    filled: usize,
    payload_left: usize,
}

impl FrameScanner {
    /// Returns the number of resets with `PROTOCOL_ERROR` that end in these bytes.
    fn scan(&mut self, mut bytes: &[u8]) -> usize {
        let mut resets = 0;
        loop {
            let skipped = self.payload_left.min(bytes.len());
            self.payload_left -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first() else { return resets };
            bytes = rest;
            self.prefix[self.filled] = *byte;
            self.filled += 1;
            let [high, middle, low, kind, ..] = self.prefix;
            if self.filled == HEADER_BYTES && kind != RST_STREAM {
                self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.filled = 0;
            } else if self.filled == RST_STREAM_BYTES {
                resets += usize::from(self.prefix.ends_with(&PROTOCOL_ERROR));
                self.filled = 0;
            }
        }
    }
}

impl<'a> ResetLogger<'a> {
    pub fn new(stream: &'a mut Box<dyn Connection>, client: &'a Client) -> Self {
        Self { stream, client, scanner: FrameScanner::default() }
    }
}

impl AsyncRead for ResetLogger<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, to)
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
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts))?;
        let mut left = written;
        for part in parts {
            let part = &part[..part.len().min(left)];
            left -= part.len();
            for _ in 0..self.scanner.scan(part) {
                refusal::log(self.client, &[], StatusCode::BAD_REQUEST, refusal::BAD_REQUEST);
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
    fn only_protocol_errors_count_however_the_frames_are_split() {
        let reset = |code| [0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, code];
        let data_header = |length| [0, 0, length, 0, 0, 0, 0, 0, 1];
        let frames =
            [&data_header(13)[..], &reset(1), &reset(8), &data_header(0), &reset(1)].concat();
        for size in 1..=frames.len() {
            let mut scanner = FrameScanner::default();
            assert_eq!(frames.chunks(size).map(|part| scanner.scan(part)).sum::<usize>(), 1);
        }
    }
}
