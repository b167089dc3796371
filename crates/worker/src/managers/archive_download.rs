//! Downloads an image archive from a manager, while another thread unpacks it.

use std::io::{self, Read};

use cluster_daemon::Backoff;
use cluster_pb::dispatcher::v1::ArchivePart;
use futures::{Stream, StreamExt as _};
use tokio::sync::mpsc;
use tonic::Status;

/// Maximum number of archive chunks queued for unpacking.
const MAX_QUEUED_CHUNKS: usize = 8;
/// Maximum number of consecutive attempts that bring no new byte.
const MAX_ATTEMPTS_WITHOUT_PROGRESS: u32 = 5;

type ChunkSender = mpsc::Sender<io::Result<Vec<u8>>>;

/// Passes the archive that `open` provides to an [`ArchiveReader`], which fails if the download does. The argument of
/// `open` is the offset at which to resume.
pub(super) async fn download<Opening, Parts>(
    open: impl Fn(u64) -> Opening,
    mut backoff: Backoff,
    sender: ChunkSender,
) -> Result<(), Status>
where
    Opening: Future<Output = Result<Parts, Status>>,
    Parts: Stream<Item = Result<ArchivePart, Status>> + Unpin,
{
    let mut delivered = 0;
    // Every error is retried. Even "not found" may be temporary, because the manager reports it if the peer that has the
    // archive does not answer.
    loop {
        let before = delivered;
        let attempt =
            async { deliver_new_bytes(open(before).await?, &mut delivered, &sender).await };
        let Err(status) = attempt.await else { return Ok(()) };
        if delivered > before {
            backoff.reset();
        }
        if backoff.attempts() == MAX_ATTEMPTS_WITHOUT_PROGRESS {
            let _ = sender.send(Err(io::ErrorKind::UnexpectedEof.into())).await;
            let message =
                format!("the download from the manager keeps failing: {}", status.message());
            return Err(Status::unavailable(message));
        }
        tracing::info!(
            error = status.message(),
            delivered,
            "the download of an image archive was interrupted; retrying"
        );
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Sends the bytes after the first `delivered`, until the archive ends or its reader is dropped.
async fn deliver_new_bytes(
    mut parts: impl Stream<Item = Result<ArchivePart, Status>> + Unpin,
    delivered: &mut u64,
    sender: &ChunkSender,
) -> Result<(), Status> {
    let mut position = None;
    while let Some(ArchivePart { mut chunk, last, offset }) = parts.next().await.transpose()? {
        // An older manager starts at the beginning again.
        let (start, length) = (position.unwrap_or(offset), chunk.len() as u64);
        position = Some(start + length);
        chunk.drain(..delivered.saturating_sub(start).min(length) as usize);
        *delivered += chunk.len() as u64;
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
    use std::time::Duration;

    use super::*;

    const ARCHIVE: &[u8] = b"0123456789";

    /// Downloads [`ARCHIVE`]. Each attempt has a chunk size, and breaks after a number of parts. With no
    /// parts, it fails to connect.
    async fn download_in(
        attempts: &[(usize, usize)],
        manager_resumes: bool,
    ) -> (Result<(), Status>, io::Result<Vec<u8>>) {
        let attempt = &Cell::new(0);
        let open = |requested| async move {
            let (size, count) = attempts[attempt.replace(attempt.get() + 1)];
            if count == 0 {
                return Err(Status::unavailable("refused"));
            }
            let offset = if manager_resumes { requested } else { 0 };
            let parts = ARCHIVE[offset as usize..].chunks(size).chain([&[][..]]).take(count);
            let parts = parts.map(move |chunk| {
                Ok(ArchivePart { chunk: chunk.to_vec(), last: chunk.is_empty(), offset })
            });
            Ok::<_, Status>(futures::stream::iter(parts.chain([Err(Status::unknown("reset"))])))
        };
        let (sender, mut reader) = ArchiveReader::new();
        let read = tokio::task::spawn_blocking(move || {
            let mut bytes = Vec::new();
            reader.read_to_end(&mut bytes).map(|_| bytes)
        });
        (
            download(open, Backoff::new(Duration::ZERO, Duration::ZERO), sender).await,
            read.await.expect("the reader does not panic"),
        )
    }

    #[tokio::test]
    async fn download_that_breaks_after_each_byte_completes() {
        let (result, bytes) = download_in(&[(1, 1); 11], true).await;
        result.unwrap();
        assert_eq!(bytes.unwrap(), ARCHIVE);
    }

    #[tokio::test]
    async fn download_outlasts_failed_connections() {
        let (result, bytes) = download_in(&[(1, 0), (4, 1), (1, 0), (1, 0), (4, 3)], true).await;
        result.unwrap();
        assert_eq!(bytes.unwrap(), ARCHIVE);
    }

    #[tokio::test]
    async fn download_from_an_older_manager_delivers_each_byte_once() {
        let (result, bytes) = download_in(&[(3, 1), (2, 1), (2, 3), (4, 3), (4, 4)], false).await;
        result.unwrap();
        assert_eq!(bytes.unwrap(), ARCHIVE);
    }

    #[tokio::test]
    async fn download_without_progress_fails_and_so_does_its_reader() {
        let (result, bytes) = download_in(&[(3, 1); 6], false).await;
        let status = result.unwrap_err();
        assert_eq!(status.message(), "the download from the manager keeps failing: reset");
        assert_eq!(bytes.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
