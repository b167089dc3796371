//! `ServeDocker`: serves the Docker API to a task, over a connection that the task's worker forwards.
//!
//! The request arrives on the Tokio runtime that serves workers, but its work runs on the runtime that serves users,
//! like any other user request. The module `grants` determines the task's permissions, and `backend` connects the
//! `docker` crate to the control API's handlers.

mod backend;
mod grants;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use cluster_daemon::{OnError, lock};
use cluster_docker::{CallerContext, DockerEngine, TaskConnection, TaskSocket};
use cluster_model::{NodeId, TaskId};
use cluster_pb::dispatcher::v1::{ServeDockerRequest, ServeDockerResponse};
use cluster_wire::{ApiError, Code};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use self::backend::LocalControl;
use self::grants::TaskGrants;
use crate::context::ManagerContext;

/// Maximum number of connections of all tasks through one manager.
const CONNECTIONS_MAX: usize = 6144;
/// Maximum number of connections of one task. It is higher than the worker's own limit, because the manager still
/// counts a connection for a moment after the worker has closed it.
const TASK_CONNECTIONS_MAX: usize = 768;
/// Number of connections reserved for tasks that have at most [`LIGHT_TASK_CONNECTIONS`]. Tasks with many connections,
/// such as log collectors, then cannot lock out a proxy that only discovers services.
const RESERVED_CONNECTIONS: usize = 2048;
const LIGHT_TASK_CONNECTIONS: usize = 8;
pub const CHUNK_BYTES: usize = 32 << 10;
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

pub type DockerResponseStream = ReceiverStream<Result<ServeDockerResponse, Status>>;

pub struct DockerSockets {
    context: ManagerContext,
    /// The runtime that serves users, or `None` to use the caller's runtime.
    user_runtime: Option<Handle>,
    /// The Docker API server. It reads no state until it receives a request.
    engine: DockerEngine,
    sockets: Mutex<BTreeMap<TaskId, Weak<TaskSocket>>>,
    permits: Arc<Semaphore>,
}

impl DockerSockets {
    pub fn new(context: &ManagerContext, user_runtime: Option<Handle>) -> Self {
        Self {
            context: context.clone(),
            user_runtime,
            engine: DockerEngine::new(Arc::new(LocalControl {
                context: context.clone(),
                grants: None,
            })),
            sockets: Mutex::default(),
            permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        }
    }

    pub async fn serve(
        &self,
        node: NodeId,
        mut requests: Streaming<ServeDockerRequest>,
    ) -> Result<DockerResponseStream, ApiError> {
        let permit =
            self.permits.clone().try_acquire_owned().map_err(|_| busy_error(CONNECTIONS_MAX))?;
        let first_message = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, requests.message()).await;
        let first_message = first_message.ok().and_then(Result::ok).flatten().unwrap_or_default();
        let task = first_message.task_id.parse().map_err(|_| {
            ApiError::invalid_field("task_id", "the first message must name a task")
        })?;
        let grants = Arc::new(TaskGrants { raft: self.context.raft.clone(), node, task });
        let service_name =
            grants.service_name().map_err(|reason| ApiError::new(Code::NotNow, reason))?;
        let connection = Arc::new(TaskConnection::new(self.get_or_create_socket(&grants)?));
        let context = self.context.with_user(&format!("the service {service_name}"));
        let caller =
            CallerContext { control: Arc::new(LocalControl { context, grants: Some(grants) }) };
        let (engine, (sender, responses)) = (self.engine.clone(), mpsc::channel(1));
        let _runtime_guard = self.user_runtime.as_ref().map(Handle::enter);
        self.context.dispatch.request_scope.spawn("docker socket", OnError::Log, async move {
            let (relay_end, engine_end) = tokio::io::duplex(CHUNK_BYTES);
            let (reader, writer) = tokio::io::split(relay_end);
            // After an HTTP upgrade, the connection stays open although the engine has returned.
            let serving = async {
                tokio::join!(
                    engine.serve_task(engine_end, caller, connection.clone()),
                    forward_responses(reader, &sender)
                )
            };
            tokio::select! {
                _ = serving => {}
                () = forward_requests(first_message.data, requests, writer) => {}
                () = sender.closed() => {}
                () = connection.wait_for_revocation() => {}
            }
            drop(permit);
        });
        Ok(ReceiverStream::new(responses))
    }

    fn get_or_create_socket(&self, grants: &Arc<TaskGrants>) -> Result<Arc<TaskSocket>, ApiError> {
        let mut sockets = lock(&self.sockets);
        match sockets.get(&grants.task).and_then(Weak::upgrade) {
            Some(socket) => {
                check_connection_quota(Arc::strong_count(&socket), self.permits.available_permits())
                    .map(|()| socket)
            }
            None => {
                sockets.retain(|_, socket| socket.strong_count() > 0);
                let socket = Arc::new(TaskSocket::new(grants.clone()));
                sockets.insert(grants.task, Arc::downgrade(&socket));
                Ok(socket)
            }
        }
    }
}

/// Checks that a task may have `count` connections while `free` connections remain for all tasks.
fn check_connection_quota(count: usize, free: usize) -> Result<(), ApiError> {
    if count > TASK_CONNECTIONS_MAX {
        Err(busy_error(TASK_CONNECTIONS_MAX))
    } else if count > LIGHT_TASK_CONNECTIONS && free < RESERVED_CONNECTIONS {
        Err(busy_error(CONNECTIONS_MAX - RESERVED_CONNECTIONS))
    } else {
        Ok(())
    }
}

fn busy_error(limit: usize) -> ApiError {
    ApiError::new(Code::Busy, format!("{limit} connections to Docker sockets are open already"))
}

/// Forwards the worker's bytes to the engine. Returns when the worker's stream fails.
pub async fn forward_requests(
    mut data: Vec<u8>,
    mut requests: Streaming<ServeDockerRequest>,
    mut writer: impl AsyncWrite + Unpin,
) {
    loop {
        // Ignore write errors: the engine may have stopped reading while its response is still being sent.
        let _ = writer.write_all(&data).await;
        match requests.message().await {
            Ok(Some(next)) => data = next.data,
            Ok(None) => break,
            Err(_) => return,
        }
    }
    let _ = writer.shutdown().await;
    std::future::pending().await
}

pub async fn forward_responses(
    mut reader: impl AsyncRead + Unpin,
    sender: &mpsc::Sender<Result<ServeDockerResponse, Status>>,
) {
    loop {
        let mut data = Vec::with_capacity(CHUNK_BYTES);
        let has_more = reader.read_buf(&mut data).await.is_ok_and(|bytes| bytes > 0);
        if !has_more || sender.send(Ok(ServeDockerResponse { data })).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_tasks_leave_connections_for_other_tasks() {
        let mut free = CONNECTIONS_MAX;
        for task in 0..200 {
            let count = (1..=free)
                .take_while(|count| check_connection_quota(*count, free - count).is_ok())
                .count();
            assert!(
                (LIGHT_TASK_CONNECTIONS..=TASK_CONNECTIONS_MAX).contains(&count),
                "task {task}: {count}"
            );
            free -= count;
        }
    }
}
