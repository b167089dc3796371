//! Relays bytes in both directions after `101 Switching Protocols`, for WebSockets and other upgraded protocols.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::AsyncWrite;
use tokio::time::Instant;
use tokio_util::io::poll_read_buf;

use crate::ByteStream;
use crate::reply::{IdleTimeout, RequestRecord};
use crate::task::TaskLease;

const MIN_READ_BYTES: usize = 2 * 1024;
const MAX_READ_BYTES: usize = 64 * 1024;

pub struct UpgradeTunnel {
    pub task_stream: Box<dyn ByteStream>,
    /// Bytes that the task sent directly after its response head.
    pub read_ahead: Bytes,
    /// Keeps the tunnel registered with its task, and signals the end of the drain period once the task is removed.
    pub lease: TaskLease,
    pub idle_timeout: Duration,
    pub record: RequestRecord,
}

impl UpgradeTunnel {
    pub async fn run(mut self: Box<Self>, mut client: Box<dyn ByteStream>, read_ahead: Bytes) {
        let mut upstream = TunnelHalf::new(read_ahead);
        let mut downstream = TunnelHalf::new(std::mem::take(&mut self.read_ahead));
        let mut idle_timeout = IdleTimeout::new(self.idle_timeout);
        let mut drained = self.lease.wait_for_drain();
        let linger_timeout = self.record.client.shared.limits.linger_timeout;
        let reason = poll_fn(|cx| {
            let copied_before = upstream.bytes_copied + downstream.bytes_copied;
            let upstream_poll = upstream.poll(cx, &mut client, &mut self.task_stream);
            let downstream_poll = downstream.poll(cx, &mut self.task_stream, &mut client);
            match (upstream_poll, downstream_poll) {
                // Wait for both directions, because a peer may half-close its side and keep reading.
                (Poll::Ready(Ok(())), Poll::Ready(Ok(()))) => return Poll::Ready(None),
                (Poll::Ready(Err(_)), _) | (_, Poll::Ready(Err(_))) => return Poll::Ready(None),
                _ => {}
            }
            if upstream.bytes_copied + downstream.bytes_copied > copied_before {
                idle_timeout.record_activity(Instant::now());
            }
            if downstream.is_closed && idle_timeout.duration() > linger_timeout {
                // The task has closed its side. Shorten the timeout, so that a client that never closes does not hold
                // the tunnel for the full idle timeout (one hour by default).
                idle_timeout = IdleTimeout::new(linger_timeout);
            }
            if drained.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Some("task-left"));
            }
            idle_timeout.poll(cx).map(|()| (!downstream.is_closed).then_some("task-silent"))
        })
        .await;
        self.record.reason = reason;
        self.record.response_bytes = downstream.bytes_copied;
    }
}

/// The copy state for one direction of a tunnel.
struct TunnelHalf {
    buffer: BytesMut,
    /// The read size grows with the traffic, so that mostly idle WebSockets keep small buffers.
    read_size: usize,
    bytes_copied: u64,
    has_reached_eof: bool,
    is_closed: bool,
}

impl TunnelHalf {
    fn new(read_ahead: Bytes) -> Self {
        let buffer = BytesMut::from(&read_ahead[..]);
        Self {
            buffer,
            read_size: MIN_READ_BYTES,
            bytes_copied: 0,
            has_reached_eof: false,
            is_closed: false,
        }
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut Box<dyn ByteStream>,
        to: &mut Box<dyn ByteStream>,
    ) -> Poll<io::Result<()>> {
        while !self.is_closed {
            if !self.buffer.is_empty() {
                let count = ready!(Pin::new(&mut *to).poll_write(cx, &self.buffer))?;
                if count == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                self.buffer.advance(count);
                self.bytes_copied += count as u64;
            } else if self.has_reached_eof {
                ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                self.is_closed = true;
            } else {
                self.buffer.reserve(self.read_size);
                match poll_read_buf(Pin::new(&mut *from), cx, &mut self.buffer) {
                    Poll::Pending => {
                        ready!(Pin::new(&mut *to).poll_flush(cx))?;
                        return Poll::Pending;
                    }
                    Poll::Ready(Ok(0)) => self.has_reached_eof = true,
                    Poll::Ready(Ok(count)) if count >= self.read_size => {
                        self.read_size = (2 * self.read_size).min(MAX_READ_BYTES);
                    }
                    Poll::Ready(Ok(_)) => {}
                    Poll::Ready(Err(error)) => {
                        ready!(Pin::new(&mut *to).poll_flush(cx))?;
                        return Poll::Ready(Err(error));
                    }
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}
