//! Programs that users run in tasks here: a manager offers one, we open a stream to it for what the user
//! says and what the program says.
//!
//! *Flow*: each program has a connection of its own, so that a user who does not read holds up neither
//! the session nor other programs, and so that it outlasts the session.
//! *Guarantees*: the program and all that it started end when the user's side of the stream does.
//! Bounded: programs at once, output on its way, and input that the program has not read yet. The user
//! sends no more input than was allowed, so signals are never behind it.

mod name;
mod ports;
mod processes;
mod program;
pub(crate) mod toolbox;

use std::sync::Arc;

use cluster_daemon::{OnError, Scope, chain};
use cluster_identity::{ChannelOptions, TlsClient, connect};
use cluster_model::TaskId;
use cluster_pb::control::v1::exec_request::Item as FromUser;
use cluster_pb::control::v1::{ExecEnded, ExecRequest, ExecResponse, exec_response};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::node::Node;

/// Messages on their way to the user.
const QUEUE: usize = 4;
/// Programs that users run here at once.
const PROGRAMS_MAX: usize = 64;

/// The programs that users run in tasks. They outlast the session that offered them.
pub struct Programs {
    scope: Scope,
    places: Arc<Semaphore>,
}

impl Programs {
    pub fn new(scope: Scope) -> Self {
        Self { scope, places: Arc::new(Semaphore::new(PROGRAMS_MAX)) }
    }
}

/// Takes the offers of one session.
pub struct Host {
    node: Arc<Node>,
    tls: TlsClient,
    address: String,
    programs: Arc<Programs>,
}

impl Host {
    pub fn new(node: &Arc<Node>, tls: TlsClient, address: &str, programs: &Arc<Programs>) -> Self {
        Self { node: node.clone(), tls, address: address.to_owned(), programs: programs.clone() }
    }

    pub fn take(&self, offer: pb::ExecOffer) {
        let (node, tls, address) = (self.node.clone(), self.tls.clone(), self.address.clone());
        let places = self.programs.places.clone();
        self.programs.scope.spawn("exec", OnError::Log, async move {
            let task_id = offer.task_id.clone();
            match Box::pin(serve(&node, &places, &tls, &address, offer)).await {
                Ok(()) => tracing::debug!(task_id, "a user's program has ended"),
                Err(reason) => tracing::info!(task_id, %reason, "a user's program was cut off"),
            }
        });
    }
}

/// The way to the user.
#[derive(Clone)]
struct User(mpsc::Sender<pb::ServeExecRequest>);

/// Why an exec ended without a result for the user.
#[derive(Debug, thiserror::Error)]
enum ExecError {
    #[error("the offer names no task")]
    NoTask,
    #[error("{}", chain(.0))]
    Connect(#[from] cluster_identity::ConnectError),
    #[error("{}", .0.message())]
    Manager(#[from] Status),
    #[error("the manager did not say what to run")]
    NoCommand,
    #[error("the user has left")]
    Disconnected,
    #[error("the user sent more input than was allowed")]
    InputOverflow,
}

impl User {
    async fn send(&self, item: exec_response::Item) -> Result<(), ExecError> {
        let response = Some(ExecResponse { item: Some(item) });
        let message = pb::ServeExecRequest { request_id: String::new(), response };
        self.0.send(message).await.map_err(|_| ExecError::Disconnected)
    }
}

async fn serve(
    node: &Node,
    places: &Semaphore,
    tls: &TlsClient,
    address: &str,
    offer: pb::ExecOffer,
) -> Result<(), ExecError> {
    let task: TaskId = offer.task_id.parse().map_err(|_| ExecError::NoTask)?;
    let channel = connect(address, tls, &ChannelOptions::default()).await?;
    let (out, receiver) = mpsc::channel(QUEUE);
    // Empty until now.
    let _ = out.try_send(pb::ServeExecRequest { request_id: offer.request_id, response: None });
    let mut client = DispatcherClient::new(channel);
    let opened = client.serve_exec(ReceiverStream::new(receiver)).await;
    let mut said = opened?.into_inner();
    let Some(FromUser::Start(start)) = next(&mut said).await? else {
        return Err(ExecError::NoCommand);
    };
    let user = User(out);
    let ended = match places.try_acquire() {
        Ok(_place) => match &start.try_name {
            Some(wanted) => name::run(node, task, wanted, &user).await?,
            None if start.list_processes && !start.check_ports.is_empty() => {
                ports::run(node, task, &start.check_ports, &user).await?
            }
            None if start.list_processes => processes::run(node, task, &user).await?,
            None => program::run(node, task, start, &mut said, &user).await?,
        },
        Err(_) => {
            let reason = format!("{PROGRAMS_MAX} programs of users run on this worker already");
            ExecEnded { exit_code: None, reason }
        }
    };
    if user.send(exec_response::Item::Ended(ended)).await.is_ok() {
        // The manager hangs up when it has read all.
        drop(user);
        while next(&mut said).await?.is_some() {}
    }
    Ok(())
}

/// The user's next message; none when the manager has hung up.
async fn next(said: &mut Streaming<ExecRequest>) -> Result<Option<FromUser>, ExecError> {
    loop {
        match said.message().await? {
            Some(ExecRequest { item: Some(item) }) => return Ok(Some(item)),
            // A newer client may send what we do not know.
            Some(ExecRequest { item: None }) => {}
            None => return Ok(None),
        }
    }
}
