//! Bounds on the memory of HTTP/2 clients.

use std::fs;

use h2::Reason;
use http::Request;
use tempfile::TempDir;

use super::bursts::{END_HEADERS, END_STREAM, HEADERS, POST, frame, preface};
use super::http2;
use super::peer::{Peer, soon, until};
use super::world::{World, route};
use crate::limits::Limits;
use crate::memory::PERIOD;
use crate::{MemoryLimit, Options, lock};

const RST_STREAM: u8 = 3;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const LIMIT: u32 = 16 << 20;

async fn world_in_cgroup() -> (World, TempDir) {
    let cgroup = tempfile::tempdir().unwrap();
    for (name, value) in [("memory.max", LIMIT), ("memory.current", 0), ("memory.stat", 0)] {
        fs::write(cgroup.path().join(name), value.to_string()).unwrap();
    }
    let memory = Some(MemoryLimit::open(cgroup.path()).unwrap());
    (World::with(Options { memory, ..Options::default() }, Limits::default()).await, cgroup)
}

/// Begins uploads on a new connection, and returns the credit that it gets beyond the default window.
async fn begin_uploads(world: &World, count: u32) -> (Peer, u32) {
    let (mut client, mut credit) = (world.client().await, 0);
    let heads = (0..count).flat_map(|index| frame(HEADERS, END_HEADERS, 2 * index + 1, POST));
    client.send_bytes(&[preface(), heads.collect()].concat()).await;
    // The reply to the first ping may overtake the window updates.
    for _ in 0..2 {
        client.send_bytes(&frame(PING, 0, 0, &[0; 8])).await;
        loop {
            let head = client.bytes(9).await;
            let payload = client.bytes(u16::from_be_bytes([head[1], head[2]]).into()).await;
            match head[3] {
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
    let (mut world, _cgroup) = world_in_cgroup().await;
    world.service("web", [route("a.test")]).await;
    let (_idle, credit) = begin_uploads(&world, 0).await;
    assert_eq!(credit, 0);
    let (first, credit) = begin_uploads(&world, 20).await;
    assert!((LIMIT / 16..=LIMIT / 8).contains(&credit), "{credit}");
    assert_eq!(begin_uploads(&world, 20).await.1, 0);

    // An upload still succeeds while the budget is exhausted.
    let mut client = http2::client(&world).await;
    let request = Request::post("http://a.test/").body(()).unwrap();
    let (response, mut body) = client.send_request(request, false).unwrap();
    body.send_data(vec![0; 200_000].into(), true).unwrap();
    assert_eq!(soon(response).await.unwrap().headers()["content-length"], "200000");

    drop((first, body));
    until(|| world.ingress.under_way().is_empty()).await;
    assert_eq!(begin_uploads(&world, 20).await.1, credit);
}

#[tokio::test]
async fn stalled_uploads_leave_a_large_window_for_one_that_progresses() {
    let (mut world, _cgroup) = world_in_cgroup().await;
    let _silent = world.played("stalled", [route("a.test")]).await;
    let task = world.played("web", [route("b.test")]).await;
    let _stalled = [begin_uploads(&world, 20).await, begin_uploads(&world, 20).await];

    let mut client = http2::client(&world).await;
    let request = Request::post("http://b.test/").body(()).unwrap();
    let (_response, mut body) = client.send_request(request, false).unwrap();
    body.send_data(vec![0; 2 << 20].into(), false).unwrap();
    body.reserve_capacity(1 << 20);
    let (mut connection, _) = soon(task.0.accept()).await.unwrap();
    tokio::spawn(async move { tokio::io::copy(&mut connection, &mut tokio::io::sink()).await });
    until(|| body.capacity() > 128 << 10).await;
}

#[tokio::test]
async fn further_requests_wait_and_further_uploads_are_refused_while_memory_is_short() {
    let (mut world, cgroup) = world_in_cgroup().await;
    let _task = world.played("web", [route("a.test")]).await;
    let (mut client, _) = begin_uploads(&world, 0).await;
    fs::write(cgroup.path().join("memory.current"), LIMIT.to_string()).unwrap();
    tokio::time::sleep(PERIOD).await;
    let heads =
        (0..20).flat_map(|index| frame(HEADERS, END_HEADERS | END_STREAM, 2 * index + 1, POST));
    client.send_bytes(&heads.collect::<Vec<_>>()).await;
    let started = || lock(&world.tasks.calls).len();
    until(|| started() >= 8).await;

    client.send_bytes(&frame(HEADERS, END_HEADERS, 41, POST)).await;
    let reset = frame(RST_STREAM, 0, 41, &u32::from(Reason::REFUSED_STREAM).to_be_bytes());
    assert_eq!(client.bytes(reset.len()).await, reset);
    assert_eq!(started(), 8);
    fs::write(cgroup.path().join("memory.current"), "0").unwrap();
    until(|| started() == 20).await;
}
