//! Tests of connections from the ingress process (the HTTP proxy) to tasks through the mesh.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::wait::wait_until;
use cluster_network::mesh::{MeshLimits, TaskStream};
use cluster_network::{Backend, Endpoints, RoutedPort};
use futures::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::harness::{MeshCluster, unique_loopback, with_timeout};

/// Applies a snapshot with `backends` behind HTTP routes and `published` behind a published port. Only worker 0 serves
/// routes.
async fn apply_routes(cluster: &mut MeshCluster, backends: Vec<Backend>, published: Vec<Backend>) {
    let routed = vec![RoutedPort { service_id: "service".to_owned(), backends }];
    let snapshot = Endpoints { routed, ..Arc::unwrap_or_clone(cluster.next_snapshot(published)) };
    for (index, worker) in cluster.workers.iter().enumerate() {
        worker
            .mesh
            .apply(Arc::new(Endpoints { serves_routes: index == 0, ..snapshot.clone() }))
            .await;
    }
}

/// Connects to a task through the ingress socket, and checks the name that the task sends.
async fn connect_task(cluster: &MeshCluster, task: &str, port: u16) -> io::Result<TaskStream> {
    let mut stream =
        with_timeout(TaskStream::connect(&cluster.workers[0].ingress_socket, task, port)).await?;
    let mut name = vec![0; task.len() + 1];
    with_timeout(stream.read_exact(&mut name)).await?;
    assert_eq!(name, format!("{task}\n").as_bytes());
    Ok(stream)
}

#[tokio::test]
async fn ingress_reaches_local_and_remote_default_ports() {
    let mut cluster = MeshCluster::new(2).await;
    let tasks =
        [cluster.start_container(0, "here").await, cluster.start_container(1, "there").await];
    let backends = tasks.iter().map(|task| Backend { target_port: 0, ..cluster.backend(task) });
    let backends = backends.collect();
    apply_routes(&mut cluster, backends, Vec::new()).await;
    assert!(cluster.workers[1].ingress_socket.exists(), "a worker without ingress asks old tasks");
    for task in &tasks {
        let mesh = &cluster.workers[task.worker].mesh;
        assert!(
            connect_task(&cluster, &task.task_id, 0).await.is_err(),
            "no default port is known"
        );
        mesh.set_default_port(&task.task_id, task.addr.port());
        let mut stream = connect_task(&cluster, &task.task_id, 0).await.unwrap();
        stream.write_all(b"hello ").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut reply = String::new();
        with_timeout(stream.read_to_string(&mut reply)).await.unwrap();
        assert_eq!(reply, "hello bye");
        drop(stream);
        with_timeout(mesh.wait_drained(&task.task_id)).await;
        with_timeout(cluster.workers[0].mesh.wait_drained(&task.task_id)).await;
    }
}

#[tokio::test]
async fn abandoned_attempts_leave_the_queue_but_keep_their_handshake_permits() {
    let never = Duration::from_secs(600);
    let limits =
        MeshLimits { connect_timeout: never, total_dial_timeout: never, ..MeshLimits::default() };
    let mut cluster = MeshCluster::with_limits(1, limits).await;
    let stalled_worker = std::net::TcpListener::bind((unique_loopback(), 0)).unwrap();
    let stalled = Backend {
        task_id: "remote".to_owned(),
        node_id: "stalled".to_owned(),
        node_mesh_addr: stalled_worker.local_addr().unwrap(),
        target_port: 80,
    };
    apply_routes(&mut cluster, vec![stalled], Vec::new()).await;
    let mesh = &cluster.workers[0].mesh;
    for attempt in 1..=30 {
        tokio::select! {
            _ = connect_task(&cluster, "remote", 80) => panic!("the attempt has ended"),
            () = wait_until("the attempt", || mesh.counters().pool_misses.get() == attempt) => {}
        }
        with_timeout(mesh.wait_drained("remote")).await;
    }
    stalled_worker.set_nonblocking(true).unwrap();
    // The pool's maintenance task adds one handshake.
    assert_eq!(stalled_worker.incoming().map_while(Result::ok).count(), 16 + 1);
}

#[tokio::test]
async fn ingress_socket_allows_only_routed_ports_its_user_and_root() {
    let mut cluster = MeshCluster::new(2).await;
    let (routed, published) =
        (cluster.start_container(0, "a").await, cluster.start_container(1, "b").await);
    let (a, b) = (cluster.backend(&routed), cluster.backend(&published));
    apply_routes(&mut cluster, vec![a.clone()], vec![b.clone()]).await;
    for (task, port) in [("b", b.target_port), ("a", 0), ("a", a.target_port ^ 1), ("c", 80)] {
        let error = connect_task(&cluster, task, port).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::HostUnreachable, "{task}:{port}");
    }
    connect_task(&cluster, "a", a.target_port).await.unwrap();

    cluster.ingress_uid += 1;
    cluster.workers.clear();
    cluster.add_worker(super::harness::short_timeouts()).await;
    let task = cluster.start_container(0, "a").await;
    let backends = vec![cluster.backend(&task)];
    apply_routes(&mut cluster, backends, Vec::new()).await;
    connect_task(&cluster, "a", task.addr.port()).await.unwrap();
    let socket = std::fs::metadata(&cluster.workers[0].ingress_socket).unwrap();
    assert_eq!((socket.uid(), socket.mode() & 0o077), (cluster.ingress_uid, 0));
}

#[tokio::test]
async fn request_drain_ignores_published_port_connections() {
    for worker in [0, 1] {
        let mut cluster = MeshCluster::new(2).await;
        let task = cluster.start_container(worker, "a").await;
        let backend = cluster.backend(&task);
        apply_routes(&mut cluster, vec![backend.clone()], vec![backend]).await;
        let mut request = connect_task(&cluster, "a", task.addr.port()).await.unwrap();
        let _idle = cluster.open_connection(0).await.unwrap();
        apply_routes(&mut cluster, Vec::new(), Vec::new()).await;
        assert!(connect_task(&cluster, "a", task.addr.port()).await.is_err());
        request.write_u8(7).await.unwrap();
        assert_eq!(with_timeout(request.read_u8()).await.unwrap(), 7);

        let mesh = &cluster.workers[worker].mesh;
        assert!(mesh.wait_requests_drained("a").now_or_never().is_none());
        drop(request);
        with_timeout(mesh.wait_requests_drained("a")).await;
        assert!(mesh.wait_drained("a").now_or_never().is_none());
    }
}

#[tokio::test]
async fn removed_task_resets_the_ingress_connection() {
    for worker in [0, 1] {
        let mut cluster = MeshCluster::new(2).await;
        let task = cluster.start_container(worker, "a").await;
        let backends = vec![cluster.backend(&task)];
        apply_routes(&mut cluster, backends, Vec::new()).await;
        let mut stream = connect_task(&cluster, "a", task.addr.port()).await.unwrap();
        cluster.workers[worker].mesh.unregister_container("a");
        let error = with_timeout(stream.read_u8()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "on worker {worker}");
    }
}

#[tokio::test]
async fn refusing_task_and_unresponsive_node_fail_fast() {
    let mut cluster = MeshCluster::new(2).await;
    let task = cluster.start_container(1, "a").await;
    let refusing = Backend { target_port: 1, ..cluster.backend(&task) };
    let never_accepts = TcpListener::bind((unique_loopback(), 0)).await.unwrap();
    let unresponsive = Backend {
        task_id: "b".to_owned(),
        node_id: "silent".to_owned(),
        node_mesh_addr: never_accepts.local_addr().unwrap(),
        target_port: 80,
    };
    apply_routes(&mut cluster, vec![refusing, unresponsive], Vec::new()).await;
    assert_eq!(
        connect_task(&cluster, "a", 1).await.unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
    assert!(connect_task(&cluster, "b", 80).await.is_err());
    let counters = cluster.workers[0].mesh.counters();
    let misses_before = counters.pool_misses.get();
    assert!(connect_task(&cluster, "b", 80).await.is_err());
    assert_eq!(counters.pool_misses.get(), misses_before, "the unresponsive node was redialled");
    wait_until("all refusals counted", || counters.ingress_refused.get() == 3).await;
}
