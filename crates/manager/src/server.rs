//! Runs three gRPC servers behind one port: one for managers, one for workers, and one for all other clients.
//!
//! After the TLS handshake, the client's certificate determines which server's [`AcceptQueue`] gets the connection.
//!
//! - Managers are served on the Raft threads. Otherwise thousands of workers that reconnect at once would delay votes
//!   and heartbeats beyond openraft's response timeout (100 ms). A follower that forwards a user's request to the
//!   leader connects as a manager.
//! - Workers, whose pings must be acknowledged within 0.6 s, are served on the manager's main threads. Requests that
//!   tasks send through their Docker sockets arrive on worker connections, but are processed on the user threads.
//! - Users and unauthenticated clients are served on low-priority threads, so that a flood of requests slows users down
//!   long before it causes a node's lease to expire.
//!
//! Handshakes have dedicated threads too, at the cost of two more threads and 1 MiB. Otherwise thousands of workers
//! that connect at once would delay the pings of open sessions, until these sessions time out and reconnect as well.
//! The alternative, a longer Raft heartbeat interval, would slow down elections.
//!
//! The handshake threads keep the normal priority, because workers must reconnect before their lease (the heartbeat
//! timeout) expires. Handshakes start only as fast as these threads and the main threads keep up, and a backlog counts
//! as overload. Connections from the managers' own hosts are served first, and then the newest: in arrival order,
//! clients would time out while they are queued. An early client may therefore have to retry.

mod admission;
mod response_headers;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use cluster_identity::net::NetListener;
use cluster_identity::{
    AlpnProtocol, ChannelOptions, LogRateLimiter, Role, TlsConn, TlsIdentity, TlsIncoming,
    TlsServer, serve_tls_until,
};
use cluster_pb::ca::v1::ca_server::CaServer;
use cluster_pb::dispatcher::v1::dispatcher_server::DispatcherServer;
use cluster_pb::peer::v1::peer_server::PeerServer;
use futures::StreamExt as _;
use nix::sys::resource::{Resource, getrlimit};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Server;

use self::admission::ManagerAdmission;
use self::response_headers::ResponseHeadersLayer;
use crate::access::AccessLayer;
use crate::access::users::UserAuthorizer;
use crate::api::REQUEST_BYTES_MAX;
use crate::api::ca::CaService;
use crate::api::control::ControlService;
use crate::api::dispatcher::DispatcherService;
use crate::api::peer::PeerService;
use crate::context::ManagerContext;
use crate::lifecycle::host::HostEnvironment;
use crate::metrics::requests::RequestMetricsLayer;

/// Time for in-flight requests to finish at shutdown, after which their connections are closed.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(700);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// HTTP/2 flow control window of one stream, in bytes. A small window limits the memory of idle sessions.
const STREAM_WINDOW: u32 = 256 * 1024;
const CONNECTION_WINDOW: u32 = 1024 * 1024;
/// Maximum number of concurrent user connections. The limit is also capped at a quarter of the process's open file
/// limit, because workers, managers and the Raft log need descriptors too. Excess connections are closed immediately.
const MAX_USER_CONNECTIONS: usize = 4096;
/// Maximum number of connections of unauthenticated clients, which request a certificate (a joining host, or a node
/// whose certificate expired), and of removed nodes that have not noticed their removal yet.
const MAX_UNAUTHENTICATED_CONNECTIONS: usize = 256;
/// Maximum lifetime of an unauthenticated connection. Such clients send only one request.
const UNAUTHENTICATED_CONNECTION_TTL: Duration = Duration::from_secs(30);
/// Time in which a removed node can still receive responses, such as the one to its own removal.
const REMOVED_NODE_GRACE: Duration = Duration::from_secs(2);
/// Capacity of the accept queue for managers.
const MANAGER_BACKLOG: usize = 64;
/// Capacity of the accept queue for workers. It is large because one loop fills all queues, so a full worker queue
/// would also block the manager connections that arrive later.
const WORKER_BACKLOG: usize = 4096;

/// Serves until `stop` is cancelled, and refuses new connections once `stop_accepting` is cancelled. Users are served
/// on the user runtime of `host`, or on the caller's runtime if `host` has none.
pub fn run(
    context: ManagerContext,
    listener: NetListener,
    tls: &TlsIdentity,
    stop_accepting: CancellationToken,
    stop: CancellationToken,
    host: &HostEnvironment,
) -> impl Future<Output = anyhow::Result<()>> + use<> {
    let server = TlsServer::new(tls, AlpnProtocol::Grpc)
        .with_handshake_runtime(host.handshake_runtime.clone())
        .with_admission_hooks(ManagerAdmission(context.clone()));
    let incoming = serve_tls_until(listener, server, stop_accepting.cancelled_owned());
    let (authorizer, authorizer_sync) = UserAuthorizer::from_raft(&context.raft);
    let access_layer = AccessLayer::new(tls, &authorizer, &context);
    // Cancelled when the user and worker servers have finished. Managers are served until then, because the pending
    // requests of users and workers need consensus.
    let clients_drained = CancellationToken::new();
    let build_server = |backlog, runtime: Option<Handle>, stop: &CancellationToken| {
        let (queue, connections) = mpsc::channel(backlog);
        // The future is boxed because three of them in one future overflow the stack in unoptimised builds.
        let future = Box::pin(serve(&context, host, &access_layer, connections, stop.clone()));
        let future = run_on(runtime.clone(), future);
        (AcceptQueue { queue, runtime }, future)
    };
    let (managers, manager_server) =
        build_server(MANAGER_BACKLOG, context.raft.runtime_handle(), &clients_drained);
    let (workers, worker_server) = build_server(WORKER_BACKLOG, None, &stop);
    let (users, user_server) = build_server(
        MAX_USER_CONNECTIONS + MAX_UNAUTHENTICATED_CONNECTIONS,
        host.user_runtime.clone(),
        &stop,
    );
    let queues = AcceptQueues { managers, workers, users };
    let acceptor = ConnectionAcceptor::new(
        tls.clone(),
        authorizer,
        queues,
        user_connection_limit(),
        MAX_UNAUTHENTICATED_CONNECTIONS,
    );
    let client_servers = async move {
        let result = tokio::try_join!(worker_server, user_server);
        clients_drained.cancel();
        result
    };
    async move {
        tokio::select! {
            result = async { tokio::try_join!(manager_server, client_servers) } => result.map(|_| ()),
            never = acceptor.run(incoming) => match never {},
            never = authorizer_sync => match never {},
            // Streams of other managers stay open until they notice the shutdown, so limit the wait.
            () = async { stop.cancelled().await; tokio::time::sleep(SHUTDOWN_GRACE_PERIOD).await } => Ok(()),
        }
    }
}

fn user_connection_limit() -> usize {
    let max_files = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    usize::try_from(max_files / 4)
        .map_or(MAX_USER_CONNECTIONS, |quarter| quarter.clamp(1, MAX_USER_CONNECTIONS))
}

/// Runs `future` on `runtime`, or on the caller's runtime if it is `None`. Dropping the result aborts the spawned task.
async fn run_on(
    runtime: Option<Handle>,
    future: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> anyhow::Result<()> {
    match runtime {
        Some(runtime) => AbortOnDropHandle::new(runtime.spawn(future)).await?,
        None => future.await,
    }
}

/// Queue of accepted connections for one server, which runs on `runtime`.
struct AcceptQueue {
    queue: mpsc::Sender<TlsConn>,
    runtime: Option<Handle>,
}

impl AcceptQueue {
    /// Moves the connection to the server's runtime. Returns `None` if the connection failed during the move.
    fn move_to_runtime(&self, connection: TlsConn) -> Option<TlsConn> {
        match &self.runtime {
            Some(runtime) => {
                let addr = connection.info().addr;
                let moved = connection.move_to_runtime(runtime);
                moved.inspect_err(|error| tracing::debug!(%addr, %error, "connection lost")).ok()
            }
            None => Some(connection),
        }
    }

    async fn send(&self, connection: TlsConn) {
        if let Some(connection) = self.move_to_runtime(connection) {
            // Sending fails only if the server has stopped, which shuts down the other servers too.
            let _ = self.queue.send(connection).await;
        }
    }
}

struct AcceptQueues {
    managers: AcceptQueue,
    workers: AcceptQueue,
    users: AcceptQueue,
}

/// Routes each incoming connection to the accept queue for its client's role, and enforces the connection limits.
struct ConnectionAcceptor {
    /// This manager's identity, which holds the deny list of removed nodes.
    identity: TlsIdentity,
    authorizer: UserAuthorizer,
    queues: AcceptQueues,
    user_permits: Arc<Semaphore>,
    unauthenticated_permits: Arc<Semaphore>,
    /// Rate limit for warnings, so that a connection flood does not flood the log.
    log_limiter: LogRateLimiter,
}

impl ConnectionAcceptor {
    fn new(
        identity: TlsIdentity,
        authorizer: UserAuthorizer,
        queues: AcceptQueues,
        max_users: usize,
        max_unauthenticated: usize,
    ) -> Self {
        let user_permits = Arc::new(Semaphore::new(max_users));
        let unauthenticated_permits = Arc::new(Semaphore::new(max_unauthenticated));
        let log_limiter = LogRateLimiter::default();
        Self { identity, authorizer, queues, user_permits, unauthenticated_permits, log_limiter }
    }

    /// Routes connections until `incoming` ends, and then waits forever. Returning would close the accept queues, which
    /// the servers would treat as a signal to shut down.
    async fn run(mut self, mut incoming: TlsIncoming) -> ! {
        while let Some(Ok(connection)) = incoming.next().await {
            let peer = connection.info().peer.as_ref();
            let peer = peer.filter(|peer| !self.identity.is_denied(&peer.node_id));
            match peer.map(|peer| peer.role) {
                Some(Role::Manager) => {
                    let connection = expire_after_removal(connection, self.identity.clone());
                    self.queues.managers.send(connection).await;
                }
                Some(Role::Worker) => {
                    let connection = expire_after_removal(connection, self.identity.clone());
                    self.queues.workers.send(connection).await;
                }
                Some(Role::Admin) => self.accept_user(connection),
                None => {
                    let connection = connection.expire_after(UNAUTHENTICATED_CONNECTION_TTL);
                    self.accept_limited(connection, self.unauthenticated_permits.clone());
                }
            }
        }
        std::future::pending().await
    }

    fn accept_user(&mut self, connection: TlsConn) {
        let Some(user) = connection.info().peer.clone() else { return };
        let is_authorized = self.authorizer.is_authorized(&user);
        let permits = if is_authorized {
            self.user_permits.clone()
        } else {
            self.unauthenticated_permits.clone()
        };
        let revoked = self.authorizer.wait_until_revoked(user);
        self.accept_limited(connection.expire_when(revoked), permits);
    }

    /// Passes a connection to the user server if a permit is available, and closes it otherwise.
    fn accept_limited(&mut self, connection: TlsConn, permits: Arc<Semaphore>) {
        if let Ok(permit) = permits.try_acquire_owned() {
            let users = &self.queues.users;
            if let Some(connection) = users.move_to_runtime(connection) {
                // The queue cannot be full: its capacity covers all permits.
                let _ = users.queue.try_send(connection.with_permit(permit));
            }
            return;
        }
        if let Some(suppressed) = self.log_limiter.try_acquire(Instant::now()) {
            let addr = connection.info().addr;
            tracing::warn!(%addr, suppressed, "user connection limit reached; closing the new connection");
        }
    }
}

/// Closes a node's connection soon after that node's removal, because its open streams are not authorized again.
fn expire_after_removal(connection: TlsConn, identity: TlsIdentity) -> TlsConn {
    let Some(peer) = connection.info().peer.clone() else { return connection };
    let mut removed_at = None;
    // This needs no waker, because the connection polls it before each read.
    connection.expire_when(poll_fn(move |_| {
        let is_expired = identity.is_denied(&peer.node_id)
            && removed_at.get_or_insert_with(tokio::time::Instant::now).elapsed()
                >= REMOVED_NODE_GRACE;
        if is_expired { Poll::Ready(()) } else { Poll::Pending }
    }))
}

fn serve(
    context: &ManagerContext,
    host: &HostEnvironment,
    access_layer: &AccessLayer,
    connections: mpsc::Receiver<TlsConn>,
    stop: CancellationToken,
) -> impl Future<Output = anyhow::Result<()>> + Send + use<> {
    let incoming = ReceiverStream::new(connections).map(Ok::<_, std::io::Error>);
    let control = ControlService { context: Arc::new(context.clone()) };
    let dispatcher =
        DispatcherServer::new(DispatcherService::new(context.clone(), host.user_runtime.clone()))
            .max_decoding_message_size(REQUEST_BYTES_MAX);
    let server = Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        // Clients of every role transfer bulk data. A worker's session also has an idle timeout of twice its lease.
        .http2_keepalive_timeout(Some(ChannelOptions::TRANSFER_PING_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .layer(RequestMetricsLayer(context.metrics.clone()))
        .layer(access_layer.clone())
        .layer(ResponseHeadersLayer::new(&context.raft, &context.clock))
        .add_service(CaServer::new(CaService::new(context)))
        .add_service(control)
        .add_service(dispatcher)
        .add_service(PeerServer::new(PeerService { context: context.clone() }))
        .add_service(context.raft.service())
        .serve_with_incoming_shutdown(incoming, async move { stop.cancelled().await });
    async move { Ok(server.await?) }
}

#[cfg(test)]
mod tests {
    use cluster_identity::{ClientStream, ClusterCa, ConnectError, Subject, TlsClient, now_unix};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::sync::watch;
    use tokio::time::timeout;

    use super::*;

    type DialTask = AbortOnDropHandle<Result<ClientStream, ConnectError>>;

    /// Generous timeout that only serves to fail a hung test.
    const HANG_TIMEOUT: Duration = Duration::from_secs(60);

    fn issue_identity(ca: &ClusterCa, role: Role, node_id: &str) -> TlsIdentity {
        let (node_id, cluster_id) = (node_id.to_owned(), ca.cluster_id().to_owned());
        let subject = Subject { role, node_id, cluster_id };
        TlsIdentity::new(ca.issue(&subject, now_unix(), HANG_TIMEOUT * 60).unwrap()).unwrap()
    }

    /// Starts to connect. The test server only performs the TLS handshake, so the task finishes only if the connection
    /// is rejected.
    fn dial(client: TlsClient, address: &str) -> DialTask {
        let address = address.to_owned();
        AbortOnDropHandle::new(tokio::spawn(async move {
            client.dial(&address, HANG_TIMEOUT * 2).await
        }))
    }

    async fn next_connection(queue: &mut mpsc::Receiver<TlsConn>) -> (Option<Role>, TlsConn) {
        let connection = timeout(HANG_TIMEOUT, queue.recv()).await.unwrap().unwrap();
        (connection.info().peer.as_ref().map(|peer| peer.role), connection)
    }

    #[tokio::test]
    async fn connections_are_routed_by_role_and_limited() {
        let ca = ClusterCa::create("testcluster", now_unix()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let manager_identity = issue_identity(&ca, Role::Manager, "m1");
        let server = TlsServer::new(&manager_identity, AlpnProtocol::Grpc);
        let incoming = serve_tls_until(listener, server, std::future::pending());
        let new_queue = || {
            let (queue, connections) = mpsc::channel(4);
            (AcceptQueue { queue, runtime: Some(Handle::current()) }, connections)
        };
        let (to_managers, mut managers) = new_queue();
        let (to_workers, mut workers) = new_queue();
        let (to_users, mut users) = new_queue();
        let queues = AcceptQueues { managers: to_managers, workers: to_workers, users: to_users };
        manager_identity.set_denied_nodes(["removed".to_owned()].into());
        let (revoke_tx, revoke_rx) = watch::channel(0);
        let authorizer = UserAuthorizer::denying(revoke_rx, "a3");
        let acceptor = ConnectionAcceptor::new(manager_identity.clone(), authorizer, queues, 1, 1);
        let _acceptor = AbortOnDropHandle::new(tokio::spawn(acceptor.run(incoming)));
        let client_as = |role, node| TlsClient::for_any_manager(&issue_identity(&ca, role, node));
        let anonymous_client = || TlsClient::anonymous(&manager_identity).unwrap();

        let _first = dial(client_as(Role::Admin, "a1"), &address);
        let (role, first) = next_connection(&mut users).await;
        assert_eq!(role, Some(Role::Admin));
        // A user connection beyond the limit is closed, and does not block clients of other roles.
        let second =
            timeout(HANG_TIMEOUT, dial(client_as(Role::Admin, "a2"), &address)).await.unwrap();
        assert!(second.unwrap().is_err());
        let _worker = dial(client_as(Role::Worker, "w1"), &address);
        let (role, mut worker) = next_connection(&mut workers).await;
        assert_eq!(role, Some(Role::Worker));
        let _manager = dial(client_as(Role::Manager, "m2"), &address);
        assert_eq!(next_connection(&mut managers).await.0, Some(Role::Manager));
        let _anonymous = dial(anonymous_client(), &address);
        let (role, anonymous_conn) = next_connection(&mut users).await;
        assert_eq!(role, None);
        // A removed node is rejected too: it counts as unauthenticated, and the only such permit is taken.
        let removed = timeout(HANG_TIMEOUT, dial(client_as(Role::Worker, "removed"), &address))
            .await
            .unwrap();
        assert!(removed.unwrap().is_err());
        assert!(users.try_recv().is_err());
        assert!(workers.try_recv().is_err() && managers.try_recv().is_err());
        // Closing a connection releases its permit.
        drop((first, anonymous_conn));
        let _third = dial(client_as(Role::Admin, "a3"), &address);
        let (role, mut third) = next_connection(&mut users).await;
        assert_eq!(role, Some(Role::Admin));
        // Revoking a user closes the user's open connection.
        revoke_tx.send_replace(7);
        let read_until_closed = timeout(HANG_TIMEOUT, async {
            let mut bytes = [0; 1024];
            while third.read(&mut bytes).await.is_ok_and(|read| read > 0) {}
        });
        read_until_closed.await.unwrap();
        drop(third);
        let _removed = dial(client_as(Role::Worker, "removed"), &address);
        assert_eq!(next_connection(&mut users).await.0, Some(Role::Worker));
        // Removing a worker closes its open connection. The grace period begins with the next read.
        manager_identity.set_denied_nodes(["w1".to_owned()].into());
        let _ = timeout(Duration::ZERO, worker.read_u8()).await;
        tokio::time::sleep(REMOVED_NODE_GRACE).await;
        assert_eq!(worker.read_u8().await.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn connection_of_a_removed_manager_expires() {
        let ca = ClusterCa::create("testcluster", now_unix()).unwrap();
        let identity = issue_identity(&ca, Role::Manager, "m1");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TlsClient::for_any_manager(&issue_identity(&ca, Role::Manager, "m2"));
        let client = dial(client, &listener.local_addr().unwrap().to_string());
        let (socket, addr) = timeout(HANG_TIMEOUT, listener.accept()).await.unwrap().unwrap();
        let server = TlsServer::new(&identity, AlpnProtocol::Grpc);
        let connection = timeout(HANG_TIMEOUT, server.accept(socket, addr)).await.unwrap().unwrap();
        let mut connection = expire_after_removal(connection, identity.clone());
        // The client's dial ends with the server's first bytes.
        connection.write_all(b"hello").await.unwrap();
        connection.flush().await.unwrap();
        let mut client = client.await.unwrap().unwrap();
        client.write_all(b"abc").await.unwrap();
        client.flush().await.unwrap();
        connection.read_u8().await.unwrap();
        identity.set_denied_nodes(["m2".to_owned()].into());
        connection.read_u8().await.unwrap();
        tokio::time::sleep(REMOVED_NODE_GRACE).await;
        assert_eq!(connection.read_u8().await.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn idle_unauthenticated_connection_times_out() {
        let ca = ClusterCa::create("testcluster", now_unix()).unwrap();
        let manager_identity = issue_identity(&ca, Role::Manager, "m1");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let _idle_client = dial(TlsClient::anonymous(&manager_identity).unwrap(), &address);
        let (socket, addr) = timeout(HANG_TIMEOUT, listener.accept()).await.unwrap().unwrap();
        let server = TlsServer::new(&manager_identity, AlpnProtocol::Grpc);
        let connection = timeout(HANG_TIMEOUT, server.accept(socket, addr)).await.unwrap().unwrap();
        let mut connection = connection.expire_after(Duration::from_millis(20));
        // The client may send its HTTP/2 preface, but nothing after that.
        let read_error = timeout(HANG_TIMEOUT, async {
            let mut bytes = [0; 1024];
            loop {
                if let Err(error) = connection.read(&mut bytes).await {
                    return error.kind();
                }
            }
        });
        assert_eq!(read_error.await.unwrap(), std::io::ErrorKind::TimedOut);
    }
}
