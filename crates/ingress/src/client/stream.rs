//! Two thin layers over a client's byte stream.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Client;
use super::activity::Received;
use crate::Connection;

/// How much of a request's head is kept for the log, in case hyper refuses it.
const HEAD_PREFIX_BYTES: usize = 1024;

/// Gives again what was read ahead.
pub struct Rewound<S> {
    pub unread: Bytes,
    pub stream: S,
}

impl<S: Connection> AsyncRead for Rewound<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, to);
        }
        let count = self.unread.len().min(to.remaining());
        to.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        if self.unread.is_empty() {
            // Frees the buffer.
            self.unread = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Connection> AsyncWrite for Rewound<S> {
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
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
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

/// Reports to the client's activity, and leaves closing to us.
pub struct Watched {
    stream: Box<dyn Connection>,
    client: Arc<Client>,
    is_blocked: bool,
    head_prefix: Vec<u8>,
    /// Whether all earlier responses had been written when the current head began.
    was_flushed: bool,
    /// hyper answers a head that it cannot parse without any explanation. The caller sends an error page instead.
    pub has_discarded_error_response: bool,
}

impl Watched {
    pub fn new(stream: Box<dyn Connection>, client: Arc<Client>) -> Self {
        Self {
            stream,
            client,
            is_blocked: false,
            head_prefix: Vec::new(),
            was_flushed: true,
            has_discarded_error_response: false,
        }
    }

    /// Returns the stream, and the beginning of a head that did not become a request.
    pub fn into_parts(self) -> (Box<dyn Connection>, Vec<u8>) {
        let is_current = self.client.activity.is_reading_head();
        (self.stream, if is_current { self.head_prefix } else { Vec::new() })
    }

    fn record_read(&mut self, bytes: &[u8]) {
        match self.client.activity.received() {
            Received::DuringRequest => return,
            Received::MoreOfHead => {}
            Received::StartOfHead => {
                self.head_prefix.clear();
                self.was_flushed = !self.is_blocked;
            }
        }
        let room = HEAD_PREFIX_BYTES - self.head_prefix.len();
        self.head_prefix.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }

    /// A response that is written before its request has begun can only be hyper's own.
    fn discards(&mut self, bytes: &[u8]) -> bool {
        self.has_discarded_error_response |= bytes.starts_with(b"HTTP/1.1 4")
            && self.was_flushed
            && self.client.activity.is_reading_head();
        self.has_discarded_error_response
    }

    fn note<T>(&mut self, written: Poll<T>) -> Poll<T> {
        if self.is_blocked != written.is_pending() {
            self.is_blocked = written.is_pending();
            self.client.activity.set_write_blocked(self.is_blocked);
        }
        written
    }
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = to.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, to);
        if to.filled().len() > before {
            self.record_read(&to.filled()[before..]);
        }
        read
    }
}

impl AsyncWrite for Watched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.discards(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.note(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [first, ..] = parts
            && self.discards(first)
        {
            return Poll::Ready(Ok(first.len()));
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.note(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.note(flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}
