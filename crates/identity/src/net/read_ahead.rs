//! Read-ahead for sockets. The TLS layer reads only 4 KiB at a time, a quarter of a record, so this module fetches the
//! available bytes with one larger read.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};

use super::PooledBuffer;

/// Bytes that were read from the socket but not yet consumed.
#[derive(Default)]
pub(super) struct ReadAhead {
    buffer: Option<PooledBuffer>,
    start: usize,
    end: usize,
}

impl ReadAhead {
    pub fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        source: &mut (impl AsyncRead + Unpin),
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let buffer = match &self.buffer {
            Some(buffer) => buffer,
            None => {
                let mut buffer = PooledBuffer::acquire();
                let mut read_buf = ReadBuf::new(&mut buffer);
                let result = Pin::new(source).poll_read(context, &mut read_buf);
                (self.start, self.end) = (0, read_buf.filled().len());
                if self.end == 0 {
                    return result;
                }
                self.buffer.insert(buffer)
            }
        };
        let len = out.remaining().min(self.end - self.start);
        out.put_slice(&buffer[self.start..self.start + len]);
        self.start += len;
        if self.start == self.end {
            self.buffer = None;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn preserves_order_and_releases_buffer_when_drained() {
        let (mut reader, mut writer) = tokio::io::duplex(1 << 20);
        let sent: Vec<u8> = (0..200_000_u32).map(|number| (number % 251) as u8).collect();
        writer.write_all(&sent).await.unwrap();
        writer.shutdown().await.unwrap();
        let (mut read_ahead, mut received) = (ReadAhead::default(), Vec::new());
        loop {
            let mut chunk = [0; 4096];
            let mut out = ReadBuf::new(&mut chunk);
            poll_fn(|context| read_ahead.poll_read(context, &mut reader, &mut out)).await.unwrap();
            match out.filled() {
                [] => break,
                bytes => received.extend_from_slice(bytes),
            }
        }
        assert!(received == sent, "received bytes differ from sent bytes");
        assert!(read_ahead.buffer.is_none());
    }
}
