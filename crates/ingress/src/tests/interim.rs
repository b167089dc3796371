//! `Expect: 100-continue` and other interim responses.

use std::future::poll_fn;
use std::time::Duration;

use http::Request;

use super::peer::soon;
use super::world::{World, route};
use super::{GET, http2};
use crate::Route;

const EXPECTING: &str = "PUT / HTTP/1.1\nHost: a.test\nExpect: 100-continue\nContent-Length: 2\n\n";

async fn world_without_timeout() -> World {
    World::limited(|limits| limits.expect_continue = Duration::from_secs(3600)).await
}

#[tokio::test]
async fn a_task_can_refuse_an_upload_before_it_begins() {
    let mut world = world_without_timeout().await;
    let task = world.played("web", [route("a.test")]).await;
    let (mut client, mut connection) = world.begin(&task, EXPECTING).await;
    connection.send("HTTP/1.1 401 Unauthorized\nContent-Length: 0\n\n").await;
    assert_eq!(client.head().await.status(), 401);
}

#[tokio::test]
async fn a_task_that_ignores_the_expectation_gets_the_body() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let (mut client, mut connection) = world.begin(&task, EXPECTING).await;
    assert_eq!(client.head().await.status(), 100);
    client.send("hi").await;
    assert_eq!(connection.bytes(2).await, b"hi");
}

#[tokio::test]
async fn a_task_that_refuses_the_expectation_gets_the_request_without_it() {
    let mut world = world_without_timeout().await;
    let task = world.played("web", [route("a.test")]).await;
    let (mut client, mut connection) = world.begin(&task, EXPECTING).await;
    world.echo_task("web").await;
    connection.send("HTTP/1.1 417 Expectation Failed\nContent-Length: 0\n\n").await;
    assert_eq!(client.head().await.status(), 100);
    let response = client.ask("hi").await;
    assert_eq!((response.text(), response.header("got-expect")), ("hi", "".into()));
}

#[tokio::test]
async fn a_417_after_the_body_does_not_repeat_the_request() {
    let mut world = world_without_timeout().await;
    let task = world.played("web", [route("a.test")]).await;
    let (mut client, mut connection) = world.begin(&task, EXPECTING).await;
    world.echo_task("web").await;
    connection.send("HTTP/1.1 100 Continue\n\n").await;
    assert_eq!(client.head().await.status(), 100);
    client.send("hi").await;
    assert_eq!(connection.bytes(2).await, b"hi");
    connection.send("HTTP/1.1 417 Expectation Failed\nContent-Length: 0\n\n").await;
    assert_eq!(client.head().await.status(), 417);
}

#[tokio::test]
async fn http2_clients_get_interim_responses() {
    let mut world = world_without_timeout().await;
    let task = world.played("web", [route("a.test")]).await;
    let mut client = http2::client(&world).await;
    let request = Request::put("http://a.test/").header("expect", "100-continue");
    let (mut response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
    let mut connection = task.accept().await;
    let head = connection.head().await;
    assert_eq!(head.header("expect"), "100-continue");
    assert_eq!(head.header("connection"), "close");
    for status in [103, 100] {
        connection.send(&format!("HTTP/1.1 {status} X\nLink: </a>\nKeep-Alive: 1\n\n")).await;
        let interim = soon(poll_fn(|cx| response.poll_informational(cx))).await.unwrap().unwrap();
        assert_eq!(interim.status(), status);
        assert_eq!(interim.headers().contains_key("link"), status == 103);
    }
    body.send_data("hi".into(), true).unwrap();
    assert_eq!(connection.chunk().await, b"hi");
    connection.say_ok().await;
    let response = soon(response).await.unwrap();
    assert!(response.status() == 200 && response.headers().contains_key("date"));
}

#[tokio::test]
async fn interim_responses_restart_the_timeout() {
    let mut world = World::new().await;
    let task = world.played("web", [Route { timeout_ms: Some(1000), ..route("a.test") }]).await;
    let (mut client, mut connection) = world.begin(&task, GET).await;
    for _ in 0..60 {
        connection.send("HTTP/1.1 102 Processing\n\n").await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    connection.say_ok().await;
    assert_eq!(client.message().await.outcome(), "200");
}
