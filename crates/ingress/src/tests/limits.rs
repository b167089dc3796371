//! Tests of timeouts, size limits and memory limits.

use std::fs;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::fixture::{TestProxy, route};
use super::peer::wait_until;
use super::{CHUNKED_POST, GET, UPGRADE_REQUEST, UPGRADE_RESPONSE};
use crate::limits::ProxyLimits;
use crate::memory::{AdmissionControl, POLL_INTERVAL};
use crate::{MemoryLimit, ProxyOptions, Route, lock};

const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

#[tokio::test]
async fn oversized_request_head_is_rejected() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let request_with = |fields: String| format!("GET / HTTP/1.1\nHost: a.test\n{fields}\n");
    assert_eq!(proxy.round_trip(&request_with("A: b\n".repeat(100))).await.status(), 431);
    assert_eq!(
        proxy.round_trip(&request_with(format!("A: {}\n", "b".repeat(60_000)))).await.status(),
        200
    );
    assert_eq!(
        proxy.round_trip(&request_with(format!("A: {}\n", "b".repeat(300_000)))).await.status(),
        431
    );
}

#[tokio::test]
async fn head_timeout_fires_before_idle_timeout() {
    let mut proxy = TestProxy::with_limits(|limits| {
        (limits.head_timeout, limits.client_idle_timeout) = (SHORT_TIMEOUT, 3 * SHORT_TIMEOUT)
    })
    .await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let (mut never_sends, mut slow, mut idle) =
        (proxy.client().await, proxy.client().await, proxy.client().await);
    let started_at = Instant::now();
    idle.round_trip(GET).await;
    slow.round_trip(GET).await;
    assert_eq!(
        slow.round_trip("GET / HTTP/1.1\nHo").await.status_and_reason(),
        "408 client-silent"
    );
    assert_eq!(never_sends.read_until_close().await, "");
    assert_eq!(idle.read_until_close().await, "");
    assert!(started_at.elapsed() >= 3 * SHORT_TIMEOUT);
}

#[tokio::test]
async fn idle_task_connection_is_closed() {
    let mut proxy =
        TestProxy::with_limits(|limits| limits.pool_idle_timeout = SHORT_TIMEOUT / 4).await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    for _ in 0..2 {
        let (_client, mut connection) = proxy.start_request(&task, GET).await;
        connection.send_ok().await;
        assert_eq!(connection.read_until_close().await, "");
    }
}

#[tokio::test]
async fn idle_timeout_reports_which_side_stalled() {
    let mut proxy = TestProxy::new().await;
    let task = proxy
        .add_scripted_service("web", [Route { timeout_ms: Some(200), ..route("a.test") }])
        .await;
    // Each pair is the client's and the task's connection, stalled in a different phase of a request.
    let mut before_head = proxy.start_request(&task, GET).await;
    let mut in_upload = proxy.start_request(&task, CHUNKED_POST).await;
    let mut in_body = proxy.start_request(&task, GET).await;
    in_body.1.send("HTTP/1.1 200 OK\nContent-Length: 9\n\nhalf").await;
    let mut in_tunnel = proxy.start_request(&task, UPGRADE_REQUEST).await;
    in_tunnel.1.send(UPGRADE_RESPONSE).await;

    assert_eq!(before_head.0.read_message().await.status_and_reason(), "504 task-silent");
    assert_eq!(before_head.1.read_until_close().await, "");
    assert_eq!(in_upload.0.read_message().await.status_and_reason(), "408 client-silent");
    assert!(in_body.0.read_until_close().await.ends_with("half"));
    assert!(in_tunnel.0.read_until_close().await.starts_with("HTTP/1.1 101"));
}

#[tokio::test]
async fn progressing_upload_may_outlast_the_timeout() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [Route { timeout_ms: Some(600), ..route("a.test") }]).await;
    let mut client = proxy.client().await;
    client.send(CHUNKED_POST).await;
    for _ in 0..40 {
        client.send("1\nx\n").await;
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(client.round_trip("0\n\n").await.body.len(), 40);
}

#[tokio::test]
async fn client_that_stops_reading_is_disconnected() {
    let mut proxy = TestProxy::with_limits(|limits| {
        (limits.request_idle_timeout, limits.queue_timeout) = (SHORT_TIMEOUT, SHORT_TIMEOUT)
    })
    .await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (_client, mut connection) = proxy.start_request(&task, GET).await;
    connection.send("HTTP/1.1 200 OK\n\n").await;
    tokio::spawn(
        async move { tokio::io::copy(&mut tokio::io::repeat(0), &mut connection.0).await },
    );
    wait_until(|| proxy.ingress.in_flight_requests().is_empty()).await;
}

#[tokio::test]
async fn body_limit_applies_with_and_without_content_length() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [Route { max_body_bytes: Some(4), ..route("a.test") }]).await;
    let mut client = proxy.client().await;
    client.send("PUT / HTTP/1.1\nHost: a.test\nContent-Length: 9000000\n\n").await;
    client.send_bytes(&vec![0; 9_000_000]).await;
    assert_eq!(client.read_message().await.status_and_reason(), "413 body-too-large");
    assert!(lock(&proxy.backends.connect_attempts).is_empty());
    assert_eq!(proxy.round_trip(&format!("{CHUNKED_POST}4\nfour\n0\n\n")).await.text(), "four");
    assert_eq!(
        proxy.round_trip(&format!("{CHUNKED_POST}4\nfour\n1\n!\n0\n\n")).await.status_and_reason(),
        "413 body-too-large"
    );
}

#[tokio::test]
async fn new_connections_wait_under_memory_pressure() {
    let cgroup = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(cgroup.path().join(name), text).unwrap();
    write("memory.max", "1000\n");
    write("memory.current", "990\n");
    write("memory.stat", "anon 700\nactive_file 90\ninactive_file 200\n");
    let memory = Some(MemoryLimit::open(cgroup.path()).unwrap());
    let mut proxy = TestProxy::with_options(
        ProxyOptions { memory, ..ProxyOptions::default() },
        ProxyLimits::default(),
    )
    .await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let mut first = proxy.client().await;
    assert_eq!(first.round_trip(GET).await.status(), 200, "page cache does not count");

    write("memory.stat", "anon 990\n");
    sleep(POLL_INTERVAL).await;
    // The listener passed the memory check before the pressure began, so it still accepts this connection.
    let mut last_accepted = proxy.client().await;
    last_accepted.round_trip(GET).await;
    let mut waiting = proxy.client().await;
    waiting.send(GET).await;
    assert!(tokio::time::timeout(SHORT_TIMEOUT, waiting.read_head()).await.is_err());
    assert_eq!(first.round_trip(GET).await.status(), 200);
    write("memory.current", "700\n");
    assert_eq!(waiting.read_head().await.status(), 200);

    write("memory.current", "990\n");
    let mut admission = AdmissionControl::new(MemoryLimit::open(cgroup.path()).unwrap());
    assert_eq!(
        [100, 50, 49].map(|connections| admission.has_capacity(connections)),
        [false, false, true]
    );
}
