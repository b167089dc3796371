//! Streams a container's output from its log files.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{SinkExt, StreamExt, TryStreamExt, stream};

use crate::embedded::entry::{ContainerEntry, EntryPhase};
use crate::embedded::{io_error, run_blocking};
use crate::error::Result;
use crate::logs::{LogFileReader, LogFiles, LogLine, LogQuery, LogStream, parse_records};
use crate::status::ContainerState;

/// Interval at which a follower checks for new output. A check is cheap: it opens and stats one file.
const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the stream for `Runtime::logs`.
pub fn stream(entry: &Arc<ContainerEntry>, query: LogQuery) -> LogStream {
    let (mut sender, receiver) = futures::channel::mpsc::channel(0);
    let entry = entry.clone();
    // The task ends when the receiver is dropped, because the next send fails.
    tokio::spawn(async move {
        if let Err(error) = send_lines(&entry, query, &mut sender).await {
            let _ = sender.send(Err(error)).await;
        }
    });
    receiver.map_ok(|lines| stream::iter(lines).map(Ok)).try_flatten().boxed()
}

/// Channel that carries the lines of one file chunk per message, so at most one chunk is buffered for a slow caller.
type BatchSender = futures::channel::mpsc::Sender<Result<Vec<LogLine>>>;

async fn send_lines(
    entry: &ContainerEntry,
    query: LogQuery,
    sender: &mut BatchSender,
) -> Result<()> {
    let files = LogFiles::new(entry.dir.path());
    let to_error = io_error("open the logs in", entry.dir.path());
    let open = move || QueryReader::open(&files, query).map_err(to_error);
    let mut reader = run_blocking("read logs", open).await?;
    let mut status = entry.subscribe();
    loop {
        // Check for the exit before reading, so that the read includes everything that was written before the exit.
        let is_last_pass = !query.follow
            || matches!(
                entry.phase(),
                EntryPhase::Visible(ContainerState::Exited(_)) | EntryPhase::Removed
            );
        let to_error = io_error("read the logs in", entry.dir.path());
        let read = move || Ok((reader.next_lines().map_err(to_error)?, reader));
        let lines;
        (lines, reader) = run_blocking("read logs", read).await?;
        match lines {
            Some(lines) => {
                if sender.send(Ok(lines)).await.is_err() {
                    return Ok(());
                }
            }
            None if is_last_pass => return Ok(()),
            None => {
                let changed = tokio::time::timeout(FOLLOW_POLL_INTERVAL, status.changed()).await;
                if sender.is_closed() || matches!(changed, Ok(Err(_))) {
                    return Ok(());
                }
            }
        }
    }
}

/// Reads the log lines that match a query.
struct QueryReader {
    reader: LogFileReader,
    query: LogQuery,
    /// Number of lines still to skip for `tail`. A line that is split into several records counts once.
    lines_to_skip: usize,
}

impl QueryReader {
    fn open(files: &LogFiles, query: LogQuery) -> io::Result<Self> {
        let mut reader = files.open()?;
        if let Some(since) = query.since_unix_nanos {
            reader.seek_time(since)?;
        }
        let lines_to_skip = match query.tail {
            Some(tail) => reader.count_lines()?.saturating_sub(tail),
            None => 0,
        };
        Ok(Self { reader, query, lines_to_skip })
    }

    /// Returns the lines of the next chunk, or `None` at the end. Without `follow`, reading stops at the length that
    /// the log had when the query began. Otherwise the query might never end, because a container may write faster than
    /// this reads.
    fn next_lines(&mut self) -> io::Result<Option<Vec<LogLine>>> {
        let mut chunk = self.reader.read()?;
        if chunk.is_none() && self.query.follow && self.reader.refresh_length()? {
            chunk = self.reader.read()?;
        }
        let Some(chunk) = chunk else { return Ok(None) };
        let since = self.query.since_unix_nanos.unwrap_or(0);
        let mut lines = Vec::new();
        for record in parse_records(&chunk) {
            if self.lines_to_skip > 0 {
                self.lines_to_skip -= usize::from(!record.partial);
            } else if record.unix_nanos >= since {
                lines.push(record.into());
            }
        }
        Ok(Some(lines))
    }
}
