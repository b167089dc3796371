//! `SaveSnapshot`: streams the whole state to the client as a snapshot file, in chunks.

use std::io;

use cluster_archive::ArchiveHeader;
use cluster_daemon::{error_chain, unix_time_ms};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::save_snapshot_response::Part;
use cluster_wire::{ApiError, Code};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::context::ManagerContext;
use crate::lookup;

/// Size of one chunk.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of chunks that wait for the client before the writer blocks.
const QUEUED_CHUNKS_MAX: usize = 4;

/// Encodes the snapshot while it is sent, without writing to disk. Only one snapshot is sent at a time, and encoding
/// stops if the client disconnects.
pub async fn save_snapshot(
    context: &ManagerContext,
    request: pb::SaveSnapshotRequest,
) -> Result<ReceiverStream<Result<pb::SaveSnapshotResponse, Status>>, ApiError> {
    let view = context.read(request.stale).await?;
    lookup::cluster(&view.state)?;
    let permit = context
        .computations
        .encoding_permits
        .clone()
        .try_acquire_owned()
        .map_err(|_| ApiError::new(Code::Busy, "this manager is saving a snapshot already"))?;
    let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
    tracing::info!(index = view.applied_index, "sending a snapshot to a client");
    tokio::task::spawn_blocking(move || {
        let mut writer =
            ChunkWriter { sender, buffer: Vec::with_capacity(CHUNK_BYTES), total_bytes: 0 };
        let position = (view.term, view.applied_index);
        // A 0.2.0 client discards a file that it cannot decode, so clients that do not set `any_format` get the state
        // in the oldest format that can hold it. A 0.3.0 client does not set the flag either, but saves any format. A
        // state that 0.2.0 cannot read is therefore sent whole instead of being refused.
        let compatible_state = (!request.any_format).then(|| view.state.for_older_clients());
        let state = compatible_state.as_ref().unwrap_or(&view.state);
        let written =
            ArchiveHeader::from_state(state, position, unix_time_ms(), env!("CARGO_PKG_VERSION"))
                .and_then(|header| cluster_archive::write(&header, state, &mut writer));
        drop(permit);
        match written {
            Ok(()) => writer.finish(),
            Err(error) => writer.fail(&error),
        }
    });
    Ok(ReceiverStream::new(receiver))
}

struct ChunkWriter {
    sender: mpsc::Sender<Result<pb::SaveSnapshotResponse, Status>>,
    buffer: Vec<u8>,
    total_bytes: u64,
}

impl ChunkWriter {
    fn send(&self, part: Part) -> io::Result<()> {
        let sent = self.sender.blocking_send(Ok(pb::SaveSnapshotResponse { part: Some(part) }));
        sent.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client disconnected"))
    }

    fn finish(self) {
        let sum = Part::Sum(pb::SnapshotSum { bytes: self.total_bytes });
        // Sending fails only if the client has disconnected.
        let _ = self.send(sum);
    }

    fn fail(self, error: &cluster_archive::ArchiveError) {
        let cause = error_chain(error);
        tracing::warn!(reason = cause, "failed to send a complete snapshot");
        let failure = ApiError::new(Code::Internal, format!("the snapshot is not whole: {cause}"));
        // Sending fails only if the client has disconnected.
        let _ = self.sender.blocking_send(Err(failure.into()));
    }
}

impl io::Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = (CHUNK_BYTES - self.buffer.len()).min(bytes.len());
        self.buffer.extend_from_slice(&bytes[..count]);
        self.total_bytes += count as u64;
        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        self.send(Part::Chunk(chunk))
    }
}
