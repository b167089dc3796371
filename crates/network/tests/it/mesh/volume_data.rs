//! Tests of the mesh connections over which workers transfer volume data.

use std::net::SocketAddr;
use std::sync::Arc;

use cluster_identity::Role;
use cluster_network::mesh::{IdentityTls, Mesh, MeshConfig, connect_for_volume_data};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixListener;

use super::harness::{MeshCluster, unique_loopback, with_timeout};

/// The worker needs the sender's ID, because it accepts data only from the node that the managers named.
#[tokio::test]
async fn worker_receives_the_sender_node_id() {
    let (cluster, dir) = (MeshCluster::new(0).await, tempfile::tempdir().unwrap());
    let tls = |node: &str| IdentityTls::new(&cluster.identity(Role::Worker, node));
    let socket_path = dir.path().join("worker");
    let worker_listener = UnixListener::bind(&socket_path).unwrap();
    let mut config = MeshConfig::new("node0", SocketAddr::from((unique_loopback(), 0)));
    (config.volume_data_socket, config.sends_peer_id) = (Some(socket_path), true);
    let mesh = Mesh::start(config, Arc::new(tls("node0"))).await.unwrap();
    let mut sender =
        connect_for_volume_data(&tls("node7"), "node0", mesh.mesh_addr()).await.unwrap();
    sender.write_all(b"data\n").await.unwrap();
    sender.flush().await.unwrap();
    let (stream, _) = with_timeout(worker_listener.accept()).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    for expected in ["node7", "data"] {
        let line = with_timeout(lines.next_line()).await.unwrap();
        assert_eq!(line.as_deref(), Some(expected));
    }
}
