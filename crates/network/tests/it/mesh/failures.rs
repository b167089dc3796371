//! Tests of client-visible behaviour during failures, and of access control on the mesh port.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::wait::wait_until;
use cluster_identity::Role;
use cluster_network::Backend;
use cluster_network::mesh::{BoxStream, IdentityTls, MeshTls};
use futures::future::join_all;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::harness::{MeshCluster, free_port, unique_loopback, with_timeout};
use super::slow_workers::spawn_proxy;

#[tokio::test]
async fn clients_do_not_notice_dead_backends() {
    let mut cluster = MeshCluster::new(2).await;
    let alive = cluster.start_container(1, "c").await;
    // One backend refuses connections, and another is on a worker that does not exist.
    let refusing = Backend { task_id: "a".to_owned(), target_port: 1, ..cluster.backend(&alive) };
    let absent = Backend {
        task_id: "b".to_owned(),
        node_id: "gone".to_owned(),
        node_mesh_addr: (unique_loopback(), 1).into(),
        target_port: 80,
    };
    let backends = vec![refusing, absent, cluster.backend(&alive)];
    let snapshot = cluster.next_snapshot(backends);
    for worker in &cluster.workers {
        worker.mesh.register_container("a", unique_loopback());
        worker.mesh.apply(snapshot.clone()).await;
    }
    for n in 0..10 {
        assert_eq!(cluster.fetch_backend_name(n % 2).await.unwrap(), "c");
    }
    assert!(cluster.workers[0].mesh.counters().retries.get() > 0);
    assert_eq!(cluster.workers[0].mesh.counters().connect_failures.get(), 0);
}

#[tokio::test]
async fn port_without_backends_resets_clients_and_stays_open() {
    let mut cluster = MeshCluster::new(1).await;
    cluster.publish(&[]).await;
    for _ in 0..3 {
        let mut stream = cluster.connect(0).await;
        let error = with_timeout(stream.read_u8()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    assert_eq!(cluster.workers[0].mesh.counters().connect_failures.get(), 3);
    let container = cluster.start_container(0, "a").await;
    cluster.publish(&[&container]).await;
    assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "a");
}

#[tokio::test]
async fn clients_wait_for_a_restarting_worker() {
    let mut cluster = MeshCluster::new(2).await;
    let remote = cluster.start_container(1, "a").await;
    let mesh_addr = SocketAddr::from((unique_loopback(), free_port()));
    let proxied = Backend { node_mesh_addr: mesh_addr, ..cluster.backend(&remote) };
    let snapshot = cluster.next_snapshot(vec![proxied]);
    // At first nothing listens on the mesh address. Once the worker listens, it does not know the task yet.
    cluster.workers[0].mesh.apply(snapshot.clone()).await;
    let (response, version) = tokio::join!(cluster.fetch_backend_name(0), async {
        wait_until("first dial attempt", || {
            cluster.workers[0].mesh.counters().pool_misses.get() > 0
        })
        .await;
        spawn_proxy(mesh_addr, cluster.workers[1].mesh.mesh_addr()).await;
        wait_until("refusal of the unknown task", || {
            cluster.workers[1].mesh.counters().peer_refused.get() > 0
        })
        .await;
        cluster.workers[1].mesh.apply(snapshot).await
    });
    assert_eq!((response.unwrap(), version), ("a".to_owned(), 1));
}

#[tokio::test]
async fn burst_starts_few_handshakes_with_a_stalled_worker_and_uses_other_backends() {
    let mut cluster = MeshCluster::new(1).await;
    let local = cluster.start_container(0, "local").await;
    let stalled_worker = std::net::TcpListener::bind((unique_loopback(), 0)).unwrap();
    SockRef::from(&stalled_worker).listen(1024).unwrap();
    let stalled = Backend {
        task_id: "remote".to_owned(),
        node_id: "stalled".to_owned(),
        node_mesh_addr: stalled_worker.local_addr().unwrap(),
        target_port: 80,
    };
    let snapshot = cluster.next_snapshot(vec![stalled, cluster.backend(&local)]);
    cluster.workers[0].mesh.apply(snapshot).await;

    // Half of the clients try the stalled worker first.
    for name in join_all((0..120).map(|_| cluster.fetch_backend_name(0))).await {
        assert_eq!(name.unwrap(), "local");
    }
    stalled_worker.set_nonblocking(true).unwrap();
    let handshake_count = stalled_worker.incoming().map_while(Result::ok).count();
    assert!((1..50).contains(&handshake_count), "{handshake_count} handshakes");
}

#[tokio::test]
async fn refused_connection_is_not_retried() {
    let mut cluster = MeshCluster::new(2).await;
    let container = cluster.start_container(1, "a").await;
    let refusing = Backend { target_port: 1, ..cluster.backend(&container) };
    let snapshot = cluster.next_snapshot(vec![refusing]);
    for worker in [1, 0] {
        cluster.workers[worker].mesh.apply(snapshot.clone()).await;
        assert_eq!(
            cluster.fetch_backend_name(worker).await.unwrap_err().kind(),
            ErrorKind::ConnectionReset
        );
        assert_eq!(cluster.workers[worker].mesh.counters().retries.get(), 0);
    }
}

#[tokio::test]
async fn port_in_use_is_reported_and_opened_once_free() {
    let mut cluster = MeshCluster::new(1).await;
    let occupant = TcpListener::bind((cluster.workers[0].addr, cluster.published_port)).await;
    let container = cluster.start_container(0, "a").await;
    cluster.publish(&[&container]).await;
    let mesh = cluster.workers[0].mesh.clone();
    let port = mesh.status().ports[0].clone();
    assert_eq!((port.published, port.backend_count), (cluster.published_port.into(), 1));
    let reason = port.error.unwrap();
    assert!(reason.contains("in use"), "{reason}");
    assert!(reason.contains(&cluster.published_port.to_string()), "{reason}");
    drop(occupant.unwrap());
    wait_until("port opened", || mesh.status().ports[0].error.is_none()).await;
    assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "a");
}

#[tokio::test]
async fn container_reset_reaches_the_client_as_reset() {
    let mut cluster = MeshCluster::new(2).await;
    let listener = TcpListener::bind((unique_loopback(), 0)).await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(b"half an ans").await;
            let _ = stream.read_u8().await;
            let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
        }
    });
    let std::net::IpAddr::V4(ip) = addr.ip() else { unreachable!("bound to IPv4") };
    cluster.workers[0].mesh.register_container("a", ip);
    let backend = Backend {
        task_id: "a".to_owned(),
        node_id: cluster.workers[0].node_id.clone(),
        node_mesh_addr: cluster.workers[0].mesh.mesh_addr(),
        target_port: addr.port(),
    };
    let snapshot = cluster.next_snapshot(vec![backend]);
    for worker in 0..2 {
        cluster.workers[worker].mesh.apply(snapshot.clone()).await;
        let mut stream = cluster.connect(worker).await;
        let mut partial_response = [0; 11];
        with_timeout(stream.read_exact(&mut partial_response)).await.unwrap();
        stream.write_all(b"request").await.unwrap();
        let error = with_timeout(stream.read_u8()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "worker {worker}");
        assert_eq!(cluster.workers[0].mesh.unanswered_connections("a"), worker + 1);
    }
}

#[tokio::test]
async fn connections_close_when_container_or_node_is_gone() {
    let mut cluster = MeshCluster::new(2).await;
    let container = cluster.start_container(1, "a").await;
    cluster.publish(&[&container]).await;
    let (mut remote, _) = cluster.open_connection(0).await.unwrap();
    let (mut local, _) = cluster.open_connection(1).await.unwrap();
    cluster.workers[0].mesh.abort_node_connections("node1");
    assert!(with_timeout(remote.read_u8()).await.is_err());
    assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "a", "a recovered node is used again");
    cluster.workers[1].mesh.unregister_container("a");
    assert!(with_timeout(local.read_u8()).await.is_err());
}

#[tokio::test]
async fn garbage_on_the_mesh_port_is_rejected() {
    let mut cluster = MeshCluster::new(2).await;
    let container = cluster.start_container(1, "a").await;
    cluster.publish(&[&container]).await;
    let mesh = cluster.workers[1].mesh.clone();
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0; 4096], b"", &[0xff; 100]] {
        let mut stream = TcpStream::connect(mesh.mesh_addr()).await.unwrap();
        let _ = stream.write_all(garbage).await;
        let _ = stream.shutdown().await;
        let mut rest = Vec::new();
        let _ = with_timeout(stream.read_to_end(&mut rest)).await;
    }
    wait_until("all but the empty probe rejected", || mesh.counters().rejected.get() == 3).await;
    assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "a");
}

#[tokio::test]
async fn peer_reaches_only_locally_published_backends() {
    let mut cluster = MeshCluster::new(2).await;
    let local = cluster.start_container(0, "a").await;
    let remote = cluster.start_container(1, "b").await;
    let unlisted = cluster.start_container(0, "c").await;
    cluster.publish(&[&local, &remote]).await;
    let port = local.addr.port();
    for (task, target, expected_status) in [
        ("a", port, 0),
        ("a", port ^ 1, 1),
        ("b", remote.addr.port(), 1),
        ("c", unlisted.addr.port(), 1),
        ("never-heard-of", port, 1),
    ] {
        let mut stream = dial(&cluster, Role::Worker, "node1").await.unwrap();
        stream.write_all(&encode_request(task, target)).await.unwrap();
        stream.flush().await.unwrap();
        let status = with_timeout(stream.read_u8()).await.unwrap();
        assert_eq!(status, expected_status, "{task}:{target}");
    }
    assert_eq!(cluster.workers[0].mesh.counters().peer_refused.get(), 4);
}

#[tokio::test]
async fn malformed_request_closes_the_connection() {
    let cluster = MeshCluster::new(1).await;
    let mut too_long = encode_request("a", 80);
    too_long[5] = 200;
    for bad in [[0xff; 80], too_long] {
        let mut stream = dial(&cluster, Role::Worker, "node1").await.unwrap();
        stream.write_all(&bad).await.unwrap();
        stream.flush().await.unwrap();
        assert!(with_timeout(stream.read_u8()).await.is_err());
    }
}

#[tokio::test]
async fn only_workers_of_this_cluster_are_accepted() {
    let cluster = MeshCluster::new(1).await;
    let other_cluster = MeshCluster::new(0).await;
    let connections =
        [dial(&cluster, Role::Manager, "m").await, dial(&cluster, Role::Admin, "someone").await, {
            let tls = IdentityTls::new(&other_cluster.identity(Role::Worker, "node1"));
            let addr = cluster.workers[0].mesh.mesh_addr();
            tls.connect(addr, "node0", Duration::from_secs(5)).await
        }];
    for (n, connection) in connections.into_iter().enumerate() {
        // With TLS 1.3, a client may learn of its rejection only after the handshake.
        let Ok(mut stream) = connection else { continue };
        let _ = stream.write_all(&encode_request("a", 80)).await;
        let _ = stream.flush().await;
        assert!(with_timeout(stream.read_u8()).await.is_err(), "unauthorized client {n}");
    }
    let addr = cluster.workers[0].mesh.mesh_addr();
    let tls = IdentityTls::new(&cluster.identity(Role::Worker, "node1"));
    let wrong_server = tls.connect(addr, "node7", Duration::from_secs(5)).await;
    assert!(wrong_server.is_err(), "node0 is not node7");
}

async fn dial(cluster: &MeshCluster, role: Role, node_id: &str) -> std::io::Result<BoxStream> {
    let tls = Arc::new(IdentityTls::new(&cluster.identity(role, node_id)));
    let addr = cluster.workers[0].mesh.mesh_addr();
    tls.connect(addr, "node0", Duration::from_secs(5)).await
}

/// Encodes a request in the documented wire format, deliberately without the production encoder. The worker replies
/// with a status byte, which is 0 if it accepts the request.
fn encode_request(task: &str, target: u16) -> [u8; 80] {
    let mut bytes = [0; 80];
    bytes[..4].copy_from_slice(b"CMSH");
    bytes[4] = 1;
    bytes[5] = task.len() as u8;
    bytes[6..8].copy_from_slice(&target.to_be_bytes());
    bytes[16..16 + task.len()].copy_from_slice(task.as_bytes());
    bytes
}
