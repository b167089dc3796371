//! Claims on capacity that is about to be released. A task that waits for such capacity gets it before tasks that are
//! scheduled later.

use cluster_model::fit::{self, NodeProjection};
use cluster_model::task::RescheduleCause;
use cluster_model::{Node, State, Task, TaskReason};

use super::{TaskGroup, TaskPlacer};

/// Maximum number of tasks that a message names.
const MAX_NAMED_TASKS: usize = 3;

impl<'a> TaskPlacer<'a> {
    /// Reserves capacity for a task on a node where it will fit once the stopping tasks have ended. Nodes with
    /// preempted tasks are preferred. Returns the task's pending message.
    pub(super) fn claim_capacity(
        &mut self,
        group: &TaskGroup<'a>,
        task: &'a Task,
    ) -> Option<String> {
        let state = self.draft.state();
        let request = group.request(task);
        let has_no_victims =
            |node: &Node| preempted_tasks(state, node, group.priority).next().is_none();
        let index = (0..self.nodes.len())
            .filter(|index| {
                let candidate = &self.nodes[*index];
                let expected =
                    NodeProjection { is_gone: &fit::is_stopping, incoming: &candidate.claims };
                candidate.stopping_tasks > 0
                    && fit::static_obstacle(state, candidate.node, request).is_none()
                    && fit::resource_obstacle(
                        candidate.capacity,
                        candidate.expected_usage(),
                        group.spec.reservations,
                    )
                    .is_none()
                    && fit::extra_obstacle(state, candidate.node, request, expected).is_none()
            })
            .min_by_key(|index| (has_no_victims(self.nodes[*index].node), *index))?;
        let candidate = &mut self.nodes[index];
        candidate.claims.push(group.incoming_task());
        Some(waiting_message(state, candidate.node, group.priority))
    }
}

/// Returns the tasks on a node that are being preempted and whose priority is at least `MIN_PRIORITY_GAP` below
/// `priority`.
fn preempted_tasks<'s>(
    state: &'s State,
    node: &Node,
    priority: u8,
) -> impl Iterator<Item = &'s Task> {
    state.tasks_of_node(node.id).filter(move |task| {
        let is_outranked = state
            .service(task.service)
            .is_some_and(|service| super::preempt::outranks(priority, service.spec.priority));
        task.holds_resources()
            && fit::is_stopping(task)
            && task.reason == TaskReason::Reschedule(RescheduleCause::Preempted)
            && is_outranked
    })
}

/// Returns the pending message of a task that waits for capacity on a node.
pub(super) fn waiting_message(state: &State, node: &Node, priority: u8) -> String {
    let victims: Vec<&Task> = preempted_tasks(state, node, priority).collect();
    if !victims.is_empty() {
        return format!(
            "waits for room: preempts {} on {}",
            format_names(state, &victims),
            node.name
        );
    }
    let stopping: Vec<&Task> = state
        .tasks_of_node(node.id)
        .filter(|task| task.holds_resources() && fit::is_stopping(task))
        .collect();
    let verb = if stopping.len() == 1 { "is" } else { "are" };
    format!("waits for room: {} on {} {verb} stopping", format_names(state, &stopping), node.name)
}

fn format_names(state: &State, tasks: &[&Task]) -> String {
    let mut names: Vec<String> =
        tasks.iter().take(MAX_NAMED_TASKS).map(|task| task_name(state, task)).collect();
    if tasks.len() > MAX_NAMED_TASKS {
        names.push(format!("{} more", tasks.len() - MAX_NAMED_TASKS));
    }
    names.join(", ")
}

/// Returns a task's name for users: the service with the slot number or, for a global service, with the node's name.
pub(crate) fn task_name(state: &State, task: &Task) -> String {
    let service = match state.service(task.service) {
        Some(service) => service.spec.name.clone(),
        None => task.service.to_string(),
    };
    match task.extras.pinned_node.and_then(|node| state.node(node)) {
        Some(node) => format!("{service}.{}", node.name),
        None => format!("{service}.{}", task.slot),
    }
}
