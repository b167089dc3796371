//! Serves one client connection, from the handshake to the close.

mod activity;
pub mod connection;
mod handshake;
mod http2;
mod parse_error;
pub mod proxy_header;
mod stream;
mod tunnel;

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::Poll;

use http::HeaderValue;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};

use self::activity::{ClientTimeout, ConnectionActivity};
pub use self::http2::{Http2Body, Http2Responder};
pub use self::tunnel::UpgradeTunnel;
use crate::ByteStream;
use crate::shared::Shared;
use crate::tls::ServerIdentity;

/// Connection state shared by all requests on one client connection.
pub struct ClientConnection {
    pub shared: Arc<Shared>,
    /// The client's address: taken from the PROXY header if there was one, otherwise from the socket.
    pub peer: SocketAddr,
    /// The IP address of `peer`, preformatted as a header value.
    pub peer_header: HeaderValue,
    /// The source address before rewriting. Set only for a connection from a task on this node, whose `peer` is
    /// replaced by the node's address.
    pub original_source: Option<IpAddr>,
    /// The server name (SNI) from the TLS handshake, or empty.
    pub server_name: String,
    /// The certificate presented in the TLS handshake. `None` for plain HTTP.
    pub tls_identity: Option<Arc<ServerIdentity>>,
    pub activity: ConnectionActivity,
    /// Set by a request that switched protocols. The tunnel runs after HTTP/1.1 processing has ended.
    pub tunnel: Mutex<Option<Box<UpgradeTunnel>>>,
}

/// Drives a connection until it finishes or the client times out. All requests share one timer, which is reset only
/// when it fires before the deadline or when the deadline moves earlier.
async fn drive_connection<C: Future>(
    client: &ClientConnection,
    mut connection: Pin<&mut C>,
    begin_shutdown: impl FnOnce(Pin<&mut C>),
) -> Result<C::Output, ClientTimeout> {
    let shared = &client.shared;
    let mut begin_shutdown = Some(begin_shutdown);
    let mut shutdown_signal = pin!(shared.shutdown_token.cancelled());
    let mut is_subscribed = false;
    let mut shutdown_since = None;
    let mut timer = pin!(sleep_until(Instant::now() + shared.limits.head_timeout));
    poll_fn(|cx| {
        // Poll the cancellation token only once, to register the waker. The waker never changes, and each poll takes a
        // lock that all connections share.
        if !std::mem::replace(&mut is_subscribed, true) {
            let _ = shutdown_signal.as_mut().poll(cx);
        }
        if let Poll::Ready(output) = connection.as_mut().poll(cx) {
            return Poll::Ready(Ok(output));
        }
        if shared.is_shutting_down() {
            shutdown_since.get_or_insert_with(Instant::now);
            // Wait for the first request, because some clients fail if a connection is shut down before they have used
            // it.
            if let Some(begin_shutdown) =
                begin_shutdown.take_if(|_| client.activity.has_received_request())
            {
                begin_shutdown(connection.as_mut());
                cx.waker().wake_by_ref();
            }
        }
        let (deadline, timeout_kind) = client.activity.deadline(&shared.limits, shutdown_since);
        if deadline < timer.deadline() {
            timer.as_mut().reset(deadline);
        }
        while timer.as_mut().poll(cx).is_ready() {
            if deadline <= timer.deadline() {
                return Poll::Ready(Err(timeout_kind));
            }
            // HTTP/2 requests finish in other tokio tasks without waking this future, so check again within the idle
            // timeout.
            timer.as_mut().reset(deadline.min(Instant::now() + shared.limits.client_idle_timeout));
        }
        Poll::Pending
    })
    .await
}

async fn lingering_close(client: &ClientConnection, mut stream: Box<dyn ByteStream>) {
    let linger = async {
        // Closing a socket with unread bytes sends a TCP reset, which can discard the response before the client reads
        // it.
        let _ = stream.shutdown().await;
        if client.activity.has_unread_input() {
            let mut discarded = vec![0; 16 * 1024];
            while matches!(stream.read(&mut discarded).await, Ok(1..)) {}
        }
    };
    let _ = timeout(client.shared.limits.linger_timeout, linger).await;
}
