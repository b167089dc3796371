//! One connection of a client, from its first byte to its close.

mod activity;
pub mod connection;
mod handshake;
mod http2;
pub mod proxy_header;
mod refusal;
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

use self::activity::{Activity, Overdue};
pub use self::http2::{Http2Body, Responder};
pub use self::tunnel::Tunnel;
use crate::Connection;
use crate::shared::Shared;
use crate::tls::Identity;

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
