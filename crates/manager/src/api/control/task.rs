//! Tasks as users see them.

use cluster_model::task::{Conditions, StatusReason};
use cluster_model::{Observed, State, Task, TaskId};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_planner::{SilentTasks, explain};
use cluster_wire::{Failure, object};

use super::page::{page, page_limit};
use crate::context::Context;
use crate::lookup;

pub async fn list_tasks(
    context: &Context,
    request: pb::ListTasksRequest,
) -> Result<pb::ListTasksResponse, Failure> {
    let view = context.read(request.stale).await?;
    let state = &view.state;
    let node = match request.node.as_str() {
        "" => None,
        text => Some(lookup::node(state, text)?.id),
    };
    let not_an_id = |_| Failure::invalid_field("after", "is not a task id");
    let after = match request.after.as_str() {
        "" => TaskId(0),
        text => text.parse().map_err(not_an_id)?,
    };
    let tasks: Box<dyn Iterator<Item = &Task> + Send> = match (request.service.as_str(), node) {
        ("", None) => Box::new(state.tasks_after(after)),
        ("", Some(node)) => Box::new(state.tasks_of_node_from(node, after)),
        (text, _) => {
            let service = lookup::service(state, text)?.id;
            let launched = state.children(service).flat_map(|job| state.tasks_of_service(job.id));
            let own = state.tasks_of_service(service);
            let mut tasks: Vec<&Task> = own.chain(launched).collect();
            tasks.sort_unstable_by_key(|task| task.id);
            Box::new(tasks.into_iter())
        }
    };
    let here = |task: &&Task| node.is_none_or(|node| task.node == Some(node));
    let asked = tasks.filter(here).filter(|task| task.id > after);
    let limit = page_limit(request.limit);
    let shown = Shown::of(state, context.clock.now_ms());
    let (tasks, more) = page(asked.map(|task| shown.task(task)), limit);
    let next = tasks.last().filter(|_| more).map(|last| last.id.clone()).unwrap_or_default();
    Ok(pb::ListTasksResponse { tasks, index: view.applied_index, next })
}

/// Shows tasks of one view, with why those of silent nodes are not replaced and others do not begin.
pub struct Shown<'a> {
    state: &'a State,
    held: SilentTasks<'a>,
}

impl<'a> Shown<'a> {
    pub fn of(state: &'a State, now_ms: u64) -> Self {
        Self { state, held: SilentTasks::of(state, now_ms) }
    }

    pub fn task(&self, task: &Task) -> types::Task {
        let mut shown = object::task(self.state, task);
        let why = self.held.why(task).or_else(|| self.untaken(task));
        if let Some(why) = why.or_else(|| explain::withheld(self.state, task)) {
            let conditions = Conditions { failure: task.conditions().failure, ..Conditions::NONE };
            shown.conditions = cluster_wire::conditions::to_pb(&conditions, &why, &shown.error);
            shown.message = why;
        } else if task.conditions().reason == Some(StatusReason::NotListening)
            && !shown.message.is_empty()
            && self.has_end(task)
        {
            (shown.ready, shown.message, shown.conditions) = (true, String::new(), None);
        }
        shown
    }

    /// A job's: nobody connects to it, which its worker does not know.
    fn has_end(&self, task: &Task) -> bool {
        let service = self.state.service(task.service);
        service.is_some_and(|service| service.spec.mode.is_job() && service.ports.is_empty())
    }

    /// The task's node has not begun with it, and has trouble.
    fn untaken(&self, task: &Task) -> Option<String> {
        let waits = task.fills_slot() && task.status.state == Observed::Assigned;
        let node = self.state.node(task.node.filter(|_| waits)?)?;
        let trouble = node.description.trouble()?;
        Some(format!("node {} takes nothing new: {trouble}", node.name))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cluster_model::spec::Mode;
    use cluster_model::testing::service;
    use cluster_model::{Command, NodeDescription, NodeId, ServiceId, StatusReport, apply};
    use cluster_planner::{Ids, Scope};

    use super::*;

    #[test]
    fn jobs_are_not_expected_to_listen() {
        let mut state = State::default();
        let mut index = 0;
        let mut write = |state: &mut State, command| {
            index += 1;
            apply(state, index, &command).reply.expect("it is taken");
        };
        let node = NodeId(1);
        write(&mut state, Command::RegisterNode { id: node, name: "w1".into(), at_ms: 1 });
        let description = Box::new(NodeDescription { healthy: true, ..Default::default() });
        write(&mut state, Command::NodeReady { id: node, description, at_ms: 1 });
        let mut job = service("job", 1);
        job.mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 1 };
        for (id, spec) in [(1, job), (2, service("web", 1))] {
            let create = Command::create_service(ServiceId(id), Arc::new(spec), 1);
            write(&mut state, create);
        }
        let plan = cluster_planner::plan(&state, Scope::All, 2, &mut Ids::new(1));
        write(&mut state, Command::Plan { at_ms: 2, changes: plan.changes });
        let report = |task: &Task| StatusReport {
            ready: false,
            message: Some("nothing listens on port 80 yet".into()),
            conditions: StatusReason::NotListening.into(),
            ..StatusReport::new(task.id, Observed::Running, 3)
        };
        let reports = state.tasks().map(|task| (node, report(task))).collect();
        write(&mut state, Command::RecordStatus { reports });
        let shown = Shown::of(&state, 4);
        let seen = |id| {
            let task = state.tasks_of_service(ServiceId(id)).next().expect("a task");
            let types::Task { ready, message, .. } = shown.task(task);
            (ready, message)
        };
        let running = |id| {
            let service = state.service(ServiceId(id)).expect("it was created");
            object::counts(&state, service).running
        };
        assert_eq!((running(1), running(2)), (1, 0));
        assert_eq!(seen(1), (true, String::new()));
        assert_eq!(seen(2), (false, "nothing listens on port 80 yet".to_owned()));
    }
}
