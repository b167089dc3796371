//! Ports for datagrams: each client's go to one task for as long as they keep coming.
//!
//! The kernel distinguishes clients by address and port, so a client is a *flow*. It ends when it was idle for a while,
//! when its task leaves the endpoints, or when nothing listens there; the client's next datagram then begins another
//! one.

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

use super::caller::Caller;
use super::channel::{Frame, Frames};
use super::core::{Core, Open};
use super::dial::{self, DatagramLeg, Leg};
use super::inbox::{Addresses, Inbox};
use super::ports::{Leads, Port, Protocol};
use super::preamble::Preamble;
use super::table::Via;
use super::tls::BoxStream;

/// Idle timeouts before a reply, and for a client that went on after one: as long as kernels remember such flows.
const SILENCE: Duration = Duration::from_secs(30);
const SILENCE_IN_TALK: Duration = Duration::from_secs(180);
/// Between warnings that there are too many clients.
const WARNING_PERIOD: Duration = Duration::from_secs(60);
/// Datagrams that wait while a task is looked for.
const WAITING_MAX: usize = 64;
const DATAGRAM_MAX: usize = 65_535;
const PAUSE: Duration = Duration::from_millis(20);

/// Receives datagrams for ever.
pub(super) async fn accept(core: &Arc<Core>, port: Port, leads: &Leads, inbox: Arc<Inbox>) {
    // Open flows end with their port.
    let closed = core.closing.child_token();
    let _closed = closed.clone().drop_guard();
    let mut flows: HashMap<Addresses, mpsc::Sender<Vec<u8>>> = HashMap::new();
    let (mut swept_at, mut warned_at) = (0, None);
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        let (length, ends) = match inbox.receive(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "a datagram was not received");
                sleep(PAUSE).await;
                continue;
            }
        };
        let mut datagram = buffer[..length].to_vec();
        if let Some(flow) = flows.get(&ends) {
            match flow.try_send(datagram) {
                Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => continue,
                // It has just ended.
                Err(mpsc::error::TrySendError::Closed(back)) => datagram = back,
            }
        }
        let Ok(turn) = core.flows.clone().try_acquire_owned() else {
            core.counters.failed.add(1);
            if warned_at.is_none_or(|at: Instant| at.elapsed() > WARNING_PERIOD) {
                tracing::warn!(
                    port = port.number,
                    "too many clients of UDP ports: some are not heard"
                );
                warned_at = Some(Instant::now());
            }
            continue;
        };
        if flows.len() > swept_at * 2 + WAITING_MAX {
            flows.retain(|_, flow| !flow.is_closed());
            swept_at = flows.len();
        }
        core.counters.accepted.add(1);
        let (sender, queue) = mpsc::channel(WAITING_MAX);
        let _ = sender.try_send(datagram);
        flows.insert(ends, sender);
        let (core, leads, inbox) = (core.clone(), leads.clone(), inbox.clone());
        let closed = closed.clone();
        core.serving.clone().spawn(async move {
            let _turn = turn;
            tokio::select! {
                () = closed.cancelled() => {}
                () = serve(&core, port, &leads, Back::Client(inbox, ends), queue) => {}
            }
        });
    }
}

/// Finds a task for a client and carries its datagrams.
async fn serve(
    core: &Arc<Core>,
    port: Port,
    leads: &Leads,
    back: Back,
    queue: mpsc::Receiver<Vec<u8>>,
) {
    let Back::Client(_, Addresses { client, .. }) = &back else { return };
    let found = match leads {
        Leads::Balanced => match dial::find(core, port, *client).await {
            Some((Leg::Datagrams(leg), open)) => Some((leg, open)),
            _ => None,
        },
        Leads::Task { task_id, target, source } => {
            let caller = Caller::new(*client, *source);
            match core.begin_host(task_id) {
                Some((ip, open)) => {
                    let socket = socket(core, (ip, *target).into(), &caller).await;
                    socket.ok().map(|socket| (DatagramLeg::Container(socket), open))
                }
                None => None,
            }
        }
    };
    let Some((leg, open)) = found else {
        core.counters.failed.add(1);
        return;
    };
    core.counters.connected.add(1);
    carry(core, queue, leg, &back, &open).await;
}

/// A socket whose datagrams go to a container of this machine.
pub(super) async fn socket(core: &Core, to: SocketAddr, caller: &Caller) -> io::Result<UdpSocket> {
    core.config.containers.datagrams(caller.source_address(), to).await
}

/// Where replies go.
enum Back {
    Client(Arc<Inbox>, Addresses),
    /// To the worker that the client reached.
    Worker(mpsc::Sender<Frame>, u32),
}

impl Back {
    async fn send(&self, answer: &[u8]) {
        match self {
            Back::Client(inbox, ends) => {
                if let Err(error) = inbox.send(answer, *ends).await {
                    tracing::debug!(client = %ends.client, %error, "an answer was not sent");
                }
            }
            Back::Worker(out, flow) => {
                let _ = out.try_send(Frame::Data(*flow, answer.to_vec()));
            }
        }
    }
}

async fn carry(
    core: &Core,
    mut queue: mpsc::Receiver<Vec<u8>>,
    mut leg: DatagramLeg,
    back: &Back,
    open: &Open,
) {
    let (mut ends_at, mut patience, mut was_answered) = (Instant::now() + SILENCE, SILENCE, false);
    loop {
        let received = tokio::select! {
            datagram = queue.recv() => match datagram {
                Some(datagram) => {
                    core.counters.bytes_in.add(datagram.len() as u64);
                    if was_answered {
                        patience = SILENCE_IN_TALK;
                    }
                    leg.send(datagram).await
                }
                None => return,
            },
            answer = leg.receive() => match answer {
                Ok(answer) => {
                    core.counters.bytes_out.add(answer.len() as u64);
                    back.send(&answer).await;
                    was_answered = true;
                    Ok(())
                }
                Err(error) => Err(error),
            },
            () = open.left() => return,
            () = sleep_until(ends_at) => return,
        };
        if let Err(error) = received {
            tracing::debug!(%error, "nobody takes datagrams there");
            return;
        }
        ends_at = Instant::now() + patience;
    }
}

impl DatagramLeg {
    async fn send(&mut self, datagram: Vec<u8>) -> io::Result<()> {
        match self {
            DatagramLeg::Container(socket) => socket.send(&datagram).await.map(drop),
            DatagramLeg::Worker(flow) => {
                flow.send(datagram);
                Ok(())
            }
        }
    }

    async fn receive(&mut self) -> io::Result<Vec<u8>> {
        match self {
            DatagramLeg::Container(socket) => received(socket).await,
            DatagramLeg::Worker(flow) => {
                flow.receive().await.ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
            }
        }
    }
}

thread_local! {
    /// Clients are many, and mostly idle: none has a buffer of its own.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; DATAGRAM_MAX]);
}

async fn received(socket: &UdpSocket) -> io::Result<Vec<u8>> {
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

/// Leads the flows that another worker begins on this connection to containers here.
pub(super) async fn serve_worker(core: &Arc<Core>, stream: BoxStream) {
    let Frames { out, mut come } = Frames::over(core, stream);
    let closed = CancellationToken::new();
    let _closed = closed.clone().drop_guard();
    let mut flows: HashMap<u32, mpsc::Sender<Vec<u8>>> = HashMap::new();
    while let Some(frame) = come.recv().await {
        match frame {
            Frame::Data(flow, datagram) => {
                let sent = flows.get(&flow).map(|queue| queue.try_send(datagram));
                if !matches!(sent, Some(Ok(()) | Err(mpsc::error::TrySendError::Full(_)))) {
                    flows.remove(&flow);
                    let _ = out.try_send(Frame::End(flow));
                }
            }
            Frame::End(flow) => drop(flows.remove(&flow)),
            Frame::Begin(flow, preamble) => {
                let (Some(preamble), Ok(turn)) =
                    (Preamble::decode(&preamble), core.flows.clone().try_acquire_owned())
                else {
                    let _ = out.try_send(Frame::End(flow));
                    continue;
                };
                let (sender, queue) = mpsc::channel(WAITING_MAX);
                flows.insert(flow, sender);
                let (core, out, closed) = (core.clone(), out.clone(), closed.clone());
                core.serving.clone().spawn(async move {
                    let _turn = turn;
                    tokio::select! {
                        () = closed.cancelled() => return,
                        () = core.closing.cancelled() => {}
                        () = lead(&core, preamble, &out, flow, queue) => {}
                    }
                    let _ = out.try_send(Frame::End(flow));
                });
            }
        }
    }
}

async fn lead(
    core: &Arc<Core>,
    preamble: Preamble,
    out: &mpsc::Sender<Frame>,
    flow: u32,
    queue: mpsc::Receiver<Vec<u8>>,
) {
    let Some(caller) = preamble.caller else { return };
    let target = Port { number: preamble.target_port, protocol: Protocol::Udp };
    core.catch_up(preamble.version).await;
    let Some(ip) = core.table().local_ip(&preamble.task_id) else { return };
    let Some(attempt) = core.begin(Via::Peer(target), &preamble.task_id, None) else { return };
    let socket = socket(core, (ip, target.number).into(), &caller).await;
    let (Ok(socket), Some(open)) = (socket, attempt.promote()) else { return };
    core.counters.served.add(1);
    let back = Back::Worker(out.clone(), flow);
    carry(core, queue, DatagramLeg::Container(socket), &back, &open).await;
}
