//! Reads the permissions of a task's Docker socket from the state.
//!
//! The socket must be enabled both in the task's revision and in the service's current revision, so that revoking
//! access does not wait for a rollout.
//!
//! Each launch (run) of a scheduled job is a child service with a copy of the job's spec. For the tasks of a launch,
//! the current revision is therefore read from the parent service.

use std::time::Duration;

use cluster_docker::{AccessGrant, AccessScope, GrantSource};
use cluster_model::spec::{DOCKER_API_LABEL, DockerSocket, ServiceMode};
use cluster_model::{NodeId, Service, State, Task, TaskId};
use cluster_raft::RaftNode;
use cluster_wire::ApiError;

use crate::store;

/// Delay before a grant is checked again, which coalesces rapid state changes.
const RECHECK_DELAY: Duration = Duration::from_millis(100);

pub struct TaskGrants {
    pub raft: RaftNode,
    /// The worker that claims to run the task.
    pub node: NodeId,
    pub task: TaskId,
}

impl TaskGrants {
    /// Returns the name of the service on whose behalf the task acts. Fails unless the task runs on `self.node` and has
    /// a Docker socket.
    pub fn service_name(&self) -> Result<String, String> {
        let state = self.raft.view().state;
        Ok(find_socket(&state, self.node, self.task)?.owner.spec.name.clone())
    }
}

#[async_trait::async_trait]
impl GrantSource for TaskGrants {
    fn local_grant(&self) -> Result<AccessGrant, String> {
        self.raft.with_view(|view| current_grant(&view.state, self.node, self.task))
    }

    async fn catch_up(&self) -> Result<(), ApiError> {
        store::read(&self.raft, false).await.map(drop)
    }

    async fn wait_until_revoked(&self, scope: AccessScope) {
        let mut feed = self.raft.subscribe_applied();
        while self.local_grant().is_ok_and(|grant| grant.effective_scope() >= scope)
            && feed.changed().await.is_ok()
        {
            tokio::time::sleep(RECHECK_DELAY).await;
        }
    }
}

struct SocketAccess<'a> {
    socket: &'a DockerSocket,
    /// The task's service or, for a launch, the parent service.
    owner: &'a Service,
}

fn find_socket(state: &State, node: NodeId, id: TaskId) -> Result<SocketAccess<'_>, String> {
    let runs_on_node = |task: &&Task| task.node == Some(node) && !task.status.state.is_terminal();
    let task = state.task(id).filter(runs_on_node);
    let task = task.ok_or_else(|| format!("task {id} does not run on this worker"))?;
    let removed_error = || format!("the service of task {id} was removed");
    let service = state.service(task.service).ok_or_else(removed_error)?;
    let spec = service.task_spec(task.revision);
    let socket = spec.and_then(|spec| spec.container.options.docker_socket.as_ref());
    let socket = socket.ok_or_else(|| format!("task {id} has no Docker socket"))?;
    let owner = service.parent.map_or(Some(service), |parent| state.service(parent));
    Ok(SocketAccess { socket, owner: owner.ok_or_else(removed_error)? })
}

fn current_grant(state: &State, node: NodeId, task: TaskId) -> Result<AccessGrant, String> {
    let SocketAccess { socket, owner } = find_socket(state, node, task)?;
    let (spec, service) = (&owner.spec, owner.spec.name.clone());
    let Some(current_socket) = &spec.task.container.options.docker_socket else {
        return Err(format!(
            "service {service} has no Docker socket any more. Use clusterctl service update \
             --docker-api discover {service}"
        ));
    };
    Ok(AccessGrant {
        service,
        granted_scope: AccessScope::from_label(
            spec.labels.get(DOCKER_API_LABEL).map(String::as_str),
        ),
        read_only: socket.read_only || current_socket.read_only,
        task_id: task.to_string(),
        node_id: node.to_string(),
        is_global: matches!(spec.mode, ServiceMode::Global | ServiceMode::GlobalJob),
    })
}
