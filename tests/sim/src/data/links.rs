//! Replication connections between workers. They use the simulated network, so network faults affect them too.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_identity::net::{CustomListener, NetTransport};
use cluster_volume::replication::ReplicationService;
use cluster_volume::replication::protocol::{PeerConnection, PeerDialer, PeerWorker};
use tokio::io::AsyncWriteExt as _;

pub const MESH_PORT: u16 = 7101;

/// Replaces the mesh: like the mesh, it sends the ID of the connecting node to the other worker.
pub struct SimDialer {
    pub node_id: String,
    pub net: NetTransport,
}

#[async_trait]
impl PeerDialer for SimDialer {
    async fn connect(&self, peer: &PeerWorker) -> io::Result<Box<dyn PeerConnection>> {
        let mut socket = self.net.connect(&format!("{}:{}", peer.address, peer.mesh_port)).await?;
        socket.write_all(format!("{}\n", self.node_id).as_bytes()).await?;
        Ok(Box::new(socket))
    }
}

/// Accepts replication connections from other workers until the host loses power.
pub async fn serve(mut listener: Box<dyn CustomListener>, copies: Arc<ReplicationService>) {
    while let Ok((socket, _)) = listener.accept().await {
        let copies = copies.clone();
        // The task is dropped together with the worker's tokio runtime.
        tokio::spawn(async move { drop(copies.serve(socket).await) });
    }
}
