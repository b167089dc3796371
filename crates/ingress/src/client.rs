//! One connection of a client, from its first byte to its close.

mod activity;
mod handshake;
mod http2;
pub mod proxy_header;
mod refusal;
mod stream;
mod tunnel;

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::Poll;

use futures::FutureExt;
use http::{HeaderValue, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

use self::activity::{Activity, Overdue};
pub use self::http2::{Http2Body, Responder};
use self::stream::Watched;
pub use self::tunnel::Tunnel;
use crate::ingress::Shared;
use crate::limits::{BUFFER_BYTES, HEAD_BYTES};
use crate::request::RequestBody;
use crate::tls::Identity;
use crate::{Connection, Scheme, lock, request};

const TOO_SLOW: &[u8] = b"HTTP/1.1 408 Request Timeout\r\n\
    connection: close\r\ncluster-reason: client-silent\r\ncontent-length: 0\r\n\r\n";

/// What the requests of a connection share.
pub struct Client {
    pub shared: Arc<Shared>,
    /// From the PROXY header, if there was one.
    pub peer: SocketAddr,
    /// The peer's address, as headers and the log have it.
    pub peer_text: HeaderValue,
    /// The real source address, if `peer` is this node's address in place of that of its tasks.
    pub replaced_address: Option<IpAddr>,
    /// The name in the TLS handshake, or empty.
    pub server_name: String,
    /// None in plain HTTP.
    pub identity: Option<Arc<Identity>>,
    pub activity: Activity,
    /// Left here by the request that switched protocols.
    pub tunnel: Mutex<Option<Box<Tunnel>>>,
}

pub async fn serve(shared: Arc<Shared>, socket: TcpStream, scheme: Scheme) {
    // Each phase is boxed, so that a connection holds only the memory of the one that it is in.
    let opening = Box::pin(timeout(shared.limits.head, handshake::open(&shared, socket, scheme)));
    let Ok(Some(opened)) = opening.await else { return };
    let client = Arc::new(Client {
        peer: opened.peer,
        peer_text: request::headers::address_value(opened.peer.ip()),
        replaced_address: opened.replaced_address,
        server_name: opened.server_name,
        identity: opened.identity,
        activity: Activity::new(),
        tunnel: Mutex::default(),
        shared,
    });
    if opened.is_http2 {
        Box::pin(http2::serve(&client, opened.stream)).await;
    } else if let Some((stream, unread)) = Box::pin(serve_http1(&client, opened.stream)).await {
        let tunnel = lock(&client.tunnel).take();
        match tunnel {
            Some(tunnel) => Box::pin(tunnel.run(stream, unread)).await,
            None => Box::pin(close(&client, stream)).await,
        }
    }
    // It refers to the client, so one that never ran would keep both alive.
    let unused = lock(&client.tunnel).take();
    drop(unused);
}

/// Returns the stream and what was read ahead, unless the connection is to be cut.
async fn serve_http1(
    client: &Arc<Client>,
    stream: Box<dyn Connection>,
) -> Option<(Box<dyn Connection>, bytes::Bytes)> {
    let service = service_fn(|request| {
        let response = request::handle(client, request.map(RequestBody::Http1));
        Box::pin(response.map(Ok::<_, Infallible>))
    });
    let mut connection = http1::Builder::new()
        .header_read_timeout(None)
        .max_header_size(HEAD_BYTES)
        .max_buf_size(BUFFER_BYTES)
        .serve_connection(TokioIo::new(Watched::new(stream, client.clone())), service);
    // hyper's graceful shutdown closes an idle connection at once, though a request may be on its way. Our responses
    // say `Connection: close` instead.
    let mut end = watch(client, Pin::new(&mut connection), |_| {}).await;
    if matches!(end, Ok(Ok(()))) && client.activity.is_write_blocked() {
        // After any request with `Upgrade`, hyper ends once without writing what it has queued.
        end = watch(client, Pin::new(&mut connection), |_| {}).await;
    }
    let parts = connection.into_parts();
    let has_begun = !parts.read_buf.trim_ascii().is_empty();
    if has_begun {
        client.activity.leave_unread();
    }
    let watched = parts.io.into_inner();
    let owes_error_page = watched.has_discarded_error_response;
    let (mut stream, head) = watched.into_parts();
    let linger = client.shared.limits.linger;
    match end {
        Ok(Ok(())) => {}
        Ok(Err(error)) if error.is_parse() => {
            client.activity.leave_unread();
            refusal::log(client, &head, refusal::status(&error), refusal::BAD_REQUEST);
            if owes_error_page {
                let response = refusal::response(&error, &head);
                timeout(linger, stream.write_all(response.as_bytes())).await.ok()?.ok()?;
            }
        }
        // An orderly close could make a response that broke off look whole.
        Ok(Err(_)) | Err(Overdue::Stalled) => return None,
        Err(Overdue::Head) if has_begun => {
            refusal::log(client, &head, StatusCode::REQUEST_TIMEOUT, "client-silent");
            timeout(linger, stream.write_all(TOO_SLOW)).await.ok()?.ok()?;
        }
        Err(Overdue::Head | Overdue::Idle) => {}
    }
    Some((stream, parts.read_buf))
}

/// Runs a connection until it ends or the client is overdue. One timer serves all its requests: that is set anew only
/// when it rings early, or the deadline comes nearer.
async fn watch<C: Future>(
    client: &Client,
    mut connection: Pin<&mut C>,
    retire: impl FnOnce(Pin<&mut C>),
) -> Result<C::Output, Overdue> {
    let shared = &client.shared;
    let mut retire = Some(retire);
    let mut retiring = pin!(shared.retiring.cancelled());
    let mut is_subscribed = false;
    let mut retiring_since = None;
    let mut timer = pin!(sleep_until(Instant::now() + shared.limits.head));
    poll_fn(|cx| {
        // The task's waker stays the same, and each poll of the token would take a lock that all connections share.
        if !std::mem::replace(&mut is_subscribed, true) {
            let _ = retiring.as_mut().poll(cx);
        }
        if let Poll::Ready(output) = connection.as_mut().poll(cx) {
            return Poll::Ready(Ok(output));
        }
        if shared.is_retiring() {
            retiring_since.get_or_insert_with(Instant::now);
            // Some clients give up on a connection that is turned away before its first request.
            if let Some(retire) = retire.take_if(|_| client.activity.has_served()) {
                retire(connection.as_mut());
                cx.waker().wake_by_ref();
            }
        }
        let (deadline, overdue) = client.activity.deadline(&shared.limits, retiring_since);
        if deadline < timer.deadline() {
            timer.as_mut().reset(deadline);
        }
        while timer.as_mut().poll(cx).is_ready() {
            if deadline <= timer.deadline() {
                return Poll::Ready(Err(overdue));
            }
            // Requests of HTTP/2 end in other tasks, unseen from here; so look again before an idle client is due.
            timer.as_mut().reset(deadline.min(Instant::now() + shared.limits.idle_client));
        }
        Poll::Pending
    })
    .await
}

async fn close(client: &Client, mut stream: Box<dyn Connection>) {
    let linger = async {
        // Closing with unread bytes sends a reset, which can destroy our response before the client has read it.
        let _ = stream.shutdown().await;
        if client.activity.has_unread() {
            let mut discarded = vec![0; 16 * 1024];
            while matches!(stream.read(&mut discarded).await, Ok(1..)) {}
        }
    };
    let _ = timeout(client.shared.limits.linger, linger).await;
}
