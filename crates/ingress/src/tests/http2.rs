//! HTTP/2 from clients and to tasks, and gRPC.

use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request, Response};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::peer::{soon, until};
use super::world::{Task, World, route};
use super::{GET, POST};
use crate::{Connection, Protocol, Route, lock};

async fn client_on(stream: impl Connection + 'static) -> SendRequest<Bytes> {
    let (sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// In clear, with prior knowledge.
pub async fn client(world: &World) -> SendRequest<Bytes> {
    client_on(TcpStream::connect(world.http).await.unwrap()).await
}

struct Calls(mpsc::UnboundedReceiver<(Request<RecvStream>, SendResponse<Bytes>)>);

impl Calls {
    fn at(task: Task) -> Self {
        let (sender, calls) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((stream, _)) = task.0.accept().await {
                let (mut connection, sender) =
                    (h2::server::handshake(stream).await.unwrap(), sender.clone());
                tokio::spawn(async move {
                    while let Some(Ok(call)) = connection.accept().await {
                        let _ = sender.send(call);
                    }
                });
            }
        });
        Self(calls)
    }

    async fn next(&mut self) -> (Request<RecvStream>, SendResponse<Bytes>) {
        soon(self.0.recv()).await.unwrap()
    }
}

fn grpc(host: &str) -> Request<()> {
    let request = Request::post(format!("http://{host}/a.B/C"));
    request.header("content-type", "application/grpc+proto").body(()).unwrap()
}

fn grpc_response() -> Response<()> {
    Response::builder().header("content-type", "application/grpc").body(()).unwrap()
}

async fn data(body: &mut RecvStream) -> Bytes {
    soon(body.data()).await.unwrap().unwrap()
}

#[tokio::test]
async fn http2_becomes_http1_with_one_line_of_cookies() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    world.certify(&["a.test"]);
    let mut client = client_on(world.tls("a.test", "h2").await.unwrap()).await;
    let request =
        (0..150).fold(Request::post("https://a.test:8443/x?y"), |it, _| it.header("cookie", "a=b"));
    let (response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
    body.send_data("hi".into(), true).unwrap();
    let mut response = soon(response).await.unwrap();
    assert_eq!(response.headers()["got-cookie"], ["a=b"; 150].join("; "));
    assert_eq!(response.headers()["got-host"], "a.test:8443");
    assert_eq!(response.headers()["target"], "/x?y");
    assert_eq!(data(response.body_mut()).await, "hi");

    let two_hosts = Request::get("https://a.test/").header("host", "b.test");
    let many = (0..101).fold(Request::get("https://a.test/"), |it, _| it.header("a", "b"));
    for (request, status) in [(two_hosts, 400), (many, 431)] {
        let (response, _) = client.send_request(request.body(()).unwrap(), true).unwrap();
        assert_eq!(soon(response).await.unwrap().status(), status);
    }
}

#[tokio::test]
async fn an_upload_that_is_reset_does_not_look_whole() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let mut client = client(&world).await;
    for reason in [Reason::CANCEL, Reason::NO_ERROR] {
        let request = Request::post("http://a.test/").body(()).unwrap();
        let (_response, mut body) = client.send_request(request, false).unwrap();
        body.send_data("hi".into(), false).unwrap();
        let mut connection = task.accept().await;
        connection.head().await;
        assert_eq!(connection.chunk().await, b"hi");
        body.send_reset(reason);
        assert_eq!(connection.rest().await, "", "{reason}");
    }
}

#[tokio::test]
async fn a_refused_upload_is_not_reset() {
    let world = World::new().await;
    let mut client = client(&world).await;
    let request = Request::put("http://a.test/").body(()).unwrap();
    let (response, mut body) = client.send_request(request, false).unwrap();
    let mut response = soon(response).await.unwrap();
    assert_eq!(response.status(), 404);
    data(response.body_mut()).await;
    // A reset would have come before the next response.
    let next = Request::get("http://a.test/").body(()).unwrap();
    soon(client.send_request(next, true).unwrap().0).await.unwrap();
    body.send_data("rest".into(), true).unwrap();
}

#[tokio::test]
async fn grpc_streams_both_ways_and_keeps_its_trailers() {
    let mut world = World::new().await;
    let mut calls = Calls::at(world.played("web", [route("a.test")]).await);
    let mut client = client(&world).await;
    for breaks_off in [false, true] {
        let (response, mut up) = client.send_request(grpc("a.test"), false).unwrap();
        let (mut request, mut respond) = calls.next().await;
        assert_eq!(request.uri(), "http://a.test/a.B/C");
        assert_eq!(request.headers()["te"], "trailers");
        let mut down = respond.send_response(grpc_response(), false).unwrap();
        let mut response = soon(response).await.unwrap().into_body();
        up.send_data("up".into(), false).unwrap();
        assert_eq!(data(request.body_mut()).await, "up");
        down.send_data("down".into(), false).unwrap();
        assert_eq!(data(&mut response).await, "down");
        if breaks_off {
            down.send_reset(Reason::INTERNAL_ERROR);
        } else {
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", 5.into());
            down.send_trailers(trailers).unwrap();
        }
        let trailers = soon(response.trailers()).await.unwrap().unwrap();
        assert_eq!(trailers["grpc-status"], if breaks_off { "14" } else { "5" });
    }
    assert_eq!(lock(&world.tasks.calls).len(), 1);
}

#[tokio::test]
async fn grpc_callers_get_errors_as_a_status() {
    let mut world = World::new().await;
    world.change_service("web", |service| service.routes = vec![route("a.test")]);
    let mut client = client(&world).await;
    for (host, status, text) in [("a.test", "14", "no ready task"), ("b.test", "12", "No route")] {
        let response = soon(client.send_request(grpc(host), true).unwrap().0).await.unwrap();
        assert_eq!(response.status(), 200);
        assert!(response.body().is_end_stream());
        assert_eq!(response.headers()["grpc-status"], status);
        assert!(response.headers()["grpc-message"].to_str().unwrap().contains(text));
    }
}

#[tokio::test]
async fn a_refused_stream_is_sent_again_with_its_body() {
    let mut world = World::new().await;
    let h2c = Route { protocol: Protocol::H2c, ..route("a.test") };
    let mut calls = Calls::at(world.played("web", [h2c]).await);
    let mut client = world.client().await;
    client.send(POST).await;
    let (mut request, mut respond) = calls.next().await;
    data(request.body_mut()).await;
    respond.send_reset(Reason::REFUSED_STREAM);
    let (mut request, mut respond) = calls.next().await;
    assert_eq!(data(request.body_mut()).await, "hi");
    respond.send_response(Response::new(()), true).unwrap();
    assert_eq!(client.message().await.status(), 200);

    client.send(POST).await;
    calls.next().await.1.send_reset(Reason::INTERNAL_ERROR);
    assert_eq!(client.message().await.outcome(), "502 task-closed");
}

#[tokio::test]
async fn a_download_that_is_reset_does_not_look_whole() {
    let mut world = World::new().await;
    let h2c = Route { protocol: Protocol::H2c, ..route("a.test") };
    let mut calls = Calls::at(world.played("web", [h2c]).await);
    for reason in [Reason::CANCEL, Reason::NO_ERROR] {
        let mut client = world.client().await;
        client.send(GET).await;
        let mut body = calls.next().await.1.send_response(Response::new(()), false).unwrap();
        body.send_data("half".into(), false).unwrap();
        client.head().await;
        assert_eq!(client.chunk().await, b"half");
        body.send_reset(reason);
        assert_eq!(client.rest().await, "", "{reason}");
    }
}

#[tokio::test]
async fn retiring_says_goaway_and_finishes_the_streams() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let mut client = client(&world).await;
    let (response, _) =
        client.send_request(Request::get("http://a.test/").body(()).unwrap(), true).unwrap();
    let mut connection = task.accept().await;
    connection.head().await;
    let ingress = world.ingress.clone();
    let retired = tokio::spawn(async move { ingress.retire(Duration::from_secs(60)).await });
    let refusal = soon(async {
        loop {
            match client.clone().ready().await {
                Ok(_) => tokio::time::sleep(Duration::from_millis(2)).await,
                Err(error) => break error,
            }
        }
    });
    assert!(refusal.await.is_go_away() && !retired.is_finished());
    connection.say_ok().await;
    assert_eq!(data(soon(response).await.unwrap().body_mut()).await, "ok");
    soon(retired).await.unwrap();
}

#[tokio::test]
async fn headers_that_only_http1_forgives_are_mended() {
    let mut world = World::new().await;
    let response_headers = [("own".into(), " value\t".into())].into();
    let task = world.played("web", [Route { response_headers, ..route("a.test") }]).await;
    let mut client = client(&world).await;
    for (status, rest, lengths) in
        [(200, "Content-Length: 2\nContent-Length: 2\n\nok", 1), (204, "Content-Length: 2\n\n", 0)]
    {
        let request = Request::get("http://a.test/").body(()).unwrap();
        let (response, _) = client.send_request(request, true).unwrap();
        let mut connection = task.accept().await;
        connection.head().await;
        connection.send(&format!("HTTP/1.1 {status} X\nConnection: close\n{rest}")).await;
        let response = soon(response).await.unwrap();
        assert_eq!(response.status(), status);
        assert_eq!(response.headers().get_all("content-length").iter().count(), lengths);
        assert_eq!(response.headers()["own"], "value");
    }
}

#[tokio::test]
async fn a_reset_ends_a_request_in_every_phase() {
    let mut world = World::new().await;
    let task = world.played("web", [route("a.test")]).await;
    let mut client = client(&world).await;
    // The proxy waits for the head, for more of the body, or for the client's window.
    for body_bytes in [None, Some(1), Some(200_000)] {
        let request = Request::get("http://a.test/").body(()).unwrap();
        let (mut response, mut stream) = client.send_request(request, true).unwrap();
        let mut connection = task.accept().await;
        connection.head().await;
        if let Some(bytes) = body_bytes {
            connection.send(&format!("HTTP/1.1 200 OK\n\n{}", "x".repeat(bytes))).await;
            data(soon(&mut response).await.unwrap().body_mut()).await;
        }
        stream.send_reset(Reason::CANCEL);
        until(|| world.ingress.under_way().is_empty()).await;
    }
}

#[tokio::test]
async fn a_stalled_upload_does_not_block_another_on_its_connection() {
    let mut world = World::limited(|limits| limits.wait = Duration::from_secs(3600)).await;
    world.service("web", [route("a.test")]).await;
    world.service("unplugged", [route("b.test")]).await;
    let mut client = client(&world).await;
    let [_stalled, response] = ["http://b.test/", "http://a.test/"].map(|url| {
        let (response, mut body) =
            client.send_request(Request::put(url).body(()).unwrap(), false).unwrap();
        body.send_data(vec![0; 2_000_000].into(), true).unwrap();
        response
    });
    assert_eq!(soon(response).await.unwrap().headers()["content-length"], "2000000");
}

#[tokio::test]
async fn the_window_of_a_long_upload_grows_except_for_git() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    for (agent, grows) in [("Mozilla/5.0", true), ("git/2.39.5", false)] {
        let mut client = client(&world).await;
        let request = Request::put("http://a.test/").header("user-agent", agent);
        let (_response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
        let (mut sent, mut largest) = (0, 0);
        while sent < 3_000_000 {
            body.reserve_capacity(1_000_000);
            let window =
                soon(std::future::poll_fn(|cx| body.poll_capacity(cx))).await.unwrap().unwrap();
            body.send_data(vec![0; window].into(), false).unwrap();
            (sent, largest) = (sent + window, largest.max(window));
        }
        assert_eq!(largest > 65_535, grows, "{agent}: {largest}");
    }
}
