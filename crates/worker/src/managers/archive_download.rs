//! Downloads an image archive from a manager, while another thread unpacks it.

use std::io::{self, Read};

use cluster_pb::dispatcher::v1::ArchivePart;
use futures::{Stream, StreamExt as _};
use tokio::sync::mpsc;
use tonic::Status;

/// Maximum number of archive chunks queued for unpacking.
const MAX_QUEUED_CHUNKS: usize = 8;
/// Maximum number of consecutive attempts that bring no new byte.
const MAX_ATTEMPTS_WITHOUT_PROGRESS: u32 = 5;

type ChunkSender = mpsc::Sender<io::Result<Vec<u8>>>;

/// Passes the archive that `open` provides to an [`ArchiveReader`], which fails if the download does.
pub(super) async fn download<Opening, Parts, E>(
    open: impl Fn() -> Opening,
    sender: ChunkSender,
) -> Result<(), E>
where
    Opening: Future<Output = Result<Parts, E>>,
    Parts: Stream<Item = Result<ArchivePart, Status>> + Unpin,
    E: From<Status>,
{
    let (mut delivered, mut attempts_without_progress) = (0, 0);
    // A manager closes a worker's connection if either of them pauses for a few seconds.
    let error = loop {
        let parts = match open().await {
            Ok(parts) => parts,
            Err(error) => break error,
        };
        let before = delivered;
        let Err(status) = deliver_new_bytes(parts, &mut delivered, &sender).await else {
            return Ok(());
        };
        attempts_without_progress =
            if delivered > before { 0 } else { attempts_without_progress + 1 };
        if attempts_without_progress == MAX_ATTEMPTS_WITHOUT_PROGRESS {
            let message =
                format!("the download from the manager keeps failing: {}", status.message());
            break Status::unavailable(message).into();
        }
        tracing::info!(
            error = status.message(),
            delivered,
            "the download of an image archive was interrupted; retrying"
        );
    };
    let _ = sender.send(Err(io::ErrorKind::UnexpectedEof.into())).await;
    Err(error)
}

/// Sends the bytes after the first `delivered`, until the archive ends or its reader is dropped.
async fn deliver_new_bytes(
    mut parts: impl Stream<Item = Result<ArchivePart, Status>> + Unpin,
    delivered: &mut usize,
    sender: &ChunkSender,
) -> Result<(), Status> {
    let mut to_skip = *delivered;
    while let Some(ArchivePart { mut chunk, last }) = parts.next().await.transpose()? {
        let skipped = to_skip.min(chunk.len());
        chunk.drain(..skipped);
        to_skip -= skipped;
        *delivered += chunk.len();
        if last || sender.send(Ok(chunk)).await.is_err() {
            return Ok(());
        }
    }
    Err(Status::unavailable("the response ended early"))
}

/// A blocking reader over an image archive that is still being received. Must be read on a separate thread.
pub(super) struct ArchiveReader {
    chunks: mpsc::Receiver<io::Result<Vec<u8>>>,
    chunk: io::Cursor<Vec<u8>>,
}

impl ArchiveReader {
    pub fn new() -> (ChunkSender, Self) {
        let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
        (sender, Self { chunks, chunk: io::Cursor::default() })
    }
}

impl Read for ArchiveReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.chunk.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            match self.chunks.blocking_recv() {
                Some(chunk) => self.chunk = io::Cursor::new(chunk?),
                None => return Ok(0),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const ARCHIVE: &[u8] = b"0123456789";

    /// Downloads [`ARCHIVE`]. Each attempt has a chunk size, and breaks after a number of parts.
    async fn download_in(attempts: &[(usize, usize)]) -> (Result<(), Status>, io::Result<Vec<u8>>) {
        let attempt = Cell::new(0);
        let open = || async {
            let (size, count) = attempts[attempt.replace(attempt.get() + 1)];
            let parts = ARCHIVE.chunks(size).chain([&[][..]]).take(count);
            let parts = parts
                .map(|chunk| Ok(ArchivePart { chunk: chunk.to_vec(), last: chunk.is_empty() }));
            Ok::<_, Status>(futures::stream::iter(parts.chain([Err(Status::unknown("reset"))])))
        };
        let (sender, mut reader) = ArchiveReader::new();
        let read = tokio::task::spawn_blocking(move || {
            let mut bytes = Vec::new();
            reader.read_to_end(&mut bytes).map(|_| bytes)
        });
        (download(open, sender).await, read.await.expect("the reader does not panic"))
    }

    #[tokio::test]
    async fn interrupted_download_delivers_each_byte_once() {
        let (result, bytes) = download_in(&[(3, 1), (2, 1), (2, 3), (4, 3), (4, 4)]).await;
        result.unwrap();
        assert_eq!(bytes.unwrap(), ARCHIVE);
    }

    #[tokio::test]
    async fn download_without_progress_fails_and_so_does_its_reader() {
        let (result, bytes) = download_in(&[(3, 1); 6]).await;
        let status = result.unwrap_err();
        assert_eq!(status.message(), "the download from the manager keeps failing: reset");
        assert_eq!(bytes.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
