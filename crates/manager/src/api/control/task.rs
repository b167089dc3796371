//! Handlers for listing tasks, and the encoding of tasks for users.

use cluster_model::task::{RescheduleCause, StatusConditions, StatusReason};
use cluster_model::{ObservedState, State, Task, TaskId, TaskReason};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_planner::{UnreachableTasks, explain};
use cluster_wire::{ApiError, object};

use super::pagination::{page_limit, take_page};
use crate::context::ManagerContext;
use crate::lookup;

const ENDPOINT_ACK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

pub async fn list_tasks(
    context: &ManagerContext,
    request: pb::ListTasksRequest,
) -> Result<pb::ListTasksResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let state = &view.state;
    if request.await_endpoints {
        context
            .dispatch
            .endpoints
            .wait_for_acks(state.endpoints_version(), ENDPOINT_ACK_TIMEOUT)
            .await;
    }
    let node = match request.node.as_str() {
        "" => None,
        name_or_id => Some(lookup::node(state, name_or_id)?.id),
    };
    let invalid_id = |_| ApiError::invalid_field("after", "is not a task id");
    let after = match request.after.as_str() {
        "" => TaskId(0),
        text => text.parse().map_err(invalid_id)?,
    };
    let tasks: Box<dyn Iterator<Item = &Task> + Send> = match (request.service.as_str(), node) {
        ("", None) => Box::new(state.tasks_after(after)),
        ("", Some(node)) => Box::new(state.tasks_of_node_from(node, after)),
        (name_or_id, _) => {
            let service = context.find_service(state, name_or_id)?.id;
            let launched_job_tasks =
                state.launched_jobs(service).flat_map(|job| state.tasks_of_service(job.id));
            let own_tasks = state.tasks_of_service(service);
            let mut tasks: Vec<&Task> = own_tasks.chain(launched_job_tasks).collect();
            tasks.sort_unstable_by_key(|task| task.id);
            Box::new(tasks.into_iter())
        }
    };
    let on_node = |task: &&Task| node.is_none_or(|node| task.node == Some(node));
    let matching =
        tasks.filter(on_node).filter(|task| task.id > after && context.sees_task(state, task));
    let limit = page_limit(request.limit);
    let encoder = TaskEncoder::new(state, context.clock.now_ms());
    let (tasks, more) = take_page(matching.map(|task| encoder.encode(task)), limit);
    let next = tasks.last().filter(|_| more).map(|last| last.id.clone()).unwrap_or_default();
    Ok(pb::ListTasksResponse { tasks, index: view.applied_index, next })
}

/// Encodes the tasks of one view for users. It adds the reason why a task on an unreachable node is not replaced, or
/// why a task does not start.
pub struct TaskEncoder<'a> {
    state: &'a State,
    unreachable_tasks: UnreachableTasks<'a>,
}

impl<'a> TaskEncoder<'a> {
    pub fn new(state: &'a State, now_ms: u64) -> Self {
        Self { state, unreachable_tasks: UnreachableTasks::new(state, now_ms) }
    }

    /// Encodes one task.
    pub fn encode(&self, task: &Task) -> types::Task {
        let mut task_pb = object::task(self.state, task);
        // After a failover, the lost task is only history.
        let is_lost = |id| self.state.task(id).is_none_or(|old| !old.fills_slot());
        if task.reason == TaskReason::Reschedule(RescheduleCause::NodeDown)
            && task.extras.overlaps_with.is_some_and(is_lost)
        {
            task_pb.beside.clear();
        }
        let reason =
            self.unreachable_tasks.wait_reason(task).or_else(|| self.unhealthy_node_reason(task));
        if let Some(reason) = reason.or_else(|| explain::traffic_withheld_reason(self.state, task))
        {
            let conditions =
                StatusConditions { failure: task.conditions().failure, ..StatusConditions::NONE };
            task_pb.conditions =
                cluster_wire::conditions::to_pb(&conditions, &reason, &task_pb.error);
            task_pb.message = reason;
        } else if task.reason == TaskReason::Withdrawn && task.node.is_none() {
            // The stored message says why the task was pending.
            (task_pb.message, task_pb.conditions) = (task.reason.to_string(), None);
        } else if task.conditions().reason == Some(StatusReason::NotListening)
            && !task_pb.message.is_empty()
            && self.is_job_without_ports(task)
        {
            (task_pb.ready, task_pb.message, task_pb.conditions) = (true, String::new(), None);
        }
        task_pb
    }

    /// Whether the task belongs to a job without ports. No client connects to such a task, so it is shown as ready even
    /// if its worker reports that it is not listening.
    fn is_job_without_ports(&self, task: &Task) -> bool {
        let service = self.state.service(task.service);
        service.is_some_and(|service| service.spec.mode.is_job() && service.ports.is_empty())
    }

    /// Returns the reason if the task has not been started because its node is unhealthy.
    fn unhealthy_node_reason(&self, task: &Task) -> Option<String> {
        let is_waiting = task.fills_slot() && task.status.state == ObservedState::Assigned;
        let node = self.state.node(task.node.filter(|_| is_waiting)?)?;
        let error = node.description.unhealthy_reason()?;
        Some(format!("node {} takes nothing new: {error}", node.name))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cluster_model::spec::ServiceMode;
    use cluster_model::testing::service;
    use cluster_model::{Command, NodeDescription, NodeId, ServiceId, StatusReport, apply};
    use cluster_planner::{IdGenerator, PlanScope};

    use super::*;

    #[test]
    fn jobs_are_not_expected_to_listen() {
        let mut state = State::default();
        let mut index = 0;
        let mut apply_command = |state: &mut State, command| {
            index += 1;
            apply(state, index, &command).reply.expect("the command is accepted");
        };
        let node = NodeId(1);
        apply_command(&mut state, Command::RegisterNode { id: node, name: "w1".into(), at_ms: 1 });
        let description = Box::new(NodeDescription { healthy: true, ..Default::default() });
        apply_command(&mut state, Command::NodeReady { id: node, description, at_ms: 1 });
        let mut job = service("job", 1);
        job.mode = ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 1 };
        for (id, spec) in [(1, job), (2, service("web", 1))] {
            let create = Command::create_service(ServiceId(id), Arc::new(spec), 1);
            apply_command(&mut state, create);
        }
        let plan = cluster_planner::plan(&state, PlanScope::All, 2, &mut IdGenerator::new(1));
        apply_command(&mut state, Command::Plan { at_ms: 2, changes: plan.changes });
        let report = |task: &Task| StatusReport {
            ready: false,
            message: Some("nothing listens on port 80 yet".into()),
            conditions: StatusReason::NotListening.into(),
            ..StatusReport::new(task.id, ObservedState::Running, 3)
        };
        let reports = state.tasks().map(|task| (node, report(task))).collect();
        apply_command(&mut state, Command::RecordStatus { reports });
        let encoder = TaskEncoder::new(&state, 4);
        let readiness = |id| {
            let task = state.tasks_of_service(ServiceId(id)).next().expect("a task");
            let types::Task { ready, message, .. } = encoder.encode(task);
            (ready, message)
        };
        let running_count = |id| {
            let service = state.service(ServiceId(id)).expect("the service exists");
            object::count_tasks(&state, service).running
        };
        assert_eq!((running_count(1), running_count(2)), (1, 0));
        assert_eq!(readiness(1), (true, String::new()));
        assert_eq!(readiness(2), (false, "nothing listens on port 80 yet".to_owned()));
    }
}
