//! Programs that users run in tasks: the way between a user and the task's worker.
//!
//! *Flow*: the manager with which the worker has its session offers the user's stream there; the worker
//! answers with a stream of its own, over a connection of its own, and the two are joined. When that is
//! another manager, it is asked with the same messages, and this one only passes them on.
//! *Guarantees*: a program is started at most once. When either side leaves, the other is notified. Programs at once
//! and messages waiting in each direction are bounded; a side that does not read stops the other.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::{NodeId, Task};
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::exec_request::Item as FromUser;
use cluster_pb::control::v1::exec_response::Item as FromWorker;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Out;
use cluster_raft::RaftNode;
use cluster_wire::error::code_of;
use cluster_wire::{Code, Failure};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt as _, Stream, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::table::SessionTable;
use crate::ids;
use crate::peers::Peers;

/// Messages waiting on each way.
pub const QUEUE: usize = 4;
/// Programs under way through one manager.
const PROGRAMS_MAX: usize = 512;
/// How long a worker may take to open its stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);
/// What another manager gets beside that.
const PEER_MARGIN: Duration = Duration::from_secs(2);

pub struct ExecRequests {
    raft: RaftNode,
    peers: Peers,
    sessions: Arc<SessionTable>,
    /// Offers that workers have not answered yet.
    waiting: Mutex<HashMap<String, (NodeId, oneshot::Sender<ProgramLine>)>>,
    room: Arc<Semaphore>,
}

/// The way to a worker that stands by. Dropping it ends the program.
pub struct ProgramLine {
    pub requests: mpsc::Sender<control::ExecRequest>,
    pub responses: BoxStream<'static, Result<control::ExecResponse, Status>>,
}

impl ExecRequests {
    pub fn new(raft: &RaftNode, peers: &Peers, sessions: &Arc<SessionTable>) -> Self {
        Self {
            raft: raft.clone(),
            peers: peers.clone(),
            sessions: sessions.clone(),
            waiting: Mutex::default(),
            room: Arc::new(Semaphore::new(PROGRAMS_MAX)),
        }
    }

    /// A place among the programs under way.
    pub fn place(&self) -> Result<OwnedSemaphorePermit, Failure> {
        let full = |_| {
            let message = format!("{PROGRAMS_MAX} programs run through this manager already");
            Failure::new(Code::Busy, message)
        };
        self.room.clone().try_acquire_owned().map_err(full)
    }

    /// Joins a worker's stream with the user it is for; returns the messages for the worker.
    pub async fn served(
        &self,
        node: NodeId,
        mut stream: Streaming<pb::ServeExecRequest>,
    ) -> Result<mpsc::Receiver<control::ExecRequest>, Failure> {
        let unknown = || Failure::new(Code::NotFound, "nobody waits for this program any more");
        let first = stream.message().await.ok().flatten().ok_or_else(unknown)?;
        let user = {
            let mut waiting = lock(&self.waiting);
            let is_asked = waiting.get(&first.request_id).is_some_and(|(asked, _)| *asked == node);
            let found = if is_asked { waiting.remove(&first.request_id) } else { None };
            found.ok_or_else(unknown)?.1
        };
        let (requests, receiver) = mpsc::channel(QUEUE);
        let responses = stream.filter_map(async |message| match message {
            Ok(message) => message.response.map(Ok),
            Err(status) => Some(Err(status)),
        });
        user.send(ProgramLine { requests, responses: responses.boxed() }).map_err(|_| unknown())?;
        Ok(receiver)
    }

    /// Finds the worker of a task, wherever its session is, and sends it what to run.
    pub async fn open(
        &self,
        task: &Task,
        start: control::ExecStart,
    ) -> Result<ProgramLine, Failure> {
        let state = self.raft.view().state;
        let node = task.node.ok_or_else(|| Failure::new(Code::NotNow, "the task is on no node"))?;
        let name = state.node(node).map(|node| node.name.clone()).unwrap_or_default();
        let start = control::ExecStart { target: task.id.to_string(), ..start };
        match self.open_here(node, &name, start.clone()).await {
            Err(failure) if failure.code == Code::Stopping => {}
            opened => return opened,
        }
        let mut asked: FuturesUnordered<_> = self
            .peers
            .others(&state)
            .map(|manager| {
                let asking = self.ask_manager(&manager.address, start.clone());
                asking.map(|answer| (manager.name.as_str(), answer))
            })
            .collect();
        let mut silent = Vec::new();
        while let Some((manager, answer)) = asked.next().await {
            match answer {
                Ok(line) => return Ok(line),
                Err(None) => {}
                Err(Some(failure)) if failure.code == Code::NoLeader => {
                    silent.push(format!("manager {manager} did not answer"));
                }
                Err(Some(failure)) => return Err(failure),
            }
        }
        silent.insert(0, format!("worker {name} is in touch with no manager that could ask it"));
        Err(Failure::new(Code::NotNow, silent.join("; ")))
    }

    /// As [`Self::open`], for a worker whose session is here; E0303 for another.
    pub async fn open_here(
        &self,
        node: NodeId,
        name: &str,
        start: control::ExecStart,
    ) -> Result<ProgramLine, Failure> {
        let gone = || Failure::new(Code::Stopping, format!("worker {name} has no session here"));
        let mailbox = self.sessions.get(node).ok_or_else(gone)?;
        if !mailbox.knows.exec {
            let message =
                format!("worker {name} is of an older release, which runs no programs for users");
            return Err(Failure::new(Code::OlderWorker, message));
        }
        let id = ids::request_id();
        let (user, line) = oneshot::channel();
        let waiting = &self.waiting;
        lock(waiting).insert(id.clone(), (node, user));
        let offer = pb::ExecOffer { request_id: id.clone(), task_id: start.target.clone() };
        let opened = match mailbox.requests.try_send(Out::ExecOffer(offer)) {
            Ok(()) => tokio::time::timeout(OPEN_TIMEOUT, line).await.ok().and_then(Result::ok),
            Err(_) => None,
        };
        lock(waiting).remove(&id);
        let silent = || match mailbox.requests.is_closed() {
            true => gone(),
            false => Failure::new(Code::NotNow, format!("worker {name} did not answer in time")),
        };
        let line = opened.ok_or_else(silent)?;
        // There is room for it; if the worker has left meanwhile, the receiving side notices.
        let _ = line.requests.try_send(control::ExecRequest { item: Some(FromUser::Start(start)) });
        Ok(line)
    }

    /// Asks another manager; no failure when the worker has its session elsewhere.
    async fn ask_manager(
        &self,
        address: &str,
        start: control::ExecStart,
    ) -> Result<ProgramLine, Option<Failure>> {
        let silent = || Some(Failure::new(Code::NoLeader, "it did not answer"));
        let mut peer = self.peers.dedicated(address).map_err(Some)?;
        let (requests, receiver) = mpsc::channel(QUEUE);
        // Empty until now.
        let _ = requests.try_send(control::ExecRequest { item: Some(FromUser::Start(start)) });
        let asking = peer.exec(ReceiverStream::new(receiver));
        let answered = tokio::time::timeout(OPEN_TIMEOUT + PEER_MARGIN, asking).await;
        match answered.map_err(|_| silent())? {
            Ok(response) => Ok(ProgramLine { requests, responses: response.into_inner().boxed() }),
            Err(status) => Err(match code_of(&status) {
                Some(Code::Stopping) => None,
                Some(code) => Some(Failure::new(code, status.message())),
                None => silent(),
            }),
        }
    }
}

/// The user's first message.
pub async fn first(
    user: &mut Streaming<control::ExecRequest>,
) -> Result<control::ExecStart, Failure> {
    match user.message().await {
        Ok(Some(control::ExecRequest { item: Some(FromUser::Start(start)) })) => Ok(start),
        Ok(_) => Err(Failure::new(Code::InvalidField, "the first message must be `start`")),
        Err(status) => Err(Failure::new(Code::Internal, status.message())),
    }
}

/// Passes everything on in both directions, until the program has ended or one side has left. Returns how the
/// program ended, if the worker reported that.
pub async fn relay(
    user: impl Stream<Item = Result<control::ExecRequest, Status>> + Unpin,
    mut line: ProgramLine,
    out: mpsc::Sender<Result<control::ExecResponse, Status>>,
) -> Option<control::ExecEnded> {
    let outward = async {
        while let Some(response) = line.responses.next().await {
            let ended = match &response {
                Ok(control::ExecResponse { item: Some(FromWorker::Ended(ended)) }) => {
                    Some(ended.clone())
                }
                _ => None,
            };
            let is_last = ended.is_some() || response.is_err();
            if out.send(response).await.is_err() || is_last {
                return ended;
            }
        }
        None
    };
    tokio::select! {
        ended = outward => ended,
        () = inward(user, &line.requests) => None,
        () = out.closed() => None,
    }
}

/// Ends when the user has left.
async fn inward(
    mut user: impl Stream<Item = Result<control::ExecRequest, Status>> + Unpin,
    requests: &mpsc::Sender<control::ExecRequest>,
) {
    loop {
        match user.next().await.transpose() {
            // A worker that has left is noticed on the other way.
            Ok(Some(message)) => drop(requests.send(message).await),
            // Nothing more comes, but the user may still listen.
            Ok(None) => std::future::pending().await,
            Err(_) => return,
        }
    }
}
