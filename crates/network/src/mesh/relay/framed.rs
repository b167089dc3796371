//! Carries one client's data on a connection between two workers, and leaves that connection open for the next client.
//!
//! A new connection costs a TLS handshake, which takes more CPU time than the whole relay of a short request. Each frame has a
//! length (2 bytes, big endian) and that much data. An empty frame ends its direction. If the connection closes before
//! that frame, the other worker has aborted the client's connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const HEADER_BYTES: usize = size_of::<u16>();

/// A write that returned `Pending` or wrote only a part must be continued with the same data, as the relay does.
pub(super) struct FramedStream<'a, S> {
    pub inner: &'a mut S,
    incoming: FrameProgress,
    outgoing: FrameProgress,
}

#[derive(Default)]
struct FrameProgress {
    header: [u8; HEADER_BYTES],
    /// The number of the header's bytes that have been transferred.
    header_position: usize,
    /// The number of data bytes that remain.
    remaining: usize,
}

impl FrameProgress {
    fn advance(&mut self, data_bytes: usize) {
        self.remaining -= data_bytes;
        if self.remaining == 0 {
            *self = Self::default();
        }
    }
}

impl<'a, S> FramedStream<'a, S> {
    pub fn new(inner: &'a mut S) -> Self {
        Self { inner, incoming: FrameProgress::default(), outgoing: FrameProgress::default() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FramedStream<'_, S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { inner, incoming: frame, .. } = self.get_mut();
        let mut read = |bytes: &mut [u8]| {
            let mut bytes = ReadBuf::new(bytes);
            ready!(Pin::new(&mut **inner).poll_read(context, &mut bytes))?;
            let count = Some(bytes.filled().len()).filter(|count| *count > 0);
            Poll::Ready(count.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof)))
        };
        while frame.header_position < HEADER_BYTES {
            frame.header_position += ready!(read(&mut frame.header[frame.header_position..]))?;
            frame.remaining = u16::from_be_bytes(frame.header).into();
        }
        let limit = frame.remaining.min(buffer.remaining());
        if limit > 0 {
            let count = ready!(read(buffer.initialize_unfilled_to(limit)))?;
            buffer.advance(count);
            frame.advance(count);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> FramedStream<'_, S> {
    /// Writes the rest of the header together with the data, so that they share a TLS record. Returns the number of data bytes.
    fn poll_write_frame(
        &mut self,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let frame = &mut self.outgoing;
        let header = &frame.header[frame.header_position..];
        let parts = [header, data].map(IoSlice::new);
        let count = ready!(Pin::new(&mut *self.inner).poll_write_vectored(context, &parts))?;
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        let header_bytes = count.min(header.len());
        frame.header_position += header_bytes;
        Poll::Ready(Ok(count - header_bytes))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FramedStream<'_, S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.outgoing.header_position == 0 {
            let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
            (this.outgoing.header, this.outgoing.remaining) = (length.to_be_bytes(), length.into());
        }
        let data = &bytes[..this.outgoing.remaining.min(bytes.len())];
        let mut count = 0;
        while count == 0 && !data.is_empty() {
            count = ready!(this.poll_write_frame(context, data))?;
        }
        this.outgoing.advance(count);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.get_mut().inner).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.outgoing.header_position < HEADER_BYTES {
            ready!(this.poll_write_frame(context, &[]))?;
        }
        Pin::new(this).poll_flush(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn consecutive_streams_stay_apart_whatever_the_size_of_writes() {
        for capacity in [1, 2, 3, 1000, 1 << 20] {
            let (mut near, mut far) = duplex(capacity);
            for length in [0, 1, 256, 0, 70_000, 5] {
                let sent: Vec<u8> = (0..=250).cycle().take(length).collect();
                let (mut sender, mut received) = (FramedStream::new(&mut near), Vec::new());
                let send = async {
                    sender.write_all(&sent).await?;
                    sender.shutdown().await
                };
                let mut receiver = FramedStream::new(&mut far);
                tokio::try_join!(send, receiver.read_to_end(&mut received)).unwrap();
                assert!(received == sent, "capacity {capacity}, length {length}");
            }
        }
    }

    #[tokio::test]
    async fn close_before_the_empty_frame_is_an_error() {
        for mut bytes in [&b""[..], b"\0", b"\0\x02a", b"\0\x02ab", b"\0\x02ab\0"] {
            let result = FramedStream::new(&mut bytes).read_to_end(&mut Vec::new()).await;
            assert_eq!(result.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        }
    }
}
