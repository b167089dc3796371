//! Tests of normal mesh traffic, and of the order in which backends are removed.

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cluster_daemon::wait::wait_until;
use cluster_network::Endpoints;
use cluster_network::mesh::MeshLimits;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Barrier, Semaphore};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::harness::{MeshCluster, short_timeouts, with_timeout};

#[tokio::test]
async fn sequential_clients_are_balanced_round_robin() {
    let mut cluster = MeshCluster::new(3).await;
    let a = cluster.start_container(0, "a").await;
    let b = cluster.start_container(1, "b").await;
    cluster.publish(&[&a, &b]).await;
    for worker in 0..3 {
        let mut responses = Vec::new();
        for _ in 0..6 {
            responses.push(cluster.fetch_backend_name(worker).await.unwrap());
        }
        assert_eq!(responses, ["a", "b", "a", "b", "a", "b"], "on worker {worker}");
    }
}

#[tokio::test]
async fn half_close_leaves_the_other_direction_open() {
    let mut cluster = MeshCluster::new(2).await;
    let container = cluster.start_container(0, "a").await;
    cluster.publish(&[&container]).await;
    for worker in 0..2 {
        let (mut stream, _) = cluster.open_connection(worker).await.unwrap();
        stream.write_all(b"request").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut rest = String::new();
        with_timeout(stream.read_to_string(&mut rest)).await.unwrap();
        assert_eq!(rest, "requestbye", "on worker {worker}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_hundred_concurrent_connections_lose_no_data() {
    // All ends of all connections are in this process, and need more than a login shell's limit of 1,024 files.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).unwrap();
    let limits = MeshLimits {
        connect_timeout: Duration::from_secs(60),
        handshake_timeout: Duration::from_secs(60),
        reply_timeout: Duration::from_secs(60),
        total_dial_timeout: Duration::from_secs(60),
        peer_timeout: Duration::from_secs(60),
        ..MeshLimits::default()
    };
    let mut cluster = MeshCluster::with_limits(2, limits).await;
    let a = cluster.start_container(0, "a").await;
    let b = cluster.start_container(1, "b").await;
    cluster.publish(&[&a, &b]).await;
    let cluster = Arc::new(cluster);
    // On a slow machine, a hundred concurrent handshakes would exceed the TLS server's fixed timeout.
    let handshakes = Arc::new(Semaphore::new(8));
    let all_open = Arc::new(Barrier::new(200));
    let clients = (0..200u32).map(|n| {
        let (cluster, handshakes, all_open) =
            (cluster.clone(), handshakes.clone(), all_open.clone());
        tokio::spawn(async move {
            let permit = handshakes.acquire().await.unwrap();
            let opened = cluster.open_connection((n % 2) as usize).await;
            drop(permit);
            all_open.wait().await;
            let (stream, _) = opened.unwrap();
            let sent: Vec<u8> = (0..100_000u32).map(|i| (i * 31 + n) as u8).collect();
            let mut expected = sent.clone();
            expected.extend(b"bye");
            let (mut read, mut write) = stream.into_split();
            let writer = tokio::spawn(async move {
                write.write_all(&sent).await.unwrap();
                write.shutdown().await.unwrap();
            });
            let mut received = Vec::new();
            with_timeout(read.read_to_end(&mut received)).await.unwrap();
            assert!(received == expected, "client {n} got {} bytes", received.len());
            writer.await.unwrap();
        })
    });
    for client in clients.collect::<Vec<_>>() {
        client.await.unwrap();
    }
    for container in [&a, &b] {
        assert_eq!(container.accepted.load(Ordering::SeqCst), 100);
    }
    let counters = cluster.workers[0].mesh.counters();
    assert_eq!((counters.connected.get(), counters.connect_failures.get()), (100, 0));
    // Clients may see the close before the counters are updated.
    let bytes_in = || cluster.workers[0].mesh.counters().bytes_in.get();
    wait_until("all bytes to be counted", || bytes_in() == 100 * 100_000).await;
}

#[tokio::test]
async fn pooled_connection_is_used_when_available() {
    let mut cluster = MeshCluster::new(2).await;
    let container = cluster.start_container(1, "a").await;
    cluster.publish(&[&container]).await;
    let mesh = &cluster.workers[0].mesh;
    // The pool fills in the background, so early clients may miss it.
    for _ in 0..100 {
        cluster.fetch_backend_name(0).await.unwrap();
        if mesh.counters().pool_hits.get() >= 5 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("too few pool hits: {:?}", mesh.counters());
}

#[tokio::test]
async fn connection_between_workers_is_reused_unless_its_client_aborts() {
    // Without spare connections and pings, each miss of the pool is one handshake.
    let ping_interval = Duration::from_secs(3600);
    let limits = MeshLimits { idle_per_node: 0, ping_interval, ..MeshLimits::default() };
    let mut cluster = MeshCluster::with_limits(2, limits).await;
    let (a, b) = (cluster.start_container(1, "a").await, cluster.start_container(1, "b").await);
    cluster.publish(&[&a, &b]).await;
    let counters = cluster.workers[0].mesh.counters();
    for (number, expected_name) in (1..=10).zip(["a", "b"].into_iter().cycle()) {
        let (mut stream, name) = cluster.open_connection(0).await.unwrap();
        stream.write_all(b"x").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut rest = String::new();
        with_timeout(stream.read_to_string(&mut rest)).await.unwrap();
        assert_eq!((name.as_str(), rest.as_str()), (expected_name, "xbye"));
        wait_until("the end of the relay", || counters.bytes_in.get() == number).await;
    }
    assert_eq!(counters.pool_misses.get(), 1);

    // The echo of the aborted client must not reach the next one.
    let (mut aborted, _) = cluster.open_connection(0).await.unwrap();
    aborted.write_all(b"private\n").await.unwrap();
    socket2::SockRef::from(&aborted).set_linger(Some(Duration::ZERO)).unwrap();
    drop(aborted);
    sleep(Duration::from_millis(100)).await;
    assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "b");
    assert_eq!(counters.pool_misses.get(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_backend_gets_no_new_connections() {
    for _ in 0..10 {
        let mut cluster = MeshCluster::new(2).await;
        let a = cluster.start_container(0, "a").await;
        let b = cluster.start_container(1, "b").await;
        cluster.publish(&[&a, &b]).await;
        let without_b = cluster.next_snapshot(vec![cluster.backend(&a)]);
        let cluster = Arc::new(cluster);
        let running = Arc::new(AtomicBool::new(true));
        let clients: Vec<_> = (0..8)
            .map(|n| {
                let (cluster, running) = (cluster.clone(), running.clone());
                tokio::spawn(async move {
                    while running.load(Ordering::SeqCst) {
                        cluster
                            .fetch_backend_name(n % 2)
                            .await
                            .expect("a client lost its connection");
                    }
                })
            })
            .collect();
        wait_until("traffic", || b.accepted.load(Ordering::SeqCst) > 20).await;
        for worker in &cluster.workers {
            worker.mesh.apply(without_b.clone()).await;
        }
        let count_at_apply = b.accepted.load(Ordering::SeqCst);
        let target = a.accepted.load(Ordering::SeqCst) + 50;
        wait_until("more traffic", || a.accepted.load(Ordering::SeqCst) > target).await;
        running.store(false, Ordering::SeqCst);
        for client in clients {
            client.await.unwrap();
        }
        // Each of the eight clients may have had one connection in the container's accept queue when the snapshot was
        // applied, so the count may still grow by that much.
        let after = b.accepted.load(Ordering::SeqCst);
        assert!(after - count_at_apply <= 8, "{count_at_apply} then {after}");
        let settled = b.accepted.load(Ordering::SeqCst);
        for _ in 0..10 {
            assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "a");
            assert_eq!(cluster.fetch_backend_name(1).await.unwrap(), "a");
        }
        assert_eq!(b.accepted.load(Ordering::SeqCst), settled);
    }
}

#[tokio::test]
async fn open_connections_of_a_removed_backend_drain() {
    let mut cluster = MeshCluster::new(2).await;
    let container = cluster.start_container(0, "a").await;
    cluster.publish(&[&container]).await;
    let (mut local, _) = cluster.open_connection(0).await.unwrap();
    let (mut remote, _) = cluster.open_connection(1).await.unwrap();
    let mesh = cluster.workers[0].mesh.clone();
    assert_eq!(mesh.open_connections("a"), 2);
    cluster.publish(&[]).await;
    for stream in [&mut local, &mut remote] {
        stream.write_all(b"still here").await.unwrap();
        let mut response = [0; 10];
        with_timeout(stream.read_exact(&mut response)).await.unwrap();
        assert_eq!(&response, b"still here");
    }
    let drained = tokio::spawn({
        let mesh = mesh.clone();
        async move { mesh.wait_drained("a").await }
    });
    drop(local);
    wait_until("one remaining connection", || mesh.open_connections("a") == 1).await;
    assert!(!drained.is_finished());
    drop(remote);
    with_timeout(drained).await.unwrap();
    assert_eq!(mesh.open_connections("a"), 0);
}

#[tokio::test]
async fn unpublished_port_closes_but_keeps_open_connections() {
    let mut cluster = MeshCluster::new(1).await;
    let container = cluster.start_container(0, "a").await;
    cluster.publish(&[&container]).await;
    let (mut stream, _) = cluster.open_connection(0).await.unwrap();
    let empty = Endpoints { version: 9, ..Endpoints::default() };
    let mesh = &cluster.workers[0].mesh;
    assert_eq!(mesh.apply(Arc::new(empty)).await, 9);
    let refused =
        tokio::net::TcpStream::connect((cluster.workers[0].addr, cluster.published_port)).await;
    assert_eq!(refused.map_err(|error| error.kind()).err(), Some(ErrorKind::ConnectionRefused));
    assert!(mesh.status().ports.is_empty());
    stream.write_all(b"x").await.unwrap();
    assert_eq!(with_timeout(stream.read_u8()).await.unwrap(), b'x');
}

/// When a worker stops, in-flight requests complete and new requests go to other workers.
#[tokio::test]
async fn leaving_node_drains_and_refuses_connections() {
    let mut cluster = MeshCluster::new(2).await;
    let (staying_task, leaving_task) =
        (cluster.start_container(0, "stays").await, cluster.start_container(1, "leaves").await);
    cluster.publish(&[&staying_task, &leaving_task]).await;
    let mut connection = cluster.open_connection(0).await.unwrap();
    while connection.1 != "leaves" {
        connection = cluster.open_connection(0).await.unwrap();
    }
    let (mut stream, _) = connection;
    let drain = tokio::spawn({
        let mesh = cluster.workers[1].mesh.clone();
        async move { mesh.drain().await }
    });
    wait_until("the port to close", || {
        std::net::TcpStream::connect((cluster.workers[1].addr, cluster.published_port)).is_err()
    })
    .await;
    for _ in 0..20 {
        assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "stays");
    }
    stream.write_all(b"still here").await.unwrap();
    let mut response = [0; 10];
    with_timeout(stream.read_exact(&mut response)).await.unwrap();
    assert_eq!(&response, b"still here");
    assert!(!drain.is_finished());
    drop(stream);
    with_timeout(drain).await.unwrap();
}

/// Under constant load, the worker is dropped as soon as it has left the mesh, like an exiting process. It must have
/// completed every request that it accepted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_is_lost_when_a_worker_exits() {
    let mut cluster = MeshCluster::new(1).await;
    let staying_task = cluster.start_container(0, "stays").await;
    let entry_addr = (cluster.workers[0].addr, cluster.published_port);
    for _ in 0..40 {
        cluster.add_worker(short_timeouts()).await;
        let leaving_task = cluster.start_container(1, "leaves").await;
        cluster.publish(&[&staying_task, &leaving_task]).await;
        let completed = Arc::new(AtomicUsize::new(0));
        let stop = CancellationToken::new();
        let clients: Vec<_> = (0..16)
            .map(|_| tokio::spawn(request_loop(entry_addr, completed.clone(), stop.clone())))
            .collect();
        wait_until("requests flow", || completed.load(Ordering::Relaxed) > 40).await;
        let leaving_worker = cluster.workers.pop().unwrap();
        with_timeout(leaving_worker.mesh.drain()).await;
        // This sleep simulates the rest of a process's shutdown; it waits for no condition. `request_loop` keeps each
        // request open for the same time, so a request that `drain` missed is interrupted by the drop below.
        sleep(Duration::from_millis(5)).await;
        drop(leaving_worker);
        let before = completed.load(Ordering::Relaxed);
        wait_until("requests continue", || completed.load(Ordering::Relaxed) > before + 20).await;
        stop.cancel();
        for client in clients {
            with_timeout(client).await.unwrap().expect("every request gets a response");
        }
    }
}

async fn request_loop(
    addr: (Ipv4Addr, u16),
    completed: Arc<AtomicUsize>,
    stop: CancellationToken,
) -> std::io::Result<()> {
    while !stop.is_cancelled() {
        let mut stream = TcpStream::connect(addr).await?;
        sleep(Duration::from_millis(5)).await;
        stream.shutdown().await?;
        let mut response = String::new();
        with_timeout(stream.read_to_string(&mut response)).await?;
        assert!(response.ends_with("\nbye"), "{response:?}");
        completed.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[tokio::test]
async fn older_snapshot_is_ignored() {
    let mut cluster = MeshCluster::new(1).await;
    let container = cluster.start_container(0, "a").await;
    let old = cluster.next_snapshot(vec![]);
    cluster.publish(&[&container]).await;
    let mesh = &cluster.workers[0].mesh;
    assert_eq!(mesh.apply(old).await, 2);
    assert_eq!(cluster.fetch_backend_name(0).await.unwrap(), "a");
}

/// In a large cluster, a worker does not receive the snapshots that change none of its entries.
#[tokio::test]
async fn worker_that_skipped_a_snapshot_serves_its_task_without_waiting() {
    let limits = MeshLimits { catch_up_timeout: Duration::from_secs(600), ..MeshLimits::default() };
    let mut cluster = MeshCluster::with_limits(2, limits).await;
    let container = cluster.start_container(1, "a").await;
    cluster.publish(&[&container]).await;
    let newer = cluster.next_snapshot(vec![cluster.backend(&container)]);
    let mesh = &cluster.workers[0].mesh;
    mesh.apply(newer).await;
    let no_services = Default::default();
    let both = async {
        tokio::join!(mesh.next_busy_services(&no_services), cluster.fetch_backend_name(0))
    };
    let (busy, name) = with_timeout(both).await;
    assert_eq!((busy, name.unwrap()), (["service".to_owned()].into(), "a".to_owned()));
}
