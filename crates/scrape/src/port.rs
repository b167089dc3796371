//! Opens and closes the metrics port, and limits its connections.
//!
//! *Guarantees*: no failure in this module terminates the node. Unauthenticated clients cannot lock out an
//! authenticated client by holding connections, because the oldest unauthenticated connection is evicted.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cluster_daemon::error_chain;
use cluster_identity::{Identity, LogRateLimiter, TlsError, TlsIdentity, metrics_auth};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use crate::connection::{self, ServerState};
use crate::{MetricsAccess, PageProvider};

pub(crate) const MAX_CONNECTIONS: usize = 64;
/// Maximum number of pages that are rendered concurrently.
const MAX_CONCURRENT_RENDERS: usize = 2;
/// Delay between attempts to bind a port that is in use.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Delay after a failed accept, usually caused by a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves `pages` whenever `access` contains a token. Returns when the sender of `access` is dropped.
pub async fn serve(
    address: SocketAddr,
    tls: TlsIdentity,
    mut access: watch::Receiver<MetricsAccess>,
    pages: impl PageProvider,
) {
    let state = Arc::new(ServerState {
        pages,
        access: access.clone(),
        render_permits: Semaphore::new(MAX_CONCURRENT_RENDERS),
    });
    while access.wait_for(MetricsAccess::should_listen).await.is_ok() {
        let tokens_removed =
            async { access.wait_for(|access| !access.should_listen()).await.is_ok() };
        tokio::select! {
                    () = async { accept_loop(bind_with_retry(address).await, &tls, &state).await } => {}
                    has_sender = tokens_removed => if has_sender {
        tracing::info!(%address, "closed the metrics port because there is no token")
        } else {
        return;
        },
                }
    }
}

async fn bind_with_retry(address: SocketAddr) -> TcpListener {
    let mut has_warned = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                tracing::info!(%address, "serving metrics");
                return listener;
            }
            Err(error) if !std::mem::replace(&mut has_warned, true) => tracing::warn!(
                %address, %error,
                "failed to bind the metrics port, retrying until the port is free; use --metrics-port to choose another"
            ),
            Err(_) => {}
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
}

async fn accept_loop(
    listener: TcpListener,
    tls: &TlsIdentity,
    state: &Arc<ServerState<impl PageProvider>>,
) {
    let (mut connections, mut acceptor_cache, mut log_limiter) =
        (ConnectionSet::default(), None, LogRateLimiter::default());
    loop {
        let accepted =
            listener.accept().await.map_err(|error| error_chain(&error)).and_then(|client| {
                let access = state.access.borrow();
                let acceptor = current_acceptor(
                    &mut acceptor_cache,
                    tls.identity(),
                    &access.cross_certificates,
                );
                Ok((client, acceptor.map_err(|error| error_chain(&error))?))
            });
        match accepted {
            Ok(((socket, from), acceptor)) if connections.try_free_capacity() => {
                let is_authenticated = Arc::new(AtomicBool::new(false));
                let serve_future =
                    connection::serve(socket, acceptor, state.clone(), is_authenticated.clone());
                let task = connections.tasks.spawn(async move {
                    if let Err(error) = serve_future.await {
                        tracing::debug!(%from, %error, "metrics connection failed");
                    }
                });
                connections.oldest_first.push_back((task, is_authenticated));
            }
            Ok(_) => {}
            Err(error) => {
                if let Some(suppressed) = log_limiter.try_acquire(Instant::now()) {
                    tracing::warn!(error, suppressed, "failed to accept a metrics connection");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// A TLS acceptor, cached together with the certificates that it was built from.
struct CachedAcceptor {
    identity: Arc<Identity>,
    cross_certificates: String,
    acceptor: TlsAcceptor,
}

/// Returns the cached TLS acceptor, and rebuilds it after a renewal of the node's certificate or a change of the CA.
fn current_acceptor(
    cached: &mut Option<CachedAcceptor>,
    identity: Arc<Identity>,
    cross_certificates: &str,
) -> Result<TlsAcceptor, TlsError> {
    if let Some(cached) = cached
        && Arc::ptr_eq(&cached.identity, &identity)
        && cached.cross_certificates == cross_certificates
    {
        return Ok(cached.acceptor.clone());
    }
    let acceptor = TlsAcceptor::from(metrics_auth::server_config(&identity, cross_certificates)?);
    let cross_certificates = cross_certificates.to_owned();
    Ok(cached.insert(CachedAcceptor { identity, cross_certificates, acceptor }).acceptor.clone())
}

/// The open connections. Dropping the set aborts all of them.
#[derive(Default)]
struct ConnectionSet {
    tasks: JoinSet<()>,
    /// The abort handle of each connection, and whether its client has authenticated.
    oldest_first: VecDeque<(AbortHandle, Arc<AtomicBool>)>,
}

impl ConnectionSet {
    /// Returns whether another connection may be accepted. At the limit, evicts the oldest unauthenticated connection.
    fn try_free_capacity(&mut self) -> bool {
        while self.tasks.try_join_next().is_some() {}
        self.oldest_first.retain(|(task, _)| !task.is_finished());
        if self.oldest_first.len() < MAX_CONNECTIONS {
            return true;
        }
        let victim = self
            .oldest_first
            .iter()
            .position(|(_, is_authenticated)| !is_authenticated.load(Ordering::Relaxed));
        let victim = victim.and_then(|index| self.oldest_first.remove(index));
        victim.map(|(task, _)| task.abort()).is_some()
    }
}
