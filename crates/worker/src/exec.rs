//! Runs users' commands in this node's tasks (`exec`). A manager announces an exec with an *offer* on the worker's
//! session, and the worker opens a stream to that manager for the user's input and the command's output.
//!
//! *Flow*: each exec has its own connection, so that a user who stops reading blocks neither the session nor other
//! execs, and so that the exec outlives the session.
//!
//! *Guarantees*: the command and all of its child processes terminate when the user's side of the stream closes. The
//! number of concurrent execs, the output in flight and the unread input are all bounded. The user sends no more input
//! than it has flow-control credit for, so signals never queue behind input.

mod backup;
mod command;
mod name_check;
mod port_forward;
mod ports;
mod processes;
pub(crate) mod toolbox;

use std::sync::Arc;

use cluster_daemon::{OnError, Scope, error_chain};
use cluster_identity::{ChannelOptions, TlsClient, connect};
use cluster_model::TaskId;
use cluster_pb::control::v1::exec_request::Item as FromUser;
use cluster_pb::control::v1::{ExecEnded, ExecRequest, ExecResponse, ExecStart, exec_response};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_volume::LocalVolumes;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::node::Node;

/// Maximum number of queued messages to the user.
const SEND_QUEUE_CAPACITY: usize = 4;
/// Maximum number of concurrent execs on this node.
const MAX_EXECS: usize = 64;

/// Owns and limits the running execs, which outlive the session that offered them.
pub struct ExecPool {
    scope: Scope,
    permits: Arc<Semaphore>,
    downloads: Arc<backup::DownloadPermits>,
}

impl ExecPool {
    pub fn new(scope: Scope) -> Self {
        Self { scope, permits: Arc::new(Semaphore::new(MAX_EXECS)), downloads: Arc::default() }
    }
}

/// Handles the exec offers of one session.
pub struct ExecHandler {
    node: Arc<Node>,
    volumes: Arc<LocalVolumes>,
    tls: TlsClient,
    manager_address: String,
    pool: Arc<ExecPool>,
}

impl ExecHandler {
    pub fn new(
        node: &Arc<Node>,
        volumes: &Arc<LocalVolumes>,
        tls: TlsClient,
        address: &str,
        pool: &Arc<ExecPool>,
    ) -> Self {
        Self {
            node: node.clone(),
            volumes: volumes.clone(),
            tls,
            manager_address: address.to_owned(),
            pool: pool.clone(),
        }
    }

    pub fn spawn_exec(&self, offer: pb::ExecOffer) {
        let (node, tls, address) =
            (self.node.clone(), self.tls.clone(), self.manager_address.clone());
        let (permits, downloads) = (self.pool.permits.clone(), self.pool.downloads.clone());
        let volumes = self.volumes.clone();
        self.pool.scope.spawn("exec", OnError::Log, async move {
            let task_id = offer.task_id.clone();
            match Box::pin(serve(&node, &permits, (&volumes, &downloads), &tls, &address, offer))
                .await
            {
                Ok(()) => tracing::debug!(task_id, "exec finished"),
                Err(reason) => tracing::info!(task_id, %reason, "exec was interrupted"),
            }
        });
    }
}

/// The sending half of an exec stream, which the manager relays to the user.
#[derive(Clone)]
struct UserSender(mpsc::Sender<pb::ServeExecRequest>);

/// The reason why an exec ended without a result for the user.
#[derive(Debug, thiserror::Error)]
enum ExecError {
    #[error("the offer names no task")]
    InvalidTaskId,
    #[error("{}", error_chain(.0))]
    Connect(#[from] cluster_identity::ConnectError),
    #[error("{}", .0.message())]
    Manager(#[from] Status),
    #[error("the manager sent no command")]
    NoCommand,
    #[error("the user disconnected")]
    Disconnected,
    #[error("the user sent more input than was allowed")]
    InputOverflow,
}

impl UserSender {
    async fn send(&self, item: exec_response::Item) -> Result<(), ExecError> {
        let response = Some(ExecResponse { item: Some(item) });
        let message = pb::ServeExecRequest { request_id: String::new(), response };
        self.0.send(message).await.map_err(|_| ExecError::Disconnected)
    }
}

async fn serve(
    node: &Node,
    permits: &Semaphore,
    downloads: (&Arc<LocalVolumes>, &backup::DownloadPermits),
    tls: &TlsClient,
    address: &str,
    offer: pb::ExecOffer,
) -> Result<(), ExecError> {
    let channel = connect(address, tls, &ChannelOptions::for_transfer()).await?;
    let (sender, receiver) = mpsc::channel(SEND_QUEUE_CAPACITY);
    // The channel is still empty, so there is capacity for this message.
    let _ = sender.try_send(pb::ServeExecRequest { request_id: offer.request_id, response: None });
    let mut client = DispatcherClient::new(channel);
    let opened = client.serve_exec(ReceiverStream::new(receiver)).await;
    let mut requests = opened?.into_inner();
    let Some(FromUser::Start(start)) = next_request(&mut requests).await? else {
        return Err(ExecError::NoCommand);
    };
    let user = UserSender(sender);
    let ended = match (permits.try_acquire(), offer.repository.zip(start.backup.clone())) {
        (Ok(_permit), Some((repository, download))) => {
            Box::pin(backup::run(downloads, &repository, &download, &mut requests, &user)).await?
        }
        (Ok(_permit), None) => {
            let task = offer.task_id.parse().map_err(|_| ExecError::InvalidTaskId)?;
            Box::pin(serve_task(node, task, start, &mut requests, &user)).await?
        }
        (Err(_), _) => {
            let reason = format!("{MAX_EXECS} programs of users run on this worker already");
            ExecEnded { exit_code: None, reason }
        }
    };
    if user.send(exec_response::Item::Ended(ended)).await.is_ok() {
        // Wait for the manager to close the stream, which it does after reading all output.
        drop(user);
        while next_request(&mut requests).await?.is_some() {}
    }
    Ok(())
}

/// Besides commands, the stream serves forwarded ports and three diagnostics: a DNS name check, a port check and a
/// process list.
async fn serve_task(
    node: &Node,
    task: TaskId,
    start: ExecStart,
    requests: &mut Streaming<ExecRequest>,
    user: &UserSender,
) -> Result<ExecEnded, ExecError> {
    match &start.try_name {
        Some(query) => name_check::run(node, task, query, user).await,
        None if start.list_processes && !start.check_ports.is_empty() => {
            ports::run(node, task, &start.check_ports, user).await
        }
        None if start.list_processes => processes::run(node, task, user).await,
        None if start.forward_port != 0 => {
            port_forward::run(node, task, start.forward_port, requests, user).await
        }
        None => command::run(node, task, start, requests, user).await,
    }
}

/// Returns the user's next message, or `None` if the manager has closed the stream.
async fn next_request(
    requests: &mut Streaming<ExecRequest>,
) -> Result<Option<FromUser>, ExecError> {
    loop {
        match requests.message().await? {
            Some(ExecRequest { item: Some(item) }) => return Ok(Some(item)),
            // Skip unknown messages from a newer client.
            Some(ExecRequest { item: None }) => {}
            None => return Ok(None),
        }
    }
}
