//! Archives of images on their way from a user to the workers: kept on this manager's disk for as
//! long as the request that brought them.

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
use cluster_wire::{Code, Failure};
use futures::{Stream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::ids::mint;
use crate::peers::Peers;

/// Bytes of one part.
const CHUNK: usize = 256 * 1024;
/// Parts that wait for a slow reader.
const QUEUE: usize = 4;
/// Archives that are kept at once.
const ARCHIVES_MAX: usize = 4;

pub type Parts = Pin<Box<dyn Stream<Item = Result<pb::ArchivePart, Status>> + Send>>;

/// By the id of the archive.
type ArchiveFiles = Arc<Mutex<HashMap<String, Arc<File>>>>;

pub struct Archives {
    raft: RaftNode,
    peers: Peers,
    kept: ArchiveFiles,
}

/// An archive that is here. It goes when this is dropped.
pub struct KeptArchive {
    pub id: String,
    among: ArchiveFiles,
}

impl Drop for KeptArchive {
    fn drop(&mut self) {
        lock(&self.among).remove(&self.id);
    }
}

/// Writes an archive down as it comes, into a file without a name: nothing is left of it when this
/// process ends.
pub struct IncomingArchive {
    file: File,
    pub bytes: u64,
}

impl IncomingArchive {
    pub fn new() -> Result<Self, Failure> {
        // /tmp is memory on many machines, and archives are large.
        let disk = PathBuf::from("/var/tmp");
        let folder = if disk.is_dir() { disk } else { std::env::temp_dir() };
        let file = tempfile::tempfile_in(&folder).map_err(|error| {
            let text = format!("cannot keep the archive in {}: {error}", folder.display());
            Failure::new(Code::Internal, text)
        })?;
        Ok(Self { file, bytes: 0 })
    }

    /// Blocking, for as long as a write to a file takes.
    pub fn write(&mut self, chunk: &[u8]) -> Result<(), Failure> {
        self.bytes += chunk.len() as u64;
        self.file.write_all(chunk).map_err(|error| {
            let text = format!("the manager's disk does not take the archive: {error}");
            Failure::new(Code::Internal, text)
        })
    }
}

impl Archives {
    pub fn new(raft: &RaftNode, peers: &Peers) -> Self {
        Self { raft: raft.clone(), peers: peers.clone(), kept: ArchiveFiles::default() }
    }

    /// Lets workers fetch an archive.
    pub fn keep(&self, archive: IncomingArchive) -> Result<KeptArchive, Failure> {
        let id = format!("{:016x}{:016x}", mint(), mint());
        let mut kept = lock(&self.kept);
        if kept.len() >= ARCHIVES_MAX {
            let text = "this manager is handing out other archives; try again shortly";
            return Err(Failure::new(Code::Busy, text));
        }
        kept.insert(id.clone(), Arc::new(archive.file));
        Ok(KeptArchive { id, among: self.kept.clone() })
    }

    /// Reads an archive that this manager keeps.
    pub fn open_here(&self, id: &str) -> Result<Parts, Failure> {
        let file = lock(&self.kept).get(id).cloned();
        let file = file.ok_or_else(|| Failure::not_found("archive", id))?;
        let (out, parts) = mpsc::channel(QUEUE);
        tokio::task::spawn_blocking(move || {
            let mut at = 0;
            loop {
                let mut chunk = vec![0; CHUNK];
                let part = file.read_at(&mut chunk, at).map(|read| {
                    chunk.truncate(read);
                    pb::ArchivePart { chunk, last: read == 0 }
                });
                let part = part.map_err(|error| Status::internal(format!("reading it: {error}")));
                at += part.as_ref().map_or(0, |part| part.chunk.len() as u64);
                let over = !matches!(&part, Ok(part) if !part.last);
                if out.blocking_send(part).is_err() || over {
                    return;
                }
            }
        });
        Ok(Box::pin(ReceiverStream::new(parts)))
    }

    /// Reads an archive that this or another manager keeps.
    pub async fn open_anywhere(&self, id: &str) -> Result<Parts, Failure> {
        let here = self.open_here(id);
        if here.is_ok() {
            return here;
        }
        let state = self.raft.view().state;
        for manager in self.peers.others(&state) {
            let mut peer = self.peers.dedicated(&manager.address)?;
            let request = pb::FetchArchiveRequest { archive_id: id.to_owned() };
            if let Ok(parts) = peer.fetch_archive(request).await {
                return Ok(parts.into_inner().boxed());
            }
        }
        here
    }
}
