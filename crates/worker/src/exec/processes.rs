//! Lists the processes of a task's container, for `docker top`.

use cluster_model::TaskId;
use cluster_pb::control::v1::exec_response::Item as ToUser;
use cluster_pb::control::v1::processes::Process;
use cluster_pb::control::v1::{ExecEnded, Processes};

use super::command::runtime_error_to_pb;
use super::{ExecError, UserSender};
use crate::node::{Node, container_id};

/// Sends the process list to the user. Fails if the user has disconnected.
pub(super) async fn run(
    node: &Node,
    task: TaskId,
    user: &UserSender,
) -> Result<ExecEnded, ExecError> {
    let running = match node.drivers.runtime.processes(&container_id(task)).await {
        Ok(running) => running,
        Err(error) => return Ok(runtime_error_to_pb(&error)),
    };
    let processes = running.into_iter().map(|process| Process {
        pid: process.pid,
        parent_pid: process.parent_pid,
        uid: process.uid,
        started_at_ms: process.started_unix_ms,
        cpu_ms: process.cpu_ms,
        command: process.command,
    });
    let response = ToUser::Processes(Processes { processes: processes.collect() });
    user.send(response).await?;
    Ok(ExecEnded { exit_code: Some(0), reason: String::new() })
}
