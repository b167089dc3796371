//! Adapters for a client's byte stream: one replays read-ahead bytes, and one monitors activity.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::ClientConnection;
use super::activity::ReadPhase;
use crate::ByteStream;

/// Bytes of a request head that are kept for the access log, in case hyper rejects the request.
const HEAD_PREFIX_BYTES: usize = 1024;

/// A stream that replays read-ahead bytes before it reads from the inner stream.
pub struct ReplayStream<S> {
    pub read_ahead: Bytes,
    pub stream: S,
}

impl<S: ByteStream> AsyncRead for ReplayStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read_ahead.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let count = self.read_ahead.len().min(buf.remaining());
        buf.put_slice(&self.read_ahead[..count]);
        self.read_ahead.advance(count);
        if self.read_ahead.is_empty() {
            // Frees the buffer.
            self.read_ahead = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: ByteStream> AsyncWrite for ReplayStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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

/// A stream that reports reads and blocked writes to the [`ConnectionActivity`](super::activity::ConnectionActivity).
/// Its shutdown only flushes, so that the caller controls the close.
pub struct MonitoredStream {
    stream: Box<dyn ByteStream>,
    client: Arc<ClientConnection>,
    is_write_blocked: bool,
    head_prefix: Vec<u8>,
    /// Whether all earlier responses had been written when the current request head started.
    was_flushed_before_head: bool,
    /// Whether hyper's response to an unparsable head was discarded. That response has no explanation, so the caller
    /// sends an error page instead.
    pub has_discarded_error_response: bool,
}

impl MonitoredStream {
    pub fn new(stream: Box<dyn ByteStream>, client: Arc<ClientConnection>) -> Self {
        Self {
            stream,
            client,
            is_write_blocked: false,
            head_prefix: Vec::new(),
            was_flushed_before_head: true,
            has_discarded_error_response: false,
        }
    }

    /// Returns the stream, and the prefix of the last head if that head was incomplete or invalid.
    pub fn into_parts(self) -> (Box<dyn ByteStream>, Vec<u8>) {
        let is_reading_head = self.client.activity.is_reading_head();
        (self.stream, if is_reading_head { self.head_prefix } else { Vec::new() })
    }

    fn record_read(&mut self, bytes: &[u8]) {
        match self.client.activity.record_read() {
            ReadPhase::DuringRequest => return,
            ReadPhase::ContinuedHead => {}
            ReadPhase::StartOfHead => {
                self.head_prefix.clear();
                self.was_flushed_before_head = !self.is_write_blocked;
            }
        }
        let free_space = HEAD_PREFIX_BYTES - self.head_prefix.len();
        self.head_prefix.extend_from_slice(&bytes[..bytes.len().min(free_space)]);
    }

    /// Returns whether to discard `bytes`. A response that is written while the head is still being read can only be
    /// hyper's own error response.
    fn should_discard(&mut self, bytes: &[u8]) -> bool {
        self.has_discarded_error_response |= bytes.starts_with(b"HTTP/1.1 4")
            && self.was_flushed_before_head
            && self.client.activity.is_reading_head();
        self.has_discarded_error_response
    }

    fn record_write<T>(&mut self, written: Poll<T>) -> Poll<T> {
        if self.is_write_blocked != written.is_pending() {
            self.is_write_blocked = written.is_pending();
            self.client.activity.set_write_blocked(self.is_write_blocked);
        }
        written
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buf.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(cx, buf);
        if buf.filled().len() > filled_before {
            self.record_read(&buf.filled()[filled_before..]);
        }
        result
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.should_discard(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.record_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [first, ..] = slices
            && self.should_discard(first)
        {
            return Poll::Ready(Ok(first.len()));
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.record_write(flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}
