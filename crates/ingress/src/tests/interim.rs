//! Tests of `Expect: 100-continue` and other interim responses.

use std::future::poll_fn;
use std::time::Duration;

use http::Request;

use super::fixture::{TestProxy, route};
use super::peer::with_timeout;
use super::{GET, http2};
use crate::Route;

const EXPECT_REQUEST: &str =
    "PUT / HTTP/1.1\nHost: a.test\nExpect: 100-continue\nContent-Length: 2\n\n";

async fn proxy_without_continue_timeout() -> TestProxy {
    TestProxy::with_limits(|limits| limits.continue_timeout = Duration::from_secs(3600)).await
}

#[tokio::test]
async fn task_can_reject_upload_before_it_starts() {
    let mut proxy = proxy_without_continue_timeout().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (mut client, mut connection) = proxy.start_request(&task, EXPECT_REQUEST).await;
    connection.send("HTTP/1.1 401 Unauthorized\nContent-Length: 0\n\n").await;
    assert_eq!(client.read_head().await.status(), 401);
}

#[tokio::test]
async fn task_that_ignores_expect_receives_the_body() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (mut client, mut connection) = proxy.start_request(&task, EXPECT_REQUEST).await;
    assert_eq!(client.read_head().await.status(), 100);
    client.send("hi").await;
    assert_eq!(connection.read_bytes(2).await, b"hi");
}

#[tokio::test]
async fn request_is_retried_without_expect_after_417() {
    let mut proxy = proxy_without_continue_timeout().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (mut client, mut connection) = proxy.start_request(&task, EXPECT_REQUEST).await;
    proxy.add_echo_task("web").await;
    connection.send("HTTP/1.1 417 Expectation Failed\nContent-Length: 0\n\n").await;
    assert_eq!(client.read_head().await.status(), 100);
    let response = client.round_trip("hi").await;
    assert_eq!((response.text(), response.header("got-expect")), ("hi", "".into()));
}

#[tokio::test]
async fn request_is_not_retried_on_417_after_body() {
    let mut proxy = proxy_without_continue_timeout().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (mut client, mut connection) = proxy.start_request(&task, EXPECT_REQUEST).await;
    proxy.add_echo_task("web").await;
    connection.send("HTTP/1.1 100 Continue\n\n").await;
    assert_eq!(client.read_head().await.status(), 100);
    client.send("hi").await;
    assert_eq!(connection.read_bytes(2).await, b"hi");
    connection.send("HTTP/1.1 417 Expectation Failed\nContent-Length: 0\n\n").await;
    assert_eq!(client.read_head().await.status(), 417);
}

#[tokio::test]
async fn http2_clients_receive_interim_responses() {
    let mut proxy = proxy_without_continue_timeout().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let mut client = http2::client(&proxy).await;
    let request = Request::put("http://a.test/").header("expect", "100-continue");
    let (mut response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
    let mut connection = task.accept().await;
    let head = connection.read_head().await;
    assert_eq!(head.header("expect"), "100-continue");
    assert_eq!(head.header("connection"), "close");
    for status in [103, 100] {
        connection.send(&format!("HTTP/1.1 {status} X\nLink: </a>\nKeep-Alive: 1\n\n")).await;
        let interim =
            with_timeout(poll_fn(|cx| response.poll_informational(cx))).await.unwrap().unwrap();
        assert_eq!(interim.status(), status);
        assert_eq!(interim.headers().contains_key("link"), status == 103);
    }
    body.send_data("hi".into(), true).unwrap();
    assert_eq!(connection.read_chunk().await, b"hi");
    connection.send_ok().await;
    let response = with_timeout(response).await.unwrap();
    assert!(response.status() == 200 && response.headers().contains_key("date"));
}

#[tokio::test]
async fn interim_responses_restart_the_timeout() {
    let mut proxy = TestProxy::new().await;
    let task = proxy
        .add_scripted_service("web", [Route { timeout_ms: Some(1000), ..route("a.test") }])
        .await;
    let (mut client, mut connection) = proxy.start_request(&task, GET).await;
    for _ in 0..60 {
        connection.send("HTTP/1.1 102 Processing\n\n").await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    connection.send_ok().await;
    assert_eq!(client.read_message().await.status_and_reason(), "200");
}
