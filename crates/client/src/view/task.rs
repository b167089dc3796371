//! JSON view of a task.

use cluster_pb::types::v1 as pb;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct TaskView {
    pub id: String,
    /// The task's name, such as `web.1`, or `web.worker-1` for a global service.
    pub name: String,
    pub service: String,
    pub service_id: String,
    pub slot: u32,
    pub revision: u32,
    pub image: String,
    /// Name of the node; empty until the task is scheduled.
    pub node: String,
    pub node_id: String,
    pub desired_state: String,
    pub observed_state: String,
    pub observed_at_ms: u64,
    pub error: String,
    /// The reason for the task's desired state.
    pub reason: String,
    /// The reason why the task is waiting, or its current activity.
    pub message: String,
    pub exit_code: Option<i32>,
    pub oom: bool,
    pub restarts: u32,
    pub created_at_ms: u64,
    pub started_at_ms: Option<u64>,
    /// The earliest time at which this replacement task may start, or null if it need not wait.
    pub not_before_ms: Option<u64>,
    /// Whether the task is running and receives connections.
    pub ready: bool,
    /// Id of the older task in the same slot (replica position) that keeps running while this task starts; empty if
    /// there is none.
    pub beside: String,
    /// Whether the task exited several times in a row and is backing off before the next attempt.
    pub crash_loop: bool,
    /// The task's address in the cluster's network; empty if it has none.
    pub address: String,
    pub version: u64,
}

/// Returns the task's display name, such as `web.1`.
pub fn task_name(task: &pb::Task) -> String {
    match task.target_node_name.as_str() {
        "" => format!("{}.{}", task.service_name, task.slot),
        node => format!("{}.{node}", task.service_name),
    }
}

impl From<pb::Task> for TaskView {
    fn from(task: pb::Task) -> Self {
        let optional_timestamp = |ms: u64| (ms != 0).then_some(ms);
        Self {
            name: task_name(&task),
            id: task.id,
            service: task.service_name,
            service_id: task.service_id,
            slot: task.slot,
            revision: task.revision,
            image: task.image,
            node: task.node_name,
            node_id: task.node_id,
            desired_state: task.desired_state,
            observed_state: task.observed_state,
            observed_at_ms: task.observed_at_ms,
            error: task.error,
            reason: task.reason,
            message: task.message,
            exit_code: task.exit_code,
            oom: task.oom,
            restarts: task.restarts,
            created_at_ms: task.created_at_ms,
            started_at_ms: optional_timestamp(task.started_at_ms),
            not_before_ms: optional_timestamp(task.not_before_ms),
            ready: task.ready,
            beside: task.beside,
            crash_loop: task.crash_loop,
            address: task.address,
            version: task.version,
        }
    }
}
