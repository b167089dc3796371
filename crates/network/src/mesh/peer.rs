//! The server of the mesh port, on which other workers request connections to local containers.
//!
//! Nothing is trusted before the TLS handshake. After it, a request must match this worker's own endpoints snapshot:
//! the task is local, and the port is published or belongs to an HTTP route.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{timeout, timeout_at};

use super::bypass::BypassGrant;
use super::client_info::ClientInfo;
use super::core::{MeshCore, OpenConnection};
use super::listener::accept_loop;
use super::preamble::{
    MAX_FORMAT, PING, PREAMBLE_LEN, Preamble, READY_FOR_REQUEST, ReplyStatus, UDP_TUNNEL_REQUEST,
    VOLUME_DATA_REQUEST,
};
use super::socket::{configure_peer_socket, set_user_timeout};
use super::table::ConnectionOrigin;
use super::tls::BoxStream;
use super::{dial, relay, udp, volume_data};
use crate::restart::restart_on_panic;

pub(super) async fn run(core: Arc<MeshCore>, listener: Arc<TcpListener>) {
    restart_on_panic("mesh port", || accept(&core, &listener)).await;
}

async fn accept(core: &Arc<MeshCore>, listener: &TcpListener) {
    let permits = Arc::new(Semaphore::new(core.config.limits.mesh_connections));
    accept_loop(listener, &permits, &core.stop_accepting, |stream, permit| {
        let (tracker, core) = (&core.tracker, core.clone());
        tracker.spawn(async move {
            tokio::select! {
                () = core.stop.cancelled() => {}
                served = serve(&core, stream) => if let Err(error) = served {
                    tracing::debug!(%error, "connection on the mesh port ended early");
                }
            }
            drop(permit);
        });
    })
    .await;
}

async fn serve(core: &Arc<MeshCore>, stream: TcpStream) -> io::Result<()> {
    let limits = &core.config.limits;
    configure_peer_socket(&stream, limits.peer_timeout)?;
    let handshake = timeout(limits.handshake_timeout, async {
        // Other workers probe this port by connecting and closing.
        if stream.peek(&mut [0]).await? == 0 {
            return Ok(None);
        }
        core.tls.accept(stream).await.map(Some)
    });
    let accepted = tokio::select! {
        () = core.stop_accepting.cancelled() => return Ok(()),
        accepted = handshake => accepted,
    };
    let mut peer_stream = match accepted.map_err(io::Error::from).and_then(|result| result) {
        Ok(Some(peer_stream)) => peer_stream,
        Ok(None) => return Ok(()),
        Err(error) => {
            core.counters.rejected.add(1);
            return Err(error);
        }
    };
    let expires = Instant::now() + limits.idle_timeout;
    while let Some(reusable) = serve_request(core, peer_stream, expires).await? {
        peer_stream = reusable;
        reply(&mut peer_stream, READY_FOR_REQUEST).await?;
    }
    Ok(())
}

/// Serves one request. Returns the connection if another request may follow.
async fn serve_request(
    core: &Arc<MeshCore>,
    mut peer_stream: BoxStream,
    expires: Instant,
) -> io::Result<Option<BoxStream>> {
    // On shutdown, drop a request that was not accepted yet; the other worker retries it elsewhere.
    let request = tokio::select! {
        biased;
        () = core.stop_accepting.cancelled() => return Ok(None),
        preamble = read_request(core, &mut peer_stream, expires) => preamble?,
    };
    let Some(request) = request else { return Ok(None) };
    // The node may have been removed since the handshake.
    let peer_id = peer_stream.client_node_id().map(str::to_owned);
    if peer_id.as_deref().is_some_and(|node| core.tls.is_denied(node)) {
        core.counters.rejected.add(1);
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    // A previous relay has cleared the timeout.
    let timeout = core.config.limits.peer_timeout;
    peer_stream.accepted_socket().map_or(Ok(()), |socket| set_user_timeout(socket, timeout))?;
    let preamble = match request {
        PeerRequest::Connect(preamble) => preamble,
        PeerRequest::UdpTunnel => {
            reply(&mut peer_stream, ReplyStatus::Connected as u8).await?;
            udp::serve_tunnel(core, peer_stream).await;
            return Ok(None);
        }
        PeerRequest::VolumeData => {
            return volume_data::serve(core, peer_stream).await.map(|()| None);
        }
    };
    let (access, connection) = match access_task(core, &preamble, peer_id.as_deref()).await {
        Ok(granted) => granted,
        Err(status) => {
            reply(&mut peer_stream, status as u8).await?;
            core.counters.peer_refused.add(1);
            tracing::debug!(
                task_id = preamble.task_id,
                ?status,
                "refused another worker's request"
            );
            return peer_stream.shutdown().await.map(|()| None);
        }
    };
    core.counters.peer_served.add(1);
    match access {
        TaskAccess::Bypass(grant) => {
            grant.serve(core, peer_stream, &connection).await.map(|()| None)
        }
        TaskAccess::Relay(container) => {
            reply(&mut peer_stream, ReplyStatus::Connected as u8).await?;
            let is_framed = preamble.is_framed;
            let relay =
                relay::peer_to_container(core, &mut peer_stream, is_framed, container, &connection);
            Ok((relay.await && is_framed).then_some(peer_stream))
        }
    }
}

/// The way in which another worker reaches a local task.
enum TaskAccess {
    Relay(TcpStream),
    Bypass(BypassGrant),
}

/// The purpose for which another worker uses a connection.
enum PeerRequest {
    Connect(Preamble),
    UdpTunnel,
    VolumeData,
}

/// Replies to pings until a request arrives. Returns `None` if the connection is closed or times out unused.
async fn read_request(
    core: &MeshCore,
    peer_stream: &mut BoxStream,
    expires: Instant,
) -> io::Result<Option<PeerRequest>> {
    let limits = &core.config.limits;
    while Instant::now() < expires {
        let mut bytes = [0; PREAMBLE_LEN];
        let Ok(first_read) = timeout_at(expires.into(), peer_stream.read(&mut bytes)).await else {
            break;
        };
        let bytes_read = first_read?;
        if bytes_read == 0 {
            break;
        }
        timeout(limits.reply_timeout, peer_stream.read_exact(&mut bytes[bytes_read..])).await??;
        if bytes == PING {
            reply(peer_stream, MAX_FORMAT).await?;
            continue;
        }
        if bytes == UDP_TUNNEL_REQUEST {
            return Ok(Some(PeerRequest::UdpTunnel));
        }
        if bytes == VOLUME_DATA_REQUEST {
            return Ok(Some(PeerRequest::VolumeData));
        }
        let decoded = Preamble::decode(&bytes).map(PeerRequest::Connect);
        if decoded.is_none() {
            core.counters.rejected.add(1);
        }
        return decoded.map(Some).ok_or(io::ErrorKind::InvalidData.into());
    }
    Ok(None)
}

pub(super) async fn reply(peer_stream: &mut BoxStream, status: u8) -> io::Result<()> {
    peer_stream.write_u8(status).await?;
    peer_stream.flush().await
}

async fn access_task(
    core: &Arc<MeshCore>,
    preamble: &Preamble,
    peer_id: Option<&str>,
) -> Result<(TaskAccess, OpenConnection), ReplyStatus> {
    let origin = if preamble.is_from_ingress {
        ConnectionOrigin::Ingress(preamble.target_port)
    } else {
        ConnectionOrigin::Peer(preamble.target_port.into())
    };
    // The other worker may have a newer snapshot that contains a new task.
    core.wait_for_task(origin, &preamble.task_id, preamble.snapshot_version).await;
    let to = core.table().local_addr(&preamble.task_id, preamble.target_port);
    let to = to.ok_or(ReplyStatus::Unavailable)?;
    let attempt =
        core.begin_dial(origin, &preamble.task_id, None).ok_or(ReplyStatus::Unavailable)?;
    // Older workers and ingress send no client address.
    let client_info = preamble.client_info.unwrap_or(ClientInfo::NODE);
    let open = async {
        if let Some(peer_id) = peer_id.filter(|_| preamble.offers_bypass)
            && let Some(grant) = BypassGrant::open(core, peer_id, to).await
        {
            return Ok(TaskAccess::Bypass(grant));
        }
        dial::connect_container(core, to, &client_info).await.map(TaskAccess::Relay)
    };
    let access = tokio::select! {
        biased;
        () = attempt.tokens.stop_dialing.cancelled() => return Err(ReplyStatus::Unavailable),
        opened = open => opened,
    };
    let access = access.map_err(|error| {
        if dial::is_refused(&error) {
            ReplyStatus::Refused
        } else {
            // The other worker may try again.
            ReplyStatus::Unavailable
        }
    })?;
    let connection = attempt.into_connection().ok_or(ReplyStatus::Unavailable)?;
    Ok((access, connection))
}
