//! Selects a backend for a client and connects to it. The module `for_ingress` opens connections for *ingress*, the
//! HTTP proxy, which selects the task itself.
//!
//! No client data is sent before a backend has accepted the connection, so retrying with another backend is always
//! safe.

mod for_ingress;

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant as TokioInstant, sleep, sleep_until, timeout};

use super::client_info::ClientInfo;
use super::core::{MeshCore, OpenConnection};
use super::endpoints::Backend;
use super::pool::WorkerConnection;
use super::ports::{PortProtocol, ProtocolPort};
use super::preamble::{
    FORMAT_BYPASS, FORMAT_FRAMED, FORMAT_INGRESS, FORMAT_UDP_TUNNEL, FORMAT_WITH_CLIENT, Preamble,
    ReplyStatus, UDP_TUNNEL_REQUEST,
};
use super::table::{ConnectionOrigin, OutlierId};
use super::tls::BoxStream;
use super::udp_tunnel::{TunnelFlow, UdpTunnel};
use super::{pool, udp};
pub(super) use for_ingress::{IngressUpstream, connect_for_ingress};

/// A connection to a backend, either directly or through its worker.
pub(super) enum UpstreamConnection {
    Tcp(TcpUpstream),
    Udp(UdpUpstream),
}

pub(super) enum TcpUpstream {
    Container(TcpStream),
    /// A worker of an older release, which closes the connection after this client.
    Worker(BoxStream),
    ReusableWorker(WorkerConnection),
}

pub(super) enum UdpUpstream {
    Container(UdpSocket),
    Worker(TunnelFlow),
}

#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error("the worker does not respond")]
    WorkerUnresponsive(#[source] io::Error),
    #[error("too many clients are waiting for a connection to the worker")]
    WorkerBusy,
    #[error("the worker responded with {0:?}")]
    Refused(ReplyStatus),
    #[error("the container does not accept connections")]
    Container(#[source] io::Error),
    #[error("the container has no address here yet")]
    NoContainerAddress,
    #[error("the worker is of an older release, which does not carry datagrams")]
    UdpUnsupported,
}

impl DialError {
    /// Returns whether a retry may succeed soon. A restarting worker closes connections, does not respond, or does not
    /// know its tasks yet. A refusal by the container itself is final.
    fn is_transient(&self) -> bool {
        match self {
            DialError::WorkerUnresponsive(_)
            | DialError::WorkerBusy
            | DialError::Refused(ReplyStatus::Unavailable)
            | DialError::NoContainerAddress => true,
            DialError::Container(error) => !is_refused(error),
            DialError::Refused(_) | DialError::UdpUnsupported => false,
        }
    }
}

/// The result of trying each backend once.
enum DialOutcome {
    Connected(UpstreamConnection, OpenConnection),
    /// There are no backends, all of them refused the client, or the deadline has passed.
    Refused,
    /// At least one backend was temporarily unreachable.
    TransientFailure,
}

/// Connects a client to a backend, with retries. Returns `None` if all backends refuse or the deadline passes. UDP
/// flows are not retried, because their sender retransmits.
pub(super) async fn connect_any(
    core: &Arc<MeshCore>,
    port: ProtocolPort,
    client: SocketAddr,
) -> Option<(UpstreamConnection, OpenConnection)> {
    let limits = &core.config.limits;
    let deadline = TokioInstant::now() + limits.total_dial_timeout;
    let mut delay = limits.backoff / 8;
    loop {
        match try_backends(core, port, client, deadline).await {
            DialOutcome::Connected(upstream, connection) => return Some((upstream, connection)),
            DialOutcome::Refused => return None,
            DialOutcome::TransientFailure if port.protocol == PortProtocol::Udp => return None,
            DialOutcome::TransientFailure => {}
        }
        loop {
            // Add jitter, so that clients that wait for the same worker do not all retry at once.
            let retry_at = TokioInstant::now() + delay.mul_f64(rand::random_range(0.75..1.25));
            if retry_at >= deadline {
                return None;
            }
            sleep_until(retry_at).await;
            delay = (delay * 2).min(limits.backoff);
            // Keep waiting while the workers of all backends of this port are marked as unresponsive. The connection
            // pool's maintenance task detects when a worker recovers, so clients need not probe it.
            if core.table().should_retry(port, Instant::now()) {
                break;
            }
        }
        core.counters.retries.add(1);
    }
}

/// Tries the backends of `port` in round-robin order, each at most once.
async fn try_backends(
    core: &Arc<MeshCore>,
    port: ProtocolPort,
    client: SocketAddr,
    deadline: TokioInstant,
) -> DialOutcome {
    let (is_first_client, start_index, address_mode) = {
        let (mut table, now) = (core.table(), Instant::now());
        (
            table.record_client(port, now),
            table.advance_cursor(port, now),
            table.client_address_mode(port),
        )
    };
    if is_first_client {
        core.sync_pools();
        core.port_became_busy.notify_waiters();
    }
    let client_info = ClientInfo::new(client, address_mode);
    let mut tried = HashSet::new();
    let mut outcome = DialOutcome::Refused;
    loop {
        let next = core.table().next_backend(port, start_index, &tried, Instant::now());
        let Some(backend) = next else { return outcome };
        if !tried.is_empty() {
            core.counters.retries.add(1);
        }
        tried.insert(backend.task_id.clone());
        let remote_node = Some(backend.node_id.as_str()).filter(|id| *id != core.config.node_id);
        let Some(attempt) =
            core.begin_dial(ConnectionOrigin::Published(port), &backend.task_id, remote_node)
        else {
            // The task was just removed, or this worker is starting and does not know its containers yet.
            outcome = DialOutcome::TransientFailure;
            continue;
        };
        let dial = async {
            match (port.protocol, remote_node) {
                (PortProtocol::Tcp, Some(_)) => {
                    let caller = RemoteCaller::Client(client_info);
                    let worker = connect_remote(core, &backend, caller).await?.worker;
                    Ok(UpstreamConnection::Tcp(if worker.max_format >= FORMAT_FRAMED {
                        TcpUpstream::ReusableWorker(worker)
                    } else {
                        TcpUpstream::Worker(worker.stream)
                    }))
                }
                (PortProtocol::Udp, Some(_)) => {
                    let flow = open_tunnel_flow(core, &backend, &client_info).await?;
                    Ok(UpstreamConnection::Udp(UdpUpstream::Worker(flow)))
                }
                (protocol, None) => connect_local(core, &backend, protocol, &client_info).await,
            }
        };
        let result = tokio::select! {
            biased;
            () = attempt.tokens.stop_dialing.cancelled() => continue,
            () = sleep_until(deadline) => return DialOutcome::Refused,
            result = dial => result,
        };
        match result {
            Ok(upstream) => {
                if let Some(connection) = attempt.into_connection() {
                    let task = OutlierId::Task(backend.task_id.clone());
                    core.table().clear_outlier(&task);
                    return DialOutcome::Connected(upstream, connection);
                }
            }
            Err(failure) => {
                record_dial_failure(core, &backend, &failure);
                if failure.is_transient() {
                    outcome = DialOutcome::TransientFailure;
                }
            }
        }
    }
}

/// Connects to a local container, and sends the PROXY header if the port uses one.
pub(super) async fn connect_container(
    core: &MeshCore,
    to: SocketAddr,
    client_info: &ClientInfo,
) -> io::Result<TcpStream> {
    let dial = async {
        let mut stream = loop {
            match core.config.container_dialer.connect_from(client_info.source_address(), to).await
            {
                // This error is transient: the router's rules are still being loaded.
                Err(error) if is_unroutable(&error) => sleep(NO_ROUTE_RETRY_DELAY).await,
                connected => break connected?,
            }
        };
        if let Some(header) = client_info.proxy_header(to) {
            stream.write_all(&header).await?;
        }
        Ok(stream)
    };
    timeout(core.config.limits.connect_timeout, dial).await?
}

/// Returns whether the container itself refused the connection, in which case a retry does not help.
pub(super) fn is_refused(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionRefused | ConnectionReset)
}

fn is_unroutable(error: &io::Error) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable};
    matches!(error.kind(), HostUnreachable | NetworkUnreachable)
}

const NO_ROUTE_RETRY_DELAY: Duration = Duration::from_millis(20);

async fn connect_local(
    core: &MeshCore,
    backend: &Backend,
    protocol: PortProtocol,
    client_info: &ClientInfo,
) -> Result<UpstreamConnection, DialError> {
    let ip = core.table().local_ip(&backend.task_id);
    let to = SocketAddr::from((ip.ok_or(DialError::NoContainerAddress)?, backend.target_port));
    let result = match protocol {
        PortProtocol::Tcp => connect_container(core, to, client_info)
            .await
            .map(TcpUpstream::Container)
            .map(UpstreamConnection::Tcp),
        PortProtocol::Udp => {
            let socket = udp::connect_container(core, to, client_info).await;
            socket.map(UdpUpstream::Container).map(UpstreamConnection::Udp)
        }
    };
    result.map_err(DialError::Container)
}

/// The party for which a connection through another worker is requested.
#[derive(Clone, Copy)]
enum RemoteCaller {
    Client(ClientInfo),
    Ingress { offers_bypass: bool },
}

/// A connection on which another worker has accepted a request.
struct AcceptedRequest {
    worker: WorkerConnection,
    /// Whether the worker accepted the offer of a bypass, and therefore relays no data.
    is_bypass: bool,
}

/// Connects to a backend through its worker.
async fn connect_remote(
    core: &Arc<MeshCore>,
    backend: &Backend,
    caller: RemoteCaller,
) -> Result<AcceptedRequest, DialError> {
    if let Some(pooled) = core.pools.take(&backend.node_id, core.config.limits.idle_per_node) {
        core.counters.pool_hits.add(1);
        match request_connection(core, backend, pooled, caller).await {
            // The pooled connection may have expired or belonged to the worker's previous process, so this error does
            // not mean that the worker is down.
            Err(DialError::WorkerUnresponsive(error))
                if error.kind() != io::ErrorKind::TimedOut =>
            {
                tracing::debug!(node_id = backend.node_id, %error, "pooled connection was stale");
            }
            result => return result,
        }
    }
    core.counters.pool_misses.add(1);
    request_connection(core, backend, connect_worker(core, backend, caller).await?, caller).await
}

async fn connect_worker(
    core: &Arc<MeshCore>,
    backend: &Backend,
    caller: RemoteCaller,
) -> Result<WorkerConnection, DialError> {
    let max_wait = match caller {
        // Give up early, so that the client can try another backend.
        RemoteCaller::Client(_) => core.config.limits.connect_timeout,
        // Ingress tries other tasks in the meantime, and can queue only a limited number of retries.
        RemoteCaller::Ingress { .. } => core.config.limits.total_dial_timeout / 3,
    };
    let connected = pool::connect_for_client(core, backend, max_wait).await;
    connected.ok_or(DialError::WorkerBusy)?.map_err(DialError::WorkerUnresponsive)
}

async fn request_connection(
    core: &MeshCore,
    backend: &Backend,
    mut worker: WorkerConnection,
    caller: RemoteCaller,
) -> Result<AcceptedRequest, DialError> {
    let max_format = worker.max_format;
    let mut preamble = plain_preamble(core, backend);
    match caller {
        RemoteCaller::Client(client_info) => {
            preamble.client_info = (max_format >= FORMAT_WITH_CLIENT).then_some(client_info);
            preamble.is_framed = max_format >= FORMAT_FRAMED;
        }
        // A worker without `FORMAT_INGRESS` gets a plain request, which it accepts only if the port is also published.
        RemoteCaller::Ingress { offers_bypass } => {
            preamble.is_from_ingress = max_format >= FORMAT_INGRESS;
            preamble.offers_bypass = offers_bypass && max_format >= FORMAT_BYPASS;
        }
    }
    let bytes = preamble.encode().ok_or(DialError::NoContainerAddress)?;
    let response = pool::send_request(core, &mut worker.stream, &bytes).await;
    match ReplyStatus::decode(response.map_err(DialError::WorkerUnresponsive)?) {
        Some(ReplyStatus::Connected) => Ok(AcceptedRequest { worker, is_bypass: false }),
        Some(ReplyStatus::Bypass) if preamble.offers_bypass => {
            Ok(AcceptedRequest { worker, is_bypass: true })
        }
        Some(status) => Err(DialError::Refused(status)),
        None => Err(DialError::WorkerUnresponsive(io::ErrorKind::InvalidData.into())),
    }
}

fn plain_preamble(core: &MeshCore, backend: &Backend) -> Preamble {
    Preamble {
        task_id: backend.task_id.clone(),
        target_port: backend.target_port,
        snapshot_version: *core.version.borrow(),
        client_info: None,
        is_from_ingress: false,
        offers_bypass: false,
        is_framed: false,
    }
}

/// Opens a flow on the UDP tunnel to the backend's worker, and creates the tunnel if necessary.
async fn open_tunnel_flow(
    core: &Arc<MeshCore>,
    backend: &Backend,
    client_info: &ClientInfo,
) -> Result<TunnelFlow, DialError> {
    let existing = lock(&core.udp_tunnels).get(&backend.node_id).cloned();
    let tunnel = match existing.filter(|tunnel| tunnel.is_open()) {
        Some(tunnel) => tunnel,
        None => {
            let WorkerConnection { mut stream, max_format, .. } =
                connect_worker(core, backend, RemoteCaller::Client(*client_info)).await?;
            if max_format < FORMAT_UDP_TUNNEL {
                return Err(DialError::UdpUnsupported);
            }
            pool::send_request(core, &mut stream, &UDP_TUNNEL_REQUEST)
                .await
                .map_err(DialError::WorkerUnresponsive)?;
            let tunnel = UdpTunnel::spawn(core, stream);
            lock(&core.udp_tunnels).insert(backend.node_id.clone(), tunnel.clone());
            tunnel
        }
    };
    let preamble = Preamble { client_info: Some(*client_info), ..plain_preamble(core, backend) };
    let preamble = preamble.encode().ok_or(DialError::NoContainerAddress)?;
    tunnel.open_flow(preamble).map_err(DialError::WorkerUnresponsive)
}

fn record_dial_failure(core: &MeshCore, backend: &Backend, failure: &DialError) {
    tracing::debug!(
        task_id = backend.task_id,
        node_id = backend.node_id,
        reason = %failure,
        "backend failed, trying another"
    );
    let outlier = match failure {
        DialError::WorkerUnresponsive(_) => {
            core.pools.discard_idle(&backend.node_id);
            OutlierId::Node(backend.node_id.clone())
        }
        _ => OutlierId::Task(backend.task_id.clone()),
    };
    core.table().mark_outlier(outlier, Instant::now());
}
