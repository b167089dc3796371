//! Finds other workers that may have an image, by asking the session's manager, and connects to them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cluster_image::ImageReference;
use cluster_image::peers::{ImagePeer, PeerConnection, PeerFinder};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_volume::replication::protocol::{PeerDialer, PeerWorker};
use tokio::sync::watch;
use tonic::transport::Channel;

/// Timeout for the manager's response, after which the pull continues without other workers.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(3);

pub struct ManagerPeerFinder {
    /// The channel of the open session, if there is one.
    pub manager: watch::Receiver<Option<Channel>>,
    pub dialer: Arc<dyn PeerDialer>,
}

impl std::fmt::Debug for ManagerPeerFinder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ManagerPeerFinder").finish_non_exhaustive()
    }
}

#[async_trait]
impl PeerFinder for ManagerPeerFinder {
    async fn find_peers(&self, image: &ImageReference) -> Vec<Arc<dyn ImagePeer>> {
        let Some(channel) = self.manager.borrow().clone() else { return Vec::new() };
        let request = pb::FindImagePeersRequest { image: image.to_string() };
        let mut client = DispatcherClient::new(channel);
        let Ok(Ok(response)) =
            tokio::time::timeout(MANAGER_TIMEOUT, client.find_image_peers(request)).await
        else {
            tracing::debug!(%image, "failed to get image peers from the manager");
            return Vec::new();
        };
        let to_peer = |pb::ImagePeer { node_id, name, address, mesh_port }| {
            let worker = PeerWorker { node_id, address, mesh_port };
            Arc::new(MeshPeer { name, worker, dialer: self.dialer.clone() }) as Arc<dyn ImagePeer>
        };
        response.into_inner().peers.into_iter().map(to_peer).collect()
    }
}

struct MeshPeer {
    name: String,
    worker: PeerWorker,
    dialer: Arc<dyn PeerDialer>,
}

#[async_trait]
impl ImagePeer for MeshPeer {
    fn name(&self) -> &str {
        &self.name
    }

    async fn connect(&self) -> io::Result<Box<dyn PeerConnection>> {
        Ok(Box::new(self.dialer.connect(&self.worker).await?))
    }
}
