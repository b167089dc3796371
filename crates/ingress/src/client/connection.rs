//! Serves one client connection: the handshake, then HTTP/1 or HTTP/2, then a tunnel or the close.

use std::pin::Pin;
use std::sync::{Arc, Mutex};

use futures::FutureExt;
use http::StatusCode;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::activity::{ClientTimeout, ConnectionActivity};
use super::stream::MonitoredStream;
use super::{ClientConnection, drive_connection, handshake, http2, lingering_close, parse_error};
use crate::limits::{MAX_BUFFER_BYTES, MAX_HEAD_BYTES};
use crate::request::RequestBody;
use crate::shared::Shared;
use crate::{ByteStream, Scheme, lock, request};

const HEAD_TIMEOUT_RESPONSE: &[u8] = b"HTTP/1.1 408 Request Timeout\r\n\
    connection: close\r\ncluster-reason: client-silent\r\ncontent-length: 0\r\n\r\n";

pub async fn serve(shared: Arc<Shared>, socket: TcpStream, scheme: Scheme) {
    // The future of each phase is boxed, so that a connection holds only the memory of its current phase.
    let handshaking =
        Box::pin(timeout(shared.limits.head_timeout, handshake::accept(&shared, socket, scheme)));
    let Ok(Some(accepted)) = handshaking.await else { return };
    let client = Arc::new(ClientConnection {
        peer: accepted.peer,
        peer_header: request::headers::address_value(accepted.peer.ip()),
        original_source: accepted.original_source,
        server_name: accepted.server_name,
        tls_identity: accepted.identity,
        activity: ConnectionActivity::new(),
        tunnel: Mutex::default(),
        shared,
    });
    if accepted.is_http2 {
        Box::pin(http2::serve(&client, accepted.stream)).await;
    } else if let Some((stream, read_ahead)) = Box::pin(serve_http1(&client, accepted.stream)).await
    {
        let tunnel = lock(&client.tunnel).take();
        match tunnel {
            Some(tunnel) => Box::pin(tunnel.run(stream, read_ahead)).await,
            None => Box::pin(lingering_close(&client, stream)).await,
        }
    }
    // A tunnel holds a reference to `client`, so a tunnel that never ran must be dropped to break the reference cycle.
    let unused_tunnel = lock(&client.tunnel).take();
    drop(unused_tunnel);
}

/// Serves HTTP/1 requests. Returns the stream and its read-ahead bytes, or `None` if the connection must be aborted.
async fn serve_http1(
    client: &Arc<ClientConnection>,
    stream: Box<dyn ByteStream>,
) -> Option<(Box<dyn ByteStream>, bytes::Bytes)> {
    let service = service_fn(|request| {
        let response = request::handle(client, request.map(RequestBody::Http1));
        Box::pin(response.map(Ok::<_, !>))
    });
    let mut connection = http1::Builder::new()
        .header_read_timeout(None)
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(MAX_BUFFER_BYTES)
        .serve_connection(TokioIo::new(MonitoredStream::new(stream, client.clone())), service);
    // hyper's graceful shutdown is not used: it closes an idle connection immediately, although a request may be in
    // transit. During shutdown, our responses carry `Connection: close` instead.
    let mut outcome = drive_connection(client, Pin::new(&mut connection), |_| {}).await;
    if matches!(outcome, Ok(Ok(()))) && client.activity.is_write_blocked() {
        // After any request with `Upgrade`, hyper's future completes without writing its queued output, so drive it
        // again.
        outcome = drive_connection(client, Pin::new(&mut connection), |_| {}).await;
    }
    let parts = connection.into_parts();
    let has_partial_request = !parts.read_buf.trim_ascii().is_empty();
    if has_partial_request {
        client.activity.mark_unread_input();
    }
    let monitored = parts.io.into_inner();
    let needs_error_page = monitored.has_discarded_error_response;
    let (mut stream, head) = monitored.into_parts();
    let linger_timeout = client.shared.limits.linger_timeout;
    match outcome {
        Ok(Ok(())) => {}
        Ok(Err(error)) if error.is_parse() => {
            client.activity.mark_unread_input();
            parse_error::log_rejected_request(
                client,
                &head,
                parse_error::status(&error),
                parse_error::BAD_REQUEST_REASON,
            );
            if needs_error_page {
                let response = parse_error::response(&error, &head);
                timeout(linger_timeout, stream.write_all(response.as_bytes())).await.ok()?.ok()?;
            }
        }
        // Abort the connection, because an orderly close could make a truncated response look complete.
        Ok(Err(_)) | Err(ClientTimeout::Stalled) => return None,
        Err(ClientTimeout::RequestHead) if has_partial_request => {
            parse_error::log_rejected_request(
                client,
                &head,
                StatusCode::REQUEST_TIMEOUT,
                "client-silent",
            );
            timeout(linger_timeout, stream.write_all(HEAD_TIMEOUT_RESPONSE)).await.ok()?.ok()?;
        }
        Err(ClientTimeout::RequestHead | ClientTimeout::Idle) => {}
    }
    Some((stream, parts.read_buf))
}
