//! Serves one client connection: the handshake, then HTTP/1 or HTTP/2, then a tunnel or the close.

use std::convert::Infallible;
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

const TOO_SLOW: &[u8] = b"HTTP/1.1 408 Request Timeout\r\n\
    connection: close\r\ncluster-reason: client-silent\r\ncontent-length: 0\r\n\r\n";

pub async fn serve(shared: Arc<Shared>, socket: TcpStream, scheme: Scheme) {
    // Each phase is boxed, so that a connection holds only the memory of the one that it is in.
    let opening =
        Box::pin(timeout(shared.limits.head_timeout, handshake::accept(&shared, socket, scheme)));
    let Ok(Some(opened)) = opening.await else { return };
    let client = Arc::new(ClientConnection {
        peer: opened.peer,
        peer_header: request::headers::address_value(opened.peer.ip()),
        original_source: opened.original_source,
        server_name: opened.server_name,
        identity: opened.identity,
        activity: ConnectionActivity::new(),
        tunnel: Mutex::default(),
        shared,
    });
    if opened.is_http2 {
        Box::pin(http2::serve(&client, opened.stream)).await;
    } else if let Some((stream, unread)) = Box::pin(serve_http1(&client, opened.stream)).await {
        let tunnel = lock(&client.tunnel).take();
        match tunnel {
            Some(tunnel) => Box::pin(tunnel.run(stream, unread)).await,
            None => Box::pin(lingering_close(&client, stream)).await,
        }
    }
    // It refers to the client, so one that never ran would keep both alive.
    let unused = lock(&client.tunnel).take();
    drop(unused);
}

/// Returns the stream and what was read ahead, unless the connection is to be cut.
async fn serve_http1(
    client: &Arc<ClientConnection>,
    stream: Box<dyn ByteStream>,
) -> Option<(Box<dyn ByteStream>, bytes::Bytes)> {
    let service = service_fn(|request| {
        let response = request::handle(client, request.map(RequestBody::Http1));
        Box::pin(response.map(Ok::<_, Infallible>))
    });
    let mut connection = http1::Builder::new()
        .header_read_timeout(None)
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(MAX_BUFFER_BYTES)
        .serve_connection(TokioIo::new(MonitoredStream::new(stream, client.clone())), service);
    // hyper's graceful shutdown closes an idle connection at once, though a request may be on its way. Our responses
    // say `Connection: close` instead.
    let mut end = drive_connection(client, Pin::new(&mut connection), |_| {}).await;
    if matches!(end, Ok(Ok(()))) && client.activity.is_write_blocked() {
        // After any request with `Upgrade`, hyper ends once without writing what it has queued.
        end = drive_connection(client, Pin::new(&mut connection), |_| {}).await;
    }
    let parts = connection.into_parts();
    let has_begun = !parts.read_buf.trim_ascii().is_empty();
    if has_begun {
        client.activity.mark_unread_input();
    }
    let watched = parts.io.into_inner();
    let owes_error_page = watched.has_discarded_error_response;
    let (mut stream, head) = watched.into_parts();
    let linger = client.shared.limits.linger_timeout;
    match end {
        Ok(Ok(())) => {}
        Ok(Err(error)) if error.is_parse() => {
            client.activity.mark_unread_input();
            parse_error::log(
                client,
                &head,
                parse_error::status(&error),
                parse_error::BAD_REQUEST_REASON,
            );
            if owes_error_page {
                let response = parse_error::response(&error, &head);
                timeout(linger, stream.write_all(response.as_bytes())).await.ok()?.ok()?;
            }
        }
        // An orderly close could make a response that broke off look whole.
        Ok(Err(_)) | Err(ClientTimeout::Stalled) => return None,
        Err(ClientTimeout::Head) if has_begun => {
            parse_error::log(client, &head, StatusCode::REQUEST_TIMEOUT, "client-silent");
            timeout(linger, stream.write_all(TOO_SLOW)).await.ok()?.ok()?;
        }
        Err(ClientTimeout::Head | ClientTimeout::Idle) => {}
    }
    Some((stream, parts.read_buf))
}
