//! Shared state of a running mesh, and the guards that keep the counts in [`BackendTable`] correct however a connection
//! ends.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{self, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use cluster_daemon::lock;
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::bypass::BypassState;
use super::config::MeshConfig;
use super::counters::MeshCounters;
use super::pool::ConnectionPools;
use super::socket;
use super::table::{BackendTable, ConnectionOrigin, ConnectionTokens};
use super::tls::MeshTls;
use super::udp_tunnel::UdpTunnel;

pub(super) struct MeshCore {
    pub config: MeshConfig,
    pub tls: Arc<dyn MeshTls>,
    pub pools: ConnectionPools,
    pub bypass: BypassState,
    pub counters: MeshCounters,
    pub stop: CancellationToken,
    /// Cancelled when the mesh stops accepting connections. Established connections continue.
    pub stop_accepting: CancellationToken,
    /// Tracks all accept loops, and every connection from the moment that it is accepted.
    pub tracker: TaskTracker,
    /// Limits the number of UDP flows.
    pub flow_permits: Arc<Semaphore>,
    pub udp_tunnels: UdpTunnels,
    /// All open TCP listeners and UDP server sockets.
    sockets: Mutex<Vec<Weak<ServerSocket>>>,
    /// Whether current and future sockets share their ports with another process (`SO_REUSEPORT`).
    shares_ports: AtomicBool,
    /// Listening sockets that the previous mesh process handed over and that no port has claimed yet.
    inherited_listeners: Mutex<Vec<net::TcpListener>>,
    /// The version of the applied snapshot. Requests that need a newer version wait on this channel.
    pub version: watch::Sender<u64>,
    table: Mutex<BackendTable>,
    /// Notified whenever a connection or a connection attempt ends.
    released: Notify,
    pub port_became_busy: Notify,
}

impl MeshCore {
    pub fn new(
        config: MeshConfig,
        tls: Arc<dyn MeshTls>,
        inherited: Option<Vec<net::TcpListener>>,
    ) -> Arc<Self> {
        let stop = CancellationToken::new();
        Arc::new(MeshCore {
            table: Mutex::new(BackendTable::new(config.limits.backoff, stop.clone())),
            flow_permits: Arc::new(Semaphore::new(config.limits.udp_flows)),
            udp_tunnels: UdpTunnels::default(),
            sockets: Mutex::default(),
            shares_ports: AtomicBool::new(inherited.is_some()),
            inherited_listeners: Mutex::new(inherited.unwrap_or_default()),
            counters: MeshCounters::register(&config.metrics),
            config,
            tls,
            pools: ConnectionPools::default(),
            bypass: BypassState::default(),
            stop_accepting: stop.child_token(),
            stop,
            tracker: TaskTracker::new(),
            version: watch::Sender::new(0),
            released: Notify::new(),
            port_became_busy: Notify::new(),
        })
    }

    pub fn shares_ports(&self) -> bool {
        self.shares_ports.load(Ordering::Relaxed)
    }

    /// Allows or forbids another process to bind the same ports.
    pub fn set_port_sharing(&self, shares_ports: bool) -> io::Result<()> {
        self.shares_ports.store(shares_ports, Ordering::Relaxed);
        if !shares_ports {
            // Close the unclaimed sockets, or clients would wait forever in their accept queues.
            lock(&self.inherited_listeners).clear();
        }
        let sockets: Vec<_> = lock(&self.sockets).iter().filter_map(Weak::upgrade).collect();
        sockets
            .iter()
            .try_for_each(|socket| SockRef::from(&socket.as_fd()).set_reuse_port(shares_ports))
    }

    /// Opens a TCP port. An inherited socket is preferred, so that no client is lost during the handover.
    pub fn listen(&self, addr: SocketAddr) -> io::Result<TcpListener> {
        let mut inherited = lock(&self.inherited_listeners);
        match inherited.iter().position(|listener| socket::is_bound_to(listener, addr)) {
            Some(index) => TcpListener::from_std(inherited.swap_remove(index)),
            None => socket::listen(addr, self.config.limits.backlog, self.shares_ports()),
        }
    }

    /// Returns up to `max` listening sockets, ordered by address and starting after `after`.
    pub fn listening_sockets(
        &self,
        after: Option<SocketAddr>,
        max: usize,
    ) -> io::Result<Vec<net::TcpListener>> {
        let sockets: Vec<_> = lock(&self.sockets).iter().filter_map(Weak::upgrade).collect();
        let mut by_address = BTreeMap::new();
        for entry in &sockets {
            let fd = entry.as_fd();
            let socket = SockRef::from(&fd);
            if socket.is_listener()? {
                by_address.insert(socket.local_addr()?.as_socket(), fd);
            }
        }
        let page = by_address.into_iter().filter(|(addr, _)| *addr > after).take(max);
        page.map(|(_, fd)| Ok(fd.try_clone_to_owned()?.into())).collect()
    }

    /// Tracks a server socket for as long as it is open.
    pub fn register_socket(&self, socket: &Arc<impl AsFd + Send + Sync + 'static>) {
        let mut sockets = lock(&self.sockets);
        sockets.retain(|socket| socket.strong_count() > 0);
        let socket: Arc<ServerSocket> = socket.clone();
        sockets.push(Arc::downgrade(&socket));
    }

    /// Waits briefly until this worker lists the task that another worker chose from snapshot `version`, or has that
    /// snapshot too. The version alone is not enough, because a worker may skip the snapshots that do not affect it.
    pub async fn wait_for_task(&self, origin: ConnectionOrigin, task_id: &str, version: u64) {
        let mut current = self.version.subscribe();
        let is_known = async {
            while *current.borrow_and_update() < version && !self.table().is_listed(origin, task_id)
            {
                // `self` holds the sender, so the channel stays open.
                let _ = current.changed().await;
            }
        };
        let _ = timeout(self.config.limits.catch_up_timeout, is_known).await;
    }

    /// Starts and retires the pools of idle connections. The table stays locked, so that concurrent calls take effect in order.
    pub fn sync_pools(self: &Arc<Self>) {
        let table = self.table();
        self.pools.sync_nodes(self, &table.backend_per_node());
    }

    /// Locks the table. Hold the lock only briefly, and never across an await.
    pub fn table(&self) -> MutexGuard<'_, BackendTable> {
        lock(&self.table)
    }

    /// Waits until `condition` holds. The condition is checked whenever a connection or an attempt ends.
    pub async fn wait_until(&self, condition: impl Fn(&BackendTable) -> bool) {
        loop {
            let released = self.released.notified();
            tokio::pin!(released);
            released.as_mut().enable();
            if condition(&self.table()) {
                return;
            }
            released.await;
        }
    }

    pub fn begin_dial(
        self: &Arc<Self>,
        origin: ConnectionOrigin,
        task_id: &str,
        remote_node: Option<&str>,
    ) -> Option<DialAttempt> {
        let tokens = self.table().begin_dial(origin, task_id, remote_node)?;
        Some(DialAttempt {
            tokens,
            origin,
            guard: CountGuard {
                core: self.clone(),
                task_id: task_id.to_owned(),
                remote_node: remote_node.map(str::to_owned),
                stage: ConnectionStage::Dialing,
                has_requests: AtomicBool::new(false),
            },
        })
    }

    /// Counts a connection to a local task through a host port, which bypasses load balancing. Returns the task's
    /// address and the connection's guard.
    pub fn begin_host_connection(
        self: &Arc<Self>,
        task_id: &str,
    ) -> Option<(Ipv4Addr, OpenConnection)> {
        let (ip, abort) = self.table().begin_host_connection(task_id)?;
        let guard = CountGuard {
            core: self.clone(),
            task_id: task_id.to_owned(),
            remote_node: None,
            stage: ConnectionStage::HostPort,
            has_requests: AtomicBool::new(false),
        };
        Some((ip, OpenConnection { abort, endpoint_removed: CancellationToken::new(), guard }))
    }
}

type ServerSocket = dyn AsFd + Send + Sync;

/// The UDP tunnels to other workers, by node id.
pub(super) type UdpTunnels = Mutex<HashMap<String, Arc<UdpTunnel>>>;

/// A connection attempt to a task, which is counted in the table until it is dropped.
pub(super) struct DialAttempt {
    pub tokens: ConnectionTokens,
    origin: ConnectionOrigin,
    guard: CountGuard,
}

/// An established connection to a task, which is counted in the table until it is dropped.
pub(super) struct OpenConnection {
    pub abort: CancellationToken,
    /// Cancelled when the task is removed from the endpoints.
    endpoint_removed: CancellationToken,
    guard: CountGuard,
}

impl OpenConnection {
    /// Waits until the task is removed from the endpoints or the connection is aborted.
    pub async fn wait_removed_or_aborted(&self) {
        tokio::select! {
            () = self.abort.cancelled() => {}
            () = self.endpoint_removed.cancelled() => {}
        }
    }

    /// Records that the container closed the connection without replying to the client's last bytes.
    pub fn count_unanswered(&self) {
        self.guard.core.table().record_unanswered(&self.guard.task_id);
    }

    /// Records that the client has closed its sending side. If the client is ingress, the HTTP proxy, no request is in
    /// flight any more, however long the container keeps its own side open.
    pub fn end_requests(&self) {
        self.guard.end_requests();
    }
}

/// Counts one connection or connection attempt in the table, until the guard is dropped.
struct CountGuard {
    core: Arc<MeshCore>,
    task_id: String,
    remote_node: Option<String>,
    stage: ConnectionStage,
    /// Whether the connection is also counted as an ingress connection with requests in flight.
    has_requests: AtomicBool,
}

impl CountGuard {
    fn end_requests(&self) {
        if self.has_requests.swap(false, Ordering::Relaxed) {
            self.core.table().end_requests(&self.task_id);
            self.core.released.notify_waiters();
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionStage {
    Dialing,
    Open,
    /// A connection from a host port, which has this stage both while dialing and while open.
    HostPort,
}

impl DialAttempt {
    /// Turns the attempt into an established connection. Returns `None` if the task was removed while dialing.
    pub fn into_connection(mut self) -> Option<OpenConnection> {
        let guard = &mut self.guard;
        let is_established = guard.core.table().mark_established(self.origin, &guard.task_id);
        if is_established {
            guard.stage = ConnectionStage::Open;
            guard.has_requests =
                AtomicBool::new(matches!(self.origin, ConnectionOrigin::Ingress(_)));
        }
        guard.core.released.notify_waiters();
        let ConnectionTokens { stop_dialing: endpoint_removed, abort } = self.tokens;
        is_established.then_some(OpenConnection { abort, endpoint_removed, guard: self.guard })
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.end_requests();
        let mut table = self.core.table();
        let remote_node = self.remote_node.as_deref();
        match self.stage {
            ConnectionStage::Open => table.end_connection(&self.task_id, remote_node),
            ConnectionStage::Dialing => table.end_dial(&self.task_id, remote_node),
            ConnectionStage::HostPort => table.end_host_connection(&self.task_id),
        }
        drop(table);
        self.core.released.notify_waiters();
    }
}
