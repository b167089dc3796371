//! Tests of message rewriting: forwarding headers, route header rules, the PROXY protocol and compression.

use std::io::{Read, Write};

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::GET;
use super::fixture::{TestProxy, route};
use super::peer::RawPeer;
use crate::client::proxy_header::{ParseOutcome, parse};
use crate::{Route, TlsMode};

const SPOOFED_REQUEST: &str = "GET / HTTP/1.1\nHost: a.test:8080\nX-Forwarded-For: 192.0.2.1\nX-Forwarded-Proto: https\n\
    X-Forwarded-Host: b.test\nX-Forwarded-Prefix: /p\nForwarded: for=192.0.2.1\nX_Forwarded_For: 192.0.2.2\n\
    X-Real_IP: 192.0.2.2\nProxy: b.test\nMy_Own: kept\n\n";

async fn headers_received_by_task(proxy: &TestProxy) -> Vec<String> {
    let mut headers = proxy.round_trip(SPOOFED_REQUEST).await.headers;
    headers.sort();
    let format_echoed =
        |(name, value): &(String, String)| Some(format!("{}: {value}", name.strip_prefix("got-")?));
    headers.iter().filter_map(format_echoed).collect()
}

#[tokio::test]
async fn forwarding_headers_are_replaced_unless_peer_is_trusted() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let replaced = [
        "host: a.test:8080",
        "my_own: kept",
        "x-forwarded-for: 127.0.0.1",
        "x-forwarded-host: a.test:8080",
        "x-forwarded-port: 8080",
        "x-forwarded-proto: http",
        "x-real-ip: 127.0.0.1",
    ];
    assert_eq!(headers_received_by_task(&proxy).await, replaced);

    proxy.update_config(|config| config.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()]);
    proxy.update_service("web", |service| service.routes[0].tls = TlsMode::Required);
    let kept = [
        "forwarded: for=192.0.2.1",
        "host: a.test:8080",
        "my_own: kept",
        "x-forwarded-for: 192.0.2.1, 127.0.0.1",
        "x-forwarded-host: b.test",
        "x-forwarded-port: 8080",
        "x-forwarded-prefix: /p",
        "x-forwarded-proto: https",
        "x-real-ip: 192.0.2.1",
    ];
    assert_eq!(headers_received_by_task(&proxy).await, kept);
}

#[tokio::test]
async fn hop_by_hop_headers_are_removed_and_rules_applied() {
    let mut proxy = TestProxy::new().await;
    let rules =
        |pairs: [(&str, &str); 3]| pairs.map(|(name, value)| (name.into(), value.into())).into();
    let request_headers = rules([("a", "ours"), ("b", ""), ("content-length", "9")]);
    let response_headers = rules([("c", "ours"), ("server", ""), ("bad name", "x")]);
    let task = proxy
        .add_scripted_service(
            "web",
            [Route { request_headers, response_headers, ..route("a.test") }],
        )
        .await;
    let mut client = proxy.client().await;
    client.send("GET / HTTP/1.1\nHost: a.test\nA: 1\nA: 2\nB: 1\nConnection: hop, x-real-ip, a\nHop: 1\nKeep-Alive: 1\nTE: gzip\nProxy-Authorization: x\n\n").await;
    let mut connection = task.accept().await;
    let request = connection.read_head().await;
    for removed in
        ["b", "hop", "connection", "keep-alive", "te", "proxy-authorization", "content-length"]
    {
        assert_eq!(request.header(removed), "", "{removed}");
    }
    assert_eq!(
        (request.header("a"), request.header("x-real-ip")),
        ("ours".into(), "127.0.0.1".into())
    );
    connection.send("HTTP/1.1 204 No Content\nC: 1\nServer: x\nConnection: close, hop\nHop: 1\nSet-Cookie: a\nSet-Cookie: b\n\n").await;
    let response = client.read_head().await;
    let values =
        ["c", "server", "connection", "hop", "set-cookie"].map(|name| response.header(name));
    assert_eq!(values, ["ours", "", "", "", "a | b"]);
}

/// A version 2 PROXY header from 192.0.2.1:5000 to 192.0.2.9:443, with one extension.
const PROXY_V2_HEADER: &[u8] =
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\xc0\0\x02\x01\xc0\0\x02\x09\x13\x88\x01\xbb\x04\0\x01\0";

#[test]
fn proxy_header_parses_only_when_complete_and_valid() {
    let local_command = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
    for (header, source) in [
        (PROXY_V2_HEADER, Some("192.0.2.1:5000")),
        (local_command, None),
        (b"PROXY TCP6 2001:db8::1 ::1 1 443\r\n", Some("[2001:db8::1]:1")),
        (b"PROXY UNKNOWN anything\r\n", None),
    ] {
        let source = source.map(|address| address.parse().unwrap());
        assert_eq!(
            parse(&[header, b"GET"].concat()),
            ParseOutcome::Complete { length: header.len(), source }
        );
        assert!((0..header.len()).all(|end| parse(&header[..end]) == ParseOutcome::Incomplete));
    }
    let too_long = format!("PROXY {}", "x".repeat(101));
    for bad in [
        "GET /",
        "PROXY TCP4 ::1 ::1 1 2\r\n",
        "PROXY TCP4 1.1.1.1 1.1.1.1 1\r\n",
        &too_long,
        "\r\n\r\n\0\r\nQUIT\n\x21\x11\0\0",
    ] {
        assert_eq!(parse(bad.as_bytes()), ParseOutcome::Invalid, "{bad}");
    }
}

#[tokio::test]
async fn proxy_header_is_required_only_from_trusted_peers() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.add_certificate(&["a.test"]);
    proxy.update_config(|config| config.proxy_protocol = true);
    let with_header = "PROXY TCP4 192.0.2.1 192.0.2.9 5000 80\nGET / HTTP/1.1\nHost: a.test\nX-Forwarded-For: 10.0.0.1\n\n";
    assert_eq!(proxy.round_trip(with_header).await.status(), 400);
    assert_eq!(proxy.round_trip(GET).await.status(), 200);

    proxy.update_config(|config| config.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()]);
    assert_eq!(proxy.round_trip(with_header).await.header("got-x-forwarded-for"), "192.0.2.1");
    let mut without_header = proxy.client().await;
    without_header.send(GET).await;
    assert_eq!(without_header.read_until_close().await, "");

    let mut stream = TcpStream::connect(proxy.https).await.unwrap();
    stream.write_all(PROXY_V2_HEADER).await.unwrap();
    let mut client = RawPeer::new(proxy.tls_handshake(stream, "a.test", "http/1.1").await.unwrap());
    assert_eq!(client.round_trip(GET).await.header("got-x-real-ip"), "192.0.2.1");
}

fn request_accepting(encodings: &str) -> String {
    format!("GET / HTTP/1.1\nHost: a.test\nAccept-Encoding: {encodings}\n\n")
}

#[tokio::test]
async fn only_eligible_text_responses_are_compressed() {
    let mut proxy = TestProxy::new().await;
    let task =
        proxy.add_scripted_service("web", [Route { compress: true, ..route("a.test") }]).await;
    let html = "200 OK\nContent-Type: text/html; charset=utf-8";
    for (accepted, head, length, expected) in [
        ("gzip, br, zstd", html, 600_000, "zstd"),
        ("GZIP, zstd;q=0.5", "404 No\nContent-Type: application/problem+json", 1025, "gzip"),
        ("*", html, 600_000, "gzip"),
        ("gzip;q=0, br", html, 2000, ""),
        ("gzip", html, 1024, ""),
        ("gzip", "200 OK\nContent-Type: image/png", 2000, ""),
        ("gzip", "200 OK\nContent-Type: text/event-stream", 2000, ""),
        ("gzip", "206 Part\nContent-Type: text/html", 2000, ""),
        ("gzip", "200 OK\nContent-Type: text/html\nCache-Control: public, no-transform", 2000, ""),
        ("gzip", "200 OK\nContent-Type: text/html\nContent-Encoding: br", 2000, "br"),
    ] {
        let (mut client, mut connection) =
            proxy.start_request(&task, &request_accepting(accepted)).await;
        let text = "x".repeat(length);
        let sent = format!(
            "HTTP/1.1 {head}\nConnection: close\nETag: \"1\"\nContent-Length: {length}\n\n{text}"
        );
        let ((), response) = tokio::join!(connection.send(&sent), client.read_message());
        assert_eq!(response.header("content-encoding"), expected, "{accepted} {head}");
        let mut plain = String::new();
        match expected {
            "gzip" => flate2::read::GzDecoder::new(&response.body[..]).read_to_string(&mut plain),
            "zstd" => zstd::Decoder::new(&response.body[..]).unwrap().read_to_string(&mut plain),
            _ => response.body.as_slice().read_to_string(&mut plain),
        }
        .unwrap();
        assert!(plain == text, "{accepted} {head}");
        if response.body.len() < length {
            assert_eq!(
                (response.header("etag"), response.header("vary")),
                ("W/\"1\"".into(), "Accept-Encoding".into())
            );
        }
    }
}

#[tokio::test]
async fn compression_flushes_partial_output() {
    let mut proxy = TestProxy::new().await;
    let task =
        proxy.add_scripted_service("web", [Route { compress: true, ..route("a.test") }]).await;
    let (mut client, mut connection) = proxy.start_request(&task, &request_accepting("gzip")).await;
    connection.send("HTTP/1.1 200 OK\nContent-Type: application/x-ndjson\n\nfirst").await;
    assert_eq!(client.read_head().await.header("content-encoding"), "gzip");
    let mut decoder = flate2::write::GzDecoder::new(Vec::new());
    while decoder.get_ref() != b"first" {
        decoder.write_all(&client.read_chunk().await).unwrap();
        decoder.flush().unwrap();
    }
}

#[tokio::test]
async fn real_ip_is_overwritten_from_trusted_forwarded_for() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.update_config(|config| config.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()]);
    for (hops, real_ip) in [("X-Forwarded-For: 192.0.2.1\n", "192.0.2.1"), ("", "10.0.0.1")] {
        let request = format!("GET / HTTP/1.1\nHost: a.test\nX-Real-IP: 10.0.0.1\n{hops}\n");
        assert_eq!(proxy.round_trip(&request).await.header("got-x-real-ip"), real_ip);
    }
}

#[tokio::test]
async fn secure_websocket_behind_traefik_is_not_redirected() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [Route { tls: TlsMode::Required, ..route("a.test") }]).await;
    proxy.add_certificate(&["a.test"]);
    proxy.update_config(|config| config.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()]);
    for (proto, status) in [("wss", 200), ("ws", 308)] {
        let request = format!("GET / HTTP/1.1\nHost: a.test\nX-Forwarded-Proto: {proto}\n\n");
        assert_eq!(proxy.round_trip(&request).await.status(), status, "{proto}");
    }
}

#[tokio::test]
async fn header_rules_may_contain_utf8() {
    let mut proxy = TestProxy::new().await;
    let response_headers = [("owner".into(), "Zoë".into())].into();
    proxy.add_echo_service("web", [Route { response_headers, ..route("a.test") }]).await;
    assert_eq!(proxy.get("a.test", "/").await.header("owner"), "Zoë");
}
