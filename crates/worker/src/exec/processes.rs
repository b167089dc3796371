//! The processes of a task's container, for `docker top`.

use cluster_model::TaskId;
use cluster_pb::control::v1::exec_response::Item as ToUser;
use cluster_pb::control::v1::processes::Process;
use cluster_pb::control::v1::{ExecEnded, Processes};

use super::program::refused;
use super::{ExecError, User};
use crate::node::{Node, container_id};

/// Fails when the user has left.
pub(super) async fn run(node: &Node, task: TaskId, user: &User) -> Result<ExecEnded, ExecError> {
    let found = match node.parts.runtime.processes(&container_id(task)).await {
        Ok(found) => found,
        Err(error) => return Ok(refused(&error)),
    };
    let processes = found.into_iter().map(|process| Process {
        pid: process.pid,
        parent_pid: process.parent_pid,
        uid: process.uid,
        started_at_ms: process.started_unix_ms,
        cpu_ms: process.cpu_ms,
        command: process.command,
    });
    let listed = ToUser::Processes(Processes { processes: processes.collect() });
    user.send(listed).await?;
    Ok(ExecEnded { exit_code: Some(0), reason: String::new() })
}
