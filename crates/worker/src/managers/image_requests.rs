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
use prost::Message as _;
use tokio::sync::{Semaphore, mpsc};
use tonic::transport::Channel;

use crate::images::{Logins, in_use, keep, reason};
use crate::node::StoreAccess;
use crate::volumes::Volumes;
use crate::volumes::backup;
use crate::volumes::measuring::measure;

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

/// The requests of one session.
pub struct ImageRequests {
    volumes: Arc<Volumes>,
    channel: Channel,
    scope: Scope,
    turns: Arc<Semaphore>,
    replies: mpsc::Sender<pb::ImageReply>,
    pub finished: mpsc::Receiver<pb::ImageReply>,
}

impl ImageRequests {
    pub fn new(volumes: Arc<Volumes>, channel: Channel, scope: Scope) -> Self {
        let (replies, finished) = mpsc::channel(REPLIES);
        Self {
            volumes,
            channel,
            scope,
            turns: Arc::new(Semaphore::new(AT_ONCE)),
            replies,
            finished,
        }
    }

    pub fn start(&self, request: pb::ImageRequest) {
        let (volumes, channel) = (self.volumes.clone(), self.channel.clone());
        let (turns, replies) = (self.turns.clone(), self.replies.clone());
        self.scope.spawn("image request", OnError::Log, async move {
            let Ok(_turn) = turns.acquire().await else { return };
            let request_id = request.request_id.clone();
            let done = handle(&volumes, channel, request).await;
            let reply = done.unwrap_or_else(|error| pb::ImageReply { error, ..Default::default() });
            // The session may be over; the manager then reports that to its caller.
            let _ = replies.send(pb::ImageReply { request_id, ..reply }).await;
        });
    }
}

async fn handle(
    volumes: &Arc<Volumes>,
    channel: Channel,
    request: pb::ImageRequest,
) -> Result<pb::ImageReply, String> {
    let node = &*volumes.node;
    if let Some(Ask::Measure(wanted)) = request.ask {
        let volumes = volumes.clone();
        let measured = cluster_daemon::blocking(move || measure(&volumes, wanted.parts)).await;
        let parts = measured.map_err(|error| chain(&error))?;
        return Ok(pb::ImageReply { parts, ..pb::ImageReply::default() });
    }
    if let Some(Ask::ListBackups(repository)) = &request.ask {
        let (backups, foreign_backup_ids) = Box::pin(backup::list(node, repository)).await?;
        return Ok(pb::ImageReply { backups, foreign_backup_ids, ..pb::ImageReply::default() });
    }
    let refused = |error: cluster_image::Error| chain(&error);
    let nothing = || "this worker has no image store".to_owned();
    let StoreAccess { store, registries } = node.parts.images.stored().ok_or_else(nothing)?;
    let mut reply = pb::ImageReply::default();
    match request.ask {
        Some(Ask::Resolve(image)) => {
            let reference: Reference = image.parse().map_err(refused)?;
            let logins = Logins::default();
            logins.take(request.logins.unwrap_or_default());
            let resolving = store.resolve(&reference, registries, logins.for_image(&reference));
            let resolved = tokio::time::timeout(RESOLVE_TIMEOUT, resolving).await;
            let slow = |_| format!("{} does not answer in time", reference.registry());
            reply.digest = resolved.map_err(slow)?.map_err(|error| reason(&error))?.to_string();
        }
        Some(Ask::List(_)) => {
            let images = store.list().await.map_err(refused)?.into_iter();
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
            let name: Reference = image.parse().map_err(refused)?;
            let needed = in_use(&node.data).await;
            let known = store.list().await.map_err(refused)?;
            let Some(found) = known.iter().find(|known| known.reference == name) else {
                return Err(cluster_wire::images::absent_error(&name.to_string()));
            };
            if needed.digests.contains(&found.manifest_digest) {
                return Err(format!("a container on this node uses {name}"));
            }
            store.remove(&name).await.map_err(refused)?;
            let freed = store.prune(needed, Duration::MAX).await.map_err(refused)?;
            reply.names.push(name.to_string());
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::Prune(prune)) => {
            let keep = keep(&node.data, &prune.keep.unwrap_or_default()).await;
            let freed = store.prune(keep, Duration::ZERO).await.map_err(refused)?;
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::PruneUntagged(prune)) => {
            let keep = keep(&node.data, &prune.keep.unwrap_or_default()).await;
            let freed = store.prune_untagged(keep).await.map_err(refused)?;
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::Loaded(image)) => {
            let reference: Reference = image.parse().map_err(refused)?;
            if let Some(loaded) = store.loaded(&reference) {
                (reply.digest, reply.loaded_at_ms) = (loaded.digest.to_string(), loaded.at_ms);
            }
        }
        Some(Ask::Load(archive_id)) => {
            let request = pb::FetchArchiveRequest { archive_id };
            let parts = DispatcherClient::new(channel).fetch_archive(request).await;
            let mut parts = parts.map_err(|status| status.message().to_owned())?.into_inner();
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
            let names = loaded.map_err(refused)?.into_iter().flat_map(|image| image.names);
            reply.names = names.map(|name| name.to_string()).collect();
        }
        Some(Ask::Measure(_) | Ask::ListBackups(_)) | None => {
            return Err("this worker is too old for what was asked".to_owned());
        }
    }
    Ok(reply)
}

async fn inspect(store: &ImageStore, name: &str) -> Result<control::ImageConfig, String> {
    let reference = name.parse::<Reference>().map_err(|error| chain(&error))?;
    let image = store.resolve_local(&reference).await.map_err(|error| chain(&error))?;
    let config = image.ok_or_else(|| cluster_wire::images::absent_error(name))?.config.clone();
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
        return Err(format!("the settings of {name} exceed {CONFIG_BYTES_MAX} bytes"));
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
