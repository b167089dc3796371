//! Connections between workers, over the simulated network: they break, stall and are cut as all others.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_identity::net::{Accept, Net};
use cluster_volume::replication::Copies;
use cluster_volume::replication::protocol::{Connection, Dialer, Peer};
use tokio::io::AsyncWriteExt as _;

pub const MESH_PORT: u16 = 7101;

/// Stands for the mesh, which tells the other worker who calls.
pub struct Caller {
    pub node_id: String,
    pub net: Net,
}

#[async_trait]
impl Dialer for Caller {
    async fn connect(&self, peer: &Peer) -> io::Result<Box<dyn Connection>> {
        let mut socket = self.net.connect(&format!("{}:{}", peer.address, peer.mesh_port)).await?;
        socket.write_all(format!("{}\n", self.node_id).as_bytes()).await?;
        Ok(Box::new(socket))
    }
}

/// Serves other workers until the machine loses power.
pub async fn serve(mut listener: Box<dyn Accept>, copies: Arc<Copies>) {
    while let Ok((socket, _)) = listener.accept().await {
        let copies = copies.clone();
        // It ends with the program's runtime.
        tokio::spawn(async move { drop(copies.serve(socket).await) });
    }
}
