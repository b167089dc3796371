//! One port that clients reach: open it, or keep trying, and hand them on.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::core::Core;
use super::dial::{self, Leg};
use super::inbox::Inbox;
use super::ports::{Leads, Port, Protocol};
use super::socket::{self, guard_client, reset_on_close};
use super::{datagrams, host, relay};
use crate::restart::restart_on_panic;

/// A port for as long as clients may use it. Connections outlive it.
pub(super) struct Listener {
    cancel: CancellationToken,
    task: JoinHandle<()>,
    error: Arc<Mutex<Option<String>>>,
}

impl Listener {
    /// The first try to open the port is over when this returns.
    pub fn start(core: &Arc<Core>, port: Port, leads: Leads) -> Self {
        let cancel = core.closing.child_token();
        let error = Arc::new(Mutex::new(None));
        let first = match cancel.is_cancelled() {
            false => open(core, port, &error),
            true => None,
        };
        let task = core.serving.spawn({
            let (core, cancel, error) = (core.clone(), cancel.clone(), error.clone());
            async move {
                let opened = tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    opened = opened(&core, port, first, &error) => opened,
                };
                let serve = || take(&core, port, &leads, opened.clone(), &cancel);
                restart_on_panic("published port", serve).await;
            }
        });
        Listener { cancel, task, error }
    }

    /// The port is closed when this returns.
    pub async fn stop(self) {
        self.cancel.cancel();
        let _ = self.task.await;
    }

    pub fn error(&self) -> Option<String> {
        lock(&self.error).clone()
    }
}

/// An open port.
#[derive(Clone)]
enum Opened {
    Streams(Arc<TcpListener>),
    Datagrams(Arc<Inbox>),
}

fn open(core: &Core, port: Port, error: &Mutex<Option<String>>) -> Option<Opened> {
    let addr = SocketAddr::new(core.config.publish_addr, port.number);
    let opened = match port.protocol {
        Protocol::Tcp => core.listen(addr).map(Arc::new).map(Opened::Streams),
        Protocol::Udp => Inbox::open(addr, core.shares()).map(Arc::new).map(Opened::Datagrams),
    };
    let mut error = lock(error);
    match opened {
        Ok(opened) => {
            *error = None;
            match &opened {
                Opened::Streams(listener) => core.takes(listener),
                Opened::Datagrams(inbox) => core.takes(inbox),
            }
            Some(opened)
        }
        Err(reason) => {
            if error.is_none() {
                tracing::warn!(%port, reason = %reason, "port cannot be opened");
            }
            *error = Some(reason.to_string());
            None
        }
    }
}

/// The port, as soon as it can be opened.
async fn opened(
    core: &Core,
    port: Port,
    first: Option<Opened>,
    error: &Mutex<Option<String>>,
) -> Opened {
    let mut pause = core.config.limits.backoff;
    let mut opened = first;
    loop {
        if let Some(opened) = opened {
            return opened;
        }
        sleep(pause).await;
        pause = (pause * 2).min(core.config.limits.backoff * 8);
        opened = open(core, port, error);
    }
}

async fn take(
    core: &Arc<Core>,
    port: Port,
    leads: &Leads,
    opened: Opened,
    cancel: &CancellationToken,
) {
    let listener = match opened {
        Opened::Streams(listener) => listener,
        Opened::Datagrams(inbox) => {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                () = datagrams::accept(core, port, leads, inbox) => return,
            }
        }
    };
    let permits = Arc::new(Semaphore::new(core.config.limits.connections_per_port));
    accept_each(&listener, &permits, cancel, |client, permit| {
        core.counters.accepted.add(1);
        let (serving, core, leads) = (&core.serving, core.clone(), leads.clone());
        serving.spawn(async move {
            match leads {
                Leads::Balanced => serve(&core, port, client).await,
                Leads::Task { task_id, target, source } => {
                    host::serve(&core, &task_id, target, source, client).await;
                }
            }
            drop(permit);
        });
    })
    .await;
}

/// Accepts until it is cancelled, and then the clients that have connected by then. Clients beyond the bound wait in
/// the kernel's backlog.
pub(super) async fn accept_each(
    listener: &TcpListener,
    permits: &Arc<Semaphore>,
    cancel: &CancellationToken,
    mut handle: impl FnMut(TcpStream, tokio::sync::OwnedSemaphorePermit),
) {
    loop {
        let accepted = async {
            let permit = permits.clone().acquire_owned().await;
            (permit, listener.accept().await)
        };
        let (permit, accepted) = tokio::select! {
            biased;
            () = cancel.cancelled() => break,
            accepted = accepted => accepted,
        };
        // Never closed.
        let Ok(permit) = permit else { return };
        match accepted {
            Ok((stream, _)) => handle(stream, permit),
            Err(error) => {
                // Out of file descriptors or a client that left at once.
                tracing::debug!(%error, "a connection could not be accepted");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    while let Ok(permit) = permits.clone().try_acquire_owned()
        && let Ok(stream) = socket::accept_now(listener)
    {
        handle(stream, permit);
    }
}

const ACCEPT_PAUSE: Duration = Duration::from_millis(20);

async fn serve(core: &Arc<Core>, port: Port, client: TcpStream) {
    let _ = guard_client(&client);
    // Without an address it has left already.
    let Ok(visitor) = client.peer_addr() else { return };
    let found = tokio::select! {
        found = dial::find(core, port, visitor) => found,
        // It has given up. A client that has only closed its sending side still waits for a reply.
        _ = client.ready(Interest::ERROR) => None,
    };
    let Some((Leg::Stream(leg), open)) = found else {
        core.counters.failed.add(1);
        reset_on_close(&client);
        return;
    };
    core.counters.connected.add(1);
    relay::client(core, client, leg, &open).await;
}
