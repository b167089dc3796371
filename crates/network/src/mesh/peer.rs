//! The mesh port: requests of other workers for containers here.
//!
//! Nothing is trusted before the handshake, and after it only what our own snapshot confirms: the task runs here and
//! that port of it is published, or is one of a route.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::caller::Caller;
use super::core::{Core, Open};
use super::listener::accept_each;
use super::preamble::{DATAGRAMS, LEN, NEWEST, PING, Preamble, Status, TO_WORKER};
use super::socket::guard_peer;
use super::table::Via;
use super::tls::BoxStream;
use super::{data, datagrams, dial, relay};
use crate::restart::restart_on_panic;

pub(super) async fn run(core: Arc<Core>, listener: Arc<TcpListener>) {
    restart_on_panic("mesh port", || accept(&core, &listener)).await;
}

async fn accept(core: &Arc<Core>, listener: &TcpListener) {
    let permits = Arc::new(Semaphore::new(core.config.limits.mesh_connections));
    accept_each(listener, &permits, &core.closing, |stream, permit| {
        let (serving, core) = (&core.serving, core.clone());
        serving.spawn(async move {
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

async fn serve(core: &Arc<Core>, stream: TcpStream) -> io::Result<()> {
    let limits = &core.config.limits;
    guard_peer(&stream, limits.peer_timeout)?;
    let handshake = timeout(limits.handshake_timeout, core.tls.accept(stream));
    let shaken = tokio::select! {
        () = core.closing.cancelled() => return Ok(()),
        shaken = handshake => shaken,
    };
    let mut worker = match shaken.map_err(io::Error::from).and_then(|done| done) {
        Ok(worker) => worker,
        Err(error) => {
            core.counters.rejected.add(1);
            return Err(error);
        }
    };
    // A request that was not accepted yet is the other worker's to send elsewhere.
    let preamble = tokio::select! {
        () = core.closing.cancelled() => return Ok(()),
        preamble = read_preamble(core, &mut worker) => preamble?,
    };
    let preamble = match preamble {
        Some(Request::Connect(preamble)) => preamble,
        Some(Request::Datagrams) => {
            reply(&mut worker, Status::Connected as u8).await?;
            datagrams::serve_worker(core, worker).await;
            return Ok(());
        }
        Some(Request::ToWorker) => return data::serve(core, worker).await,
        None => return Ok(()),
    };
    let (status, connected) = match connect(core, &preamble).await {
        Ok(connected) => (Status::Connected, Some(connected)),
        Err(status) => (status, None),
    };
    reply(&mut worker, status as u8).await?;
    let Some((container, open)) = connected else {
        core.counters.refused.add(1);
        tracing::debug!(task_id = preamble.task_id, ?status, "another worker's request refused");
        return worker.shutdown().await;
    };
    core.counters.served.add(1);
    relay::peer(core, worker, container, &open).await;
    Ok(())
}

/// What another worker wants of a connection.
enum Request {
    Connect(Preamble),
    Datagrams,
    ToWorker,
}

/// Replies to pings until a request comes; `None` when the other worker closes a connection it did not need.
async fn read_preamble(core: &Core, worker: &mut BoxStream) -> io::Result<Option<Request>> {
    let limits = &core.config.limits;
    let since = Instant::now();
    while since.elapsed() < limits.idle_timeout {
        let mut bytes = [0; LEN];
        let Ok(first) = timeout(limits.idle_timeout, worker.read(&mut bytes)).await else {
            break;
        };
        let read = first?;
        if read == 0 {
            break;
        }
        timeout(limits.reply_timeout, worker.read_exact(&mut bytes[read..])).await??;
        if bytes == PING {
            reply(worker, NEWEST).await?;
            continue;
        }
        if bytes == DATAGRAMS {
            return Ok(Some(Request::Datagrams));
        }
        if bytes == TO_WORKER {
            return Ok(Some(Request::ToWorker));
        }
        let decoded = Preamble::decode(&bytes).map(Request::Connect);
        if decoded.is_none() {
            core.counters.rejected.add(1);
        }
        return decoded.map(Some).ok_or(io::ErrorKind::InvalidData.into());
    }
    Ok(None)
}

pub(super) async fn reply(worker: &mut BoxStream, answer: u8) -> io::Result<()> {
    worker.write_u8(answer).await?;
    worker.flush().await
}

async fn connect(core: &Arc<Core>, preamble: &Preamble) -> Result<(TcpStream, Open), Status> {
    // The other worker may have learnt of a new task before we did.
    core.catch_up(preamble.version).await;
    let via = match preamble.is_routed {
        true => Via::Ingress(preamble.target_port),
        false => Via::Peer(preamble.target_port.into()),
    };
    let to = core.table().local_addr(&preamble.task_id, preamble.target_port);
    let to = to.ok_or(Status::NotHere)?;
    let attempt = core.begin(via, &preamble.task_id, None).ok_or(Status::NotHere)?;
    // Nothing is known of the client if the other worker does not send it.
    let caller = preamble.caller.unwrap_or(Caller::NODE);
    let container = tokio::select! {
        biased;
        () = attempt.tokens.stop_dialing.cancelled() => return Err(Status::NotHere),
        dialed = dial::container(core, to, &caller) => dialed,
    };
    let container = container.map_err(|error| match dial::has_refused(&error) {
        true => Status::Unreachable,
        // The other worker may try again.
        false => Status::NotHere,
    })?;
    let open = attempt.promote().ok_or(Status::NotHere)?;
    Ok((container, open))
}
