//! Which task gets a request, and when another one does.

use std::io;
use std::time::Duration;

use futures::stream;
use tokio_util::io::StreamReader;

use super::peer::until;
use super::world::{World, route};
use super::{GET, POST};
use crate::{Route, lock};

#[tokio::test]
async fn the_fewest_requests_win_and_then_this_node() {
    let mut world = World::new().await;
    let local = world.task("local").await;
    world.service("web", [route("a.test")]).await;
    world.echo_task("other").await;
    world.set_tasks("web", &["web", "local", "other"]);
    let _busy = world.begin(&local, GET).await;
    let mut client = world.client().await;
    let mut turns = Vec::new();
    for _ in 0..4 {
        turns.push(client.ask(GET).await.header("task"));
    }
    assert_eq!(turns, ["other", "web", "other", "web"]);
}

#[tokio::test]
async fn any_request_passes_tasks_that_cannot_be_reached() {
    let mut world = World::limited(|limits| limits.connect = Duration::from_millis(20)).await;
    world.service("web", [route("a.test")]).await;
    world.set_tasks("web", &["refusing", "unplugged", "web"]);
    assert_eq!(world.ask(POST).await.text(), "hi");
    assert_eq!(*lock(&world.tasks.calls), ["refusing", "unplugged", "web"]);
}

#[tokio::test]
async fn the_only_task_is_tried_until_it_listens() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    world.set_tasks("web", &["late"]);
    let mut client = world.client().await;
    client.send(POST).await;
    until(|| lock(&world.tasks.calls).len() >= 2).await;
    world.echo_task("late").await;
    assert_eq!(client.message().await.text(), "hi");
}

#[tokio::test]
async fn a_task_that_never_listens_is_explained_but_not_named() {
    let mut world = World::limited(|limits| limits.wait = Duration::from_millis(100)).await;
    world.service("web", [route("a.test")]).await;
    world.set_tasks("web", &["k3v9"]);
    let response = world.ask(GET).await;
    assert_eq!(response.outcome(), "503 no-ready-task");
    assert!(response.text().contains("`port`") && !response.text().contains("k3v9"));
    assert!(lock(&world.tasks.calls).len() <= 5);
}

#[tokio::test]
async fn only_safe_requests_are_repeated_and_only_once() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let with_body = "GET / HTTP/1.1\nHost: a.test\nContent-Length: 1\n\nx";
    for (request, tries) in
        [(GET, 2), (POST, 1), (with_body, 1), ("DELETE / HTTP/1.1\nHost: a.test\n\n", 1)]
    {
        let mut client = world.client().await;
        client.send(request).await;
        for _ in 0..tries {
            task.accept().await.message().await;
        }
        assert_eq!(client.message().await.outcome(), "502 task-closed");
        assert_eq!(std::mem::take(&mut *lock(&world.tasks.calls)).len(), tries);
    }
    for (said, outcome) in
        [("HTTP/1.1 20", "502 task-closed"), ("-ERR unknown\n", "502 bad-response")]
    {
        let (mut client, mut connection) = world.begin(&task, GET).await;
        connection.send(said).await;
        drop(connection);
        assert_eq!(client.message().await.outcome(), outcome);
    }
}

#[tokio::test]
async fn an_idle_connection_that_the_task_closes_fails_no_request() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let (mut client, mut connection) = world.begin(&task, GET).await;
    connection.say_ok().await;
    client.message().await;

    // It closes as a GET arrives.
    client.send(GET).await;
    connection.head().await;
    drop(connection);
    let mut connection = task.accept().await;
    connection.head().await;
    connection.say_ok().await;
    assert_eq!(client.message().await.status(), 200);

    // A second response on one connection allows POSTs to reuse connections.
    client.send(GET).await;
    connection.head().await;
    connection.say_ok().await;
    client.message().await;

    // It closes just before a POST, with last words as some servers have them.
    for last_words in ["", "HTTP/1.1 408 Request Timeout\n\n"] {
        connection.send(last_words).await;
        drop(connection);
        client.send(POST).await;
        connection = task.accept().await;
        assert_eq!(connection.message().await.text(), "hi");
        connection.say_ok().await;
        assert_eq!(client.message().await.status(), 200);
    }
}

#[tokio::test]
async fn a_body_that_could_not_be_written_goes_to_the_next_connection() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    // Reading shows nothing yet, but writing fails.
    let quiet = StreamReader::new(stream::pending::<io::Result<&[u8]>>());
    let (broken, _) = tokio::io::duplex(1);
    lock(&world.tasks.prepared).push(Box::new(tokio::io::join(quiet, broken)));
    assert_eq!(world.ask(POST).await.text(), "hi");
    assert_eq!(lock(&world.tasks.calls).len(), 2);
}

#[tokio::test]
async fn a_cookie_keeps_a_visitor_at_a_task_while_that_is_there() {
    let mut world = World::new().await;
    world.service("web", [Route { sticky: true, ..route("a.test") }]).await;
    world.echo_task("local").await;
    let set = world.ask(GET).await.header("set-cookie");
    let (cookie, attributes) = set.split_once("; ").unwrap();
    assert_eq!(attributes, "Path=/; HttpOnly; SameSite=Lax");

    world.set_tasks("web", &["local", "web"]);
    let request =
        format!("GET / HTTP/1.1\nHost: a.test\nCookie: cluster-task=no; a=b; {cookie}\n\n");
    let response = world.ask(&request).await;
    assert_eq!((response.header("task"), response.header("set-cookie")), ("web".into(), "".into()));

    world.set_tasks("web", &["local"]);
    let new = world.ask(&request).await.header("set-cookie");
    assert!(new.starts_with("cluster-task=") && new != set);
}
