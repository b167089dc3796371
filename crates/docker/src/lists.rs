//! What `Watch` does not bring: networks, secrets, configs, volumes, images, managers and usage. Each is read at most
//! twice a second, however many clients ask.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1::FileKind;
use cluster_wire::Failure;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::control::Control;
use crate::error::Error;

const FRESH_FOR: Duration = Duration::from_millis(500);
/// Beyond so many services, usage that nobody is waiting for is forgotten.
const USAGES_MAX: usize = 256;

pub struct Lists {
    control: Arc<dyn Control>,
    networks: Kept<Vec<pb::Network>>,
    secrets: Kept<Vec<pb::StoredFile>>,
    configs: Kept<Vec<pb::StoredFile>>,
    cluster: Kept<pb::GetClusterResponse>,
    volumes: Kept<Vec<pb::Volume>>,
    images: Kept<Vec<pb::NodeImages>>,
    /// By service.
    usages: Mutex<HashMap<String, Arc<Kept<pb::GetUsageResponse>>>>,
}

impl Lists {
    pub fn new(control: Arc<dyn Control>) -> Self {
        let (networks, secrets, configs, cluster, volumes, images, usages) = Default::default();
        Self { control, networks, secrets, configs, cluster, volumes, images, usages }
    }

    pub async fn networks(&self) -> Result<Arc<Vec<pb::Network>>, Error> {
        let request = pb::ListNetworksRequest::default();
        self.networks.get(async { Ok(self.control.list_networks(request).await?.networks) }).await
    }

    pub async fn files(&self, kind: FileKind) -> Result<Arc<Vec<pb::StoredFile>>, Error> {
        let kept = if kind == FileKind::Secret { &self.secrets } else { &self.configs };
        let request = pb::ListFilesRequest { kind: kind.into(), stale: false };
        kept.get(async { Ok(self.control.list_files(request).await?.files) }).await
    }

    pub async fn volumes(&self) -> Result<Arc<Vec<pb::Volume>>, Error> {
        let request = pb::ListVolumesRequest::default();
        self.volumes.get(async { Ok(self.control.list_volumes(request).await?.volumes) }).await
    }

    /// Every worker is asked.
    pub async fn images(&self) -> Result<Arc<Vec<pb::NodeImages>>, Error> {
        let request = pb::ListImagesRequest::default();
        self.images.get(async { Ok(self.control.list_images(request).await?.nodes) }).await
    }

    /// With its managers.
    pub async fn cluster(&self) -> Result<Arc<pb::GetClusterResponse>, Error> {
        self.cluster.get(self.control.get_cluster(pb::GetClusterRequest::default())).await
    }

    /// Of the tasks of a service.
    pub async fn usage(&self, service_id: &str) -> Result<Arc<pb::GetUsageResponse>, Error> {
        let mut usages = self.usages.lock().await;
        if usages.len() >= USAGES_MAX {
            usages.retain(|_, kept| Arc::strong_count(kept) > 1);
        }
        let kept = usages.entry(service_id.to_owned()).or_default().clone();
        drop(usages);
        let request = pb::GetUsageRequest { service: service_id.to_owned(), nodes: false };
        kept.get(self.control.get_usage(request)).await
    }

    /// After a write, so that its author reads it; and before one that names these objects.
    pub async fn forget(&self) {
        self.networks.forget().await;
        self.secrets.forget().await;
        self.configs.forget().await;
        self.cluster.forget().await;
        self.volumes.forget().await;
    }
}

/// The last answer, and when it came. A failure is kept too, or all who wait would fail one after the other.
#[derive(Default)]
struct Kept<T>(Mutex<Option<(Instant, Answer<T>)>>);

type Answer<T> = Result<Arc<T>, Error>;

impl<T> Kept<T> {
    async fn get(&self, read: impl Future<Output = Result<T, Failure>>) -> Answer<T> {
        let mut kept = self.0.lock().await;
        if let Some((_, answer)) = kept.as_ref().filter(|(at, _)| at.elapsed() < FRESH_FOR) {
            return answer.clone();
        }
        let answer = read.await.map(Arc::new).map_err(Error::from);
        *kept = Some((Instant::now(), answer.clone()));
        answer
    }

    async fn forget(&self) {
        *self.0.lock().await = None;
    }
}
