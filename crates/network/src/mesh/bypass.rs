//! Lets ingress, the HTTP proxy, reach a task on another node through the task's own network, so that neither node's
//! mesh relays the data. [`BypassScope`] decides where this is allowed.
//!
//! *Flow:*
//! 1. The caller's mesh requests the task over TLS as usual, and offers a bypass.
//! 2. The task's mesh counts the connection, opens a permit in its router, and replies with the task's address.
//! 3. The caller connects to that address from its router, sends its source port (2 bytes) on the TLS connection, and
//!    passes the socket to ingress. The task's mesh closes the permit.
//! 4. The TLS connection stays open without data, as the *control connection*.
//!
//! *Guarantees:* a task is reachable only at the ports of routes, only after an authenticated worker has asked, and it
//! sees the gateway's address. The task's node counts the connection until the caller closes the control connection, so
//! draining waits for it. If the control connection ends without the caller's `close_notify`, each node aborts its end
//! of the bypass connection. Ingress may still start a request on it during the second in which the caller waits for
//! the task's last bytes.
//!
//! *Assumes* that the network between the hosts forges no packets of unencrypted networks.
//!
//! *On failure* to connect, the caller repeats the request without the offer, before any data was sent, and makes no
//! further offers to that node during a back-off.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use super::core::{MeshCore, OpenConnection};
use super::endpoints::Backend;
use super::preamble::ReplyStatus;
use super::tls::BoxStream;
use crate::router::BypassScope;

/// The segment size that fits into either tunnel on a path with an MTU of 1280. The relay also works where the workers'
/// configured MTU is too high for the path, and routes must not hang there after a successful handshake.
const MAX_SEGMENT_SIZE: u32 = 1160;
/// A connection attempt may take this long, plus four times the duration of the request over TLS. A client waits
/// meanwhile, so a lost SYN is not worth retransmitting.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// Time without a packet from the task after which a connection fails. It outlasts the failover from the direct path to
/// the tunnel, and a repeated WireGuard handshake. The control connection detects a lost node sooner.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// The first and the longest back-off, as multiples of [`MeshLimits::backoff`](super::MeshLimits::backoff).
const BACKOFF_FACTORS: (u32, u32) = (10, 600);

#[derive(Default)]
pub(super) struct BypassState {
    scope: watch::Sender<BypassScope>,
    /// The nodes to which the last attempt failed, by ID.
    backoffs: Mutex<HashMap<String, BypassBackoff>>,
}

struct BypassBackoff {
    since: Instant,
    duration: Duration,
}

impl BypassBackoff {
    fn is_active(&self) -> bool {
        self.since.elapsed() < self.duration
    }
}

impl BypassState {
    /// Applies the scope of a new snapshot, whose backends are on `nodes`.
    pub fn update(&self, scope: &BypassScope, nodes: &HashMap<String, Arc<Backend>>) {
        if *self.scope.borrow() != *scope {
            self.scope.send_replace(scope.clone());
        }
        lock(&self.backoffs).retain(|node_id, _| nodes.contains_key(node_id));
    }

    fn source_address(&self, path: &BypassPath) -> Option<Ipv4Addr> {
        path.source_address(&self.scope.borrow())
    }
}

/// Returns whether to offer a bypass to a node. Only that node knows the task's address, and may decline.
pub(super) fn should_offer(core: &MeshCore, node_id: &str) -> bool {
    core.bypass.scope.borrow().blocks_of(&core.config.node_id).next().is_some()
        && !lock(&core.bypass.backoffs).get(node_id).is_some_and(BypassBackoff::is_active)
}

/// Starts or doubles the back-off for a node that a bypass connection did not reach.
pub(super) fn back_off(core: &MeshCore, node_id: &str, error: &io::Error) {
    let (first, longest) = BACKOFF_FACTORS;
    let base = core.config.limits.backoff;
    let mut backoffs = lock(&core.bypass.backoffs);
    let duration = match backoffs.get(node_id) {
        // Concurrent attempts fail together, and count once.
        Some(backoff) if backoff.is_active() => return,
        Some(backoff) => (backoff.duration * 2).min(base * longest),
        None => {
            tracing::info!(node_id, %error, "ingress failed to reach a task through its network; relaying to its node for now");
            base * first
        }
    };
    backoffs.insert(node_id.to_owned(), BypassBackoff { since: Instant::now(), duration });
}

/// The two ends of a bypass connection.
struct BypassPath {
    ingress_node: String,
    task_node: String,
    task: SocketAddrV4,
}

impl BypassPath {
    fn source_address(&self, scope: &BypassScope) -> Option<Ipv4Addr> {
        scope.source_address(&self.ingress_node, &self.task_node, *self.task.ip())
    }
}

/// The TLS connection that represents a bypass connection on both nodes.
pub(super) struct BypassControl {
    stream: BoxStream,
    path: BypassPath,
}

impl BypassControl {
    pub fn task_node(&self) -> &str {
        &self.path.task_node
    }

    /// Waits until the control connection ends, and returns whether the other node has closed it cleanly. It also ends
    /// when its path leaves the scope, as a node does that is down and has no tasks left. The routers then drop the
    /// path's packets, even if both nodes are alive.
    pub async fn wait_ended(&mut self, core: &MeshCore, connection: &OpenConnection) -> bool {
        let (mut scope, path, mut buffer) = (core.bypass.scope.subscribe(), &self.path, [0]);
        tokio::select! {
            read = self.stream.read(&mut buffer) => matches!(read, Ok(0)),
            _ = scope.wait_for(|scope| path.source_address(scope).is_none()) => false,
            () = connection.abort.cancelled() => {
                core.counters.aborted.add(1);
                false
            }
        }
    }

    /// Informs the task's node that ingress has closed the connection.
    pub async fn close(mut self) -> io::Result<()> {
        self.stream.shutdown().await
    }
}

/// The task's side of an offer that it can accept.
pub(super) struct BypassGrant {
    path: BypassPath,
    source: Ipv4Addr,
    permit: OwnedFd,
}

impl BypassGrant {
    /// Opens a permit for the ingress of `ingress_node`. Returns `None` if the connection must be relayed.
    pub async fn open(core: &MeshCore, ingress_node: &str, task: SocketAddr) -> Option<Self> {
        let SocketAddr::V4(task) = task else { return None };
        let (ingress_node, task_node) = (ingress_node.to_owned(), core.config.node_id.clone());
        let path = BypassPath { ingress_node, task_node, task };
        let source = core.bypass.source_address(&path)?;
        let permit = core.config.container_dialer.router()?.permit_ingress(source, task).await;
        let permit = permit.inspect_err(|error| tracing::debug!(%error, "failed to open a permit"));
        Some(Self { path, source, permit: permit.ok()? })
    }

    /// Replies to the offer, and returns when the control connection has ended.
    pub async fn serve(
        self,
        core: &MeshCore,
        mut stream: BoxStream,
        connection: &OpenConnection,
    ) -> io::Result<()> {
        let Self { path, source, permit } = self;
        let (ip, port) = (path.task.ip().octets(), path.task.port().to_be_bytes());
        stream.write_all(&[&[ReplyStatus::Bypass as u8][..], &ip, &port].concat()).await?;
        stream.flush().await?;
        let Some(source_port) = connection.abort.run_until_cancelled(stream.read_u16()).await
        else {
            return Ok(());
        };
        let (source, task) = (SocketAddrV4::new(source, source_port?), path.task);
        drop(permit);
        let is_closed = BypassControl { stream, path }.wait_ended(core, connection).await;
        connection.end_requests();
        match core.config.container_dialer.router() {
            Some(router) if !is_closed && !connection.abort.is_cancelled() => {
                router.reset_ingress_connection(source, task).await
            }
            _ => Ok(()),
        }
    }
}

/// Connects to a task after its node has replied with [`ReplyStatus::Bypass`] on `stream`, which took `request_time`.
/// Returns `None` if the connection must be relayed.
pub(super) async fn connect(
    core: &MeshCore,
    node_id: &str,
    stream: BoxStream,
    request_time: Duration,
) -> Option<(TcpStream, BypassControl)> {
    let limit = (MIN_CONNECT_TIMEOUT + request_time * 4).min(core.config.limits.connect_timeout);
    let result = timeout(limit, try_connect(core, node_id, stream)).await;
    match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(connected) => {
            core.counters.bypass_established.add(1);
            lock(&core.bypass.backoffs).remove(node_id);
            Some(connected)
        }
        Err(error) => {
            core.counters.bypass_failed.add(1);
            // A refusal shows that the path works.
            if error.kind() != io::ErrorKind::ConnectionRefused {
                back_off(core, node_id, &error);
            }
            None
        }
    }
}

async fn try_connect(
    core: &MeshCore,
    node_id: &str,
    mut stream: BoxStream,
) -> io::Result<(TcpStream, BypassControl)> {
    let task = SocketAddrV4::new(stream.read_u32().await?.into(), stream.read_u16().await?);
    let (ingress_node, task_node) = (core.config.node_id.clone(), node_id.to_owned());
    let path = BypassPath { ingress_node, task_node, task };
    // This node's own scope decides whether the connection is encrypted, and keeps it inside the cluster.
    let (source, router) = (core.bypass.source_address(&path))
        .zip(core.config.container_dialer.router())
        .ok_or(io::ErrorKind::NetworkUnreachable)?;
    let socket = router.ingress_socket(source).await?;
    SockRef::from(&socket).set_tcp_mss(MAX_SEGMENT_SIZE)?;
    let data = socket.connect(task.into()).await?;
    data.set_nodelay(true)?;
    // Unlike `TCP_USER_TIMEOUT`, keepalive lets a task pause reading an upload for any time.
    let keepalive = TcpKeepalive::new().with_time(SILENCE_TIMEOUT / 3);
    let keepalive = keepalive.with_interval(SILENCE_TIMEOUT / 15).with_retries(10);
    SockRef::from(&data).set_tcp_keepalive(&keepalive)?;
    stream.write_u16(data.local_addr()?.port()).await?;
    stream.flush().await?;
    Ok((data, BypassControl { stream, path }))
}
