//! Proxies UDP ports. All datagrams of a client go to the same task for as long as the client is active.
//!
//! The datagrams from one client address and port form a *flow*. A flow ends after an idle timeout, when its task is
//! removed from the endpoints, or when the task's port is closed. The client's next datagram then starts a new flow.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::client_info::ClientInfo;
use super::core::{MeshCore, OpenConnection};
use super::dial::{self, UdpUpstream, UpstreamConnection};
use super::ports::{PortDestination, PortProtocol, ProtocolPort};
use super::preamble::Preamble;
use super::table::ConnectionOrigin;
use super::tls::BoxStream;
use super::udp_listener::{FlowAddresses, UdpListener};
use super::udp_tunnel::{FrameQueues, TunnelFrame};

/// Idle timeouts of a new flow, and of a flow whose client has sent again after a reply. They follow the kernel's
/// conntrack timeouts for UDP.
const INITIAL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const ESTABLISHED_IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Minimum interval between warnings about the flow limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of datagrams queued for one flow, for example while a backend is selected.
const MAX_QUEUED_DATAGRAMS: usize = 64;
const MAX_DATAGRAM_BYTES: usize = 65_535;
const RECEIVE_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Receives datagrams and dispatches them to flows. Never returns.
pub(super) async fn receive_loop(
    core: &Arc<MeshCore>,
    port: ProtocolPort,
    destination: &PortDestination,
    listener: Arc<UdpListener>,
) {
    // Closing the port ends its flows.
    let closed = core.stop_accepting.child_token();
    let _closed = closed.clone().drop_guard();
    let mut flows: HashMap<FlowAddresses, mpsc::Sender<Vec<u8>>> = HashMap::new();
    let (mut len_after_sweep, mut warned_at) = (0, None);
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let (length, addresses) = match listener.receive(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "failed to receive a datagram");
                sleep(RECEIVE_RETRY_DELAY).await;
                continue;
            }
        };
        let mut datagram = buffer[..length].to_vec();
        if let Some(flow_queue) = flows.get(&addresses) {
            match flow_queue.try_send(datagram) {
                Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => continue,
                // The flow has just ended, so start a new flow with this datagram.
                Err(mpsc::error::TrySendError::Closed(unsent)) => datagram = unsent,
            }
        }
        let Ok(permit) = core.flow_permits.clone().try_acquire_owned() else {
            core.counters.connect_failures.add(1);
            if warned_at.is_none_or(|at: Instant| at.elapsed() > WARNING_INTERVAL) {
                tracing::warn!(
                    port = port.number,
                    "UDP flow limit reached; dropping datagrams of new clients"
                );
                warned_at = Some(Instant::now());
            }
            continue;
        };
        // Remove ended flows whenever the map has doubled since the last sweep.
        if flows.len() > len_after_sweep * 2 + MAX_QUEUED_DATAGRAMS {
            flows.retain(|_, flow_queue| !flow_queue.is_closed());
            len_after_sweep = flows.len();
        }
        core.counters.accepted.add(1);
        let (sender, queue) = mpsc::channel(MAX_QUEUED_DATAGRAMS);
        let _ = sender.try_send(datagram);
        flows.insert(addresses, sender);
        let (core, destination, listener) = (core.clone(), destination.clone(), listener.clone());
        let closed = closed.clone();
        core.tracker.clone().spawn(async move {
            let _permit = permit;
            tokio::select! {
                () = closed.cancelled() => {}
                () = serve_client(&core, port, &destination, ReplyPath::Client(listener, addresses), queue) => {}
            }
        });
    }
}

/// Selects a task for a client and relays the client's datagrams.
async fn serve_client(
    core: &Arc<MeshCore>,
    port: ProtocolPort,
    destination: &PortDestination,
    reply_path: ReplyPath,
    queue: mpsc::Receiver<Vec<u8>>,
) {
    let ReplyPath::Client(_, FlowAddresses { client, .. }) = &reply_path else { return };
    let connected = match destination {
        PortDestination::LoadBalanced => match dial::connect_any(core, port, *client).await {
            Some((UpstreamConnection::Udp(upstream), connection)) => Some((upstream, connection)),
            _ => None,
        },
        PortDestination::Task { task_id, target, source } => {
            let client_info = ClientInfo::new(*client, *source);
            match core.begin_host_connection(task_id) {
                Some((ip, connection)) => {
                    let socket = connect_container(core, (ip, *target).into(), &client_info).await;
                    socket.ok().map(|socket| (UdpUpstream::Container(socket), connection))
                }
                None => None,
            }
        }
    };
    let Some((upstream, connection)) = connected else {
        core.counters.connect_failures.add(1);
        return;
    };
    core.counters.connected.add(1);
    relay_flow(core, queue, upstream, &reply_path, &connection).await;
}

/// Opens a UDP socket that is connected to a local container.
pub(super) async fn connect_container(
    core: &MeshCore,
    to: SocketAddr,
    client_info: &ClientInfo,
) -> io::Result<UdpSocket> {
    core.config.container_dialer.connect_udp(client_info.source_address(), to).await
}

/// The destination of a flow's replies.
enum ReplyPath {
    Client(Arc<UdpListener>, FlowAddresses),
    /// Replies go through the tunnel to the worker that received the client's datagrams, tagged with this flow id.
    Worker(mpsc::Sender<TunnelFrame>, u32),
}

impl ReplyPath {
    async fn send(&self, reply: &[u8]) {
        match self {
            ReplyPath::Client(listener, addresses) => {
                if let Err(error) = listener.send(reply, *addresses).await {
                    tracing::debug!(client = %addresses.client, %error, "failed to send a UDP reply");
                }
            }
            ReplyPath::Worker(outgoing, flow_id) => {
                let _ = outgoing.try_send(TunnelFrame::Data(*flow_id, reply.to_vec()));
            }
        }
    }
}

async fn relay_flow(
    core: &MeshCore,
    mut queue: mpsc::Receiver<Vec<u8>>,
    mut upstream: UdpUpstream,
    reply_path: &ReplyPath,
    connection: &OpenConnection,
) {
    let (mut deadline, mut idle_timeout, mut has_reply) =
        (Instant::now() + INITIAL_IDLE_TIMEOUT, INITIAL_IDLE_TIMEOUT, false);
    loop {
        let result = tokio::select! {
            datagram = queue.recv() => match datagram {
                Some(datagram) => {
                    core.counters.bytes_in.add(datagram.len() as u64);
                    if has_reply {
                        idle_timeout = ESTABLISHED_IDLE_TIMEOUT;
                    }
                    upstream.send(datagram).await
                }
                None => return,
            },
            reply = upstream.receive() => match reply {
                Ok(reply) => {
                    core.counters.bytes_out.add(reply.len() as u64);
                    reply_path.send(&reply).await;
                    has_reply = true;
                    Ok(())
                }
                Err(error) => Err(error),
            },
            () = connection.wait_removed_or_aborted() => return,
            () = sleep_until(deadline) => return,
        };
        if let Err(error) = result {
            tracing::debug!(%error, "UDP backend is unreachable; closing the flow");
            return;
        }
        deadline = Instant::now() + idle_timeout;
    }
}

impl UdpUpstream {
    async fn send(&mut self, datagram: Vec<u8>) -> io::Result<()> {
        match self {
            UdpUpstream::Container(socket) => socket.send(&datagram).await.map(drop),
            UdpUpstream::Worker(flow) => {
                flow.send(datagram);
                Ok(())
            }
        }
    }

    async fn receive(&mut self) -> io::Result<Vec<u8>> {
        match self {
            UdpUpstream::Container(socket) => receive_datagram(socket).await,
            UdpUpstream::Worker(flow) => {
                flow.receive().await.ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
            }
        }
    }
}

thread_local! {
    /// One receive buffer per thread rather than per flow, because flows are numerous and mostly idle.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_DATAGRAM_BYTES]);
}

async fn receive_datagram(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    loop {
        socket.readable().await?;
        let read = BUFFER.with_borrow_mut(|buffer| {
            socket.try_recv(buffer).map(|length| buffer[..length].to_vec())
        });
        match read {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            read => return read,
        }
    }
}

/// Forwards the flows that another worker opens on this connection to local containers.
pub(super) async fn serve_tunnel(core: &Arc<MeshCore>, stream: BoxStream) {
    let FrameQueues { outgoing: frames_out, incoming: mut frames_in } =
        FrameQueues::spawn(core, stream);
    let closed = CancellationToken::new();
    let _closed = closed.clone().drop_guard();
    let mut flows: HashMap<u32, mpsc::Sender<Vec<u8>>> = HashMap::new();
    while let Some(frame) = frames_in.recv().await {
        match frame {
            TunnelFrame::Data(flow_id, datagram) => {
                let sent = flows.get(&flow_id).map(|queue| queue.try_send(datagram));
                if !matches!(sent, Some(Ok(()) | Err(mpsc::error::TrySendError::Full(_)))) {
                    flows.remove(&flow_id);
                    let _ = frames_out.try_send(TunnelFrame::End(flow_id));
                }
            }
            TunnelFrame::End(flow_id) => drop(flows.remove(&flow_id)),
            TunnelFrame::Begin(flow_id, preamble) => {
                let (Some(preamble), Ok(permit)) =
                    (Preamble::decode(&preamble), core.flow_permits.clone().try_acquire_owned())
                else {
                    let _ = frames_out.try_send(TunnelFrame::End(flow_id));
                    continue;
                };
                let (sender, queue) = mpsc::channel(MAX_QUEUED_DATAGRAMS);
                flows.insert(flow_id, sender);
                let (core, outgoing, closed) = (core.clone(), frames_out.clone(), closed.clone());
                core.tracker.clone().spawn(async move {
                    let _permit = permit;
                    tokio::select! {
                        () = closed.cancelled() => return,
                        () = core.stop_accepting.cancelled() => {}
                        () = serve_tunnel_flow(&core, preamble, &outgoing, flow_id, queue) => {}
                    }
                    let _ = outgoing.try_send(TunnelFrame::End(flow_id));
                });
            }
        }
    }
}

async fn serve_tunnel_flow(
    core: &Arc<MeshCore>,
    preamble: Preamble,
    outgoing: &mpsc::Sender<TunnelFrame>,
    flow_id: u32,
    queue: mpsc::Receiver<Vec<u8>>,
) {
    let Some(client_info) = preamble.client_info else { return };
    let target = ProtocolPort { number: preamble.target_port, protocol: PortProtocol::Udp };
    core.wait_for_task(
        ConnectionOrigin::Peer(target),
        &preamble.task_id,
        preamble.snapshot_version,
    )
    .await;
    let Some(ip) = core.table().local_ip(&preamble.task_id) else { return };
    let Some(attempt) = core.begin_dial(ConnectionOrigin::Peer(target), &preamble.task_id, None)
    else {
        return;
    };
    let socket = connect_container(core, (ip, target.number).into(), &client_info).await;
    let (Ok(socket), Some(connection)) = (socket, attempt.into_connection()) else { return };
    core.counters.peer_served.add(1);
    let reply_path = ReplyPath::Worker(outgoing.clone(), flow_id);
    relay_flow(core, queue, UdpUpstream::Container(socket), &reply_path, &connection).await;
}
