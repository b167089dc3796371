//! One end of a simulated TCP connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Segment, SimNetwork, WINDOW_BYTES};

/// A byte stream that reads from one pipe of its connection and writes to the other.
pub(super) struct SimStream {
    network: SimNetwork,
    read_pipe: u64,
    write_pipe: u64,
    is_shut_down: bool,
    /// Whether this is the server's end, and nothing has been read from it yet.
    awaits_handshake: bool,
}

impl SimStream {
    pub(super) fn new(network: SimNetwork, read_pipe: u64, write_pipe: u64) -> Self {
        // The first pipe of a connection leads to the server.
        let awaits_handshake = read_pipe < write_pipe;
        Self { network, read_pipe, write_pipe, is_shut_down: false, awaits_handshake }
    }
}

impl AsyncRead for SimStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let mut inner = this.network.lock();
        let Some(pipe) = inner.pipes.get_mut(&this.read_pipe) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        if pipe.reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if pipe.unread.is_empty() {
            if pipe.eof {
                return Poll::Ready(Ok(()));
            }
            pipe.read_waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = buf.remaining().min(pipe.unread.len());
        let (first, second) = pipe.unread.as_slices();
        let split = count.min(first.len());
        buf.put_slice(&first[..split]);
        buf.put_slice(&second[..count - split]);
        pipe.unread.drain(..count);
        if let Some(writer) = pipe.write_waker.take() {
            writer.wake();
        }
        if std::mem::take(&mut this.awaits_handshake) && !pipe.eof {
            let host = pipe.to;
            inner.hosts[host].handshakes += 1;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.network.lock();
        let Some(pipe) = inner.pipes.get_mut(&self.write_pipe) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        if pipe.reset || self.is_shut_down {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let free_window = WINDOW_BYTES.saturating_sub(pipe.in_flight_bytes + pipe.unread.len());
        if free_window == 0 {
            pipe.write_waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = free_window.min(bytes.len());
        inner.send(self.write_pipe, Segment::Bytes(bytes[..count].to_vec()));
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_shut_down {
            self.is_shut_down = true;
            self.network.lock().send(self.write_pipe, Segment::Fin);
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        let mut inner = self.network.lock();
        let has_unread =
            inner.pipes.get(&self.read_pipe).is_some_and(|pipe| !pipe.unread.is_empty());
        let is_closed = inner.pipes.get(&self.write_pipe).is_none_or(|pipe| pipe.writer_closed);
        if !self.is_shut_down && !is_closed {
            // As in Linux, closing a socket that has unread data sends a reset.
            inner.send(self.write_pipe, if has_unread { Segment::Reset } else { Segment::Fin });
        }
        if let Some(pipe) = inner.pipes.get_mut(&self.read_pipe) {
            pipe.reader_closed = true;
            pipe.read_waker = None;
            pipe.unread.clear();
            if let Some(writer) = pipe.write_waker.take() {
                writer.wake();
            }
        }
        if let Some(pipe) = inner.pipes.get_mut(&self.write_pipe) {
            pipe.writer_closed = true;
            pipe.write_waker = None;
        }
    }
}
