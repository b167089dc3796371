//! What two workers say about rounds: lines of JSON, and the bytes of snapshots in frames.
//!
//! The sender begins with a [`Call`], and each of its messages gets a [`Reply`]. The receiver sends empty lines while
//! it works, so a silent connection is a dead one however long a step takes. Later releases may add fields.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use cluster_model::volume::PartCopy;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};

use super::legacy::decode_refusal;
use super::{Name, Reader, Writer};

/// How often a receiver shows that it is there, and when the sender stops believing it.
pub const PULSE: Duration = Duration::from_secs(5);
const SILENCE: Duration = Duration::from_secs(30);
const LINE_MAX: u64 = 256 << 10;
pub const FRAME_MAX: usize = 256 << 10;

pub type Lines<'a> = dyn AsyncBufRead + Send + Unpin + 'a;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// [`Question`]s follow, each of which gets an [`Answer`].
    Questions {},
    /// Is answered once the node has the images of the tasks that follow this move.
    Images { ticket: u64, to: PartCopy },
    /// Is answered with a [`super::Listing`] of each part. [`Step`]s follow.
    Round(Offer),
}

/// The error is for people.
pub type Reply<T> = Result<T, String>;

/// From a home. The answer is a promise not to take over before the home's lease has run out.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Question {
    pub ticket: u64,
    pub to: PartCopy,
    /// The last one that was confirmed, which has all that was written until `age_ms` ago.
    pub round: Option<u64>,
    pub age_ms: Option<u64>,
    /// None: the home does not know yet.
    pub late: Option<bool>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Answer {
    /// The newest whole round; 0: there is none. None: the copy was not opened yet.
    pub round: Option<u64>,
    pub age_ms: Option<u64>,
    /// Why the copy cannot be used.
    pub trouble: String,
}

/// One round of parts that belong together: all of them get it, or none.
#[derive(Debug, Serialize, Deserialize)]
pub struct Offer {
    pub parts: Vec<Offered>,
    /// The tickets are those of moves, not of second copies.
    pub moves: bool,
    /// A task is stopped for it, so it waits for no other.
    pub urgent: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Offered {
    pub ticket: u64,
    pub to: PartCopy,
    /// What a whole copy takes at most.
    pub used_bytes: u64,
    /// As in [`super::Listing`]. The receiver keeps no others.
    pub snapshots: BTreeMap<u64, String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Frames follow. `part` counts in the offer. `whole` means that the two nodes have no round in common, so the
    /// receiver needs room for all data, even if the stream is a difference to a snapshot from before an update.
    Take { part: usize, name: Name, whole: bool },
    /// The last one. Is answered when the round is durable.
    Commit { round: u64, age_ms: u64 },
}

pub async fn write(to: &mut Writer<'_>, message: &(impl Serialize + Sync)) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    to.write_all(&line).await?;
    to.flush().await
}

/// None: the other side has finished.
pub async fn read<T: DeserializeOwned>(from: &mut Lines<'_>) -> io::Result<Option<T>> {
    line(from).await?.map(|line| parse(&line)).transpose()
}

/// A refusal is an error.
pub async fn reply<T: DeserializeOwned>(from: &mut Lines<'_>) -> io::Result<T> {
    loop {
        let line = tokio::time::timeout(SILENCE, line(from)).await;
        let line = line.map_err(|_| io::Error::other("the other node has fallen silent"))??;
        let line =
            line.ok_or_else(|| io::Error::other("the worker of the other node went away"))?;
        if line != b"\n" {
            return parse::<Reply<T>>(&line)?.map_err(|message| decode_refusal(&message));
        }
    }
}

async fn line(from: &mut Lines<'_>) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    from.take(LINE_MAX).read_until(b'\n', &mut line).await?;
    match line.last() {
        None => Ok(None),
        Some(b'\n') => Ok(Some(line)),
        Some(_) => Err(io::Error::other("a message of the other worker has no end")),
    }
}

fn parse<T: DeserializeOwned>(line: &[u8]) -> io::Result<T> {
    serde_json::from_slice(line).map_err(|error| {
        io::Error::other(format!("the other worker says what this release does not know: {error}"))
    })
}

/// Only this tells a whole stream from one that broke off: `btrfs receive` takes the end of its input for the end.
pub async fn end_frames(to: &mut Writer<'_>) -> io::Result<()> {
    to.write_u32(0).await?;
    to.flush().await
}

/// Passes on what the frames hold, up to their end.
pub async fn unwrap(from: &mut Reader<'_>, to: &mut Writer<'_>) -> io::Result<()> {
    let mut buffer = vec![0; FRAME_MAX];
    loop {
        let length = from.read_u32().await? as usize;
        if length == 0 {
            return Ok(());
        }
        let frame = buffer.get_mut(..length).ok_or(io::ErrorKind::InvalidData)?;
        from.read_exact(frame).await?;
        to.write_all(frame).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::protocol::is_btrfs_error;

    #[tokio::test]
    async fn refusal_of_release_0_3_keeps_its_message_and_gets_a_type() {
        for (message, is_btrfs) in [
            ("on w2: btrfs: writing to table failed: No space left on device", true),
            ("on w2: a later round has begun", false),
            ("on btrfs: a later round has begun", false),
        ] {
            let line = format!("{{\"Err\":\"{message}\"}}\n");
            let error = reply::<()>(&mut line.as_bytes()).await.expect_err("it is a refusal");
            assert_eq!(error.to_string(), message);
            assert_eq!(is_btrfs_error(&error), is_btrfs, "{message}");
        }
    }
}
