//! The server side: accepts connections, limits and paces TLS handshakes, and identifies the peer.
//!
//! A misbehaving client (garbage, plain HTTP or no data) occupies one handshake slot for a limited time, and its log
//! lines are rate-limited. It does not block other clients.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tonic::transport::server::Connected;

use crate::certificate::LeafCertificate;
use crate::net::{NetListener, NetSocket};
use crate::role::Role;
use crate::tls::handshake_pacer::{AdmissionHooks, HandshakePacer};
use crate::tls::handshake_queue::HandshakeQueue;
use crate::tls::log_limiter::LogRateLimiter;
use crate::tls::{AlpnProtocol, TlsIdentity};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent handshakes. Further connections are queued.
const MAX_HANDSHAKES: usize = 256;
/// Age at which the oldest handshake is aborted if all slots are taken and connections are queued. Legitimate
/// handshakes take milliseconds, or longer when the host is busy with many handshakes.
const EVICT_HANDSHAKE_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of established connections that wait for the server to take them.
const MAX_READY_CONNECTIONS: usize = 64;
/// Delay after a failed accept, which usually means that the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    #[error("the TLS handshake took longer than {HANDSHAKE_TIMEOUT:?}")]
    Timeout,
    #[error("the client closed the connection during the TLS handshake")]
    Closed(#[source] io::Error),
    #[error("the client does not speak TLS")]
    NotTls(#[source] rustls::Error),
    #[error("the client's certificate was refused")]
    Certificate(#[source] rustls::Error),
    #[error("the client refused the handshake")]
    RefusedByClient(#[source] rustls::Error),
    #[error("the client's certificate has expired or names no valid subject")]
    InvalidSubject,
    #[error("the client speaks another protocol")]
    WrongProtocol,
    #[error("a client with role {0} is not expected on this port")]
    WrongRole(Role),
    #[error("node {0} was removed from the cluster")]
    NodeRemoved(String),
    #[error("the TLS handshake failed")]
    Handshake(#[source] io::Error),
}

/// The authenticated identity of a client, taken from its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsPeer {
    pub role: Role,
    pub node_id: String,
    pub cluster_id: String,
    /// The user name, if the certificate was issued to an individual administrator.
    pub user: Option<String>,
    /// The certificate's expiry, in Unix seconds. A connection can outlive it, so long-lived streams should check it.
    pub not_after: u64,
    certificate: Arc<[u8]>,
}

impl TlsPeer {
    /// Returns whether the first CA in `ca_pem` directly issued the certificate, regardless of the chain that the peer
    /// presented.
    pub fn is_issued_by(&self, ca_pem: &str) -> bool {
        let roots = crate::certificate::pem_to_der_chain(ca_pem).unwrap_or_default();
        let first_root = &roots[..roots.len().min(1)];
        crate::certificate::check_issued_by(&self.certificate, first_root).is_ok()
    }
}

/// The client's address and identity, available in the extensions of every gRPC request served through [`serve_tls`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    pub addr: SocketAddr,
    /// `None` if the client presented no certificate, as a joining node does.
    pub peer: Option<TlsPeer>,
}

/// A TLS acceptor. It is cheap to clone, and picks up a new identity after [`TlsIdentity::replace`].
#[derive(Clone, Debug)]
pub struct TlsServer {
    identity: TlsIdentity,
    protocol: AlpnProtocol,
    handshake_runtime: Option<Handle>,
    admission: Option<Arc<dyn AdmissionHooks>>,
}

impl TlsServer {
    pub fn new(identity: &TlsIdentity, protocol: AlpnProtocol) -> Self {
        Self { identity: identity.clone(), protocol, handshake_runtime: None, admission: None }
    }

    /// Sets the runtime on which [`serve_tls`] runs handshakes. With `None`, it uses the caller's runtime. A separate
    /// runtime keeps thousands of new connections from delaying established connections.
    pub fn with_handshake_runtime(mut self, runtime: Option<Handle>) -> Self {
        self.handshake_runtime = runtime;
        self
    }

    /// Sets the hooks that [`serve_tls`] calls.
    pub fn with_admission_hooks(mut self, hooks: impl AdmissionHooks + 'static) -> Self {
        self.admission = Some(Arc::new(hooks));
        self
    }

    /// Performs the TLS handshake on an accepted connection, with a timeout.
    pub async fn accept(
        &self,
        socket: impl Into<NetSocket>,
        addr: SocketAddr,
    ) -> Result<TlsConn, AcceptError> {
        let socket = socket.into();
        socket.set_tcp_options();
        let acceptor = TlsAcceptor::from(self.identity.loaded().server_config(self.protocol));
        let tls = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(socket))
            .await
            .map_err(|_| AcceptError::Timeout)?
            .map_err(handshake_error)?;
        let (_, session) = tls.get_ref();
        if session.alpn_protocol() != Some(self.protocol.alpn()) {
            return Err(AcceptError::WrongProtocol);
        }
        let peer = match session.peer_certificates().and_then(|chain| chain.first()) {
            Some(der) => Some(parse_peer(der)?),
            None => None,
        };
        if self.protocol == AlpnProtocol::Mesh {
            match &peer {
                Some(peer) if self.identity.is_denied(&peer.node_id) => {
                    return Err(AcceptError::NodeRemoved(peer.node_id.clone()));
                }
                Some(peer) if peer.role == Role::Worker => {}
                Some(peer) => return Err(AcceptError::WrongRole(peer.role)),
                None => return Err(AcceptError::InvalidSubject),
            }
        }
        Ok(TlsConn { tls, info: PeerInfo { addr, peer }, _permit: None, deadline: None })
    }
}

/// Extracts the peer from its certificate. The validity period is checked again, because a resumed session reuses the
/// certificate of the original handshake.
fn parse_peer(der: &[u8]) -> Result<TlsPeer, AcceptError> {
    let leaf = LeafCertificate::from_der(der).map_err(|_| AcceptError::InvalidSubject)?;
    if !leaf.is_valid_at(crate::now_unix()) {
        return Err(AcceptError::InvalidSubject);
    }
    let subject = leaf.subject;
    Ok(TlsPeer {
        role: subject.role,
        node_id: subject.node_id,
        cluster_id: subject.cluster_id,
        user: leaf.user,
        not_after: leaf.not_after,
        certificate: der.into(),
    })
}

fn handshake_error(error: io::Error) -> AcceptError {
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()).cloned();
    match cause {
        Some(cause @ rustls::Error::InvalidMessage(_)) => AcceptError::NotTls(cause),
        Some(
            cause @ (rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented),
        ) => AcceptError::Certificate(cause),
        Some(cause @ rustls::Error::AlertReceived(_)) => AcceptError::RefusedByClient(cause),
        Some(rustls::Error::NoApplicationProtocol) => AcceptError::WrongProtocol,
        _ if matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::BrokenPipe
        ) =>
        {
            AcceptError::Closed(error)
        }
        _ => AcceptError::Handshake(error),
    }
}

type DeadlineFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// An accepted connection whose TLS handshake is complete.
pub struct TlsConn {
    tls: TlsStream<NetSocket>,
    info: PeerInfo,
    _permit: Option<OwnedSemaphorePermit>,
    /// Reads fail once this future completes.
    deadline: Option<DeadlineFuture>,
}

impl TlsConn {
    pub fn info(&self) -> &PeerInfo {
        &self.info
    }

    /// Returns the underlying TCP stream, for access to socket options. Returns `None` on a
    /// [`CustomNetwork`](crate::net::CustomNetwork).
    pub fn tcp(&self) -> Option<&TcpStream> {
        self.tls.get_ref().0.tcp()
    }

    /// Holds `permit` until the connection is dropped, so that the caller can limit the number of open connections.
    pub fn with_permit(mut self, permit: OwnedSemaphorePermit) -> Self {
        self._permit = Some(permit);
        self
    }

    /// Registers the connection with `runtime`, for a server that runs on a different runtime than the handshake.
    ///
    /// # Errors
    ///
    /// The connection is lost if the move fails.
    pub fn move_to_runtime(mut self, runtime: &Handle) -> io::Result<Self> {
        self.tls.get_mut().0.move_to_runtime(runtime)?;
        Ok(self)
    }

    /// Makes reads fail after `lifetime`, even if the connection is active.
    pub fn expire_after(self, lifetime: Duration) -> Self {
        self.expire_when(tokio::time::sleep(lifetime))
    }

    /// Makes reads fail once `deadline` completes, even if the connection is active.
    pub fn expire_when(mut self, deadline: impl Future<Output = ()> + Send + 'static) -> Self {
        self.deadline = Some(Box::pin(deadline));
        self
    }
}

impl Connected for TlsConn {
    type ConnectInfo = PeerInfo;

    fn connect_info(&self) -> PeerInfo {
        self.info.clone()
    }
}

impl AsyncRead for TlsConn {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready()) {
            // A completed future must not be polled again, so it is replaced with a future that is always ready.
            self.deadline = Some(Box::pin(std::future::poll_fn(|_| Poll::Ready(()))));
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.tls).poll_read(cx, buf)
    }
}

forward_async_write!(TlsConn);

/// Accepts connections and performs handshakes in the background until the returned stream is dropped.
///
/// Pass the stream to `Server::serve_with_incoming` or `serve_with_incoming_shutdown`. It never yields an error: a
/// failed accept or handshake is logged, with a rate limit, and skipped.
pub fn serve_tls(listener: impl Into<NetListener>, server: TlsServer) -> TlsIncoming {
    serve_with_handshake_limit(listener.into(), server, MAX_HANDSHAKES, std::future::pending())
}

/// Like [`serve_tls`], with graceful shutdown. Once `shutdown` completes, new connections are refused, and the stream
/// ends after the handshakes in progress have finished.
pub fn serve_tls_until(
    listener: impl Into<NetListener>,
    server: TlsServer,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> TlsIncoming {
    serve_with_handshake_limit(listener.into(), server, MAX_HANDSHAKES, shutdown)
}

pub(crate) fn serve_with_handshake_limit(
    listener: NetListener,
    server: TlsServer,
    max_handshakes: usize,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> TlsIncoming {
    let (established_tx, connections) = mpsc::channel(MAX_READY_CONNECTIONS);
    let accept_loop = AcceptLoop {
        server,
        established_tx,
        max_handshakes,
        priority_queue: HandshakeQueue::new(),
        queue: HandshakeQueue::new(),
        pacer: HandshakePacer::new(),
        handshakes: JoinSet::new(),
        handshakes_by_age: VecDeque::new(),
        rejection_log: LogRateLimiter::default(),
        accept_error_log: LogRateLimiter::default(),
        overflow_log: LogRateLimiter::default(),
    };
    TlsIncoming { connections, task: tokio::spawn(accept_loop.run(listener, shutdown)) }
}

/// A stream of connections that have completed their handshake. Dropping it stops the accept loop.
pub struct TlsIncoming {
    connections: mpsc::Receiver<TlsConn>,
    task: JoinHandle<()>,
}

impl Stream for TlsIncoming {
    type Item = io::Result<TlsConn>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.connections.poll_recv(cx).map(|connection| connection.map(Ok))
    }
}

impl Drop for TlsIncoming {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Accepts the next connection. Never completes if the listener is closed (`None`).
async fn accept(listener: Option<&mut NetListener>) -> io::Result<(NetSocket, SocketAddr)> {
    match listener {
        Some(listener) => listener.accept().await,
        None => std::future::pending().await,
    }
}

type HandshakeResult = Result<(), (SocketAddr, AcceptError)>;

struct AcceptLoop {
    server: TlsServer,
    established_tx: mpsc::Sender<TlsConn>,
    max_handshakes: usize,
    priority_queue: HandshakeQueue<(NetSocket, SocketAddr)>,
    queue: HandshakeQueue<(NetSocket, SocketAddr)>,
    pacer: HandshakePacer,
    handshakes: JoinSet<HandshakeResult>,
    handshakes_by_age: VecDeque<(Instant, AbortHandle)>,
    rejection_log: LogRateLimiter,
    accept_error_log: LogRateLimiter,
    overflow_log: LogRateLimiter,
}

impl AcceptLoop {
    async fn run(mut self, listener: NetListener, shutdown: impl Future<Output = ()>) {
        let mut shutdown = std::pin::pin!(shutdown);
        let mut listener = Some(listener);
        while listener.is_some() || !self.handshakes.is_empty() {
            self.start_queued_handshakes();
            let (evict_at, has_backlog) = (self.evict_at(), self.report_backlog());
            let needs_slot = has_backlog && self.handshakes.len() >= self.max_handshakes;
            tokio::select! {
                () = self.pacer.finish_round(has_backlog) => {}
                Some(result) = self.handshakes.join_next() => self.log_handshake_result(result),
                () = &mut shutdown, if listener.is_some() => {
                    listener = None;
                    self.priority_queue.clear();
                    self.queue.clear();
                    self.report_backlog();
                }
                accepted = accept(listener.as_mut()) => match accepted {
                    Ok(client) => self.enqueue(client),
                    Err(error) => {
                        if let Some(suppressed) = self.accept_error_log.try_acquire(Instant::now()) {
                            tracing::warn!(%error, suppressed, "accepting a connection failed");
                        }
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
                () = tokio::time::sleep_until(evict_at.into()), if needs_slot => {
                    if let Some((_, oldest)) = self.handshakes_by_age.pop_front() {
                        oldest.abort();
                    }
                }
            }
        }
    }

    /// Returns whether any connection is queued, and reports that to the hooks.
    fn report_backlog(&self) -> bool {
        let has_backlog = !self.priority_queue.is_empty() || !self.queue.is_empty();
        self.server.admission.iter().for_each(|hooks| hooks.record_backlog(has_backlog));
        has_backlog
    }

    fn enqueue(&mut self, client: (NetSocket, SocketAddr)) {
        let (now, ip) = (Instant::now(), client.1.ip().to_canonical());
        let has_priority = self.server.admission.iter().any(|hooks| hooks.has_priority(ip));
        let queue = if has_priority { &mut self.priority_queue } else { &mut self.queue };
        if let Some((_, addr)) = queue.push(client, now)
            && let Some(suppressed) = self.overflow_log.try_acquire(now)
        {
            tracing::warn!(%addr, suppressed, "TLS handshake queue is full; dropped the oldest connection");
        }
    }

    /// Starts handshakes for queued connections while slots are free and the pacer allows it.
    fn start_queued_handshakes(&mut self) {
        let now = Instant::now();
        while self.handshakes.len() < self.max_handshakes
            && self.pacer.may_start()
            && let Some((socket, addr)) =
                self.priority_queue.pop(now).or_else(|| self.queue.pop(now))
        {
            // Skip clients that disconnected while they were queued.
            if !socket.is_closed_by_peer() {
                self.start_handshake(socket, addr);
            }
        }
    }

    fn start_handshake(&mut self, socket: NetSocket, addr: SocketAddr) {
        let (server, established_tx) = (self.server.clone(), self.established_tx.clone());
        let runtime = server.handshake_runtime.clone().unwrap_or_else(Handle::current);
        let handshake = async move {
            let connection = server.accept(socket, addr).await.map_err(|error| (addr, error))?;
            // The receiver is closed only when the server shuts down, which also stops this task.
            let _ = established_tx.send(connection).await;
            Ok(())
        };
        let handshake = self.handshakes.spawn_on(handshake, &runtime);
        self.pacer.record_start(&runtime);
        if self.handshakes_by_age.len() >= 2 * self.max_handshakes {
            self.handshakes_by_age.retain(|(_, handshake)| !handshake.is_finished());
        }
        self.handshakes_by_age.push_back((Instant::now(), handshake));
    }

    /// Returns the time at which the oldest running handshake may be aborted to free its slot.
    fn evict_at(&mut self) -> Instant {
        while self.handshakes_by_age.front().is_some_and(|(_, handshake)| handshake.is_finished()) {
            self.handshakes_by_age.pop_front();
        }
        let started =
            self.handshakes_by_age.front().map_or_else(Instant::now, |(started, _)| *started);
        started + EVICT_HANDSHAKE_AFTER
    }

    fn log_handshake_result(&mut self, result: Result<HandshakeResult, JoinError>) {
        let Ok(Err((addr, error))) = result else { return };
        // Port probes connect and disconnect immediately, which is not worth a warning.
        if matches!(error, AcceptError::Closed(_)) {
            tracing::debug!(%addr, error = &error as &dyn std::error::Error, "connection closed early");
            return;
        }
        match self.rejection_log.try_acquire(Instant::now()) {
            Some(suppressed) => tracing::warn!(
                %addr, suppressed, error = &error as &dyn std::error::Error, "connection refused"
            ),
            None => tracing::debug!(
                %addr, error = &error as &dyn std::error::Error, "connection refused"
            ),
        }
    }
}
