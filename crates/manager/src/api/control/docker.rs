//! `ServeDocker`: Docker's API for a task, over a connection that its worker passes on.
//!
//! The call comes in on the threads of workers, but it is a user's work and is done on theirs. `grants` says what the task
//! may do, and `calls` leads crate `docker` to the handlers beside this one.

mod calls;
mod grants;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use cluster_daemon::{OnError, lock};
use cluster_docker::{Caller, Engine, TaskSocket, Visit};
use cluster_model::{NodeId, TaskId};
use cluster_pb::dispatcher::v1::{ServeDockerRequest, ServeDockerResponse};
use cluster_wire::{Code, Failure};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use self::calls::Calls;
use self::grants::TaskGrants;
use crate::context::Context;

/// Of all tasks, through one manager.
const CONNECTIONS_MAX: usize = 6144;
/// Of one task: more than its worker accepts, since this side learns of an end later.
const TASK_CONNECTIONS_MAX: usize = 768;
/// This many of all connections are reserved for tasks that have at most [`FEW_CONNECTIONS`], so that log collectors
/// cannot lock out a proxy that only discovers services.
const RESERVED_CONNECTIONS: usize = 2048;
const FEW_CONNECTIONS: usize = 8;
const PART_BYTES: usize = 32 << 10;
const FIRST_WITHIN: Duration = Duration::from_secs(10);

pub type Responses = ReceiverStream<Result<ServeDockerResponse, Status>>;

pub struct DockerSockets {
    context: Context,
    /// Those of users; none: the caller's.
    threads: Option<Handle>,
    /// Reads nothing until it is asked.
    engine: Engine,
    sockets: Mutex<BTreeMap<TaskId, Weak<TaskSocket>>>,
    room: Arc<Semaphore>,
}

impl DockerSockets {
    pub fn new(context: &Context, threads: Option<Handle>) -> Self {
        Self {
            context: context.clone(),
            threads,
            engine: Engine::new(Arc::new(Calls { context: context.clone(), task: None })),
            sockets: Mutex::default(),
            room: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        }
    }

    pub async fn serve(
        &self,
        node: NodeId,
        mut requests: Streaming<ServeDockerRequest>,
    ) -> Result<Responses, Failure> {
        let place = self.room.clone().try_acquire_owned().map_err(|_| busy(CONNECTIONS_MAX))?;
        let first = tokio::time::timeout(FIRST_WITHIN, requests.message()).await;
        let first = first.ok().and_then(Result::ok).flatten().unwrap_or_default();
        let task = first
            .task_id
            .parse()
            .map_err(|_| Failure::invalid_field("task_id", "the first message must name a task"))?;
        let grants = Arc::new(TaskGrants { raft: self.context.raft.clone(), node, task });
        let service = grants.service().map_err(|why| Failure::new(Code::NotNow, why))?;
        let visit = Arc::new(Visit::new(self.socket(&grants)?));
        let context = self.context.by(&format!("the service {service}"));
        let caller = Caller { control: Arc::new(Calls { context, task: Some(grants) }) };
        let (engine, (out, responses)) = (self.engine.clone(), mpsc::channel(1));
        let _on_threads = self.threads.as_ref().map(Handle::enter);
        self.context.dispatch.calls.spawn("docker socket", OnError::Log, async move {
            let (ours, engines) = tokio::io::duplex(PART_BYTES);
            let (from, to) = tokio::io::split(ours);
            // After an upgrade the engine has returned, and the connection goes on.
            let answering = async {
                tokio::join!(engine.serve_task(engines, caller, visit.clone()), outward(from, &out))
            };
            tokio::select! {
                _ = answering => {}
                () = inward(first.data, requests, to) => {}
                () = out.closed() => {}
                () = visit.withdrawn() => {}
            }
            drop(place);
        });
        Ok(ReceiverStream::new(responses))
    }

    fn socket(&self, grants: &Arc<TaskGrants>) -> Result<Arc<TaskSocket>, Failure> {
        let mut sockets = lock(&self.sockets);
        match sockets.get(&grants.task).and_then(Weak::upgrade) {
            Some(socket) => check_share(Arc::strong_count(&socket), self.room.available_permits())
                .map(|()| socket),
            None => {
                sockets.retain(|_, socket| socket.strong_count() > 0);
                let socket = Arc::new(TaskSocket::new(grants.clone()));
                sockets.insert(grants.task, Arc::downgrade(&socket));
                Ok(socket)
            }
        }
    }
}

/// Checks that a task may have `held` connections while `free` ones remain for all tasks.
fn check_share(held: usize, free: usize) -> Result<(), Failure> {
    if held > TASK_CONNECTIONS_MAX {
        Err(busy(TASK_CONNECTIONS_MAX))
    } else if held > FEW_CONNECTIONS && free < RESERVED_CONNECTIONS {
        Err(busy(CONNECTIONS_MAX - RESERVED_CONNECTIONS))
    } else {
        Ok(())
    }
}

fn busy(most: usize) -> Failure {
    Failure::new(Code::Busy, format!("{most} connections to Docker sockets are open already"))
}

/// Ends when the worker has left.
async fn inward(
    mut data: Vec<u8>,
    mut requests: Streaming<ServeDockerRequest>,
    mut to: impl AsyncWrite + Unpin,
) {
    loop {
        // What the engine has said before it stopped reading is still on its way out.
        let _ = to.write_all(&data).await;
        match requests.message().await {
            Ok(Some(next)) => data = next.data,
            Ok(None) => break,
            Err(_) => return,
        }
    }
    let _ = to.shutdown().await;
    std::future::pending().await
}

async fn outward(
    mut from: impl AsyncRead + Unpin,
    out: &mpsc::Sender<Result<ServeDockerResponse, Status>>,
) {
    loop {
        let mut data = Vec::with_capacity(PART_BYTES);
        let has_more = from.read_buf(&mut data).await.is_ok_and(|bytes| bytes > 0);
        if !has_more || out.send(Ok(ServeDockerResponse { data })).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_with_many_connections_leave_room_for_others() {
        let mut free = CONNECTIONS_MAX;
        for task in 0..200 {
            let held =
                (1..=free).take_while(|held| check_share(*held, free - held).is_ok()).count();
            assert!(
                (FEW_CONNECTIONS..=TASK_CONNECTIONS_MAX).contains(&held),
                "task {task}: {held}"
            );
            free -= held;
        }
    }
}
