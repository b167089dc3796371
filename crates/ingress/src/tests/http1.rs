//! HTTP/1 on both sides: framing, streaming and upgrades.

use tokio::io::AsyncWriteExt;

use super::peer::until;
use super::world::{World, route};
use super::{CHUNKED, GET, SWITCHED, UPGRADE};
use crate::lock;

#[tokio::test]
async fn ambiguous_requests_reach_no_task() {
    let mut world = World::new().await;
    world.service("web", [route("a.test"), route("*")]).await;
    for (status, rest) in [
        (400, "Host: a.test\nContent-Length: 1\nContent-Length: 2\n\nxx"),
        (400, "Host: a.test\nContent-Length: +1\n\nx"),
        (400, "Host: a.test\nTransfer-Encoding: gzip\n\n"),
        (501, "Host: a.test\nTransfer-Encoding: gzip, chunked\n\n0\n\n"),
        (501, "Host: a.test\nTransfer-Encoding: chunked\nTransfer-Encoding: chunked\n\n0\n\n"),
        (400, "Host: a.test\nTransfer-Encoding : chunked\n\n0\n\n"),
        (400, "Host: a.test\nA: b\n c\n\n"),
        (400, "Host: a.test\nConnection: upgrade\nUpgrade: websocket\nContent-Length: 1\n\nx"),
        (400, "Host: a.test\nHost: b.test\n\n"),
        (400, "Host: a.test/x\n\n"),
        (400, "Host: a.test:x\n\n"),
        (400, "Host: a..test\n\n"),
        (400, "Host: *.test\n\n"),
        (400, "\n"),
    ] {
        let mut client = world.client().await;
        assert_eq!(
            client.ask(&format!("POST / HTTP/1.1\n{rest}")).await.status(),
            status,
            "{rest}"
        );
        assert_eq!(client.rest().await, "", "{rest}");
    }
    assert_eq!(world.ask("CONNECT a.test:80 HTTP/1.1\nHost: a.test\n\n").await.status(), 501);
    assert_eq!(world.ask("OPTIONS * HTTP/1.1\nHost: a.test\n\n").await.status(), 200);
    assert!(lock(&world.tasks.calls).is_empty());
}

#[tokio::test]
async fn requests_are_framed_anew() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    let mut client = world.client().await;
    let both = "GET / HTTP/1.1\nHost: a.test\nContent-Length: 3\nTransfer-Encoding: chunked\n\n2;x=y\nhi\n0\n\n";
    let response = client.ask(&format!("{both}{GET}")).await;
    assert_eq!((response.text(), response.header("got-content-length")), ("hi", "".into()));
    assert_eq!(client.rest().await, "", "RFC 9112, section 6.1: nothing may follow");

    let hidden =
        "POST / HTTP/1.1\nHost: a.test\nConnection: content-length, host\nContent-Length: 2\n\nhi";
    let response = world.ask(hidden).await;
    assert_eq!((response.text(), response.header("got-host")), ("hi", "a.test".into()));
    assert_eq!(world.ask(&format!("{CHUNKED}2\nhi\nzz\n")).await.outcome(), "400 bad-request");
}

#[tokio::test]
async fn bodies_stream_both_ways_at_once() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let (mut client, mut connection) = world.begin(&task, CHUNKED).await;
    connection.send("HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n").await;
    client.head().await;
    for _ in 0..3 {
        client.send("2\nup\n").await;
        assert_eq!(connection.chunk().await, b"up");
        connection.send("4\ndown\n").await;
        assert_eq!(client.chunk().await, b"down");
    }
    // A response that breaks off must not look whole.
    connection.send("4\nlast\n").await;
    drop(connection);
    assert_eq!(client.rest().await, "4\r\nlast\r\n");
}

#[tokio::test]
async fn large_and_pipelined_requests_arrive_whole() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    let body: Vec<u8> = (0..3_000_000_u32).map(|it| (it % 251) as u8).collect();
    let mut client = world.client().await;
    client.send("PUT / HTTP/1.1\nHost: a.test\nContent-Length: 3000000\n\n").await;
    client.send_bytes(&body).await;
    assert!(client.message().await.body == body);
    client.send("GET /1 HTTP/1.1\nHost: a.test\n\nHEAD / HTTP/1.1\nHost: b.test\n\nGET /2 HTTP/1.1\nHost: a.test\n\n").await;
    assert_eq!(client.message().await.header("target"), "/1");
    assert_eq!(client.head().await.status(), 404);
    assert_eq!(client.message().await.header("target"), "/2");
    assert_eq!(lock(&world.tasks.calls).len(), 1);
}

#[tokio::test]
async fn a_refused_upgrade_gets_its_whole_response() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let request = "GET / HTTP/1.1\nHost: a.test\nConnection: upgrade, close\nUpgrade: x\n\n";
    let (mut client, mut connection) = world.begin(&task, request).await;
    connection.send("HTTP/1.1 200 OK\nContent-Length: 8000000\n\n").await;
    let body = vec![0; 8_000_000];
    let ((), response) = tokio::join!(connection.send_bytes(&body), client.message());
    assert_eq!(response.body.len(), body.len());
}

#[tokio::test]
async fn continue_comes_only_when_a_task_will_get_the_body() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    let head =
        |host| format!("PUT / HTTP/1.1\nHost: {host}\nExpect: 100-continue\nContent-Length: 2\n\n");
    let mut client = world.client().await;
    assert_eq!(client.ask(&head("a.test")).await.status(), 100);
    assert_eq!(client.ask("hi").await.text(), "hi");
    let refusal = client.ask(&head("b.test")).await;
    assert_eq!((refusal.status(), refusal.header("connection")), (404, "close".into()));
}

#[tokio::test]
async fn an_early_refusal_reaches_a_client_that_goes_on_sending() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let request = "PUT / HTTP/1.1\nHost: a.test\nContent-Length: 20000000\n\n";
    let (mut client, mut connection) = world.begin(&task, request).await;
    let refuse = async move {
        connection.bytes(200_000).await;
        connection.send("HTTP/1.1 413 No\nContent-Length: 2\n\nno").await;
    };
    let body = vec![0; 20_000_000];
    tokio::join!(client.send_bytes(&body), refuse);
    assert_eq!(client.message().await.text(), "no");
}

#[tokio::test]
async fn old_clients_and_old_tasks_are_understood() {
    let mut world = World::new().await;
    let task = world.played("web", [route("*")]).await;
    let (mut client, mut connection) = world.begin(&task, "GET / HTTP/1.0\n\n").await;
    connection
        .send("HTTP/1.1 200 OK\nConnection: close\nTransfer-Encoding: chunked\n\n2\nok\n0\n\n")
        .await;
    assert_eq!(client.head().await.header("transfer-encoding"), "");
    assert_eq!(client.rest().await, "ok");

    let (mut client, mut connection) = world.begin(&task, GET).await;
    connection.send("HTTP/1.1 103 Early Hints\n\nHTTP/1.0 200 Fine\n\nuntil the end").await;
    drop(connection);
    let response = client.message().await;
    assert_eq!((response.line.as_str(), response.text()), ("HTTP/1.1 200 Fine", "until the end"));

    client.send("HEAD / HTTP/1.0\nConnection: keep-alive\n\n").await;
    let mut connection = task.accept().await;
    assert_eq!(connection.head().await.line, "HEAD / HTTP/1.1");
    connection.send("HTTP/1.1 200 OK\nContent-Length: 7\n\n").await;
    let response = client.head().await;
    assert_eq!(
        (response.header("content-length"), response.header("connection")),
        ("7".into(), "keep-alive".into())
    );
}

#[tokio::test]
async fn a_client_that_leaves_ends_its_request() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let (client, mut connection) = world.begin(&task, &format!("{CHUNKED}2\nhi\n")).await;
    assert_eq!(connection.chunk().await, b"hi");
    drop(client);
    assert_eq!(connection.rest().await, "", "half a body must not look whole");
    until(|| world.ingress.under_way().is_empty()).await;
}

#[tokio::test]
async fn a_tunnel_loses_no_byte_and_closes_by_halves() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let mut client = world.client().await;
    client.send(&format!("{UPGRADE}early")).await;
    let mut connection = task.accept().await;
    let request = connection.head().await;
    assert_eq!(
        (request.header("connection"), request.header("upgrade")),
        ("Upgrade".into(), "websocket".into())
    );
    connection.send(&format!("{SWITCHED}hello")).await;
    assert_eq!(client.head().await.header("upgrade"), "websocket");
    assert_eq!(client.bytes(5).await, b"hello");
    client.0.shutdown().await.unwrap();
    assert_eq!(connection.rest().await, "early");
    let much = vec![7; 1_000_000];
    let ((), received) = tokio::join!(connection.send_bytes(&much), client.bytes(much.len()));
    assert!(received == much);
    drop(connection);
    assert_eq!(client.rest().await, "");
}

#[tokio::test]
async fn no_tunnel_opens_for_http2_or_unasked() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let mut client = world.client().await;
    // Java's client and `curl --http2` send this, with a body too.
    client.send("POST / HTTP/1.1\nHost: a.test\nConnection: Upgrade, HTTP2-Settings\nUpgrade: h2c\nHTTP2-Settings: AA\nContent-Length: 2\n\nhi").await;
    let mut connection = task.accept().await;
    let request = connection.message().await;
    assert_eq!(
        request.header("upgrade") + &request.header("http2-settings") + request.text(),
        "hi"
    );
    connection.send(SWITCHED).await;
    assert_eq!(client.message().await.outcome(), "502 bad-response");
}

#[tokio::test]
async fn a_response_before_the_end_of_the_body_announces_the_close() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let head = "POST / HTTP/1.1\nHost: a.test\nContent-Length: 2\n\n";
    let (mut client, mut connection) = world.begin(&task, &format!("{head}hi")).await;
    connection.bytes(2).await;
    connection.say_ok().await;
    assert_eq!(client.message().await.header("connection"), "");

    client.send(head).await;
    let mut connection = task.accept().await;
    connection.head().await;
    connection.say_ok().await;
    let response = client.message().await;
    assert_eq!(client.rest().await, "");
    assert_eq!(response.header("connection"), "close");
}

#[tokio::test]
async fn websocket_and_soap_headers_have_their_conventional_spelling() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    for (request, name) in [(GET, "SOAPAction"), (UPGRADE, "Sec-WebSocket-Key")] {
        let mut client = world.client().await;
        client.send(&format!("{}\n{name}: 1\nx-other: 1\n\n", request.trim_end())).await;
        let mut connection = task.accept().await;
        connection.bytes(1).await;
        drop(client);
        let head = connection.rest().await;
        assert!(head.contains(name) && head.contains("X-Other"), "{head}");
    }
    let (mut client, mut connection) = world.begin(&task, UPGRADE).await;
    connection.send(&format!("{}\nSec-WebSocket-Accept: 1\n\n", SWITCHED.trim_end())).await;
    drop(connection);
    let head = client.rest().await;
    assert!(head.contains("Sec-WebSocket-Accept: 1") && head.contains("Upgrade: "), "{head}");
}
