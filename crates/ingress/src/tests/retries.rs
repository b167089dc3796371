//! Tests of load balancing and retries.

use std::io;
use std::time::Duration;

use futures::stream;
use tokio_util::io::StreamReader;

use super::fixture::{TestProxy, route};
use super::peer::wait_until;
use super::{GET, POST};
use crate::{Route, lock};

#[tokio::test]
async fn balancer_prefers_fewest_requests_then_local_task() {
    let mut proxy = TestProxy::new().await;
    let local = proxy.add_scripted_task("local").await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.add_echo_task("other").await;
    proxy.set_tasks("web", &["web", "local", "other"]);
    let _busy = proxy.start_request(&local, GET).await;
    let mut client = proxy.client().await;
    let mut picked = Vec::new();
    for _ in 0..4 {
        picked.push(client.round_trip(GET).await.header("task"));
    }
    assert_eq!(picked, ["other", "web", "other", "web"]);
}

#[tokio::test]
async fn unreachable_tasks_are_skipped_for_any_method() {
    let mut proxy =
        TestProxy::with_limits(|limits| limits.connect_timeout = Duration::from_millis(20)).await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.set_tasks("web", &["refusing", "blackhole", "web"]);
    assert_eq!(proxy.round_trip(POST).await.text(), "hi");
    assert_eq!(*lock(&proxy.backends.connect_attempts), ["refusing", "blackhole", "web"]);
}

#[tokio::test]
async fn request_takes_an_idle_connection_if_connecting_stalls() {
    let mut proxy = TestProxy::with_limits(|limits| {
        // Leave only the idle connection as a way for the request to end.
        limits.queue_timeout = Duration::from_secs(600);
        limits.pool_idle_timeout = Duration::from_secs(600);
    })
    .await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (_first_client, mut connection) = proxy.start_request(&task, GET).await;
    let _stall = proxy.backends.stall.lock().await;

    let mut client = proxy.client().await;
    client.send(GET).await;
    wait_until(|| lock(&proxy.backends.connect_attempts).len() == 2).await;
    connection.send_ok().await;
    connection.read_head().await;
    connection.send_ok().await;
    assert_eq!(client.read_message().await.status(), 200);
    assert_eq!(lock(&proxy.backends.connect_attempts).len(), 2);
}

#[tokio::test]
async fn slow_attempts_are_neither_cancelled_nor_repeated() {
    let mut proxy =
        TestProxy::with_limits(|limits| limits.connect_timeout = Duration::from_millis(20)).await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.set_tasks("web", &["web", "blackhole"]);
    let stall = proxy.backends.stall.lock().await;
    let mut client = proxy.client().await;
    client.send(POST).await;
    wait_until(|| lock(&proxy.backends.connect_attempts).len() == 2).await;
    // Leave time for several repetitions.
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(stall);
    assert_eq!(client.read_message().await.text(), "hi");
    assert_eq!(*lock(&proxy.backends.connect_attempts), ["web", "blackhole"]);
}

#[tokio::test]
async fn refusing_task_is_retried_while_another_does_not_respond() {
    let mut proxy =
        TestProxy::with_limits(|limits| limits.connect_timeout = Duration::from_millis(20)).await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.set_tasks("web", &["late", "blackhole"]);
    let mut client = proxy.client().await;
    client.send(POST).await;
    wait_until(|| lock(&proxy.backends.connect_attempts).len() >= 3).await;
    proxy.add_echo_task("late").await;
    assert_eq!(client.read_message().await.text(), "hi");
    assert_eq!(lock(&proxy.backends.connect_attempts)[..3], ["late", "blackhole", "late"]);
}

#[tokio::test]
async fn task_that_closed_the_connection_is_not_retried_while_another_is_slow() {
    let mut proxy =
        TestProxy::with_limits(|limits| limits.connect_timeout = Duration::from_millis(20)).await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let closing = proxy.add_scripted_task("local").await;
    proxy.set_tasks("web", &["local"]);
    let (mut client, connection) = proxy.start_request(&closing, GET).await;
    proxy.set_tasks("web", &["local", "web"]);
    let stall = proxy.backends.stall.lock().await;
    drop(connection);
    wait_until(|| lock(&proxy.backends.connect_attempts).len() >= 2).await;
    // Leave time for several repetitions.
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(stall);
    assert_eq!(client.read_message().await.header("task"), "web");
    assert_eq!(*lock(&proxy.backends.connect_attempts), ["local", "web"]);
}

#[tokio::test]
async fn request_takes_an_idle_connection_to_another_task_if_its_own_is_slow() {
    let mut proxy = TestProxy::with_limits(|limits| {
        limits.connect_timeout = Duration::from_millis(20);
        limits.pool_idle_timeout = Duration::from_secs(600);
    })
    .await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.round_trip(GET).await;
    proxy.set_tasks("web", &["web", "local"]);
    let _stall = proxy.backends.stall.lock().await;
    assert_eq!(proxy.round_trip(GET).await.header("task"), "web");
    assert_eq!(*lock(&proxy.backends.connect_attempts), ["web", "local"]);
}

#[tokio::test]
async fn sole_task_is_retried_until_it_listens() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.set_tasks("web", &["late"]);
    let mut client = proxy.client().await;
    client.send(POST).await;
    wait_until(|| lock(&proxy.backends.connect_attempts).len() >= 2).await;
    proxy.add_echo_task("late").await;
    assert_eq!(client.read_message().await.text(), "hi");
}

#[tokio::test]
async fn unreachable_task_page_omits_the_task_id() {
    let mut proxy =
        TestProxy::with_limits(|limits| limits.queue_timeout = Duration::from_millis(100)).await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.set_tasks("web", &["k3v9"]);
    let response = proxy.round_trip(GET).await;
    assert_eq!(response.status_and_reason(), "503 no-ready-task");
    assert!(response.text().contains("`port`") && !response.text().contains("k3v9"));
    assert!(lock(&proxy.backends.connect_attempts).len() <= 5);
}

#[tokio::test]
async fn only_safe_requests_are_retried_and_only_once() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let with_body = "GET / HTTP/1.1\nHost: a.test\nContent-Length: 1\n\nx";
    for (request, attempts) in
        [(GET, 2), (POST, 1), (with_body, 1), ("DELETE / HTTP/1.1\nHost: a.test\n\n", 1)]
    {
        let mut client = proxy.client().await;
        client.send(request).await;
        for _ in 0..attempts {
            task.accept().await.read_message().await;
        }
        assert_eq!(client.read_message().await.status_and_reason(), "502 task-closed");
        assert_eq!(std::mem::take(&mut *lock(&proxy.backends.connect_attempts)).len(), attempts);
    }
    for (task_response, outcome) in
        [("HTTP/1.1 20", "502 task-closed"), ("-ERR unknown\n", "502 bad-response")]
    {
        let (mut client, mut connection) = proxy.start_request(&task, GET).await;
        connection.send(task_response).await;
        drop(connection);
        assert_eq!(client.read_message().await.status_and_reason(), outcome);
    }
}

#[tokio::test]
async fn task_closing_idle_connection_fails_no_request() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (mut client, mut connection) = proxy.start_request(&task, GET).await;
    connection.send_ok().await;
    client.read_message().await;

    // The task closes the connection just as a GET arrives.
    client.send(GET).await;
    connection.read_head().await;
    drop(connection);
    let mut connection = task.accept().await;
    connection.read_head().await;
    connection.send_ok().await;
    assert_eq!(client.read_message().await.status(), 200);

    // A second response on one connection proves keep-alive support, which allows POSTs to reuse connections.
    client.send(GET).await;
    connection.read_head().await;
    connection.send_ok().await;
    client.read_message().await;

    // The task closes the connection just before a POST. Some servers send a 408 first.
    for final_bytes in ["", "HTTP/1.1 408 Request Timeout\n\n"] {
        connection.send(final_bytes).await;
        drop(connection);
        client.send(POST).await;
        connection = task.accept().await;
        assert_eq!(connection.read_message().await.text(), "hi");
        connection.send_ok().await;
        assert_eq!(client.read_message().await.status(), 200);
    }
}

#[tokio::test]
async fn unwritten_body_is_replayed_on_next_connection() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    // Prepare a connection on which reads stay pending and writes fail.
    let pending_reader = StreamReader::new(stream::pending::<io::Result<&[u8]>>());
    let (broken_writer, _) = tokio::io::duplex(1);
    lock(&proxy.backends.injected_connections)
        .push(Box::new(tokio::io::join(pending_reader, broken_writer)));
    assert_eq!(proxy.round_trip(POST).await.text(), "hi");
    assert_eq!(lock(&proxy.backends.connect_attempts).len(), 2);
}

#[tokio::test]
async fn sticky_cookie_pins_client_until_task_is_removed() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [Route { sticky: true, ..route("a.test") }]).await;
    proxy.add_echo_task("local").await;
    let set_cookie = proxy.round_trip(GET).await.header("set-cookie");
    let (cookie, attributes) = set_cookie.split_once("; ").unwrap();
    assert_eq!(attributes, "Path=/; HttpOnly; SameSite=Lax");

    proxy.set_tasks("web", &["local", "web"]);
    let request =
        format!("GET / HTTP/1.1\nHost: a.test\nCookie: cluster-task=no; a=b; {cookie}\n\n");
    let response = proxy.round_trip(&request).await;
    assert_eq!((response.header("task"), response.header("set-cookie")), ("web".into(), "".into()));

    proxy.set_tasks("web", &["local"]);
    let new_cookie = proxy.round_trip(&request).await.header("set-cookie");
    assert!(new_cookie.starts_with("cluster-task=") && new_cookie != set_cookie);
}
