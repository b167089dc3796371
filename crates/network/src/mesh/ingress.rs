//! The Unix socket on which ingress, the HTTP proxy that serves routes, requests connections to tasks. The worker, which
//! runs as root, uses it too: it compares the responses of an old task with a new task's.
//!
//! Ingress sends a preamble (a fixed-size request) on this control connection and receives a status byte. With
//! `Connected` it also receives a data socket, which is connected to the task itself or relayed to the worker of a
//! remote task. The task's connection counts as open until ingress closes the control connection. If the mesh closes the
//! control connection first, the task's connection was aborted.
//!
//! Ingress parses input from unauthenticated clients and is therefore untrusted: it can reach only the ports of routes,
//! and cannot choose the source address that tasks see.

use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd as _};
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::unix;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::DropGuard;

use super::bypass::{self, BypassControl};
use super::config::IngressSocket;
use super::core::{MeshCore, OpenConnection};
use super::dial::{self, IngressUpstream};
use super::preamble::{PREAMBLE_LEN, Preamble, ReplyStatus};
use super::relay;
use super::tls::BoxStream;
use crate::restart::restart_on_panic;

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time after one side has ended a connection during which the last bytes may still arrive and the task may close
/// cleanly.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Listens until the returned guard is dropped; established connections outlive the guard. The new socket replaces the
/// previous mesh process's socket at once, so call this only after the mesh has received its endpoints. Otherwise the
/// mesh would refuse ingress's requests, because it knows no tasks yet.
pub(super) fn start(core: &Arc<MeshCore>, socket: &IngressSocket) -> DropGuard {
    let cancel = core.stop_accepting.child_token();
    if cancel.is_cancelled() {
        return cancel.drop_guard();
    }
    let mut opened = unix::listen_for_uid(&socket.path, socket.uid);
    if let Err(error) = &opened {
        tracing::warn!(path = %socket.path.display(), %error, "ingress cannot reach tasks");
    }
    let (tracker, core, socket) = (&core.tracker, core.clone(), socket.clone());
    tracker.spawn(cancel.clone().run_until_cancelled_owned(async move {
        loop {
            if let Ok(listener) = &opened {
                let accept = || accept_loop(&core, listener, socket.uid);
                return restart_on_panic("ingress socket", accept).await;
            }
            sleep(core.config.limits.backoff).await;
            opened = unix::listen_for_uid(&socket.path, socket.uid);
        }
    }));
    cancel.drop_guard()
}

async fn accept_loop(core: &Arc<MeshCore>, listener: &UnixListener, uid: u32) {
    let permits = Arc::new(Semaphore::new(core.config.limits.ingress_connections));
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let Ok((ingress, _)) = listener.accept().await else {
            // The process is probably out of file descriptors.
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if !unix::is_peer_uid(&ingress, uid) && !unix::is_peer_uid(&ingress, 0) {
            continue;
        }
        let (tracker, core) = (&core.tracker, core.clone());
        tracker.spawn(async move {
            if let Err(error) = serve(&core, ingress).await {
                tracing::trace!(%error, "ingress connection failed");
            }
            drop(permit);
        });
    }
}

async fn serve(core: &Arc<MeshCore>, mut ingress: UnixStream) -> io::Result<()> {
    let mut bytes = [0; PREAMBLE_LEN];
    timeout(core.config.limits.reply_timeout, ingress.read_exact(&mut bytes)).await??;
    let preamble = Preamble::decode(&bytes).filter(|preamble| preamble.is_from_ingress);
    let Preamble { task_id, target_port, .. } = preamble.ok_or(io::ErrorKind::InvalidData)?;
    let dialed = tokio::select! {
        biased;
        // Ingress has closed the control connection, so cancel the attempt to free its place in the handshake queue.
        _ = ingress.read_u8() => return Ok(()),
        dialed = dial::connect_for_ingress(core, &task_id, target_port) => dialed,
    };
    let (upstream, connection) = match dialed {
        Ok(connected) => connected,
        Err(status) => {
            core.counters.ingress_refused.add(1);
            return ingress.write_u8(status as u8).await;
        }
    };
    core.counters.ingress_served.add(1);
    match upstream {
        IngressUpstream::Local(container) => {
            serve_local(core, ingress, container, &connection).await
        }
        IngressUpstream::Relayed(worker) => serve_relayed(core, ingress, worker, &connection).await,
        IngressUpstream::Bypass(task, control) => {
            serve_bypass(core, ingress, task, control, &connection).await
        }
    }
}

/// Passes the container's socket to ingress. The mesh relays no data, and keeps its own descriptor only to abort the
/// connection.
async fn serve_local(
    core: &MeshCore,
    mut ingress: UnixStream,
    container: TcpStream,
    connection: &OpenConnection,
) -> io::Result<()> {
    // Deregister the socket from tokio, or each reply of the task would also wake this process.
    let container = container.into_std()?;
    send_socket(&ingress, &container).await?;
    tokio::select! {
        _ = ingress.read_u8() => {}
        () = connection.abort.cancelled() => core.counters.aborted.add(1),
    }
    drop(ingress);
    container.shutdown(Shutdown::Both)
}

/// Like [`serve_local`], for the socket of a remote task. The control connection is closed when ingress is done.
async fn serve_bypass(
    core: &MeshCore,
    mut ingress: UnixStream,
    task: TcpStream,
    mut control: BypassControl,
    connection: &OpenConnection,
) -> io::Result<()> {
    let task = task.into_std()?;
    send_socket(&ingress, &task).await?;
    let node_id = control.task_node().to_owned();
    let aborted = async {
        control.wait_ended(core, connection).await;
        // The control connection's end can overtake the task's last bytes, which take another path.
        let closed = async {
            while !relay::has_peer_closed(&task) {
                sleep(CLOSE_POLL_INTERVAL).await;
            }
        };
        if timeout(LINGER_TIMEOUT, closed).await.is_ok() {
            // Keep the control connection open, or ingress would mistake the task's EOF for an abort.
            connection.abort.cancelled().await;
        }
    };
    let is_closed = tokio::select! {
        _ = ingress.read_u8() => true,
        () = aborted => false,
        () = relay::wait_until_dead(&task, bypass::SILENCE_TIMEOUT) => {
            core.counters.aborted.add(1);
            bypass::back_off(core, &node_id, &io::ErrorKind::TimedOut.into());
            false
        }
    };
    drop(ingress);
    if is_closed && !relay::has_timed_out(&task) {
        // The shutdown fails if both sides have already closed the connection.
        let _ = task.shutdown(Shutdown::Both);
        return control.close().await;
    }
    // Discard the send queue on close, or a request that has failed could still reach the task later.
    SockRef::from(&task).set_linger(Some(Duration::ZERO))?;
    task.shutdown(Shutdown::Both)
}

async fn serve_relayed(
    core: &MeshCore,
    mut ingress: UnixStream,
    worker: BoxStream,
    connection: &OpenConnection,
) -> io::Result<()> {
    let (mut mesh_end, ingress_end) = UnixStream::pair()?;
    send_socket(&ingress, &ingress_end.into_std()?).await?;
    let closed = async {
        let _ = ingress.read_u8().await;
        sleep(LINGER_TIMEOUT).await;
    };
    let result = tokio::select! {
        result = relay::ingress_to_peer(core, &mut mesh_end, worker, connection) => result,
        () = closed => return Ok(()),
    };
    if result.is_ok() {
        // Keep the control connection open: ingress may not have read the data socket's EOF yet, and would mistake it
        // for an abort.
        connection.abort.run_until_cancelled(ingress.read_u8()).await;
    }
    // Close the control connection before `mesh_end`, or ingress would mistake the data socket's EOF for a clean close
    // by the task.
    drop(ingress);
    result
}

async fn send_socket(ingress: &UnixStream, socket: &impl AsFd) -> io::Result<()> {
    let sockets = [socket.as_fd().as_raw_fd()];
    let send = || {
        let status = [IoSlice::new(&[ReplyStatus::Connected as u8])];
        let rights = [ControlMessage::ScmRights(&sockets)];
        Ok(sendmsg::<()>(ingress.as_raw_fd(), &status, &rights, MsgFlags::MSG_NOSIGNAL, None)?)
    };
    ingress.async_io(Interest::WRITABLE, send).await.map(drop)
}
