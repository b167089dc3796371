//! The Unix socket at which ingress asks for connections to tasks.
//!
//! Ingress sends a preamble and receives a status byte, and with `Connected` a socket: the task's own if it runs
//! here, else one whose bytes are carried to its worker. The connection counts until ingress closes the Unix
//! connection. If this side closes that first, the connection was cut.
//!
//! Ingress parses what strangers send, so it is trusted with nothing: it reaches only ports of routes, and cannot
//! choose the address that tasks see.

use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd as _};
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::unix;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::DropGuard;

use super::config::IngressSocket;
use super::core::{Core, Open};
use super::dial::{self, StreamLeg};
use super::preamble::{LEN, Preamble, Status};
use super::relay;
use super::tls::BoxStream;
use crate::restart::restart_on_panic;

const ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// After ingress has closed a connection, for its last bytes to leave and the task to close in order.
const LINGER: Duration = Duration::from_secs(1);

/// Listens until the guard is dropped; connections outlive it. The socket takes the place of a predecessor's, so this
/// is called once the tasks are known.
pub(super) fn start(core: &Arc<Core>, socket: &IngressSocket) -> DropGuard {
    let cancel = core.closing.child_token();
    if cancel.is_cancelled() {
        return cancel.drop_guard();
    }
    let mut opened = unix::listen_for(&socket.path, socket.uid);
    if let Err(error) = &opened {
        tracing::warn!(path = %socket.path.display(), %error, "ingress cannot reach tasks");
    }
    let (serving, core, socket) = (&core.serving, core.clone(), socket.clone());
    serving.spawn(cancel.clone().run_until_cancelled_owned(async move {
        loop {
            if let Ok(listener) = &opened {
                let accept = || accept_each(&core, listener, socket.uid);
                return restart_on_panic("ingress socket", accept).await;
            }
            sleep(core.config.limits.backoff).await;
            opened = unix::listen_for(&socket.path, socket.uid);
        }
    }));
    cancel.drop_guard()
}

async fn accept_each(core: &Arc<Core>, listener: &UnixListener, uid: u32) {
    let permits = Arc::new(Semaphore::new(core.config.limits.ingress_connections));
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let Ok((ingress, _)) = listener.accept().await else {
            // Out of file descriptors.
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        if !unix::is_of(&ingress, uid) {
            continue;
        }
        let (serving, core) = (&core.serving, core.clone());
        serving.spawn(async move {
            if let Err(error) = serve(&core, ingress).await {
                tracing::trace!(%error, "connection of ingress broke");
            }
            drop(permit);
        });
    }
}

async fn serve(core: &Arc<Core>, mut ingress: UnixStream) -> io::Result<()> {
    let mut bytes = [0; LEN];
    timeout(core.config.limits.reply_timeout, ingress.read_exact(&mut bytes)).await??;
    let preamble = Preamble::decode(&bytes).filter(|preamble| preamble.is_routed);
    let Preamble { task_id, target_port, .. } = preamble.ok_or(io::ErrorKind::InvalidData)?;
    let (leg, open) = match dial::routed(core, &task_id, target_port).await {
        Ok(found) => found,
        Err(status) => {
            core.counters.ingress_refused.add(1);
            return ingress.write_u8(status as u8).await;
        }
    };
    core.counters.ingress_served.add(1);
    match leg {
        StreamLeg::Container(container) => lend(core, ingress, container, &open).await,
        StreamLeg::Worker(worker) => carry(core, ingress, worker, &open).await,
    }
}

/// No byte passes here; the socket is kept only to cut it.
async fn lend(
    core: &Core,
    mut ingress: UnixStream,
    container: TcpStream,
    open: &Open,
) -> io::Result<()> {
    // Or each reply of the task would wake this process, too.
    let container = container.into_std()?;
    hand_over(&ingress, &container).await?;
    tokio::select! {
        _ = ingress.read_u8() => {}
        () = open.cut.cancelled() => core.counters.aborted.add(1),
    }
    drop(ingress);
    container.shutdown(Shutdown::Both)
}

async fn carry(
    core: &Core,
    mut ingress: UnixStream,
    worker: BoxStream,
    open: &Open,
) -> io::Result<()> {
    let (mut ours, theirs) = UnixStream::pair()?;
    hand_over(&ingress, &theirs.into_std()?).await?;
    let closed = async {
        let _ = ingress.read_u8().await;
        sleep(LINGER).await;
    };
    let carried = tokio::select! {
        carried = relay::ingress(core, &mut ours, worker, open) => carried,
        () = closed => return Ok(()),
    };
    if carried.is_ok() {
        // It may not have read the end yet, and must not take it for a cut.
        open.cut.run_until_cancelled(ingress.read_u8()).await;
    }
    // Before `ours`, whose end would pass for the task's.
    drop(ingress);
    carried
}

async fn hand_over(ingress: &UnixStream, socket: &impl AsFd) -> io::Result<()> {
    let sockets = [socket.as_fd().as_raw_fd()];
    let send = || {
        let status = [IoSlice::new(&[Status::Connected as u8])];
        let rights = [ControlMessage::ScmRights(&sockets)];
        Ok(sendmsg::<()>(ingress.as_raw_fd(), &status, &rights, MsgFlags::MSG_NOSIGNAL, None)?)
    };
    ingress.async_io(Interest::WRITABLE, send).await.map(drop)
}
