//! Tests of the memory bounds for HTTP/2 clients.

use std::fs;

use h2::Reason;
use http::Request;
use tempfile::TempDir;

use super::bursts::{END_HEADERS, END_STREAM, HEADERS, POST_HEADER_BLOCK, frame, preface};
use super::fixture::{TestProxy, route};
use super::http2;
use super::peer::{RawPeer, wait_until, with_timeout};
use crate::limits::ProxyLimits;
use crate::memory::POLL_INTERVAL;
use crate::{MemoryLimit, ProxyOptions, lock};

const RST_STREAM: u8 = 3;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const MEMORY_LIMIT: u32 = 16 << 20;

async fn proxy_in_cgroup() -> (TestProxy, TempDir) {
    let cgroup = tempfile::tempdir().unwrap();
    for (name, value) in [("memory.max", MEMORY_LIMIT), ("memory.current", 0), ("memory.stat", 0)] {
        fs::write(cgroup.path().join(name), value.to_string()).unwrap();
    }
    let memory = Some(MemoryLimit::open(cgroup.path()).unwrap());
    (
        TestProxy::with_options(
            ProxyOptions { memory, ..ProxyOptions::default() },
            ProxyLimits::default(),
        )
        .await,
        cgroup,
    )
}

/// Starts `count` uploads on a new connection. Returns the client and its window credit beyond the default window.
async fn begin_uploads(proxy: &TestProxy, count: u32) -> (RawPeer, u32) {
    let (mut client, mut credit) = (proxy.client().await, 0);
    let heads =
        (0..count).flat_map(|index| frame(HEADERS, END_HEADERS, 2 * index + 1, POST_HEADER_BLOCK));
    client.send_bytes(&[preface(), heads.collect()].concat()).await;
    // Ping twice, because the first acknowledgement may arrive before the window updates.
    for _ in 0..2 {
        client.send_bytes(&frame(PING, 0, 0, &[0; 8])).await;
        loop {
            let frame_header = client.read_bytes(9).await;
            let payload = client
                .read_bytes(u16::from_be_bytes([frame_header[1], frame_header[2]]).into())
                .await;
            match frame_header[3] {
                PING => break,
                WINDOW_UPDATE => credit += u32::from_be_bytes(payload.try_into().unwrap()),
                _ => {}
            }
        }
    }
    (client, credit)
}

#[tokio::test]
async fn all_connections_share_one_upload_budget() {
    let (mut proxy, _cgroup) = proxy_in_cgroup().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let (_idle, credit) = begin_uploads(&proxy, 0).await;
    assert_eq!(credit, 0);
    let (first, credit) = begin_uploads(&proxy, 20).await;
    assert!((MEMORY_LIMIT / 16..=MEMORY_LIMIT / 8).contains(&credit), "{credit}");
    assert_eq!(begin_uploads(&proxy, 20).await.1, 0);

    // An upload still succeeds while the budget is exhausted.
    let mut client = http2::client(&proxy).await;
    let request = Request::post("http://a.test/").body(()).unwrap();
    let (response, mut body) = client.send_request(request, false).unwrap();
    body.send_data(vec![0; 200_000].into(), true).unwrap();
    assert_eq!(with_timeout(response).await.unwrap().headers()["content-length"], "200000");

    drop((first, body));
    wait_until(|| proxy.ingress.in_flight_requests().is_empty()).await;
    assert_eq!(begin_uploads(&proxy, 20).await.1, credit);
}

#[tokio::test]
async fn stalled_uploads_do_not_starve_progressing_upload() {
    let (mut proxy, _cgroup) = proxy_in_cgroup().await;
    let _unresponsive = proxy.add_scripted_service("stalled", [route("a.test")]).await;
    let task = proxy.add_scripted_service("web", [route("b.test")]).await;
    let _stalled = [begin_uploads(&proxy, 20).await, begin_uploads(&proxy, 20).await];

    let mut client = http2::client(&proxy).await;
    let request = Request::post("http://b.test/").body(()).unwrap();
    let (_response, mut body) = client.send_request(request, false).unwrap();
    body.send_data(vec![0; 2 << 20].into(), false).unwrap();
    body.reserve_capacity(1 << 20);
    let (mut connection, _) = with_timeout(task.0.accept()).await.unwrap();
    tokio::spawn(async move { tokio::io::copy(&mut connection, &mut tokio::io::sink()).await });
    wait_until(|| body.capacity() > 128 << 10).await;
}

#[tokio::test]
async fn memory_pressure_delays_requests_and_refuses_uploads() {
    let (mut proxy, cgroup) = proxy_in_cgroup().await;
    let _task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let (mut client, _) = begin_uploads(&proxy, 0).await;
    fs::write(cgroup.path().join("memory.current"), MEMORY_LIMIT.to_string()).unwrap();
    tokio::time::sleep(POLL_INTERVAL).await;
    let heads = (0..20).flat_map(|index| {
        frame(HEADERS, END_HEADERS | END_STREAM, 2 * index + 1, POST_HEADER_BLOCK)
    });
    client.send_bytes(&heads.collect::<Vec<_>>()).await;
    let started_requests = || lock(&proxy.backends.connect_attempts).len();
    wait_until(|| started_requests() >= 8).await;

    client.send_bytes(&frame(HEADERS, END_HEADERS, 41, POST_HEADER_BLOCK)).await;
    let reset = frame(RST_STREAM, 0, 41, &u32::from(Reason::REFUSED_STREAM).to_be_bytes());
    assert_eq!(client.read_bytes(reset.len()).await, reset);
    assert_eq!(started_requests(), 8);
    fs::write(cgroup.path().join("memory.current"), "0").unwrap();
    wait_until(|| started_requests() == 20).await;
}
