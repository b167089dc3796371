//! Tasks and processes come and go, and no request fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tokio::net::{TcpSocket, TcpStream};

use super::peer::{Peer, soon, until};
use super::world::{World, route};
use super::{GET, POST, SWITCHED, UPGRADE};
use crate::{Ingress, Options, Scheme, lock};

#[tokio::test]
async fn a_request_waits_for_the_next_task() {
    let mut world = World::new().await;
    let old = world.played("web", [route("a.test")]).await;
    let mut client = world.client().await;
    client.send(GET).await;
    let mut connection = old.accept().await;
    connection.head().await;
    connection.say_ok().await;
    client.message().await;

    world.set_tasks("web", &[]);
    assert_eq!(connection.rest().await, "");
    client.send("POST / HTTP/1.1\nHost: a.test\nContent-Length: 2\n\nhi").await;
    until(|| world.ingress.under_way().get("web") == Some(&1)).await;
    world.echo_task("new").await;
    world.set_tasks("web", &["new"]);
    assert_eq!(client.message().await.text(), "hi");
    assert!(world.ingress.under_way().is_empty());
}

#[tokio::test]
async fn waiting_has_bounds() {
    let mut world = World::limited(|limits| {
        limits.waiting_requests = 1;
        // A request that waits to the end is not answered in this test.
        limits.wait = Duration::from_secs(3600);
    })
    .await;
    world.change_service("new", |service| service.routes = vec![route("new.test")]);
    let response = world.get("new.test", "/").await;
    assert_eq!(
        (response.outcome(), response.header("retry-after")),
        ("503 no-ready-task".into(), "5".into())
    );
    assert!(response.text().contains("clusterctl explain new"));

    world.service("web", [route("a.test")]).await;
    world.set_tasks("web", &[]);
    let mut first = world.client().await;
    first.send(GET).await;
    until(|| !world.ingress.under_way().is_empty()).await;
    assert_eq!(world.ask(GET).await.outcome(), "503 no-ready-task");
    world.change(|config| config.services.clear());
    assert_eq!(first.message().await.outcome(), "503 no-ready-task");
}

#[tokio::test]
async fn a_task_that_left_finishes_its_request_and_gets_no_other() {
    let mut world = World::new().await;
    let old = world.played("web", [route("a.test")]).await;
    let (mut client, mut connection) = world.begin(&old, GET).await;
    world.echo_task("new").await;
    world.set_tasks("web", &["new"]);
    connection.say_ok().await;
    assert_eq!(client.message().await.text(), "ok");
    assert_eq!(connection.rest().await, "");
    assert_eq!(client.ask(GET).await.header("task"), "new");
}

#[tokio::test]
async fn streams_end_soon_after_their_task_has_left_and_do_not_count() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    world.change_service("web", |service| service.stream_drain_ms = 100);
    let (mut socket, mut socket_end) = world.begin(&task, UPGRADE).await;
    socket_end.send(SWITCHED).await;
    assert_eq!(socket.head().await.status(), 101);
    let (mut events, mut events_end) = world.begin(&task, GET).await;
    events_end.send("HTTP/1.1 200 OK\nContent-Type: text/event-stream; charset=utf-8\n\n").await;
    assert_eq!(events.head().await.status(), 200);
    assert!(world.ingress.under_way().is_empty());

    world.service("other", [route("b.test")]).await;
    world.change_service("web", |service| service.routes.push(route("c.test")));
    socket_end.send("still").await;
    assert_eq!(socket.bytes(5).await, b"still");

    let left = Instant::now();
    world.set_tasks("web", &[]);
    assert_eq!(socket.rest().await, "");
    assert!(left.elapsed() >= Duration::from_millis(100));
    assert_eq!(events.chunk().await, b"");
    assert_eq!((socket_end.rest().await, events_end.rest().await), Default::default());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_while_tasks_and_the_process_are_replaced() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    let answered = Arc::new(AtomicUsize::new(0));
    let mut clients = Vec::new();
    for _ in 0..8 {
        let (mut client, answered) = (world.client().await, answered.clone());
        clients.push(tokio::spawn(async move {
            loop {
                let response = client.ask(POST).await;
                assert_eq!(response.text(), "hi");
                answered.fetch_add(1, Relaxed);
                if response.header("connection") == "close" {
                    return;
                }
            }
        }));
    }
    for round in 0..10 {
        if round % 2 == 0 {
            world.set_tasks("web", &[]);
        }
        lock(&world.tasks.addresses).clear();
        world.echo_task(&round.to_string()).await;
        world.set_tasks("web", &[&round.to_string()]);
        let before = answered.load(Relaxed);
        until(|| answered.load(Relaxed) > before + 30).await;
    }
    soon(world.ingress.retire(Duration::from_secs(60))).await;
    for client in clients {
        client.await.unwrap();
    }
}

#[tokio::test]
async fn retiring_serves_what_is_queued_and_closes_what_is_idle() {
    let mut world = World::limited(|it| it.idle_client_retiring = Duration::from_millis(50)).await;
    world.service("web", [route("a.test")]).await;
    let mut idle = world.client().await;
    idle.ask(GET).await;
    soon(world.ingress.retire(Duration::from_secs(60))).await;
    assert_eq!(idle.rest().await, "");

    let ingress = Ingress::new(world.tasks.clone(), Options::default());
    ingress.configure(world.config.clone());
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(8).unwrap();
    let mut queued = Peer::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
    let (serving, retiring) =
        (ingress.serve(listener, Scheme::Http), ingress.retire(Duration::from_secs(60)));
    let ((), (), response) = soon(futures::future::join3(serving, retiring, queued.ask(GET))).await;
    assert_eq!((response.status(), response.header("connection")), (200, "close".into()));
}

#[tokio::test]
async fn retiring_ends_with_its_grace() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let _request = world.begin(&task, GET).await;
    let began = Instant::now();
    soon(world.ingress.retire(Duration::from_millis(50))).await;
    assert!(began.elapsed() >= Duration::from_millis(50));
}

#[tokio::test]
async fn one_service_cannot_fill_the_queue() {
    let mut world =
        World::limited(|it| (it.waiting_requests, it.wait) = (4, Duration::from_secs(3600))).await;
    for (service, host) in [("busy", "b.test"), ("web", "a.test")] {
        world.service(service, [route(host)]).await;
    }
    // The second round shows that the places are returned.
    for _ in 0..2 {
        world.set_tasks("busy", &[]);
        world.set_tasks("web", &[]);
        let mut waiting = Vec::new();
        for host in ["b.test", "b.test", "a.test"] {
            let mut client = world.client().await;
            client.send(&GET.replace("a.test", host)).await;
            waiting.push(client);
            until(|| world.ingress.under_way().values().sum::<u32>() == waiting.len() as u32).await;
            if waiting.len() == 2 {
                assert_eq!(world.get("b.test", "/").await.outcome(), "503 no-ready-task");
            }
        }
        world.set_tasks("busy", &["busy"]);
        world.set_tasks("web", &["web"]);
        for mut client in waiting {
            assert_eq!(client.message().await.status(), 200);
        }
    }
}
