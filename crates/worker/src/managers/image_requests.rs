//! Handles managers' requests about this node's images: resolve, list, load, prefetch, back up and remove. The same request type
//! is also used to measure volumes and to list backups. Each reply is sent over the session that delivered the request.
//!
//! Loads and prefetches outlast that session, because they may take minutes and often cause the delay that ends it. They use
//! a connection of their own. A request that is repeated in the next session waits for the running transfer.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::{Backoff, OnError, Scope, error_chain, lock};
use cluster_identity::{ChannelOptions, connect};
use cluster_image::{ArchiveKind, ImageReference, ImageStore, PullPolicy};
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_volume::storage::usage::measure;
use cluster_volume::{LocalVolumes, backup};
use prost::Message as _;
use tokio::sync::{Semaphore, mpsc, watch};

use super::archive_download::{ArchiveReader, download};
use crate::docker_socket::SessionManager;
use crate::images::backup::{ImageBackupError, sync_backup};
use crate::images::{
    RegistryLogins, has_room_for_spare, images_in_use, images_to_keep, short_pull_error,
};
use crate::node::disk_pressure::release_reserve_if_full;
use crate::node::{Node, StoreAccess};

/// Maximum number of requests handled concurrently; further requests wait.
const MAX_CONCURRENT_REQUESTS: usize = 4;
/// Like [`MAX_CONCURRENT_REQUESTS`], for prefetches. They take long, and must not delay the requests of users.
const MAX_CONCURRENT_PREFETCHES: usize = 2;
/// Maximum number of replies queued for the session.
const MAX_QUEUED_REPLIES: usize = 64;
/// Timeout for resolving a tag at the registry. It is short because a user who creates a service is waiting.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for a question about new releases. A list of tags may have many pages.
const POLL_TIMEOUT: Duration = Duration::from_secs(50);
/// A transfer keeps its first manager, so it waits out a pause of either server.
const TRANSFER_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of an image config in a reply. Managers cache thousands of them.
const MAX_CONFIG_BYTES: usize = 32 << 10;
const FULL_DISK_HINT: &str = "; `clusterctl image prune --all` removes unused images";

/// The error of a request. Its message includes all causes, because it is sent to the manager as one string.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("{}{}", error_chain(.0), if .0.is_disk_full() { FULL_DISK_HINT } else { "" })]
    Image(#[from] cluster_image::ImageError),
    #[error("{}", short_pull_error(.0))]
    Resolve(#[source] cluster_image::ImageError),
    #[error(transparent)]
    Backup(#[from] backup::error::BackupError),
    #[error(transparent)]
    ImageBackup(#[from] ImageBackupError),
    #[error("{}", error_chain(.0))]
    MeasureVolumes(#[from] tokio::task::JoinError),
    #[error("{}", .0.message())]
    Manager(#[from] tonic::Status),
    #[error("this worker has no image store")]
    NoStore,
    #[error("the disk is too full for a spare copy; free space, or raise --image-disk-limit")]
    DiskNearlyFull,
    #[error("{0} does not answer in time")]
    RegistryTimeout(String),
    #[error("{}", cluster_wire::legacy::image_absent_error(.0))]
    NotFound(String),
    #[error("a container on this node uses {0}")]
    InUse(String),
    #[error("the settings of {0} exceed {MAX_CONFIG_BYTES} bytes")]
    ConfigTooLarge(String),
    #[error("this worker is too old for this request")]
    Unsupported,
}

/// The part of the request handling that all sessions share.
pub struct ImageWorkPool {
    permits: Semaphore,
    prefetch_permits: Semaphore,
    scope: Scope,
    /// The result of each running transfer, by its archive or image.
    transfers: Mutex<HashMap<String, watch::Receiver<Option<pb::ImageReply>>>>,
}

impl ImageWorkPool {
    pub fn new(scope: Scope) -> Self {
        Self {
            permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            prefetch_permits: Semaphore::new(MAX_CONCURRENT_PREFETCHES),
            scope,
            transfers: Mutex::default(),
        }
    }
}

/// The image requests of one session.
pub struct ImageRequests {
    node: Arc<Node>,
    volumes: Arc<LocalVolumes>,
    manager: SessionManager,
    pool: Arc<ImageWorkPool>,
    scope: Scope,
    replies: mpsc::Sender<pb::ImageReply>,
    pub finished_replies: mpsc::Receiver<pb::ImageReply>,
}

impl ImageRequests {
    pub fn new(
        node: Arc<Node>,
        volumes: Arc<LocalVolumes>,
        manager: SessionManager,
        pool: Arc<ImageWorkPool>,
        scope: Scope,
    ) -> Self {
        let (replies, finished_replies) = mpsc::channel(MAX_QUEUED_REPLIES);
        Self { node, volumes, manager, pool, scope, replies, finished_replies }
    }

    pub fn start(&self, request: pb::ImageRequest) {
        let (node, volumes, manager) =
            (self.node.clone(), self.volumes.clone(), self.manager.clone());
        let (request_id, pool) = (request.request_id.clone(), self.pool.clone());
        let transfer = match &request.ask {
            Some(Ask::Load(name) | Ask::Prefetch(name)) => Some(name.clone()),
            Some(Ask::SyncBackup(sync)) => Some(format!("backup of {}", sync.image)),
            _ => None,
        };
        let (sender, mut result) = watch::channel(None);
        let work = async move {
            let is_prefetch = matches!(request.ask, Some(Ask::Prefetch(_) | Ask::SyncBackup(_)));
            let permits = if is_prefetch { &pool.prefetch_permits } else { &pool.permits };
            let Ok(_permit) = permits.acquire().await else { return };
            if matches!(request.ask, Some(Ask::Remove(_) | Ask::Prune(_) | Ask::PruneUntagged(_))) {
                let data = node.data.clone();
                let _ = cluster_daemon::run_blocking(move || release_reserve_if_full(&data)).await;
            }
            let reply = handle(&node, &volumes, &manager, request).await;
            let error_reply = |error: RequestError| pb::ImageReply {
                error: error.to_string(),
                ..Default::default()
            };
            sender.send_replace(Some(reply.unwrap_or_else(error_reply)));
        };
        if let Some(name) = transfer {
            let mut transfers = lock(&self.pool.transfers);
            transfers.retain(|_, result| result.borrow().is_none() && result.has_changed().is_ok());
            let running = transfers.entry(name).or_insert_with(|| {
                self.pool.scope.spawn("image transfer", OnError::Log, work);
                result
            });
            result = running.clone();
        } else {
            self.scope.spawn("image request", OnError::Log, work);
        }
        let replies = self.replies.clone();
        self.scope.spawn("image reply", OnError::Log, async move {
            let reply = result.wait_for(Option::is_some).await.ok().and_then(|reply| reply.clone());
            if let Some(reply) = reply {
                // The session may have ended, in which case the manager repeats the request or reports the failure.
                let _ = replies.send(pb::ImageReply { request_id, ..reply }).await;
            }
        });
    }
}

async fn handle(
    node: &Node,
    volumes: &Arc<LocalVolumes>,
    manager: &SessionManager,
    request: pb::ImageRequest,
) -> Result<pb::ImageReply, RequestError> {
    if let Some(Ask::Measure(query)) = request.ask {
        let volumes = volumes.clone();
        let measured = cluster_daemon::run_blocking(move || measure(&volumes, query.parts)).await;
        return Ok(pb::ImageReply { parts: measured?, ..pb::ImageReply::default() });
    }
    if let Some(Ask::ListBackups(repository)) = &request.ask {
        let (backups, foreign_backup_ids) =
            Box::pin(backup::list(&volumes.node, repository)).await?;
        return Ok(pb::ImageReply { backups, foreign_backup_ids, ..pb::ImageReply::default() });
    }
    let access = node.drivers.images.store_access().ok_or(RequestError::NoStore)?;
    let StoreAccess { store, registries, disk_limit_percent, .. } = access;
    let logins = RegistryLogins::default();
    logins.replace_all(request.logins.unwrap_or_default());
    let mut reply = pb::ImageReply::default();
    match request.ask {
        Some(Ask::Resolve(image)) => {
            let reference: ImageReference = image.parse()?;
            let resolving =
                store.resolve_digest(&reference, registries, logins.for_image(&reference));
            let resolved = tokio::time::timeout(RESOLVE_TIMEOUT, resolving).await;
            let timeout_error = |_| RequestError::RegistryTimeout(reference.registry().to_string());
            reply.digest =
                resolved.map_err(timeout_error)?.map_err(RequestError::Resolve)?.to_string();
        }
        Some(Ask::List(_)) => {
            let images = store.list().await?.into_iter();
            reply.images = images
                .map(|image| control::StoredImage {
                    name: image.reference.to_string(),
                    digest: image.manifest_digest.to_string(),
                    size_bytes: image.unpacked_bytes,
                })
                .collect();
        }
        Some(Ask::Inspect(image)) => reply.config = Some(inspect(store, &image).await?),
        Some(Ask::Remove(image)) => {
            let name: ImageReference = image.parse()?;
            let in_use = images_in_use(&node.data).await;
            let images = store.list().await?;
            let Some(found) = images.iter().find(|entry| entry.reference == name) else {
                return Err(RequestError::NotFound(name.to_string()));
            };
            if in_use.digests.contains(&found.manifest_digest) {
                return Err(RequestError::InUse(name.to_string()));
            }
            store.remove(&name).await?;
            let freed = store.prune(in_use, Duration::MAX).await?;
            reply.names.push(name.to_string());
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::Prune(prune)) => {
            let keep = images_to_keep(&node.data, &prune.keep.unwrap_or_default()).await;
            reply.freed_bytes = store.prune(keep, Duration::ZERO).await?.bytes;
        }
        Some(Ask::PruneUntagged(prune)) => {
            let keep = images_to_keep(&node.data, &prune.keep.unwrap_or_default()).await;
            let freed = store.prune_untagged(keep).await?;
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::Loaded(image)) => {
            let reference: ImageReference = image.parse()?;
            if let Some(loaded) = store.loaded_image(&reference) {
                (reply.digest, reply.loaded_at_ms) =
                    (loaded.digest.to_string(), loaded.loaded_at_ms);
            }
        }
        Some(Ask::Load(archive_id)) => {
            let kind = if request.built { ArchiveKind::Built } else { ArchiveKind::Complete };
            reply.names = load_archive(access, manager, archive_id, kind).await?;
        }
        Some(Ask::ServableLayers(pb::LayerList { mut diff_ids })) => {
            diff_ids.retain(|diff_id| {
                diff_id.parse().is_ok_and(|diff_id| store.can_serve_layer(&diff_id))
            });
            reply.names = diff_ids;
        }
        Some(Ask::Prefetch(image)) => {
            let reference: ImageReference = image.parse()?;
            let is_nearly_full = !has_room_for_spare(store.capacity().await?, disk_limit_percent);
            if is_nearly_full && store.find_local(&reference).await?.is_none() {
                return Err(RequestError::DiskNearlyFull);
            }
            let login = logins.for_image(&reference);
            store.ensure_image(&reference, PullPolicy::Missing, registries, login, None).await?;
        }
        Some(Ask::SyncBackup(sync)) => {
            Box::pin(sync_backup(access, volumes, &logins, &sync)).await?
        }
        Some(ask @ (Ask::ListTags(_) | Ask::PollDigest(_) | Ask::ListPlatforms(_))) => {
            return Box::pin(query_registry(access, &logins, ask)).await;
        }
        Some(Ask::Measure(_) | Ask::ListBackups(_)) | None => {
            return Err(RequestError::Unsupported);
        }
    }
    Ok(reply)
}

/// Answers a question with which the leader looks for new releases of an image.
async fn query_registry(
    StoreAccess { store, registries, .. }: StoreAccess<'_>,
    logins: &RegistryLogins,
    ask: Ask,
) -> Result<pb::ImageReply, RequestError> {
    let (Ask::ListTags(pb::TagQuery { image, .. })
    | Ask::PollDigest(image)
    | Ask::ListPlatforms(image)) = &ask
    else {
        return Err(RequestError::Unsupported);
    };
    let reference: ImageReference = image.parse()?;
    let query = async {
        let repository =
            store.open_repository(&reference, registries, logins.for_image(&reference)).await?;
        let mut reply = pb::ImageReply::default();
        match &ask {
            Ask::ListTags(pb::TagQuery { prefix, suffix, .. }) => {
                reply.names = repository
                    .list_tags(|tag| tag.starts_with(prefix) && tag.ends_with(suffix))
                    .await?;
            }
            Ask::ListPlatforms(_) => {
                reply.manifests_by_arch = repository.manifests_by_arch().await?
            }
            _ => {
                let resolved = repository.resolve().await?;
                (reply.digest, reply.used_get) = (resolved.digest.to_string(), resolved.used_get);
            }
        }
        Ok(reply)
    };
    let timeout_error = |_| RequestError::RegistryTimeout(reference.registry().to_string());
    tokio::time::timeout(POLL_TIMEOUT, query)
        .await
        .map_err(timeout_error)?
        .map_err(RequestError::Resolve)
}

/// Downloads an archive from the manager and imports it. Returns the names of its images.
async fn load_archive(
    StoreAccess { store, registries, .. }: StoreAccess<'_>,
    manager: &SessionManager,
    archive_id: String,
    kind: ArchiveKind,
) -> Result<Vec<String>, RequestError> {
    let options = ChannelOptions {
        connect_timeout: TRANSFER_CONNECT_TIMEOUT,
        ..ChannelOptions::for_transfer()
    };
    let open = |offset| {
        let request = pb::FetchArchiveRequest { archive_id: archive_id.clone(), offset };
        async {
            let channel = connect(&manager.address, &manager.tls, &options)
                .await
                .map_err(|error| tonic::Status::unavailable(error_chain(&error)))?;
            Ok(DispatcherClient::new(channel).fetch_archive(request).await?.into_inner())
        }
    };
    let backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
    let (sender, archive) = ArchiveReader::new();
    let (images, downloaded) =
        tokio::join!(store.import_from(archive, kind), download(open, backoff, sender));
    // The import's error would blame the archive.
    downloaded?;
    let mut names = Vec::new();
    for image in images? {
        if let Some(name) = image.names.first().filter(|_| kind == ArchiveKind::Built) {
            // The archive may omit layers. The pull fetches them from other workers.
            let pinned = name.pinned(image.digest);
            store.ensure_image(&pinned, PullPolicy::Always, registries, None, None).await?;
        }
        names.extend(image.names.iter().map(ToString::to_string));
    }
    Ok(names)
}

async fn inspect(store: &ImageStore, name: &str) -> Result<control::ImageConfig, RequestError> {
    let reference = name.parse::<ImageReference>()?;
    let image = store.find_local(&reference).await?;
    let config = image.ok_or_else(|| RequestError::NotFound(name.to_owned()))?.config.clone();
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
    if config.encoded_len() > MAX_CONFIG_BYTES {
        return Err(RequestError::ConfigTooLarge(name.to_owned()));
    }
    Ok(config)
}
