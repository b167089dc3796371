//! Pools of established connections to other workers, so that clients do not wait for a TLS handshake. A connection returns to
//! its pool when its client has closed without an error.
//!
//! One background maintenance task per node refills the pool and pings the node every second. Only this task marks a
//! failed node as healthy again, so client connections never serve as probes. It also aborts the connections to a node
//! that is unresponsive for too long: the kernel takes minutes to detect a powered-off host, and never detects a frozen
//! process. When a node is removed from the endpoints, the maintenance task monitors the node until its connections
//! have drained.

mod outage;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::core::MeshCore;
use super::endpoints::Backend;
use super::handshake_limit::HandshakeLimit;
use super::preamble::{PING, PREAMBLE_LEN};
use super::table::OutlierId;
use super::tls::BoxStream;
use crate::restart::restart_on_panic;
use outage::{NodeOutage, OutageProbe};

/// Maximum number of idle connections to one worker, including the returned ones. Each ping closes one surplus connection.
const MAX_IDLE_PER_NODE: usize = 32;

#[derive(Default)]
pub(super) struct ConnectionPools {
    by_node: Mutex<HashMap<String, Arc<NodePool>>>,
    /// The connections that are reserved for pings during an outage. They outlive a pool while its node's connections
    /// drain, so that a node that returns keeps its probe.
    probes: Mutex<ProbesByNode>,
}

type ProbesByNode = HashMap<(String, SocketAddr), Weak<Mutex<OutageProbe>>>;

struct NodePool {
    node_id: String,
    addr: SocketAddr,
    idle: Mutex<Vec<WorkerConnection>>,
    probe: Arc<Mutex<OutageProbe>>,
    handshakes: HandshakeLimit,
    refill_wakeup: Notify,
    /// Cancelled when the node has no backends any more, or its address has changed.
    retired: CancellationToken,
}

/// An established connection to another worker.
pub(super) struct WorkerConnection {
    pub stream: BoxStream,
    /// The highest version of the request format (see `preamble`) that the worker supports.
    pub max_format: u8,
    node_id: String,
    addr: SocketAddr,
    /// The time after which no further request is sent.
    expires: Instant,
}

impl ConnectionPools {
    /// Applies the nodes of a new snapshot: starts pools for new nodes and retires the pools of removed nodes.
    pub fn sync_nodes(&self, core: &Arc<MeshCore>, nodes: &HashMap<String, Arc<Backend>>) {
        let mut pools = lock(&self.by_node);
        pools.retain(|id, pool| {
            let is_current = nodes.get(id).is_some_and(|b| b.node_mesh_addr == pool.addr);
            if !is_current {
                pool.retired.cancel();
            }
            is_current
        });
        let mut probes = lock(&self.probes);
        probes.retain(|_, probe| probe.strong_count() > 0);
        for (id, backend) in nodes {
            if *id == core.config.node_id || pools.contains_key(id) {
                continue;
            }
            let known_probe = probes.entry((id.clone(), backend.node_mesh_addr)).or_default();
            let probe = known_probe.upgrade().unwrap_or_default();
            *known_probe = Arc::downgrade(&probe);
            let pool = Arc::new(NodePool {
                node_id: id.clone(),
                addr: backend.node_mesh_addr,
                idle: Mutex::default(),
                probe,
                handshakes: HandshakeLimit::default(),
                refill_wakeup: Notify::new(),
                retired: core.stop.child_token(),
            });
            pools.insert(id.clone(), pool.clone());
            tokio::spawn(run_maintenance(core.clone(), pool));
        }
    }

    /// Takes a pooled connection that appears to be alive, and triggers a refill if fewer than `min_idle` remain.
    pub fn take(&self, node_id: &str, min_idle: usize) -> Option<WorkerConnection> {
        let pool = lock(&self.by_node).get(node_id).cloned()?;
        let taken = pool.pop();
        if lock(&pool.idle).len() < min_idle {
            pool.refill_wakeup.notify_one();
        }
        taken
    }

    /// Keeps a connection for the next client, unless its pool is full or has been retired.
    pub fn put_back(&self, connection: WorkerConnection) {
        let pool = lock(&self.by_node).get(&connection.node_id).cloned();
        if let Some(pool) = pool.filter(|pool| pool.addr == connection.addr) {
            let mut idle = lock(&pool.idle);
            if idle.len() < MAX_IDLE_PER_NODE {
                idle.push(connection);
            }
        }
    }

    /// Discards the node's idle connections, so that the maintenance task checks again whether the node responds.
    pub fn discard_idle(&self, node_id: &str) {
        if let Some(pool) = lock(&self.by_node).get(node_id).cloned() {
            lock(&pool.idle).clear();
            pool.refill_wakeup.notify_one();
        }
    }

    fn contains(&self, node_id: &str) -> bool {
        lock(&self.by_node).contains_key(node_id)
    }
}

impl NodePool {
    fn pop(&self) -> Option<WorkerConnection> {
        let mut idle = lock(&self.idle);
        while let Some(mut entry) = idle.pop() {
            if entry.is_usable(Instant::now()) {
                return Some(entry);
            }
        }
        None
    }

    /// Reserves an idle connection for pings during an outage, unless a usable one is reserved already.
    fn reserve_probe(&self) {
        lock(&self.probe).renew(|| self.pop());
    }

    fn pop_oldest(&self) -> Option<WorkerConnection> {
        let mut idle = lock(&self.idle);
        (!idle.is_empty()).then(|| idle.remove(0))
    }

    /// Removes stale connections and returns the number of remaining connections.
    fn prune_and_count(&self) -> usize {
        let mut idle = lock(&self.idle);
        let now = Instant::now();
        idle.retain_mut(|entry| entry.is_usable(now));
        idle.len()
    }
}

impl WorkerConnection {
    /// Returns whether the connection is unexpired and still open. The remote side sends nothing unrequested, so an
    /// idle connection that is readable has been closed.
    fn is_usable(&mut self, now: Instant) -> bool {
        now < self.expires && self.stream.read_u8().now_or_never().is_none()
    }
}

/// Opens a new connection to a backend's worker for a client, who first waits for the handshakes of other clients.
/// Returns `None` if that wait exceeds `max_wait`, or if the worker becomes unresponsive during it.
pub(super) async fn connect_for_client(
    core: &Arc<MeshCore>,
    backend: &Backend,
    max_wait: Duration,
) -> Option<io::Result<WorkerConnection>> {
    let Some(pool) = lock(&core.pools.by_node).get(&backend.node_id).cloned() else {
        return Some(Box::pin(connect(core, &backend.node_id, backend.node_mesh_addr)).await);
    };
    let is_responsive = || !core.table().is_unresponsive(&backend.node_id, Instant::now());
    let was_responsive = is_responsive();
    let permit = timeout(max_wait, pool.handshakes.acquire()).await.ok()?;
    if was_responsive && !is_responsive() {
        return None;
    }
    // The handshake outlives a client that gives up. Otherwise each permit would pass to the client that has the least
    // time left, and no handshake would complete.
    let (sender, receiver) = oneshot::channel();
    let core = core.clone();
    tokio::spawn(core.stop.clone().run_until_cancelled_owned(async move {
        let result = pool.handshakes.run(permit, connect(&core, &pool.node_id, pool.addr)).await;
        if let Err(Ok(connection)) = sender.send(result) {
            core.pools.put_back(connection);
        }
    }));
    receiver.await.ok()
}

/// Opens a new connection to a worker, including the handshake.
pub(super) async fn connect(
    core: &MeshCore,
    node_id: &str,
    addr: SocketAddr,
) -> io::Result<WorkerConnection> {
    let connect_timeout = core.config.limits.connect_timeout * 2;
    let mut stream =
        timeout(connect_timeout, core.tls.connect(addr, node_id, connect_timeout)).await??;
    // Ping now to learn which request formats the worker supports, because it may run another release.
    let max_format = send_request(core, &mut stream, &PING).await?;
    // Expire the connection before the remote side's idle timeout.
    let expires = Instant::now() + core.config.limits.idle_timeout * 4 / 5;
    Ok(WorkerConnection { stream, max_format, node_id: node_id.to_owned(), addr, expires })
}

/// Sends one request on an established connection and returns the status byte.
pub(super) async fn send_request(
    core: &MeshCore,
    stream: &mut BoxStream,
    request: &[u8; PREAMBLE_LEN],
) -> io::Result<u8> {
    let exchange = async {
        stream.write_all(request).await?;
        stream.flush().await?;
        stream.read_u8().await
    };
    timeout(core.config.limits.reply_timeout, exchange).await?
}

async fn run_maintenance(core: Arc<MeshCore>, pool: Arc<NodePool>) {
    tokio::select! {
        () = restart_on_panic("connection pool", || maintain_pool(&core, &pool)) => {}
        () = pool.retired.cancelled() => {}
    }
    pool.reserve_probe();
    lock(&pool.idle).clear();
    monitor_draining_node(&core, &pool).await;
}

async fn maintain_pool(core: &MeshCore, pool: &NodePool) {
    let limits = &core.config.limits;
    let mut delay = limits.backoff;
    let mut outage = NodeOutage::default();
    loop {
        let check = ping_and_refill(core, pool).await;
        pool.reserve_probe();
        match check {
            Ok(()) => {
                core.table().clear_outlier(&OutlierId::Node(pool.node_id.clone()));
                (delay, outage) = (limits.backoff, NodeOutage::default());
                tokio::select! {
                    () = pool.refill_wakeup.notified() => {}
                    () = sleep(limits.ping_interval) => {}
                }
            }
            Err(error) => {
                tracing::debug!(node_id = pool.node_id, addr = %pool.addr, %error,
                    "worker does not respond");
                lock(&pool.idle).clear();
                let outlier = OutlierId::Node(pool.node_id.clone());
                core.table().mark_outlier(outlier, Instant::now());
                outage.record_failure(core, pool, limits.peer_timeout);
                sleep(delay.mul_f64(rand::random_range(0.75..1.25))).await;
                // Keep the back-off short, because clients wait until this loop detects the recovery.
                delay = (delay * 2).min(limits.backoff * 2);
            }
        }
    }
}

/// Pings the node and fills the pool; an error means that the node does not respond.
async fn ping_and_refill(core: &MeshCore, pool: &NodePool) -> io::Result<()> {
    let limits = &core.config.limits;
    let idle_count = pool.prune_and_count();
    if idle_count >= limits.idle_per_node
        && let Some(mut entry) = pool.pop_oldest()
    {
        match send_request(core, &mut entry.stream, &PING).await {
            Ok(_) if idle_count > limits.idle_per_node => {}
            Ok(_) => lock(&pool.idle).push(entry),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
            // The remote side closed the connection. The reconnect below shows whether the node is down.
            Err(_) => {}
        }
    }
    while pool.prune_and_count() < limits.idle_per_node {
        let connection = connect(core, &pool.node_id, pool.addr).await?;
        lock(&pool.idle).push(connection);
        pool.reserve_probe();
    }
    Ok(())
}

/// Lets the connections to a node without backends drain for as long as the node responds. The wait for a reply
/// is shorter than for other nodes, because a node that is down also loses its backends.
async fn monitor_draining_node(core: &MeshCore, pool: &NodePool) {
    let mut outage = NodeOutage::default();
    while core.table().has_node_connections(&pool.node_id) && !core.pools.contains(&pool.node_id) {
        match connect(core, &pool.node_id, pool.addr).await {
            Ok(connection) => {
                outage = NodeOutage::default();
                lock(&pool.probe).renew(|| Some(connection));
            }
            Err(_) => outage.record_failure(core, pool, core.config.limits.reply_timeout),
        }
        tokio::select! {
            () = sleep(core.config.limits.ping_interval) => {}
            () = core.stop.cancelled() => return,
        }
    }
}
