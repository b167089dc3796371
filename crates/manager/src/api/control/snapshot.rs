//! Reading the whole state out as a file, in parts.

use std::io;

use cluster_archive::Header;
use cluster_daemon::{chain, date_ms};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::save_snapshot_response::Part;
use cluster_wire::{Code, Failure};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::context::Context;
use crate::lookup;

/// Bytes of one part.
const CHUNK: usize = 256 * 1024;
/// Parts that wait for the reader; the writer waits when there are as many.
const QUEUE: usize = 4;

/// Nothing is written here: the file is made while it is sent. One at a time; a reader that
/// leaves ends it.
pub async fn save_snapshot(
    context: &Context,
    request: pb::SaveSnapshotRequest,
) -> Result<ReceiverStream<Result<pb::SaveSnapshotResponse, Status>>, Failure> {
    let view = context.read(request.stale).await?;
    lookup::cluster(&view.state)?;
    let permit = context
        .computations
        .encodings
        .clone()
        .try_acquire_owned()
        .map_err(|_| Failure::new(Code::Busy, "this manager is saving a snapshot already"))?;
    let (sender, receiver) = mpsc::channel(QUEUE);
    tracing::info!(index = view.applied_index, "a snapshot is read out");
    tokio::task::spawn_blocking(move || {
        let mut parts = PartWriter { sender, buffer: Vec::with_capacity(CHUNK), bytes: 0 };
        let at = (view.term, view.applied_index);
        // The client of 0.2.0 discards a file that it cannot decode. The client of 0.3.0 saves any state but sends the
        // same request, so a state that 0.2.0 could not read anyway is sent whole instead of being refused.
        let reduced = (!request.any_format).then(|| view.state.for_older_clients());
        let state = reduced.as_ref().unwrap_or(&view.state);
        let written = Header::of(state, at, date_ms(), env!("CARGO_PKG_VERSION"))
            .and_then(|header| cluster_archive::write(&header, state, &mut parts));
        drop(permit);
        match written {
            Ok(()) => parts.end(),
            Err(error) => parts.fail(&error),
        }
    });
    Ok(ReceiverStream::new(receiver))
}

struct PartWriter {
    sender: mpsc::Sender<Result<pb::SaveSnapshotResponse, Status>>,
    buffer: Vec<u8>,
    bytes: u64,
}

impl PartWriter {
    fn send(&self, part: Part) -> io::Result<()> {
        let sent = self.sender.blocking_send(Ok(pb::SaveSnapshotResponse { part: Some(part) }));
        sent.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the reader has left"))
    }

    fn end(self) {
        let sum = Part::Sum(pb::SnapshotSum { bytes: self.bytes });
        // A reader that left wants no more.
        let _ = self.send(sum);
    }

    fn fail(self, error: &cluster_archive::Error) {
        let why = chain(error);
        tracing::warn!(reason = why, "a snapshot was not read out whole");
        let failure = Failure::new(Code::Internal, format!("the snapshot is not whole: {why}"));
        // As above.
        let _ = self.sender.blocking_send(Err(failure.into()));
    }
}

impl io::Write for PartWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = (CHUNK - self.buffer.len()).min(bytes.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        self.bytes += taken as u64;
        if self.buffer.len() == CHUNK {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK));
        self.send(Part::Chunk(chunk))
    }
}
