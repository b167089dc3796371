//! Connects to the task that ingress, the HTTP proxy, has selected.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use tokio::net::TcpStream;

use super::{
    AcceptedRequest, DialError, RemoteCaller, connect_container, connect_remote,
    record_dial_failure,
};
use crate::mesh::bypass::{self, BypassControl};
use crate::mesh::client_info::ClientInfo;
use crate::mesh::core::{MeshCore, OpenConnection};
use crate::mesh::endpoints::Backend;
use crate::mesh::preamble::ReplyStatus;
use crate::mesh::table::ConnectionOrigin;
use crate::mesh::tls::BoxStream;

pub(in crate::mesh) enum IngressUpstream {
    Local(TcpStream),
    /// A connection to the worker of a remote task, which relays the data.
    Relayed(BoxStream),
    /// A connection to a remote task itself.
    Bypass(TcpStream, BypassControl),
}

/// Fails immediately if the task's node is known to be unresponsive, because ingress can try other tasks.
pub(in crate::mesh) async fn connect_for_ingress(
    core: &Arc<MeshCore>,
    task_id: &str,
    port: u16,
) -> Result<(IngressUpstream, OpenConnection), ReplyStatus> {
    let backend =
        core.table().routed_backend(task_id, port).cloned().ok_or(ReplyStatus::Unavailable)?;
    let remote_node = Some(backend.node_id.as_str()).filter(|id| *id != core.config.node_id);
    if remote_node.is_some_and(|node| core.table().is_unresponsive(node, Instant::now())) {
        return Err(ReplyStatus::Unavailable);
    }
    let attempt = core
        .begin_dial(ConnectionOrigin::Ingress(port), task_id, remote_node)
        .ok_or(ReplyStatus::Unavailable)?;
    let dial = async {
        if remote_node.is_some() {
            return connect_remote_task(core, &backend).await;
        }
        let to = core.table().local_addr(task_id, port).ok_or(DialError::NoContainerAddress)?;
        let connected = connect_container(core, to, &ClientInfo::NODE).await;
        connected.map(IngressUpstream::Local).map_err(DialError::Container)
    };
    let result = tokio::select! {
        biased;
        () = attempt.tokens.stop_dialing.cancelled() => return Err(ReplyStatus::Unavailable),
        () = attempt.tokens.abort.cancelled() => return Err(ReplyStatus::Unavailable),
        result = dial => result,
    };
    match result {
        Ok(upstream) => Ok((upstream, attempt.into_connection().ok_or(ReplyStatus::Unavailable)?)),
        Err(failure) => {
            record_dial_failure(core, &backend, &failure);
            Err(if failure.is_transient() {
                ReplyStatus::Unavailable
            } else {
                ReplyStatus::Refused
            })
        }
    }
}

/// Prefers a bypass, and falls back to the relay.
async fn connect_remote_task(
    core: &Arc<MeshCore>,
    backend: &Backend,
) -> Result<IngressUpstream, DialError> {
    let started = Instant::now();
    let mut accepted = request(core, backend, bypass::should_offer(core, &backend.node_id)).await?;
    if accepted.is_bypass {
        let connect =
            bypass::connect(core, &backend.node_id, accepted.worker.stream, started.elapsed());
        if let Some((data, control)) = connect.await {
            return Ok(IngressUpstream::Bypass(data, control));
        }
        accepted = request(core, backend, false).await?;
    }
    Ok(IngressUpstream::Relayed(accepted.worker.stream))
}

async fn request(
    core: &Arc<MeshCore>,
    backend: &Backend,
    offers_bypass: bool,
) -> Result<AcceptedRequest, DialError> {
    let caller = RemoteCaller::Ingress { offers_bypass };
    match connect_remote(core, backend, caller).await {
        // During a handover, the remote node's old mesh process closes newly accepted connections, but its successor is
        // already listening. Retry once.
        Err(DialError::WorkerUnresponsive(error)) if error.kind() != io::ErrorKind::TimedOut => {
            core.counters.retries.add(1);
            connect_remote(core, backend, caller).await
        }
        result => result,
    }
}
