//! Caches the data that the `Watch` RPC does not deliver: networks, secrets, configs, volumes, images, managers and
//! resource usage. Each list is fetched at most twice a second, regardless of the number of clients.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1::FileKind;
use cluster_wire::ApiError;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::control::Control;
use crate::error::DockerError;

const CACHE_TTL: Duration = Duration::from_millis(500);
/// Maximum number of services with cached usage. At this limit, entries that no request is waiting for are evicted.
const MAX_USAGE_ENTRIES: usize = 256;

pub struct ListCache {
    control: Arc<dyn Control>,
    networks: CachedResponse<Vec<pb::Network>>,
    secrets: CachedResponse<Vec<pb::StoredFile>>,
    configs: CachedResponse<Vec<pb::StoredFile>>,
    cluster: CachedResponse<pb::GetClusterResponse>,
    volumes: CachedResponse<Vec<pb::Volume>>,
    images: CachedResponse<Vec<pb::NodeImages>>,
    /// Resource usage by service ID.
    usages: Mutex<HashMap<String, Arc<CachedResponse<pb::GetUsageResponse>>>>,
}

impl ListCache {
    pub fn new(control: Arc<dyn Control>) -> Self {
        let (networks, secrets, configs, cluster, volumes, images, usages) = Default::default();
        Self { control, networks, secrets, configs, cluster, volumes, images, usages }
    }

    pub async fn networks(&self) -> Result<Arc<Vec<pb::Network>>, DockerError> {
        let request = pb::ListNetworksRequest::default();
        self.networks.get(async { Ok(self.control.list_networks(request).await?.networks) }).await
    }

    pub async fn files(&self, kind: FileKind) -> Result<Arc<Vec<pb::StoredFile>>, DockerError> {
        let cached = if kind == FileKind::Secret { &self.secrets } else { &self.configs };
        let request = pb::ListFilesRequest { kind: kind.into(), stale: false };
        cached.get(async { Ok(self.control.list_files(request).await?.files) }).await
    }

    pub async fn volumes(&self) -> Result<Arc<Vec<pb::Volume>>, DockerError> {
        let request = pb::ListVolumesRequest::default();
        self.volumes.get(async { Ok(self.control.list_volumes(request).await?.volumes) }).await
    }

    /// Returns the images of each node. A cache miss queries every worker.
    pub async fn images(&self) -> Result<Arc<Vec<pb::NodeImages>>, DockerError> {
        let request = pb::ListImagesRequest::default();
        self.images.get(async { Ok(self.control.list_images(request).await?.nodes) }).await
    }

    /// Returns the cluster object, including its managers.
    pub async fn cluster(&self) -> Result<Arc<pb::GetClusterResponse>, DockerError> {
        self.cluster.get(self.control.get_cluster(pb::GetClusterRequest::default())).await
    }

    /// Returns the resource usage of a service's tasks.
    pub async fn usage(&self, service_id: &str) -> Result<Arc<pb::GetUsageResponse>, DockerError> {
        let mut usages = self.usages.lock().await;
        if usages.len() >= MAX_USAGE_ENTRIES {
            usages.retain(|_, cached| Arc::strong_count(cached) > 1);
        }
        let cached = usages.entry(service_id.to_owned()).or_default().clone();
        drop(usages);
        let request = pb::GetUsageRequest { service: service_id.to_owned(), ..Default::default() };
        cached.get(self.control.get_usage(request)).await
    }

    /// Invalidates all lists except images and usage. Call this after a write, so that the client reads its own write.
    /// Also call it before a write that looks up networks, secrets, configs or volumes, so that the lookup is current.
    pub async fn invalidate(&self) {
        self.networks.invalidate().await;
        self.secrets.invalidate().await;
        self.configs.invalidate().await;
        self.cluster.invalidate().await;
        self.volumes.invalidate().await;
    }
}

/// The last response and its arrival time. Errors are cached too; otherwise every waiting request would repeat the
/// failing RPC in turn.
#[derive(Default)]
struct CachedResponse<T>(Mutex<Option<(Instant, FetchResult<T>)>>);

type FetchResult<T> = Result<Arc<T>, DockerError>;

impl<T> CachedResponse<T> {
    async fn get(&self, fetch: impl Future<Output = Result<T, ApiError>>) -> FetchResult<T> {
        let mut cached = self.0.lock().await;
        if let Some((_, result)) =
            cached.as_ref().filter(|(fetched_at, _)| fetched_at.elapsed() < CACHE_TTL)
        {
            return result.clone();
        }
        let result = fetch.await.map(Arc::new).map_err(DockerError::from);
        *cached = Some((Instant::now(), result.clone()));
        result
    }

    async fn invalidate(&self) {
        *self.0.lock().await = None;
    }
}
