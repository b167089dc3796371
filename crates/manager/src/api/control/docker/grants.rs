//! What a task may do through its Docker socket, read from the state.
//!
//! A task needs the socket in its own revision and in the service's present one, so that taking it away does not wait for
//! a rollout. The launches of a scheduled job have copies of its spec, but it is the job's that counts.

use std::time::Duration;

use cluster_docker::{Grant, Grants, Scope};
use cluster_model::spec::{DOCKER_API_LABEL, DockerSocket, Mode};
use cluster_model::{NodeId, Service, State, Task, TaskId};
use cluster_raft::RaftNode;
use cluster_wire::Failure;

use crate::store;

/// Changes that come faster are looked at together.
const PAUSE: Duration = Duration::from_millis(100);

pub struct TaskGrants {
    pub raft: RaftNode,
    /// The worker that says it runs the task.
    pub node: NodeId,
    pub task: TaskId,
}

impl TaskGrants {
    /// The name of the service in whose name the task acts, if it runs on that worker with a socket.
    pub fn service(&self) -> Result<String, String> {
        let state = self.raft.view().state;
        Ok(find(&state, self.node, self.task)?.holder.spec.name.clone())
    }
}

#[async_trait::async_trait]
impl Grants for TaskGrants {
    fn known(&self) -> Result<Grant, String> {
        self.raft.look(|view| grant(&view.state, self.node, self.task))
    }

    async fn catch_up(&self) -> Result<(), Failure> {
        store::read(&self.raft, false).await.map(drop)
    }

    async fn lacks(&self, scope: Scope) {
        let mut feed = self.raft.feed();
        while self.known().is_ok_and(|grant| grant.scope() >= scope) && feed.changed().await.is_ok()
        {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

struct Found<'a> {
    socket: &'a DockerSocket,
    holder: &'a Service,
}

fn find(state: &State, node: NodeId, id: TaskId) -> Result<Found<'_>, String> {
    let runs_there = |task: &&Task| task.node == Some(node) && !task.status.state.is_terminal();
    let task = state.task(id).filter(runs_there);
    let task = task.ok_or_else(|| format!("task {id} does not run on this worker"))?;
    let removed = || format!("the service of task {id} was removed");
    let service = state.service(task.service).ok_or_else(removed)?;
    let spec = service.task_spec(task.revision);
    let socket = spec.and_then(|spec| spec.container.options.docker_socket.as_ref());
    let socket = socket.ok_or_else(|| format!("task {id} has no Docker socket"))?;
    let holder = service.parent.map_or(Some(service), |parent| state.service(parent));
    Ok(Found { socket, holder: holder.ok_or_else(removed)? })
}

fn grant(state: &State, node: NodeId, task: TaskId) -> Result<Grant, String> {
    let Found { socket, holder } = find(state, node, task)?;
    let (spec, service) = (&holder.spec, holder.spec.name.clone());
    let Some(present) = &spec.task.container.options.docker_socket else {
        return Err(format!(
            "service {service} has no Docker socket any more. Use clusterctl service update \
             --docker-api discover {service}"
        ));
    };
    Ok(Grant {
        service,
        granted: Scope::granted(spec.labels.get(DOCKER_API_LABEL).map(String::as_str)),
        read_only: socket.read_only || present.read_only,
        task_id: task.to_string(),
        node_id: node.to_string(),
        is_global: matches!(spec.mode, Mode::Global | Mode::GlobalJob),
    })
}
