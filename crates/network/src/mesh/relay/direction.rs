//! Copies the data of one direction of a relay.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use cluster_identity::net::PooledBuffer;
use tokio::io::ReadBuf;

use super::RelayStream;
use super::pipe::SplicePipe;

/// Maximum size of one write. With the TLS overhead, it still fits in the largest packet that the kernel builds (64
/// KiB). A slightly larger write would need a second packet, and each packet has the fixed cost of passing all firewall
/// rules and routers.
const MAX_CHUNK_BYTES: usize = 62 << 10;
/// Between two plain TCP sockets (without TLS), a read of this size indicates a burst, and the rest of the burst is
/// copied with `splice`.
const SPLICE_THRESHOLD_BYTES: usize = 16 << 10;

/// Number of bytes after which the relay yields to other tokio tasks.
const YIELD_AFTER_BYTES: u64 = 1 << 20;

pub(super) struct RelayDirection {
    /// Total number of bytes read from the source.
    pub transferred: u64,
    /// A pooled buffer, held only while it contains data. The bytes from `start` to `end` are not written yet.
    buffer: Option<PooledBuffer>,
    start: usize,
    end: usize,
    /// Whether the last read reached its size limit.
    is_burst: bool,
    /// Whether the last attempt to get a pipe failed because all pipes were in use.
    lacks_pipe: bool,
    is_flushed: bool,
    /// The pipe through which the current burst is spliced.
    pipe: Option<SplicePipe>,
    state: CopyState,
    /// The error that ended reading. It is returned after the buffered data has been written.
    read_error: Option<io::Error>,
}

#[derive(PartialEq, Eq)]
enum CopyState {
    Open,
    /// The source has reached EOF or failed.
    ReadClosed,
    /// The destination has been shut down.
    Done,
}

impl RelayDirection {
    pub fn new() -> Self {
        Self {
            transferred: 0,
            buffer: None,
            start: 0,
            end: 0,
            is_burst: false,
            lacks_pipe: false,
            is_flushed: true,
            pipe: None,
            state: CopyState::Open,
            read_error: None,
        }
    }

    /// Completes once all data has been written to `to` and its sending side is shut down.
    pub fn poll<From: RelayStream, To: RelayStream>(
        &mut self,
        context: &mut Context<'_>,
        from: &mut From,
        to: &mut To,
    ) -> Poll<io::Result<()>> {
        let yield_at = self.transferred + YIELD_AFTER_BYTES;
        while self.state != CopyState::Done {
            if self.transferred >= yield_at {
                // Use `yield_now`, because tokio then polls sockets and timers before it resumes this task. With
                // `wake_by_ref`, tokio would poll them only every 61 scheduler ticks, and on a slow host with one CPU
                // the pings of other workers would time out.
                ready!(pin!(tokio::task::yield_now()).poll(context));
            }
            if self.pipe.is_some() {
                ready!(self.poll_splice(context, from, to))?;
                continue;
            }
            self.read::<From, To>(context, from);
            if self.start < self.end {
                ready!(self.poll_write(context, to))?;
                (self.buffer, self.start, self.end) = (None, 0, 0);
                if self.is_burst
                    && self.state == CopyState::Open
                    && From::SUPPORTS_SPLICE
                    && To::SUPPORTS_SPLICE
                {
                    self.pipe = SplicePipe::acquire();
                    self.lacks_pipe = self.pipe.is_none();
                }
                continue;
            }
            if !self.is_flushed {
                ready!(Pin::new(&mut *to).poll_flush(context))?;
                self.is_flushed = true;
            }
            if self.state == CopyState::Open {
                return Poll::Pending;
            }
            if let Some(read_error) = self.read_error.take() {
                return Poll::Ready(Err(read_error));
            }
            ready!(Pin::new(&mut *to).poll_shutdown(context))?;
            self.state = CopyState::Done;
        }
        Poll::Ready(Ok(()))
    }

    /// Reads the available data, up to the size limit. If there is none, `from` wakes the task when data arrives.
    fn read<From: RelayStream, To: RelayStream>(
        &mut self,
        context: &mut Context<'_>,
        from: &mut From,
    ) {
        let mut buffer = self.buffer.take().unwrap_or_else(PooledBuffer::acquire);
        let can_splice = From::SUPPORTS_SPLICE && To::SUPPORTS_SPLICE && !self.lacks_pipe;
        let limit = if can_splice { SPLICE_THRESHOLD_BYTES } else { MAX_CHUNK_BYTES };
        while self.state == CopyState::Open && self.end < limit {
            let mut unfilled = ReadBuf::new(&mut buffer[self.end..limit]);
            let Poll::Ready(result) = Pin::new(&mut *from).poll_read(context, &mut unfilled) else {
                break;
            };
            match result.map(|()| unfilled.filled().len()) {
                Err(error) => {
                    self.read_error = Some(error);
                    self.state = CopyState::ReadClosed;
                }
                Ok(0) => self.state = CopyState::ReadClosed,
                Ok(read) => {
                    self.end += read;
                    self.transferred += read as u64;
                    if From::SUPPORTS_SPLICE {
                        // A plain socket returns all available data in one read, whereas TLS returns one record.
                        break;
                    }
                }
            }
        }
        self.is_burst = self.end == limit;
        self.buffer = (self.end > 0).then_some(buffer);
    }

    /// Writes the buffered data, and completes once the buffer is empty.
    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        to: &mut impl RelayStream,
    ) -> Poll<io::Result<()>> {
        let Some(buffer) = &self.buffer else { return Poll::Ready(Ok(())) };
        while self.start < self.end {
            let bytes = &buffer[self.start..self.end];
            let written = ready!(Pin::new(&mut *to).poll_write(context, bytes))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.is_flushed = false;
            self.start += written;
        }
        Poll::Ready(Ok(()))
    }

    /// Splices the available data, and releases the pipe once the source has no more.
    fn poll_splice(
        &mut self,
        context: &mut Context<'_>,
        from: &mut impl RelayStream,
        to: &mut impl RelayStream,
    ) -> Poll<io::Result<()>> {
        let Some(pipe) = &mut self.pipe else { return Poll::Ready(Ok(())) };
        if pipe.is_empty() {
            let Poll::Ready(result) = from.poll_fill(context, pipe) else {
                self.pipe = None;
                return Poll::Pending;
            };
            match result? {
                0 => {
                    self.state = CopyState::ReadClosed;
                    self.pipe = None;
                    return Poll::Ready(Ok(()));
                }
                read => self.transferred += read as u64,
            }
        }
        to.poll_drain(context, pipe)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{
        AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter, DuplexStream, Join, duplex,
        empty, join, repeat, sink,
    };

    use super::*;

    struct FailingReader;

    impl AsyncRead for FailingReader {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
        }
    }

    impl<R: AsyncRead + Unpin, W: AsyncWrite + Unpin> RelayStream for Join<R, W> {}

    impl RelayStream for DuplexStream {}

    #[tokio::test]
    async fn burst_yields_and_releases_its_buffer() {
        let total = 3 * YIELD_AFTER_BYTES;
        let (mut sender, mut from) = duplex(total as usize);
        sender.write_all(&vec![7; total as usize]).await.unwrap();
        let (mut to, _receiver) = duplex(total as usize);
        let mut direction = RelayDirection::new();
        let mut progress = Vec::new();
        while direction.transferred < total {
            poll_fn(|context| {
                assert!(direction.poll(context, &mut from, &mut to).is_pending());
                Poll::Ready(())
            })
            .await;
            progress.push(direction.transferred);
        }
        assert!(
            (YIELD_AFTER_BYTES..YIELD_AFTER_BYTES + MAX_CHUNK_BYTES as u64).contains(&progress[0]),
            "{progress:?}"
        );
        poll_fn(|context| Poll::Ready(direction.poll(context, &mut from, &mut to).is_pending()))
            .await;
        assert!(direction.buffer.is_none());
    }

    #[tokio::test]
    async fn endless_burst_does_not_starve_other_sockets() {
        let (mut sender, other_socket) = std::os::unix::net::UnixStream::pair().unwrap();
        std::io::Write::write_all(&mut sender, b"ping").unwrap();
        other_socket.set_nonblocking(true).unwrap();
        let relay = tokio::spawn(async move {
            // The runtime learns that this socket is readable only when it polls for I/O.
            let other_socket = tokio::net::UnixStream::from_std(other_socket).unwrap();
            let (mut from, mut to) = (join(repeat(7), sink()), join(empty(), sink()));
            let mut direction = RelayDirection::new();
            tokio::select! {
                biased;
                ready = other_socket.readable() => ready.unwrap(),
                result = poll_fn(|context| direction.poll(context, &mut from, &mut to)) => panic!("{result:?}"),
            }
            direction.transferred
        });
        let transferred = relay.await.unwrap();
        assert!(transferred < 3 * YIELD_AFTER_BYTES, "{transferred} bytes were relayed first");
    }

    #[tokio::test]
    async fn data_before_read_error_is_delivered() {
        let mut from = join((&b"last words"[..]).chain(FailingReader), sink());
        let mut to = join(empty(), BufWriter::new(Vec::new()));
        let mut direction = RelayDirection::new();
        let error =
            poll_fn(|context| direction.poll(context, &mut from, &mut to)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        assert_eq!(to.writer().get_ref(), b"last words");
    }
}
