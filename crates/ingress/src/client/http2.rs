//! Serves a client's HTTP/2 connection.
//!
//! This module uses h2 directly, because hyper's server can neither resize flow-control windows nor send interim
//! responses.

mod body;
mod downgrade;
mod resets;
mod response;
mod windows;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::Request;
use tokio::time::{sleep, timeout};

pub use self::body::Http2Body;
use self::resets::ResetLogger;
pub use self::response::Http2Responder;
use self::windows::ReceiveWindows;
use super::activity::ClientTimeout;
use super::{ClientConnection, drive_connection, lingering_close};
use crate::limits::{MAX_BUFFER_BYTES, MAX_HEAD_BYTES, MAX_HTTP2_STREAMS};
use crate::request::RequestBody;
use crate::{ByteStream, memory, request};

/// Limit on the memory overhead of small buffered DATA frames, above which h2 closes the connection. It is large enough
/// for a stream to fill its window with messages of 16 bytes.
const SMALL_FRAME_BUDGET: usize = 4 << 20;
/// Maximum number of concurrent streams per connection under memory pressure. Further requests wait or are refused,
/// because each response needs buffers.
const STREAMS_UNDER_MEMORY_PRESSURE: usize = 8;

pub async fn serve(client: &Arc<ClientConnection>, mut stream: Box<dyn ByteStream>) {
    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(MAX_HTTP2_STREAMS)
        .data_frame_budget(SMALL_FRAME_BUDGET)
        // A browser that leaves a page cancels all its requests at once. Above this limit h2 closes the connection.
        .max_pending_accept_reset_streams(MAX_HTTP2_STREAMS as usize)
        .max_header_list_size(MAX_HEAD_BYTES as u32)
        .max_send_buffer_size(MAX_BUFFER_BYTES)
        .handshake(ResetLogger::new(&mut stream, client));
    let Ok(Ok(connection)) = drive_connection(client, Box::pin(handshake).as_mut(), |_| {}).await
    else {
        return;
    };
    let windows = ReceiveWindows::new(client.shared.upload_budget.clone());
    let mut server = Http2Server { client, connection, windows, active_streams: Arc::default() };
    let result = drive_connection(client, Pin::new(&mut server), |mut pinned| {
        pinned.connection.graceful_shutdown()
    })
    .await;
    if matches!(result, Err(ClientTimeout::RequestHead | ClientTimeout::Idle)) {
        // GOAWAY informs the client that a request which races with the close was not processed.
        server.connection.graceful_shutdown();
        let shutdown = timeout(client.shared.limits.linger_timeout, &mut server).await;
        if shutdown.is_err() && client.activity.has_active_requests() {
            let _ = drive_connection(client, Pin::new(&mut server), |_| {}).await;
        }
    }
    drop(server);
    if matches!(result, Ok(Ok(())) | Err(ClientTimeout::Idle)) {
        // A client that is still reading keeps sending window updates, which must be drained before the close.
        client.activity.mark_unread_input();
        lingering_close(client, stream).await;
    }
}

/// Accepts streams until the connection ends.
struct Http2Server<'a> {
    client: &'a Arc<ClientConnection>,
    connection: h2::server::Connection<ResetLogger<'a>, Bytes>,
    windows: ReceiveWindows,
    /// The number of streams that are being served.
    active_streams: Arc<AtomicUsize>,
}

impl Future for Http2Server<'_> {
    type Output = Result<(), h2::Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let server = self.get_mut();
        loop {
            server.windows.grow(&mut server.connection);
            match ready!(server.connection.poll_accept(cx)?) {
                Some((request, respond)) => server.spawn_request(request, respond),
                None => return Poll::Ready(Ok(())),
            }
        }
    }
}

impl Http2Server<'_> {
    fn spawn_request(&self, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) {
        // git uses HTTP/2 only over TLS. Do not force a downgrade during shutdown, because git does not retry a request
        // whose reset arrives together with GOAWAY.
        if downgrade::needs_http1(&request)
            && self.client.tls_identity.is_some()
            && !self.client.shared.is_shutting_down()
        {
            return respond.send_reset(Reason::HTTP_1_1_REQUIRED);
        }
        // A request with a body must not wait for the stream limit, because its unread data would fill the connection
        // window that the active uploads need.
        let may_wait = request.body().is_end_stream();
        if !may_wait && is_over_stream_limit(self.client, &self.active_streams) {
            return respond.send_reset(Reason::REFUSED_STREAM);
        }
        let responder = Http2Responder::new(respond);
        let (head, stream) = request.into_parts();
        let body = Http2Body::new(stream, &head.headers, &self.windows, responder.clone());
        let request = Request::from_parts(head, RequestBody::Http2(body));
        // The future is large. Boxing it avoids copying it into and within the spawned task.
        let handler = Box::pin(request::handle(self.client, request));
        let (client, active_streams) = (self.client.clone(), self.active_streams.clone());
        if !may_wait {
            active_streams.fetch_add(1, Relaxed);
        }
        tokio::spawn(async move {
            if may_wait {
                while is_over_stream_limit(&client, &active_streams) {
                    if responder.run_until_reset(pin!(sleep(memory::POLL_INTERVAL))).await.is_none()
                    {
                        return;
                    }
                }
                active_streams.fetch_add(1, Relaxed);
            }
            if let Some(response) = responder.run_until_reset(handler).await {
                responder.send(response).await;
            }
            active_streams.fetch_sub(1, Relaxed);
        });
    }
}

fn is_over_stream_limit(client: &ClientConnection, active_streams: &AtomicUsize) -> bool {
    active_streams.load(Relaxed) >= STREAMS_UNDER_MEMORY_PRESSURE
        && !client.shared.has_free_memory()
}
