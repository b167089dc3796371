//! Tests that a frozen worker loses its connections, and that a busy one keeps them.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_network::Backend;
use cluster_network::mesh::MeshLimits;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::harness::{MeshCluster, free_port, unique_loopback, with_timeout};

/// The delay in each direction. A round trip then exceeds the default timeout of a ping, and every new connection fails.
const BUSY_DELAY: Duration = Duration::from_millis(1050);

#[tokio::test]
async fn unresponsive_worker_is_avoided_and_its_connections_reset() {
    let mut cluster = MeshCluster::new(2).await;
    let local = cluster.start_container(0, "a").await;
    let remote = cluster.start_container(1, "b").await;
    let proxy_addr = SocketAddr::from((unique_loopback(), free_port()));
    let state = spawn_proxy(proxy_addr, cluster.workers[1].mesh.mesh_addr()).await;
    let proxied = Backend { node_mesh_addr: proxy_addr, ..cluster.backend(&remote) };
    let snapshot = cluster.next_snapshot(vec![cluster.backend(&local), proxied]);
    for worker in &cluster.workers {
        worker.mesh.apply(snapshot.clone()).await;
    }
    assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "a");
    let (mut frozen_stream, name) = cluster.open_connection(0).await.unwrap();
    assert_eq!(name, "b");
    state.send_replace(WorkerState::Frozen);
    for _ in 0..5 {
        assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "a");
    }
    // The worker is now marked as unresponsive, so it is no longer the first choice for any client.
    let retries = cluster.workers[0].mesh.counters().retries.get();
    for _ in 0..5 {
        assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "a");
    }
    assert_eq!(cluster.workers[0].mesh.counters().retries.get(), retries);
    let error = with_timeout(frozen_stream.read_u8()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    state.send_replace(WorkerState::Healthy);
    with_timeout(async {
        while cluster.fetch_backend_name(0).await.unwrap() != "b" {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn busy_worker_keeps_its_connections_until_it_freezes() {
    check_busy_worker(BackendChange::None).await;
}

#[tokio::test]
async fn busy_worker_keeps_its_draining_connections_until_it_freezes() {
    check_busy_worker(BackendChange::Leaves).await;
}

#[tokio::test]
async fn busy_worker_keeps_its_connections_if_its_backend_returns() {
    check_busy_worker(BackendChange::LeavesAndReturns).await;
}

/// What happens to the only backend of a busy worker.
#[derive(PartialEq)]
enum BackendChange {
    None,
    Leaves,
    LeavesAndReturns,
}

async fn check_busy_worker(change: BackendChange) {
    let mut cluster = MeshCluster::with_limits(2, MeshLimits::default()).await;
    let remote = cluster.start_container(1, "a").await;
    let proxy_addr = SocketAddr::from((unique_loopback(), free_port()));
    let state = spawn_proxy(proxy_addr, cluster.workers[1].mesh.mesh_addr()).await;
    let proxied = Backend { node_mesh_addr: proxy_addr, ..cluster.backend(&remote) };
    let snapshot = cluster.next_snapshot(vec![proxied.clone()]);
    for worker in &cluster.workers {
        worker.mesh.apply(snapshot.clone()).await;
    }
    // The clients take all idle connections. The pool has begun to fill once it has served one of them.
    let mut streams = Vec::new();
    let pool_misses = || cluster.workers[0].mesh.counters().pool_misses.get();
    while streams.len() as u64 <= pool_misses().max(MeshLimits::default().idle_per_node as u64) {
        streams.push(cluster.open_connection(0).await.unwrap().0);
    }
    let stream = &mut streams[0];

    state.send_replace(WorkerState::Busy);
    if change != BackendChange::None {
        let snapshot = cluster.next_snapshot(Vec::new());
        cluster.workers[0].mesh.apply(snapshot).await;
    }
    if change == BackendChange::LeavesAndReturns {
        // This round trip lets the mesh begin to monitor the draining connections.
        assert_echo(stream).await;
        let snapshot = cluster.next_snapshot(vec![proxied]);
        cluster.workers[0].mesh.apply(snapshot).await;
    }
    let end = Instant::now() + MeshLimits::default().peer_timeout * 3;
    while Instant::now() < end {
        assert_echo(stream).await;
    }

    state.send_replace(WorkerState::Frozen);
    let error = with_timeout(stream.read_u8()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

async fn assert_echo(stream: &mut TcpStream) {
    stream.write_u8(b'x').await.unwrap();
    assert_eq!(with_timeout(stream.read_u8()).await.unwrap(), b'x');
}

#[derive(Clone, Copy, PartialEq)]
pub enum WorkerState {
    Healthy,
    /// Data arrives after [`BUSY_DELAY`].
    Busy,
    /// Connections are accepted and kept, but no data arrives, as with a stopped process.
    Frozen,
}

/// Spawns a proxy at `addr` that makes the worker at `target` appear to be in the state that the caller sends.
pub async fn spawn_proxy(addr: SocketAddr, target: SocketAddr) -> watch::Sender<WorkerState> {
    let listener = TcpListener::bind(addr).await.unwrap();
    let (sender, state) = watch::channel(WorkerState::Healthy);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let Ok(server) = TcpStream::connect(target).await else {
                continue;
            };
            let (client_read, client_write) = client.into_split();
            let (server_read, server_write) = server.into_split();
            tokio::spawn(forward(client_read, server_write, state.clone()));
            tokio::spawn(forward(server_read, client_write, state.clone()));
        }
    });
    sender
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut state: watch::Receiver<WorkerState>,
) {
    let mut buffer = [0; 4096];
    while let Ok(read) = from.read(&mut buffer).await {
        let current =
            state.wait_for(|state| *state != WorkerState::Frozen).await.map(|state| *state);
        if let Ok(WorkerState::Busy) = current {
            sleep(BUSY_DELAY).await;
        }
        if read == 0 || to.write_all(&buffer[..read]).await.is_err() {
            break;
        }
    }
}
