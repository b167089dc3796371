//! One worker's session.
//!
//! *Flow*: hello; then, subscribed first and read second, welcome, the full set of assignments, unless the worker
//! already holds exactly that, and the full set of endpoints; from then on deltas of both, receipts for reports, and
//! requests for logs.
//! `inbound` reads and never waits for what `outbound` writes, so that the heartbeats of a worker that is slow to
//! read still count.
//! *Guarantees*: assignment messages are numbered without gaps and stamped (term, version); a
//! session that cannot keep up is ended, never silently skipped; one of an earlier start of the
//! worker than the state knows is ended.
//! *Assumes*: the worker repeats unanswered reports in its next session.
//! *On failure*: the session ends and the worker opens another, here or elsewhere.

mod answers;
mod inbound;
mod older;
mod outbound;
mod receipts;

use std::sync::Arc;
use std::time::Duration;

use cluster_model::ClusterVersion;
use cluster_model::node::Encryption;
use cluster_model::node::WorkerCapabilities;
use cluster_model::scraping::WORKER_PORT;
use cluster_model::{Node, NodeDescription, NodeId, State, TaskId};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::worker_message::Item as In;
use cluster_raft::RaftNode;
use cluster_wire::{Code, Failure, object};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use self::answers::{Answers, Footing};
use self::inbound::Inbound;
use self::outbound::Outbound;
use super::Dispatch;
use super::loads::Requests;
use super::table::Knows;
use crate::ids::mint;
use crate::store;

/// Messages waiting for a slow worker before the session waits for it.
pub const QUEUE: usize = 64;
/// A worker sends hello at once.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a worker may leave the session's messages unread.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a session waits to begin with the newest state rather than with what is known here.
const CATCH_UP: Duration = Duration::from_secs(1);

type Sender = mpsc::Sender<Result<pb::ManagerMessage, Status>>;

/// Whose session it is.
#[derive(Clone, Copy, Debug)]
struct Who {
    node: NodeId,
    boot: u64,
}

impl Who {
    /// The node as the state has it; an error when this session has no business going on.
    fn standing(self, state: &State) -> Result<&Node, Failure> {
        let Some(node) = state.node(self.node) else {
            return Err(Failure::new(
                Code::Removed,
                format!("node `{}` is not in the cluster", self.node),
            ));
        };
        if node.description.boot > self.boot {
            return Err(Failure::new(
                Code::Stopping,
                "a later start of this worker has taken over",
            ));
        }
        Ok(node)
    }
}

/// Runs a session to its end.
pub async fn run(
    dispatch: Arc<Dispatch>,
    node: NodeId,
    mut inbound: Streaming<pb::WorkerMessage>,
    out: Sender,
) {
    // What is needed once is not carried along for as long as the session lasts.
    let result = match Box::pin(hello(&mut inbound)).await {
        Ok(hello) => serve(&dispatch, node, hello, inbound, out.clone()).await,
        Err(failure) => Err(failure),
    };
    if let Err(failure) = result {
        tracing::info!(node_id = %node, reason = %failure, "session ended");
        // The worker may be gone already.
        let _ = timeout(SEND_TIMEOUT, out.send(Err(failure.into()))).await;
    }
}

/// What of the things that came later a worker knows.
#[derive(Clone, Copy, Debug)]
struct Abilities {
    /// Of specs.
    understands: ClusterVersion,
    /// Its tasks share networks with those of other nodes.
    has_router: bool,
}

/// A worker's first message.
struct Hello {
    description: NodeDescription,
    /// Digest of the assignments that it holds.
    held: Vec<u8>,
    knows: Knows,
}

async fn hello(inbound: &mut Streaming<pb::WorkerMessage>) -> Result<Hello, Failure> {
    let first = timeout(HELLO_TIMEOUT, inbound.message()).await;
    let refuse = |what: &str| Failure::new(Code::InvalidField, what);
    match first {
        Ok(Ok(Some(pb::WorkerMessage { item: Some(In::Hello(hello)) }))) => {
            let description = hello
                .description
                .ok_or_else(|| Failure::invalid_field("hello.description", "is missing"))?;
            let mut description = object::description_from_pb(description)?;
            let encryption = hello.encryption.map(|given| {
                let pb::Encryption { public_key, by_kernel } = given;
                Encryption { public_key, by_kernel }
            });
            // It goes to all workers.
            let is_key =
                |text: &str| text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit());
            if encryption.as_ref().is_some_and(|given| !is_key(&given.public_key)) {
                return Err(Failure::invalid_field(
                    "hello.encryption.public_key",
                    "is not 64 hexadecimal digits",
                ));
            }
            let metrics_port = hello.metrics_port.and_then(|port| port.try_into().ok());
            description.worker = WorkerCapabilities {
                version: hello.understands.into(),
                mtu: Some(hello.mtu).filter(|mtu| *mtu > 0),
                volume_capacity_bytes: Some(hello.volume_room_bytes).filter(|bytes| *bytes > 0),
                metrics_port: metrics_port.filter(|port| *port != WORKER_PORT),
                encryption,
                lacks_btrfs: hello.lacks_btrfs,
            };
            Ok(Hello {
                description,
                held: hello.held,
                knows: Knows {
                    image_requests: hello.knows_image_requests,
                    exec: hello.knows_exec,
                    search: ClusterVersion::from(hello.understands) >= ClusterVersion::V0_3,
                },
            })
        }
        Ok(Ok(_)) => Err(refuse("the first message of a session must be hello")),
        Ok(Err(status)) => Err(Failure::new(Code::Internal, status.message())),
        Err(_) => Err(refuse("no hello came in time")),
    }
}

async fn serve(
    dispatch: &Arc<Dispatch>,
    node: NodeId,
    hello: Hello,
    messages: Streaming<pb::WorkerMessage>,
    out: Sender,
) -> Result<(), Failure> {
    let Hello { description, held, knows } = hello;
    let who = Who { node, boot: description.boot };
    let abilities = Abilities {
        understands: description.worker.version,
        has_router: description.worker.mtu.is_some(),
    };
    let session = mint();
    let (mailbox, requests) = dispatch.sessions.open(node, session, who.boot, knows);
    let _open = Open { dispatch, node, session };
    let endpoints = dispatch.endpoints.subscribe();
    // A known node counts as seen at once; it will acknowledge its endpoints itself.
    if who.standing(&dispatch.raft.view().state).is_ok() {
        dispatch.live_nodes.acknowledged(node, 0);
    }
    let footing = Footing::new(Box::pin(catch_up(&dispatch.raft, who)).await?);
    dispatch.live_nodes.acknowledged(node, 0);
    tracing::info!(node_id = %node, session_id = %TaskId(session), boot = who.boot, "session opened");
    let (reported, recorded) = watch::channel(0);
    let answers = Answers::new(dispatch, who, &footing, mailbox.clone());
    let inbound = Inbound::new(dispatch, who, session, description, reported, answers, out.clone());
    let outbound = Outbound::new(dispatch, who, mailbox.clone(), out, abilities, &footing);
    tokio::select! {
        ended = inbound.run(messages) => ended,
        ended = outbound.run(held, endpoints, recorded, requests) => ended,
        reason = mailbox.closed() => Err(Failure::new(Code::Stopping, reason)),
    }
}

/// Waits until the state here is at least what any manager has sent this worker before, as far as a
/// leader can be asked. The worker may also have joined through another manager just now. Returns whether one
/// answered.
async fn catch_up(raft: &RaftNode, who: Who) -> Result<bool, Failure> {
    let asked = match timeout(CATCH_UP, store::read(raft, false)).await {
        Ok(asked) => asked,
        Err(_) => Err(Failure::new(Code::NoLeader, "no leader answered in time")),
    };
    let is_current = asked.is_ok();
    let view = match asked {
        Ok(view) => view,
        // An unknown node proves nothing while this manager may be behind; and a worker that learns that it was
        // removed ends its containers.
        Err(failure) => {
            Some(raft.view()).filter(|view| view.state.node(who.node).is_some()).ok_or(failure)?
        }
    };
    who.standing(&view.state)?;
    Ok(is_current)
}

/// A session's place in the table, and its requests, for as long as it lasts.
struct Open<'a> {
    dispatch: &'a Dispatch,
    node: NodeId,
    session: u64,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.dispatch.sessions.close(self.node, self.session);
        self.dispatch.loads.set_session(self.session, Requests::new());
        self.dispatch.log_targets.session_ended(self.node, self.session);
        self.dispatch.usage.forget(self.node, self.session);
    }
}
