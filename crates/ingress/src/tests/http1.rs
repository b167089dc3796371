//! Tests with HTTP/1 clients and tasks: framing, streaming and upgrades.

use tokio::io::AsyncWriteExt;

use super::fixture::{TestProxy, route};
use super::peer::wait_until;
use super::{CHUNKED_POST, GET, UPGRADE_REQUEST, UPGRADE_RESPONSE};
use crate::lock;

#[tokio::test]
async fn ambiguous_requests_are_not_forwarded() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test"), route("*")]).await;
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
        let mut client = proxy.client().await;
        assert_eq!(
            client.round_trip(&format!("POST / HTTP/1.1\n{rest}")).await.status(),
            status,
            "{rest}"
        );
        assert_eq!(client.read_until_close().await, "", "{rest}");
    }
    assert_eq!(
        proxy.round_trip("CONNECT a.test:80 HTTP/1.1\nHost: a.test\n\n").await.status(),
        501
    );
    assert_eq!(proxy.round_trip("OPTIONS * HTTP/1.1\nHost: a.test\n\n").await.status(), 200);
    assert!(lock(&proxy.backends.connect_attempts).is_empty());
}

#[tokio::test]
async fn request_framing_is_regenerated() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let mut client = proxy.client().await;
    let conflicting_framing = "GET / HTTP/1.1\nHost: a.test\nContent-Length: 3\nTransfer-Encoding: chunked\n\n2;x=y\nhi\n0\n\n";
    let response = client.round_trip(&format!("{conflicting_framing}{GET}")).await;
    assert_eq!((response.text(), response.header("got-content-length")), ("hi", "".into()));
    assert_eq!(
        client.read_until_close().await,
        "",
        "RFC 9112, section 6.1: the connection must close"
    );

    let hop_by_hop_framing =
        "POST / HTTP/1.1\nHost: a.test\nConnection: content-length, host\nContent-Length: 2\n\nhi";
    let response = proxy.round_trip(hop_by_hop_framing).await;
    assert_eq!((response.text(), response.header("got-host")), ("hi", "a.test".into()));
    assert_eq!(
        proxy.round_trip(&format!("{CHUNKED_POST}2\nhi\nzz\n")).await.status_and_reason(),
        "400 bad-request"
    );
}

#[tokio::test]
async fn bodies_stream_in_both_directions_concurrently() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (mut client, mut connection) = proxy.start_request(&task, CHUNKED_POST).await;
    connection.send("HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n").await;
    client.read_head().await;
    for _ in 0..3 {
        client.send("2\nup\n").await;
        assert_eq!(connection.read_chunk().await, b"up");
        connection.send("4\ndown\n").await;
        assert_eq!(client.read_chunk().await, b"down");
    }
    // A truncated response must not look complete.
    connection.send("4\nlast\n").await;
    drop(connection);
    assert_eq!(client.read_until_close().await, "4\r\nlast\r\n");
}

#[tokio::test]
async fn large_and_pipelined_requests_arrive_intact() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let body: Vec<u8> = (0..3_000_000_u32).map(|index| (index % 251) as u8).collect();
    let mut client = proxy.client().await;
    client.send("PUT / HTTP/1.1\nHost: a.test\nContent-Length: 3000000\n\n").await;
    client.send_bytes(&body).await;
    assert!(client.read_message().await.body == body);
    client.send("GET /1 HTTP/1.1\nHost: a.test\n\nHEAD / HTTP/1.1\nHost: b.test\n\nGET /2 HTTP/1.1\nHost: a.test\n\n").await;
    assert_eq!(client.read_message().await.header("target"), "/1");
    assert_eq!(client.read_head().await.status(), 404);
    assert_eq!(client.read_message().await.header("target"), "/2");
    assert_eq!(lock(&proxy.backends.connect_attempts).len(), 1);
}

#[tokio::test]
async fn declined_upgrade_receives_complete_response() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let request = "GET / HTTP/1.1\nHost: a.test\nConnection: upgrade, close\nUpgrade: x\n\n";
    let (mut client, mut connection) = proxy.start_request(&task, request).await;
    connection.send("HTTP/1.1 200 OK\nContent-Length: 8000000\n\n").await;
    let body = vec![0; 8_000_000];
    let ((), response) = tokio::join!(connection.send_bytes(&body), client.read_message());
    assert_eq!(response.body.len(), body.len());
}

#[tokio::test]
async fn continue_is_sent_only_for_forwarded_requests() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let head =
        |host| format!("PUT / HTTP/1.1\nHost: {host}\nExpect: 100-continue\nContent-Length: 2\n\n");
    let mut client = proxy.client().await;
    assert_eq!(client.round_trip(&head("a.test")).await.status(), 100);
    assert_eq!(client.round_trip("hi").await.text(), "hi");
    let rejection = client.round_trip(&head("b.test")).await;
    assert_eq!((rejection.status(), rejection.header("connection")), (404, "close".into()));
}

#[tokio::test]
async fn early_rejection_reaches_client_that_keeps_sending() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let request = "PUT / HTTP/1.1\nHost: a.test\nContent-Length: 20000000\n\n";
    let (mut client, mut connection) = proxy.start_request(&task, request).await;
    let reject = async move {
        connection.read_bytes(200_000).await;
        connection.send("HTTP/1.1 413 No\nContent-Length: 2\n\nno").await;
    };
    let body = vec![0; 20_000_000];
    tokio::join!(client.send_bytes(&body), reject);
    assert_eq!(client.read_message().await.text(), "no");
}

#[tokio::test]
async fn http10_clients_and_tasks_are_supported() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("*")]).await;
    let (mut client, mut connection) = proxy.start_request(&task, "GET / HTTP/1.0\n\n").await;
    connection
        .send("HTTP/1.1 200 OK\nConnection: close\nTransfer-Encoding: chunked\n\n2\nok\n0\n\n")
        .await;
    assert_eq!(client.read_head().await.header("transfer-encoding"), "");
    assert_eq!(client.read_until_close().await, "ok");

    let (mut client, mut connection) = proxy.start_request(&task, GET).await;
    connection.send("HTTP/1.1 103 Early Hints\n\nHTTP/1.0 200 Fine\n\nuntil the end").await;
    drop(connection);
    let response = client.read_message().await;
    assert_eq!(
        (response.start_line.as_str(), response.text()),
        ("HTTP/1.1 200 Fine", "until the end")
    );

    client.send("HEAD / HTTP/1.0\nConnection: keep-alive\n\n").await;
    let mut connection = task.accept().await;
    assert_eq!(connection.read_head().await.start_line, "HEAD / HTTP/1.1");
    connection.send("HTTP/1.1 200 OK\nContent-Length: 7\n\n").await;
    let response = client.read_head().await;
    assert_eq!(
        (response.header("content-length"), response.header("connection")),
        ("7".into(), "keep-alive".into())
    );
}

#[tokio::test]
async fn client_disconnect_aborts_its_request() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (client, mut connection) =
        proxy.start_request(&task, &format!("{CHUNKED_POST}2\nhi\n")).await;
    assert_eq!(connection.read_chunk().await, b"hi");
    drop(client);
    assert_eq!(connection.read_until_close().await, "", "a truncated body must not look complete");
    wait_until(|| proxy.ingress.in_flight_requests().is_empty()).await;
}

#[tokio::test]
async fn tunnel_relays_all_bytes_and_supports_half_close() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let mut client = proxy.client().await;
    client.send(&format!("{UPGRADE_REQUEST}early")).await;
    let mut connection = task.accept().await;
    let request = connection.read_head().await;
    assert_eq!(
        (request.header("connection"), request.header("upgrade")),
        ("Upgrade".into(), "websocket".into())
    );
    connection.send(&format!("{UPGRADE_RESPONSE}hello")).await;
    assert_eq!(client.read_head().await.header("upgrade"), "websocket");
    assert_eq!(client.read_bytes(5).await, b"hello");
    client.0.shutdown().await.unwrap();
    assert_eq!(connection.read_until_close().await, "early");
    let payload = vec![7; 1_000_000];
    let ((), received) =
        tokio::join!(connection.send_bytes(&payload), client.read_bytes(payload.len()));
    assert!(received == payload);
    drop(connection);
    assert_eq!(client.read_until_close().await, "");
}

#[tokio::test]
async fn h2c_and_unsolicited_upgrades_open_no_tunnel() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let mut client = proxy.client().await;
    // Java's HTTP client and `curl --http2` send this upgrade, even on requests with a body.
    client.send("POST / HTTP/1.1\nHost: a.test\nConnection: Upgrade, HTTP2-Settings\nUpgrade: h2c\nHTTP2-Settings: AA\nContent-Length: 2\n\nhi").await;
    let mut connection = task.accept().await;
    let request = connection.read_message().await;
    assert_eq!(
        request.header("upgrade") + &request.header("http2-settings") + request.text(),
        "hi"
    );
    connection.send(UPGRADE_RESPONSE).await;
    assert_eq!(client.read_message().await.status_and_reason(), "502 bad-response");
}

#[tokio::test]
async fn response_before_upload_ends_sets_connection_close() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let head = "POST / HTTP/1.1\nHost: a.test\nContent-Length: 2\n\n";
    let (mut client, mut connection) = proxy.start_request(&task, &format!("{head}hi")).await;
    connection.read_bytes(2).await;
    connection.send_ok().await;
    assert_eq!(client.read_message().await.header("connection"), "");

    client.send(head).await;
    let mut connection = task.accept().await;
    connection.read_head().await;
    connection.send_ok().await;
    let response = client.read_message().await;
    assert_eq!(client.read_until_close().await, "");
    assert_eq!(response.header("connection"), "close");
}

#[tokio::test]
async fn websocket_and_soap_headers_keep_conventional_case() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    for (request, name) in [(GET, "SOAPAction"), (UPGRADE_REQUEST, "Sec-WebSocket-Key")] {
        let mut client = proxy.client().await;
        client.send(&format!("{}\n{name}: 1\nx-other: 1\n\n", request.trim_end())).await;
        let mut connection = task.accept().await;
        connection.read_bytes(1).await;
        drop(client);
        let head = connection.read_until_close().await;
        assert!(head.contains(name) && head.contains("X-Other"), "{head}");
    }
    let (mut client, mut connection) = proxy.start_request(&task, UPGRADE_REQUEST).await;
    connection.send(&format!("{}\nSec-WebSocket-Accept: 1\n\n", UPGRADE_RESPONSE.trim_end())).await;
    drop(connection);
    let head = client.read_until_close().await;
    assert!(head.contains("Sec-WebSocket-Accept: 1") && head.contains("Upgrade: "), "{head}");
}
