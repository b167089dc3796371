//! A client's HTTP/2 connection.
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
pub use self::response::Responder;
use self::windows::Windows;
use super::activity::Overdue;
use super::{Client, close, watch};
use crate::limits::{BUFFER_BYTES, HEAD_BYTES, HTTP2_STREAMS};
use crate::request::RequestBody;
use crate::{Connection, memory, request};

/// h2 closes a connection on which the overhead of small buffered frames exceeds this. At this size, a stream can fill
/// its window with messages of 16 bytes.
const SMALL_FRAME_BUDGET: usize = 4 << 20;
/// While memory is short, a connection's further requests wait or are refused, because each response needs buffers.
const STREAMS_UNDER_MEMORY_PRESSURE: usize = 8;

pub async fn serve(client: &Arc<Client>, mut stream: Box<dyn Connection>) {
    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(HTTP2_STREAMS)
        .data_frame_budget(SMALL_FRAME_BUDGET)
        // A browser that leaves a page cancels all its requests at once. Beyond this h2 closes the connection.
        .max_pending_accept_reset_streams(HTTP2_STREAMS as usize)
        .max_header_list_size(HEAD_BYTES as u32)
        .max_send_buffer_size(BUFFER_BYTES)
        .handshake(ResetLogger::new(&mut stream, client));
    let Ok(Ok(connection)) = watch(client, Box::pin(handshake).as_mut(), |_| {}).await else {
        return;
    };
    let windows = Windows::new(client.shared.upload_budget.clone());
    let mut server = Server { client, connection, windows, running: Arc::default() };
    let end =
        watch(client, Pin::new(&mut server), |mut it| it.connection.graceful_shutdown()).await;
    if matches!(end, Err(Overdue::Head | Overdue::Idle)) {
        // GOAWAY tells the client that a request which crosses our close was not processed.
        server.connection.graceful_shutdown();
        let shutdown = timeout(client.shared.limits.linger, &mut server).await;
        if shutdown.is_err() && client.activity.is_busy() {
            let _ = watch(client, Pin::new(&mut server), |_| {}).await;
        }
    }
    drop(server);
    if matches!(end, Ok(Ok(())) | Err(Overdue::Idle)) {
        // A client that is still reading sends window updates.
        client.activity.leave_unread();
        close(client, stream).await;
    }
}

/// Accepts streams until the connection ends.
struct Server<'a> {
    client: &'a Arc<Client>,
    connection: h2::server::Connection<ResetLogger<'a>, Bytes>,
    windows: Windows,
    /// The number of streams that are being served.
    running: Arc<AtomicUsize>,
}

impl Future for Server<'_> {
    type Output = Result<(), h2::Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let server = self.get_mut();
        loop {
            server.windows.grow(&mut server.connection);
            match ready!(server.connection.poll_accept(cx)?) {
                Some((request, respond)) => server.spawn(request, respond),
                None => return Poll::Ready(Ok(())),
            }
        }
    }
}

impl Server<'_> {
    fn spawn(&self, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) {
        // git itself uses HTTP/2 only with TLS. It does not repeat a request whose reset comes with GOAWAY.
        if downgrade::needs_http1(&request)
            && self.client.identity.is_some()
            && !self.client.shared.is_retiring()
        {
            return respond.send_reset(Reason::HTTP_1_1_REQUIRED);
        }
        // An upload must not wait, because its unread data would fill the window that the running uploads need.
        let may_wait = request.body().is_end_stream();
        if !may_wait && is_over_limit(self.client, &self.running) {
            return respond.send_reset(Reason::REFUSED_STREAM);
        }
        let responder = Responder::new(respond);
        let (head, stream) = request.into_parts();
        let body = Http2Body::new(stream, &head.headers, &self.windows, responder.clone());
        let request = Request::from_parts(head, RequestBody::Http2(body));
        // The future is large. Boxing it avoids copying it into and within the spawned task.
        let handler = Box::pin(request::handle(self.client, request));
        let (client, running) = (self.client.clone(), self.running.clone());
        if !may_wait {
            running.fetch_add(1, Relaxed);
        }
        tokio::spawn(async move {
            if may_wait {
                while is_over_limit(&client, &running) {
                    if responder.unless_reset(pin!(sleep(memory::PERIOD))).await.is_none() {
                        return;
                    }
                }
                running.fetch_add(1, Relaxed);
            }
            if let Some(response) = responder.unless_reset(handler).await {
                responder.send(response).await;
            }
            running.fetch_sub(1, Relaxed);
        });
    }
}

fn is_over_limit(client: &Client, running: &AtomicUsize) -> bool {
    running.load(Relaxed) >= STREAMS_UNDER_MEMORY_PRESSURE && !client.shared.has_room()
}
