//! Tests that no request fails while tasks or the proxy process are replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tokio::net::{TcpSocket, TcpStream};

use super::fixture::{TestProxy, route};
use super::peer::{RawPeer, wait_until, with_timeout};
use super::{GET, POST, UPGRADE_REQUEST, UPGRADE_RESPONSE};
use crate::{Ingress, ProxyOptions, Scheme, lock};

#[tokio::test]
async fn request_is_queued_until_next_task_is_ready() {
    let mut proxy = TestProxy::new().await;
    let old_task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let mut client = proxy.client().await;
    client.send(GET).await;
    let mut connection = old_task.accept().await;
    connection.read_head().await;
    connection.send_ok().await;
    client.read_message().await;

    proxy.set_tasks("web", &[]);
    assert_eq!(connection.read_until_close().await, "");
    client.send("POST / HTTP/1.1\nHost: a.test\nContent-Length: 2\n\nhi").await;
    wait_until(|| proxy.ingress.in_flight_requests().get("web") == Some(&1)).await;
    proxy.add_echo_task("new").await;
    proxy.set_tasks("web", &["new"]);
    assert_eq!(client.read_message().await.text(), "hi");
    assert!(proxy.ingress.in_flight_requests().is_empty());
}

#[tokio::test]
async fn request_queue_is_bounded() {
    let mut proxy = TestProxy::with_limits(|limits| {
        limits.max_queued_requests = 1;
        // The queue timeout must not expire during this test.
        limits.queue_timeout = Duration::from_secs(3600);
    })
    .await;
    proxy.update_service("new", |service| service.routes = vec![route("new.test")]);
    let response = proxy.get("new.test", "/").await;
    assert_eq!(
        (response.status_and_reason(), response.header("retry-after")),
        ("503 no-ready-task".into(), "5".into())
    );
    assert!(response.text().contains("clusterctl explain new"));

    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.set_tasks("web", &[]);
    let mut first = proxy.client().await;
    first.send(GET).await;
    wait_until(|| !proxy.ingress.in_flight_requests().is_empty()).await;
    assert_eq!(proxy.round_trip(GET).await.status_and_reason(), "503 no-ready-task");
    proxy.update_config(|config| config.services.clear());
    assert_eq!(first.read_message().await.status_and_reason(), "503 no-ready-task");
}

#[tokio::test]
async fn removed_task_finishes_request_and_gets_no_more() {
    let mut proxy = TestProxy::new().await;
    let old_task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (mut client, mut connection) = proxy.start_request(&old_task, GET).await;
    proxy.add_echo_task("new").await;
    proxy.set_tasks("web", &["new"]);
    connection.send_ok().await;
    assert_eq!(client.read_message().await.text(), "ok");
    assert_eq!(connection.read_until_close().await, "");
    assert_eq!(client.round_trip(GET).await.header("task"), "new");
}

#[tokio::test]
async fn streams_are_not_in_flight_and_drain_on_removal() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    proxy.update_service("web", |service| service.stream_drain_ms = 100);
    let (mut websocket, mut websocket_task) = proxy.start_request(&task, UPGRADE_REQUEST).await;
    websocket_task.send(UPGRADE_RESPONSE).await;
    assert_eq!(websocket.read_head().await.status(), 101);
    let (mut events, mut events_task) = proxy.start_request(&task, GET).await;
    events_task.send("HTTP/1.1 200 OK\nContent-Type: text/event-stream; charset=utf-8\n\n").await;
    assert_eq!(events.read_head().await.status(), 200);
    assert!(proxy.ingress.in_flight_requests().is_empty());

    proxy.add_echo_service("other", [route("b.test")]).await;
    proxy.update_service("web", |service| service.routes.push(route("c.test")));
    websocket_task.send("still").await;
    assert_eq!(websocket.read_bytes(5).await, b"still");

    let removed_at = Instant::now();
    proxy.set_tasks("web", &[]);
    assert_eq!(websocket.read_until_close().await, "");
    assert!(removed_at.elapsed() >= Duration::from_millis(100));
    assert_eq!(events.read_chunk().await, b"");
    assert_eq!(
        (websocket_task.read_until_close().await, events_task.read_until_close().await),
        Default::default()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_during_rollout_and_shutdown() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let response_count = Arc::new(AtomicUsize::new(0));
    let mut clients = Vec::new();
    for _ in 0..8 {
        let (mut client, response_count) = (proxy.client().await, response_count.clone());
        clients.push(tokio::spawn(async move {
            loop {
                let response = client.round_trip(POST).await;
                assert_eq!(response.text(), "hi");
                response_count.fetch_add(1, Relaxed);
                if response.header("connection") == "close" {
                    return;
                }
            }
        }));
    }
    for round in 0..10 {
        if round % 2 == 0 {
            proxy.set_tasks("web", &[]);
        }
        lock(&proxy.backends.addresses).clear();
        proxy.add_echo_task(&round.to_string()).await;
        proxy.set_tasks("web", &[&round.to_string()]);
        let before = response_count.load(Relaxed);
        wait_until(|| response_count.load(Relaxed) > before + 30).await;
    }
    with_timeout(proxy.ingress.shutdown(Duration::from_secs(60))).await;
    for client in clients {
        client.await.unwrap();
    }
}

#[tokio::test]
async fn shutdown_serves_backlog_and_closes_idle_connections() {
    let mut proxy =
        TestProxy::with_limits(|limits| limits.shutdown_idle_timeout = Duration::from_millis(50))
            .await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let mut idle = proxy.client().await;
    idle.round_trip(GET).await;
    with_timeout(proxy.ingress.shutdown(Duration::from_secs(60))).await;
    assert_eq!(idle.read_until_close().await, "");

    let ingress = Ingress::new(proxy.backends.clone(), ProxyOptions::default());
    ingress.configure(proxy.config.clone());
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(8).unwrap();
    let mut queued =
        RawPeer::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
    let (serving, shutdown) =
        (ingress.serve(listener, Scheme::Http), ingress.shutdown(Duration::from_secs(60)));
    let ((), (), response) =
        with_timeout(futures::future::join3(serving, shutdown, queued.round_trip(GET))).await;
    assert_eq!((response.status(), response.header("connection")), (200, "close".into()));
}

#[tokio::test]
async fn shutdown_returns_after_grace_period() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let _request = proxy.start_request(&task, GET).await;
    let started_at = Instant::now();
    with_timeout(proxy.ingress.shutdown(Duration::from_millis(50))).await;
    assert!(started_at.elapsed() >= Duration::from_millis(50));
}

#[tokio::test]
async fn one_service_cannot_fill_the_queue() {
    let mut proxy = TestProxy::with_limits(|limits| {
        (limits.max_queued_requests, limits.queue_timeout) = (4, Duration::from_secs(3600))
    })
    .await;
    for (service, host) in [("busy", "b.test"), ("web", "a.test")] {
        proxy.add_echo_service(service, [route(host)]).await;
    }
    // The second round shows that the queue permits are released.
    for _ in 0..2 {
        proxy.set_tasks("busy", &[]);
        proxy.set_tasks("web", &[]);
        let mut waiting = Vec::new();
        for host in ["b.test", "b.test", "a.test"] {
            let mut client = proxy.client().await;
            client.send(&GET.replace("a.test", host)).await;
            waiting.push(client);
            wait_until(|| {
                proxy.ingress.in_flight_requests().values().sum::<u32>() == waiting.len() as u32
            })
            .await;
            if waiting.len() == 2 {
                assert_eq!(proxy.get("b.test", "/").await.status_and_reason(), "503 no-ready-task");
            }
        }
        proxy.set_tasks("busy", &["busy"]);
        proxy.set_tasks("web", &["web"]);
        for mut client in waiting {
            assert_eq!(client.read_message().await.status(), 200);
        }
    }
}
