//! Tests of the error pages for unparsable requests and responses.

use serde_json::{Value, json};

use super::GET;
use super::bursts::{END_HEADERS, END_STREAM, HEADERS, frame, preface};
use super::fixture::{TestProxy, route};
use super::peer::{RawPeer, wait_until};
use crate::ProxyOptions;
use crate::access_log::AccessLogReader;
use crate::limits::ProxyLimits;

#[tokio::test]
async fn unparsable_request_gets_error_page_and_log_line() {
    let directory = tempfile::tempdir().unwrap();
    let options =
        ProxyOptions { access_log: Some(directory.path().into()), ..ProxyOptions::default() };
    let mut proxy = TestProxy::with_options(options, ProxyLimits::default()).await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.add_certificate(&["a.test"]);

    let mut client = proxy.client().await;
    assert_eq!(client.get("b.test", "/").await.status_and_reason(), "404 no-route");
    let response = client.get("a.test", "/query?q=up{job=\"x\"}").await;
    assert_eq!(response.status_and_reason(), "400 bad-request");
    assert!(response.text().contains("percent-encoded"));
    assert_eq!(client.read_until_close().await, "");

    let large = format!("GET /large HTTP/1.1\nHost: a.test\n{}\n", "A: b\n".repeat(100));
    assert_eq!(proxy.round_trip(&large).await.status_and_reason(), "431 bad-request");

    // `GET https://a.test/?"` in HPACK.
    let head = frame(HEADERS, END_HEADERS | END_STREAM, 1, b"\x82\x87\x04\x03/?\"\x01\x06a.test");
    let mut client = RawPeer::new(proxy.connect_tls("a.test", "h2").await.unwrap());
    client.send_bytes(&[preface(), head].concat()).await;

    let (mut reader, mut lines) =
        (AccessLogReader::new(directory.path(), "a.test", None), Vec::new());
    wait_until(|| {
        for line in reader.read(None).unwrap() {
            let line: Value = serde_json::from_str(&line.json).unwrap();
            lines.push(json!([line["status"], line["path"]]));
        }
        lines.len() >= 3
    })
    .await;
    assert_eq!(json!(lines), json!([[400, "/query"], [431, "/large"], [400, ""]]));
}

#[tokio::test]
async fn invalid_backend_response_gets_502_with_cause() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let too_many_cookies = format!("HTTP/1.1 200 OK\n{}\n", "Set-Cookie: a=b\n".repeat(110));
    for (task_response, cause) in [
        (too_many_cookies.as_str(), "more than 100 fields"),
        ("HTTP/1.1 200 OK\nA b: c\n\n", "invalid HTTP header"),
        ("HTTP/1.1 200 OK\nTransfer-Encoding: gzip\n\n", "transfer encoding"),
        ("-ERR unknown\n", "not valid HTTP"),
    ] {
        let (mut client, mut connection) = proxy.start_request(&task, GET).await;
        connection.send(task_response).await;
        let response = client.read_message().await;
        assert_eq!(response.status_and_reason(), "502 bad-response");
        assert!(response.text().contains(cause), "{}", response.text());
        assert_eq!(response.text().contains("`port`"), !task_response.starts_with("HTTP"));
    }
}
