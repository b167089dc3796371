//! Last lines: the most recent output of each task is replicated to a second worker, the *keeper*, so that it can be
//! read while the task's node is unreachable.
//!
//! *Flow*: the managers assign each node a keeper. The [`sender`] connects to the keeper through the mesh, writes
//! [`PREAMBLE`], and then sends batches of [`LastLinesMessage`]s, called *rounds*. The [`keeper`] acknowledges each
//! round with one byte. Managers query keepers with ordinary log requests.
//!
//! *On failure* of a round, and when the keeper changes, the sender resends the last lines of every task.

pub mod keeper;
pub mod sender;

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

/// The first line of a connection, which distinguishes it from the connections that replicate volumes.
pub const PREAMBLE: &str = "{\"last_lines\":1}\n";
/// Maximum size of the records that are stored for one task.
const MAX_TASK_BYTES: usize = 64 << 10;
/// Maximum number of tasks per node whose last lines are replicated.
const MAX_TASKS: usize = 10_000;
const MAX_MESSAGE_BYTES: u64 = 256 << 10;
/// How long to wait for the peer during a round.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);
const ACK: u8 = 1;

/// A message from the sender to the keeper, encoded as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum LastLinesMessage {
    /// All of the sender's tasks that may have last lines. The keeper drops the lines of the sender's other tasks.
    Tasks(Vec<String>),
    /// Followed by `bytes` bytes of log records. If `replace` is set, they replace the task's stored records; otherwise
    /// they are appended.
    Records {
        task: String,
        #[serde(rename = "fresh")]
        replace: bool,
        bytes: usize,
    },
    /// Marks the end of a round.
    Done,
}

impl LastLinesMessage {
    async fn write(&self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut line = serde_json::to_vec(self)?;
        line.push(b'\n');
        writer.write_all(&line).await
    }

    /// Reads one message. Returns `None` at the end of the stream.
    async fn read(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Option<Self>> {
        let mut line = Vec::new();
        reader.take(MAX_MESSAGE_BYTES).read_until(b'\n', &mut line).await?;
        Ok((!line.is_empty()).then(|| serde_json::from_slice(&line)).transpose()?)
    }
}

#[cfg(test)]
mod tests;
