//! When a request that cannot be repeated may use an idle connection.

use super::peer::Peer;
use super::world::{World, route};
use super::{GET, POST};
use crate::lock;

async fn respond(client: &mut Peer, connection: &mut Peer) {
    connection.message().await;
    connection.say_ok().await;
    assert_eq!(client.message().await.status(), 200);
}

#[tokio::test]
async fn no_post_is_lost_however_late_a_task_closes_after_its_response() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    tokio::spawn(async move {
        loop {
            let mut connection = task.accept().await;
            connection.message().await;
            connection.say_ok().await;
            let _ = tokio::io::AsyncReadExt::read_u8(&mut connection.0).await;
        }
    });
    let mut client = world.client().await;
    for request in [POST, POST, GET, GET, POST].repeat(40) {
        assert_eq!(client.ask(request).await.outcome(), "200");
    }
}

#[tokio::test]
async fn posts_reuse_connections_from_a_proof_until_an_unannounced_close() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let mut client = world.client().await;
    client.send(GET).await;
    let mut connection = task.accept().await;
    for next in [GET, POST, GET] {
        respond(&mut client, &mut connection).await;
        client.send(next).await;
    }
    connection.head().await;
    drop(connection);
    let mut connection = task.accept().await;
    respond(&mut client, &mut connection).await;
    client.send(POST).await;
    assert_eq!(connection.rest().await, "");
    respond(&mut client, &mut task.accept().await).await;
}

#[tokio::test]
async fn a_task_that_gets_only_posts_is_proven_by_a_ping() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    let mut client = world.client().await;
    for _ in 0..200 {
        assert_eq!(client.ask(POST).await.text(), "hi");
    }
    let connections = lock(&world.tasks.calls).len();
    assert!((100..200).contains(&connections), "{connections}");
}
