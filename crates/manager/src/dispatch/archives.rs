//! Image archives in transit from a user to the workers. An archive is stored on this manager's disk for the duration
//! of the request that uploaded it.

use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use cluster_pb::dispatcher::v1 as pb;
use cluster_raft::RaftNode;
use cluster_wire::{ApiError, Code};
use futures::{Stream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::ids::random_id;
use crate::peers::PeerClients;

/// Size of one chunk. An interrupted download resumes after its last complete chunk.
const CHUNK_BYTES: usize = 64 * 1024;
/// Maximum number of chunks that wait for a slow reader.
const QUEUED_CHUNKS_MAX: usize = 16;
/// Maximum number of archives that are stored at the same time.
const ARCHIVES_MAX: usize = 4;

pub type ArchiveStream = Pin<Box<dyn Stream<Item = Result<pb::ArchivePart, Status>> + Send>>;

/// The archive files, keyed by archive id.
type ArchiveFiles = Arc<Mutex<HashMap<String, Arc<File>>>>;

pub struct ArchiveStore {
    raft: RaftNode,
    peers: PeerClients,
    files: ArchiveFiles,
}

/// Keeps a registered archive available. Dropping the guard removes the archive.
pub struct ArchiveGuard {
    pub id: String,
    files: ArchiveFiles,
}

impl Drop for ArchiveGuard {
    fn drop(&mut self) {
        lock(&self.files).remove(&self.id);
    }
}

/// Writes an archive to an anonymous file while it is received, so that nothing remains when this process exits.
pub struct IncomingArchive {
    file: File,
    pub received_bytes: u64,
}

impl IncomingArchive {
    pub fn new() -> Result<Self, ApiError> {
        // /tmp is a tmpfs on many hosts, and archives are large.
        let var_tmp = PathBuf::from("/var/tmp");
        let dir = if var_tmp.is_dir() { var_tmp } else { std::env::temp_dir() };
        let file = tempfile::tempfile_in(&dir).map_err(|error| {
            let text = format!("cannot keep the archive in {}: {error}", dir.display());
            ApiError::new(Code::Internal, text)
        })?;
        Ok(Self { file, received_bytes: 0 })
    }

    /// Appends a chunk. This blocks for the duration of the file write.
    pub fn write(&mut self, chunk: &[u8]) -> Result<(), ApiError> {
        self.received_bytes += chunk.len() as u64;
        self.file.write_all(chunk).map_err(|error| {
            let text = format!("the manager's disk does not take the archive: {error}");
            ApiError::new(Code::Internal, text)
        })
    }
}

impl ArchiveStore {
    pub fn new(raft: &RaftNode, peers: &PeerClients) -> Self {
        Self { raft: raft.clone(), peers: peers.clone(), files: ArchiveFiles::default() }
    }

    /// Makes an archive available to workers.
    pub fn register(&self, archive: IncomingArchive) -> Result<ArchiveGuard, ApiError> {
        let id = format!("{:016x}{:016x}", random_id(), random_id());
        let mut files = lock(&self.files);
        if files.len() >= ARCHIVES_MAX {
            let text = "this manager is handing out other archives; try again shortly";
            return Err(ApiError::new(Code::Busy, text));
        }
        files.insert(id.clone(), Arc::new(archive.file));
        Ok(ArchiveGuard { id, files: self.files.clone() })
    }

    /// Opens an archive that is stored on this manager.
    pub fn open_local(&self, request: &pb::FetchArchiveRequest) -> Result<ArchiveStream, ApiError> {
        let (id, mut offset) = (&request.archive_id, request.offset);
        let file = lock(&self.files).get(id).cloned();
        let file = file.ok_or_else(|| ApiError::not_found("archive", id))?;
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
        tokio::task::spawn_blocking(move || {
            loop {
                let mut chunk = vec![0; CHUNK_BYTES];
                let part = file.read_at(&mut chunk, offset).map(|read| {
                    chunk.truncate(read);
                    pb::ArchivePart { chunk, last: read == 0, offset }
                });
                let part = part.map_err(|error| Status::internal(format!("reading it: {error}")));
                offset += part.as_ref().map_or(0, |part| part.chunk.len() as u64);
                let is_last = !matches!(&part, Ok(part) if !part.last);
                if sender.blocking_send(part).is_err() || is_last {
                    return;
                }
            }
        });
        Ok(Box::pin(ReceiverStream::new(receiver)))
    }

    /// Opens an archive that is stored on this or another manager.
    pub async fn open(&self, request: &pb::FetchArchiveRequest) -> Result<ArchiveStream, ApiError> {
        let local = self.open_local(request);
        if local.is_ok() {
            return local;
        }
        let state = self.raft.view().state;
        for manager in self.peers.other_managers(&state) {
            let options = cluster_identity::ChannelOptions::for_transfer();
            let mut peer = self.peers.dedicated_client(&manager.address, &options)?;
            if let Ok(response) = peer.fetch_archive(request.clone()).await {
                return Ok(response.into_inner().boxed());
            }
        }
        local
    }
}
