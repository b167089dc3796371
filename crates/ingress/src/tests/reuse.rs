//! Tests of when a non-retryable request may reuse an idle connection.

use super::fixture::{TestProxy, route};
use super::peer::RawPeer;
use super::{GET, POST};
use crate::lock;

async fn respond(client: &mut RawPeer, connection: &mut RawPeer) {
    connection.read_message().await;
    connection.send_ok().await;
    assert_eq!(client.read_message().await.status(), 200);
}

#[tokio::test]
async fn late_unannounced_close_loses_no_post() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    tokio::spawn(async move {
        loop {
            let mut connection = task.accept().await;
            connection.read_message().await;
            connection.send_ok().await;
            // Close the connection without warning, just as the next request starts to arrive.
            let _ = tokio::io::AsyncReadExt::read_u8(&mut connection.0).await;
        }
    });
    let mut client = proxy.client().await;
    for request in [POST, POST, GET, GET, POST].repeat(40) {
        assert_eq!(client.round_trip(request).await.status_and_reason(), "200");
    }
}

#[tokio::test]
async fn posts_reuse_connections_only_while_keep_alive_is_proven() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let mut client = proxy.client().await;
    client.send(GET).await;
    let mut connection = task.accept().await;
    for next in [GET, POST, GET] {
        respond(&mut client, &mut connection).await;
        client.send(next).await;
    }
    connection.read_head().await;
    drop(connection);
    let mut connection = task.accept().await;
    respond(&mut client, &mut connection).await;
    client.send(POST).await;
    assert_eq!(connection.read_until_close().await, "");
    respond(&mut client, &mut task.accept().await).await;
}

#[tokio::test]
async fn ping_proves_keep_alive_for_post_only_task() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let mut client = proxy.client().await;
    for _ in 0..200 {
        assert_eq!(client.round_trip(POST).await.text(), "hi");
    }
    let connections = lock(&proxy.backends.connect_attempts).len();
    assert!((100..200).contains(&connections), "{connections}");
}
