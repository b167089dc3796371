//! Tests that a paused reader keeps its connection, while a dead peer loses it.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cluster_identity::Role;
use cluster_network::mesh::{BoxStream, IdentityTls, MeshTls};
use socket2::{SockFilter, SockRef, Socket};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::harness::{MeshCluster, short_timeouts, unique_loopback, with_timeout};

/// A response size that exceeds all socket buffers between a container and its client.
const LARGE_RESPONSE_BYTES: usize = 128 << 20;
const CHUNK_BYTES: usize = 1 << 20;

/// Spawns a container on worker 0 that sends `bytes` bytes to each client. The channel reports whether each connection
/// closed cleanly.
async fn spawn_container(
    cluster: &mut MeshCluster,
    bytes: usize,
) -> (SocketAddr, mpsc::Receiver<bool>) {
    let listener = TcpListener::bind((unique_loopback(), 0)).await.unwrap();
    let addr = listener.local_addr().unwrap();
    let (outcome_tx, outcomes) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let outcome_tx = outcome_tx.clone();
            let respond = async move {
                stream.read_u8().await?;
                let chunk = vec![7; CHUNK_BYTES.min(bytes)];
                for _ in 0..bytes / chunk.len() {
                    stream.write_all(&chunk).await?;
                }
                // A live client closes the connection after the last byte.
                stream.read_u8().await
            };
            tokio::spawn(async move {
                let closed_cleanly =
                    respond.await.is_err_and(|e| e.kind() == ErrorKind::UnexpectedEof);
                let _ = outcome_tx.send(closed_cleanly).await;
            });
        }
    });
    let IpAddr::V4(ip) = addr.ip() else { unreachable!("bound to IPv4") };
    cluster.workers[0].mesh.register_container("a", ip);
    let backend = cluster_network::Backend {
        task_id: "a".to_owned(),
        node_id: cluster.workers[0].node_id.clone(),
        node_mesh_addr: cluster.workers[0].mesh.mesh_addr(),
        target_port: addr.port(),
    };
    let snapshot = cluster.next_snapshot(vec![backend]);
    for worker in &cluster.workers {
        worker.mesh.apply(snapshot.clone()).await;
    }
    (addr, outcomes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_client_receives_the_whole_response() {
    let mut cluster = MeshCluster::new(2).await;
    let (_, mut outcomes) = spawn_container(&mut cluster, LARGE_RESPONSE_BYTES).await;
    // Read through the container's own worker and through another worker.
    tokio::join!(read_with_a_pause(&cluster, 0), read_with_a_pause(&cluster, 1));
    for _ in 0..2 {
        assert!(with_timeout(outcomes.recv()).await.unwrap(), "the container's connection broke");
    }
}

async fn read_with_a_pause(cluster: &MeshCluster, worker: usize) {
    let mut client = cluster.connect(worker).await;
    client.write_u8(1).await.unwrap();
    let mut chunk = vec![0; CHUNK_BYTES];
    with_timeout(client.read_exact(&mut chunk)).await.unwrap();
    // A real sleep is needed, because the pause must outlast the peer timeout.
    tokio::time::sleep(short_timeouts().peer_timeout * 4).await;
    let (mut received, expected) = (CHUNK_BYTES, vec![7; CHUNK_BYTES]);
    while received < LARGE_RESPONSE_BYTES {
        let read = with_timeout(client.read(&mut chunk)).await.unwrap();
        assert!(read > 0 && chunk[..read] == expected[..read]);
        received += read;
    }
}

#[tokio::test]
async fn dead_peer_is_detected_with_data_in_flight() {
    let mut cluster = MeshCluster::new(1).await;
    let (addr, mut outcomes) = spawn_container(&mut cluster, 1).await;
    let (mut stream, socket) = dial(&cluster).await;
    let mut request = [0; 80];
    request[..6].copy_from_slice(b"CMSH\x01\x01");
    request[6..8].copy_from_slice(&addr.port().to_be_bytes());
    request[16] = b'a';
    stream.write_all(&request).await.unwrap();
    stream.flush().await.unwrap();
    assert_eq!(with_timeout(stream.read_u8()).await.unwrap(), 0);
    // Drop all incoming packets, so that the peer's kernel acknowledges nothing.
    let drop_all = [SockFilter::new(libc::BPF_RET as u16, 0, 0, 0)];
    socket.attach_filter(&drop_all).unwrap();
    stream.write_u8(1).await.unwrap();
    stream.flush().await.unwrap();
    with_timeout(outcomes.recv()).await.unwrap();
    assert_eq!(cluster.workers[0].mesh.open_connections("a"), 0);
}

/// Connects to the mesh port as another worker would. Also returns the underlying TCP socket.
async fn dial(cluster: &MeshCluster) -> (BoxStream, Socket) {
    let proxy = TcpListener::bind((unique_loopback(), 0)).await.unwrap();
    let proxy_addr = proxy.local_addr().unwrap();
    let mut upstream = TcpStream::connect(cluster.workers[0].mesh.mesh_addr()).await.unwrap();
    let socket = SockRef::from(&upstream).try_clone().unwrap();
    tokio::spawn(async move {
        let (mut downstream, _) = proxy.accept().await?;
        copy_bidirectional(&mut downstream, &mut upstream).await
    });
    let tls = IdentityTls::new(&cluster.identity(Role::Worker, "node1"));
    let stream = tls.connect(proxy_addr, "node0", Duration::from_secs(5)).await.unwrap();
    (stream, socket)
}
