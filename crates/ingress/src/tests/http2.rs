//! Tests of HTTP/2 on the client side and the task side, and of gRPC.

use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request, Response};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::fixture::{ScriptedTask, TestProxy, route};
use super::peer::{wait_until, with_timeout};
use super::{GET, POST};
use crate::{BackendProtocol, ByteStream, Route, lock};

async fn client_on_stream(stream: impl ByteStream + 'static) -> SendRequest<Bytes> {
    let (sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// Connects a cleartext HTTP/2 client with prior knowledge.
pub async fn client(proxy: &TestProxy) -> SendRequest<Bytes> {
    client_on_stream(TcpStream::connect(proxy.http).await.unwrap()).await
}

/// A mock HTTP/2 task that passes the requests it receives to the test.
struct Http2Task(mpsc::UnboundedReceiver<(Request<RecvStream>, SendResponse<Bytes>)>);

impl Http2Task {
    fn spawn(task: ScriptedTask) -> Self {
        let (sender, requests) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((stream, _)) = task.0.accept().await {
                let (mut connection, sender) =
                    (h2::server::handshake(stream).await.unwrap(), sender.clone());
                tokio::spawn(async move {
                    while let Some(Ok(request)) = connection.accept().await {
                        let _ = sender.send(request);
                    }
                });
            }
        });
        Self(requests)
    }

    async fn next_request(&mut self) -> (Request<RecvStream>, SendResponse<Bytes>) {
        with_timeout(self.0.recv()).await.unwrap()
    }
}

fn grpc_request(host: &str) -> Request<()> {
    let request = Request::post(format!("http://{host}/a.B/C"));
    request.header("content-type", "application/grpc+proto").body(()).unwrap()
}

fn grpc_response() -> Response<()> {
    Response::builder().header("content-type", "application/grpc").body(()).unwrap()
}

async fn read_data(body: &mut RecvStream) -> Bytes {
    with_timeout(body.data()).await.unwrap().unwrap()
}

#[tokio::test]
async fn http2_cookies_are_joined_for_http1_tasks() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.add_certificate(&["a.test"]);
    let mut client = client_on_stream(proxy.connect_tls("a.test", "h2").await.unwrap()).await;
    let request = (0..150).fold(Request::post("https://a.test:8443/x?y"), |builder, _| {
        builder.header("cookie", "a=b")
    });
    let (response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
    body.send_data("hi".into(), true).unwrap();
    let mut response = with_timeout(response).await.unwrap();
    assert_eq!(response.headers()["got-cookie"], ["a=b"; 150].join("; "));
    assert_eq!(response.headers()["got-host"], "a.test:8443");
    assert_eq!(response.headers()["target"], "/x?y");
    assert_eq!(read_data(response.body_mut()).await, "hi");

    let two_hosts = Request::get("https://a.test/").header("host", "b.test");
    let too_many_fields =
        (0..101).fold(Request::get("https://a.test/"), |builder, _| builder.header("a", "b"));
    for (request, status) in [(two_hosts, 400), (too_many_fields, 431)] {
        let (response, _) = client.send_request(request.body(()).unwrap(), true).unwrap();
        assert_eq!(with_timeout(response).await.unwrap().status(), status);
    }
}

#[tokio::test]
async fn reset_upload_does_not_look_complete() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let mut client = client(&proxy).await;
    for reason in [Reason::CANCEL, Reason::NO_ERROR] {
        let request = Request::post("http://a.test/").body(()).unwrap();
        let (_response, mut body) = client.send_request(request, false).unwrap();
        body.send_data("hi".into(), false).unwrap();
        let mut connection = task.accept().await;
        connection.read_head().await;
        assert_eq!(connection.read_chunk().await, b"hi");
        body.send_reset(reason);
        assert_eq!(connection.read_until_close().await, "", "{reason}");
    }
}

#[tokio::test]
async fn rejected_upload_is_not_reset() {
    let proxy = TestProxy::new().await;
    let mut client = client(&proxy).await;
    let request = Request::put("http://a.test/").body(()).unwrap();
    let (response, mut body) = client.send_request(request, false).unwrap();
    let mut response = with_timeout(response).await.unwrap();
    assert_eq!(response.status(), 404);
    read_data(response.body_mut()).await;
    // A reset would have arrived before the next response.
    let next_request = Request::get("http://a.test/").body(()).unwrap();
    with_timeout(client.send_request(next_request, true).unwrap().0).await.unwrap();
    body.send_data("rest".into(), true).unwrap();
}

#[tokio::test]
async fn grpc_streams_bidirectionally_and_keeps_trailers() {
    let mut proxy = TestProxy::new().await;
    let mut task = Http2Task::spawn(proxy.add_scripted_service("web", [route("a.test")]).await);
    let mut client = client(&proxy).await;
    for is_aborted in [false, true] {
        let (response, mut request_stream) =
            client.send_request(grpc_request("a.test"), false).unwrap();
        let (mut request, mut respond) = task.next_request().await;
        assert_eq!(request.uri(), "http://a.test/a.B/C");
        assert_eq!(request.headers()["te"], "trailers");
        let mut response_stream = respond.send_response(grpc_response(), false).unwrap();
        let mut response = with_timeout(response).await.unwrap().into_body();
        request_stream.send_data("up".into(), false).unwrap();
        assert_eq!(read_data(request.body_mut()).await, "up");
        response_stream.send_data("down".into(), false).unwrap();
        assert_eq!(read_data(&mut response).await, "down");
        if is_aborted {
            response_stream.send_reset(Reason::INTERNAL_ERROR);
        } else {
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", 5.into());
            response_stream.send_trailers(trailers).unwrap();
        }
        let trailers = with_timeout(response.trailers()).await.unwrap().unwrap();
        assert_eq!(trailers["grpc-status"], if is_aborted { "14" } else { "5" });
    }
    assert_eq!(lock(&proxy.backends.connect_attempts).len(), 1);
}

#[tokio::test]
async fn grpc_clients_receive_errors_as_grpc_status() {
    let mut proxy = TestProxy::new().await;
    proxy.update_service("web", |service| service.routes = vec![route("a.test")]);
    let mut client = client(&proxy).await;
    for (host, status, message) in [("a.test", "14", "no ready task"), ("b.test", "12", "No route")]
    {
        let response =
            with_timeout(client.send_request(grpc_request(host), true).unwrap().0).await.unwrap();
        assert_eq!(response.status(), 200);
        assert!(response.body().is_end_stream());
        assert_eq!(response.headers()["grpc-status"], status);
        assert!(response.headers()["grpc-message"].to_str().unwrap().contains(message));
    }
}

#[tokio::test]
async fn refused_stream_is_retried_with_its_body() {
    let mut proxy = TestProxy::new().await;
    let h2c = Route { protocol: BackendProtocol::H2c, ..route("a.test") };
    let mut task = Http2Task::spawn(proxy.add_scripted_service("web", [h2c]).await);
    let mut client = proxy.client().await;
    client.send(POST).await;
    let (mut request, mut respond) = task.next_request().await;
    read_data(request.body_mut()).await;
    respond.send_reset(Reason::REFUSED_STREAM);
    let (mut request, mut respond) = task.next_request().await;
    assert_eq!(read_data(request.body_mut()).await, "hi");
    respond.send_response(Response::new(()), true).unwrap();
    assert_eq!(client.read_message().await.status(), 200);

    client.send(POST).await;
    task.next_request().await.1.send_reset(Reason::INTERNAL_ERROR);
    assert_eq!(client.read_message().await.status_and_reason(), "502 task-closed");
}

#[tokio::test]
async fn response_to_head_gets_no_length_that_the_task_has_not_sent() {
    let mut proxy = TestProxy::new().await;
    let h2c = Route { protocol: BackendProtocol::H2c, ..route("a.test") };
    let mut task = Http2Task::spawn(proxy.add_scripted_service("web", [h2c]).await);
    let mut client = client(&proxy).await;
    let request = Request::head("http://a.test/").body(()).unwrap();
    let (response, _) = client.send_request(request, true).unwrap();
    let (_request, mut respond) = task.next_request().await;
    let _open_stream = respond.send_response(Response::new(()), false).unwrap();
    let response = with_timeout(response).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers().get("content-length"), None);
}

#[tokio::test]
async fn reset_response_does_not_look_complete() {
    let mut proxy = TestProxy::new().await;
    let h2c = Route { protocol: BackendProtocol::H2c, ..route("a.test") };
    let mut task = Http2Task::spawn(proxy.add_scripted_service("web", [h2c]).await);
    for reason in [Reason::CANCEL, Reason::NO_ERROR] {
        let mut client = proxy.client().await;
        client.send(GET).await;
        let mut body = task.next_request().await.1.send_response(Response::new(()), false).unwrap();
        body.send_data("half".into(), false).unwrap();
        client.read_head().await;
        assert_eq!(client.read_chunk().await, b"half");
        body.send_reset(reason);
        assert_eq!(client.read_until_close().await, "", "{reason}");
    }
}

#[tokio::test]
async fn shutdown_sends_goaway_and_finishes_open_streams() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let mut client = client(&proxy).await;
    let (response, _) =
        client.send_request(Request::get("http://a.test/").body(()).unwrap(), true).unwrap();
    let mut connection = task.accept().await;
    connection.read_head().await;
    let ingress = proxy.ingress.clone();
    let shutdown = tokio::spawn(async move { ingress.shutdown(Duration::from_secs(60)).await });
    let stream_error = with_timeout(async {
        loop {
            match client.clone().ready().await {
                Ok(_) => tokio::time::sleep(Duration::from_millis(2)).await,
                Err(error) => break error,
            }
        }
    });
    assert!(stream_error.await.is_go_away() && !shutdown.is_finished());
    connection.send_ok().await;
    assert_eq!(read_data(with_timeout(response).await.unwrap().body_mut()).await, "ok");
    with_timeout(shutdown).await.unwrap();
}

#[tokio::test]
async fn headers_invalid_in_http2_are_normalized() {
    let mut proxy = TestProxy::new().await;
    let response_headers = [("own".into(), " value\t".into())].into();
    let task =
        proxy.add_scripted_service("web", [Route { response_headers, ..route("a.test") }]).await;
    let mut client = client(&proxy).await;
    for (status, rest, length_header_count) in
        [(200, "Content-Length: 2\nContent-Length: 2\n\nok", 1), (204, "Content-Length: 2\n\n", 0)]
    {
        let request = Request::get("http://a.test/").body(()).unwrap();
        let (response, _) = client.send_request(request, true).unwrap();
        let mut connection = task.accept().await;
        connection.read_head().await;
        connection.send(&format!("HTTP/1.1 {status} X\nConnection: close\n{rest}")).await;
        let response = with_timeout(response).await.unwrap();
        assert_eq!(response.status(), status);
        assert_eq!(
            response.headers().get_all("content-length").iter().count(),
            length_header_count
        );
        assert_eq!(response.headers()["own"], "value");
    }
}

#[tokio::test]
async fn stream_reset_cancels_request_in_every_phase() {
    let mut proxy = TestProxy::new().await;
    let task = proxy.add_scripted_service("web", [route("a.test")]).await;
    let mut client = client(&proxy).await;
    // The reset arrives while the proxy waits for the response head, for more body data, or for the client's window.
    for body_bytes in [None, Some(1), Some(200_000)] {
        let request = Request::get("http://a.test/").body(()).unwrap();
        let (mut response, mut stream) = client.send_request(request, true).unwrap();
        let mut connection = task.accept().await;
        connection.read_head().await;
        if let Some(bytes) = body_bytes {
            connection.send(&format!("HTTP/1.1 200 OK\n\n{}", "x".repeat(bytes))).await;
            read_data(with_timeout(&mut response).await.unwrap().body_mut()).await;
        }
        stream.send_reset(Reason::CANCEL);
        wait_until(|| proxy.ingress.in_flight_requests().is_empty()).await;
    }
}

#[tokio::test]
async fn stalled_upload_does_not_block_other_streams() {
    let mut proxy =
        TestProxy::with_limits(|limits| limits.queue_timeout = Duration::from_secs(3600)).await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.add_echo_service("blackhole", [route("b.test")]).await;
    let mut client = client(&proxy).await;
    let [_stalled, response] = ["http://b.test/", "http://a.test/"].map(|url| {
        let (response, mut body) =
            client.send_request(Request::put(url).body(()).unwrap(), false).unwrap();
        body.send_data(vec![0; 2_000_000].into(), true).unwrap();
        response
    });
    assert_eq!(with_timeout(response).await.unwrap().headers()["content-length"], "2000000");
}

#[tokio::test]
async fn upload_window_grows_except_for_git() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    for (agent, grows) in [("Mozilla/5.0", true), ("git/2.39.5", false)] {
        let mut client = client(&proxy).await;
        let request = Request::put("http://a.test/").header("user-agent", agent);
        let (_response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
        let (mut sent, mut largest) = (0, 0);
        while sent < 3_000_000 {
            body.reserve_capacity(1_000_000);
            let window = with_timeout(std::future::poll_fn(|cx| body.poll_capacity(cx)))
                .await
                .unwrap()
                .unwrap();
            body.send_data(vec![0; window].into(), false).unwrap();
            (sent, largest) = (sent + window, largest.max(window));
        }
        assert_eq!(largest > 65_535, grows, "{agent}: {largest}");
    }
}
