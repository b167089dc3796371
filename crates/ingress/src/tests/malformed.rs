//! Requests and responses that cannot be parsed are explained.

use serde_json::{Value, json};

use super::GET;
use super::bursts::{END_HEADERS, END_STREAM, HEADERS, frame, preface};
use super::peer::{Peer, until};
use super::world::{World, route};
use crate::Options;
use crate::access_log::Reader;
use crate::limits::Limits;

#[tokio::test]
async fn an_unparsable_request_gets_a_page_and_a_log_line() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { access_log: Some(directory.path().into()), ..Options::default() };
    let mut world = World::with(options, Limits::default()).await;
    world.service("web", [route("a.test")]).await;
    world.certify(&["a.test"]);

    let mut client = world.client().await;
    assert_eq!(client.get("b.test", "/").await.outcome(), "404 no-route");
    let response = client.get("a.test", "/query?q=up{job=\"x\"}").await;
    assert_eq!(response.outcome(), "400 bad-request");
    assert!(response.text().contains("percent-encoded"));
    assert_eq!(client.rest().await, "");

    let large = format!("GET /large HTTP/1.1\nHost: a.test\n{}\n", "A: b\n".repeat(100));
    assert_eq!(world.ask(&large).await.outcome(), "431 bad-request");

    // `GET https://a.test/?"` in HPACK.
    let head = frame(HEADERS, END_HEADERS | END_STREAM, 1, b"\x82\x87\x04\x03/?\"\x01\x06a.test");
    let mut client = Peer::new(world.tls("a.test", "h2").await.unwrap());
    client.send_bytes(&[preface(), head].concat()).await;

    let (mut reader, mut lines) = (Reader::new(directory.path(), "a.test", None), Vec::new());
    until(|| {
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
async fn the_page_for_an_invalid_response_names_the_cause() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let cookies = format!("HTTP/1.1 200 OK\n{}\n", "Set-Cookie: a=b\n".repeat(110));
    for (sent, cause) in [
        (cookies.as_str(), "more than 100 fields"),
        ("HTTP/1.1 200 OK\nA b: c\n\n", "invalid HTTP header"),
        ("HTTP/1.1 200 OK\nTransfer-Encoding: gzip\n\n", "transfer encoding"),
        ("-ERR unknown\n", "not valid HTTP"),
    ] {
        let (mut client, mut connection) = world.begin(&task, GET).await;
        connection.send(sent).await;
        let response = client.message().await;
        assert_eq!(response.outcome(), "502 bad-response");
        assert!(response.text().contains(cause), "{}", response.text());
        assert_eq!(response.text().contains("`port`"), !sent.starts_with("HTTP"));
    }
}
