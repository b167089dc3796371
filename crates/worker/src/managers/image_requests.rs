//! Requests of managers about this node's images: resolving a name, listing, loading and removing images. The
//! reply goes back in the session that brought the request.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{OnError, Scope, chain};
use cluster_image::{ImageStore, Reference};
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_volume::storage::usage::measure;
use cluster_volume::{Volumes, backup};
use prost::Message as _;
use tokio::sync::{Semaphore, mpsc};
use tonic::transport::Channel;

use crate::images::{Logins, in_use, keep, reason};
use crate::node::{Node, StoreAccess};

/// Requests that are worked on at once; others wait.
const AT_ONCE: usize = 4;
/// Replies that wait for the session.
const REPLIES: usize = 64;
/// A registry that is slower keeps the user waiting who creates a service.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(4);
/// Parts of an archive that wait to be unpacked.
const PARTS: usize = 8;
/// Maximum size of an image's settings in a reply. Managers cache thousands of them.
const CONFIG_BYTES_MAX: usize = 32 << 10;

/// The message includes all causes, because it is sent to the manager as one string.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("{}", chain(.0))]
    Image(#[from] cluster_image::Error),
    #[error("{}", reason(.0))]
    Resolve(#[source] cluster_image::Error),
    #[error(transparent)]
    Backup(#[from] backup::error::BackupError),
    #[error("{}", chain(.0))]
    Measure(#[from] tokio::task::JoinError),
    #[error("{}", .0.message())]
    Manager(#[from] tonic::Status),
    #[error("this worker has no image store")]
    NoStore,
    #[error("{0} does not answer in time")]
    RegistryTimeout(String),
    #[error("{}", cluster_wire::legacy::image_absent_error(.0))]
    Absent(String),
    #[error("a container on this node uses {0}")]
    InUse(String),
    #[error("the settings of {0} exceed {CONFIG_BYTES_MAX} bytes")]
    ConfigTooLarge(String),
    #[error("this worker is too old for what was asked")]
    Unknown,
}

/// The requests of one session.
pub struct ImageRequests {
    node: Arc<Node>,
    volumes: Arc<Volumes>,
    channel: Channel,
    scope: Scope,
    turns: Arc<Semaphore>,
    replies: mpsc::Sender<pb::ImageReply>,
    pub finished: mpsc::Receiver<pb::ImageReply>,
}

impl ImageRequests {
    pub fn new(node: Arc<Node>, volumes: Arc<Volumes>, channel: Channel, scope: Scope) -> Self {
        let (replies, finished) = mpsc::channel(REPLIES);
        Self {
            node,
            volumes,
            channel,
            scope,
            turns: Arc::new(Semaphore::new(AT_ONCE)),
            replies,
            finished,
        }
    }

    pub fn start(&self, request: pb::ImageRequest) {
        let (node, volumes, channel) =
            (self.node.clone(), self.volumes.clone(), self.channel.clone());
        let (turns, replies) = (self.turns.clone(), self.replies.clone());
        self.scope.spawn("image request", OnError::Log, async move {
            let Ok(_turn) = turns.acquire().await else { return };
            let request_id = request.request_id.clone();
            let done = handle(&node, &volumes, channel, request).await;
            let reply = done.unwrap_or_else(|error| pb::ImageReply {
                error: error.to_string(),
                ..Default::default()
            });
            // The session may be over; the manager then reports that to its caller.
            let _ = replies.send(pb::ImageReply { request_id, ..reply }).await;
        });
    }
}

async fn handle(
    node: &Node,
    volumes: &Arc<Volumes>,
    channel: Channel,
    request: pb::ImageRequest,
) -> Result<pb::ImageReply, RequestError> {
    if let Some(Ask::Measure(wanted)) = request.ask {
        let volumes = volumes.clone();
        let measured = cluster_daemon::blocking(move || measure(&volumes, wanted.parts)).await;
        let parts = measured?;
        return Ok(pb::ImageReply { parts, ..pb::ImageReply::default() });
    }
    if let Some(Ask::ListBackups(repository)) = &request.ask {
        let (backups, foreign_backup_ids) =
            Box::pin(backup::list(&volumes.node, repository)).await?;
        return Ok(pb::ImageReply { backups, foreign_backup_ids, ..pb::ImageReply::default() });
    }
    let StoreAccess { store, registries } =
        node.parts.images.stored().ok_or(RequestError::NoStore)?;
    let mut reply = pb::ImageReply::default();
    match request.ask {
        Some(Ask::Resolve(image)) => {
            let reference: Reference = image.parse()?;
            let logins = Logins::default();
            logins.take(request.logins.unwrap_or_default());
            let resolving = store.resolve(&reference, registries, logins.for_image(&reference));
            let resolved = tokio::time::timeout(RESOLVE_TIMEOUT, resolving).await;
            let slow = |_| RequestError::RegistryTimeout(reference.registry().to_string());
            reply.digest = resolved.map_err(slow)?.map_err(RequestError::Resolve)?.to_string();
        }
        Some(Ask::List(_)) => {
            let images = store.list().await?.into_iter();
            reply.images = images
                .map(|image| control::StoredImage {
                    name: image.reference.to_string(),
                    digest: image.manifest_digest.to_string(),
                    size_bytes: image.size,
                })
                .collect();
        }
        Some(Ask::Inspect(image)) => reply.config = Some(inspect(store, &image).await?),
        Some(Ask::Remove(image)) => {
            let name: Reference = image.parse()?;
            let needed = in_use(&node.data).await;
            let known = store.list().await?;
            let Some(found) = known.iter().find(|known| known.reference == name) else {
                return Err(RequestError::Absent(name.to_string()));
            };
            if needed.digests.contains(&found.manifest_digest) {
                return Err(RequestError::InUse(name.to_string()));
            }
            store.remove(&name).await?;
            let freed = store.prune(needed, Duration::MAX).await?;
            reply.names.push(name.to_string());
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::Prune(prune)) => {
            let keep = keep(&node.data, &prune.keep.unwrap_or_default()).await;
            let freed = store.prune(keep, Duration::ZERO).await?;
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::PruneUntagged(prune)) => {
            let keep = keep(&node.data, &prune.keep.unwrap_or_default()).await;
            let freed = store.prune_untagged(keep).await?;
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::Loaded(image)) => {
            let reference: Reference = image.parse()?;
            if let Some(loaded) = store.loaded(&reference) {
                (reply.digest, reply.loaded_at_ms) = (loaded.digest.to_string(), loaded.at_ms);
            }
        }
        Some(Ask::Load(archive_id)) => {
            let request = pb::FetchArchiveRequest { archive_id };
            let parts = DispatcherClient::new(channel).fetch_archive(request).await;
            let mut parts = parts?.into_inner();
            let (sender, archive) = Archive::new();
            let feeding = async move {
                loop {
                    let part = match parts.message().await {
                        Ok(Some(pb::ArchivePart { last: true, .. })) => return,
                        Ok(Some(part)) => Ok(part.chunk),
                        Ok(None) => Err(io::ErrorKind::UnexpectedEof.into()),
                        Err(status) => Err(io::Error::other(status.message().to_owned())),
                    };
                    let broken = part.is_err();
                    if sender.send(part).await.is_err() || broken {
                        return;
                    }
                }
            };
            let (loaded, ()) = tokio::join!(store.import_from(archive), feeding);
            let names = loaded?.into_iter().flat_map(|image| image.names);
            reply.names = names.map(|name| name.to_string()).collect();
        }
        Some(Ask::Measure(_) | Ask::ListBackups(_)) | None => {
            return Err(RequestError::Unknown);
        }
    }
    Ok(reply)
}

async fn inspect(store: &ImageStore, name: &str) -> Result<control::ImageConfig, RequestError> {
    let reference = name.parse::<Reference>()?;
    let image = store.resolve_local(&reference).await?;
    let config = image.ok_or_else(|| RequestError::Absent(name.to_owned()))?.config.clone();
    let config = control::ImageConfig {
        has_health_check: config.healthcheck.is_some_and(|check| check.command().is_some()),
        entrypoint: config.entrypoint,
        cmd: config.cmd,
        env: config.env,
        working_dir: config.working_dir,
        user: config.user,
        exposed_ports: config.exposed_ports,
        labels: config.labels,
    };
    if config.encoded_len() > CONFIG_BYTES_MAX {
        return Err(RequestError::ConfigTooLarge(name.to_owned()));
    }
    Ok(config)
}

/// An archive that is still arriving, for a reader on a thread of its own.
struct Archive {
    parts: mpsc::Receiver<io::Result<Vec<u8>>>,
    part: io::Cursor<Vec<u8>>,
}

impl Archive {
    fn new() -> (mpsc::Sender<io::Result<Vec<u8>>>, Self) {
        let (sender, parts) = mpsc::channel(PARTS);
        (sender, Self { parts, part: io::Cursor::default() })
    }
}

impl Read for Archive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.part.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            match self.parts.blocking_recv() {
                Some(part) => self.part = io::Cursor::new(part?),
                None => return Ok(0),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_reads_as_it_was_sent() {
        let (sender, mut archive) = Archive::new();
        for part in [vec![1, 2, 3], Vec::new(), vec![4]] {
            sender.try_send(Ok(part)).unwrap();
        }
        drop(sender);
        let mut read = Vec::new();
        archive.read_to_end(&mut read).unwrap();
        assert_eq!(read, [1, 2, 3, 4]);
    }
}
