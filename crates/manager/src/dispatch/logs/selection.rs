//! Selects the tasks and the range of lines that a log request covers.

use std::collections::{BTreeSet, HashMap};

use cluster_model::{NodeId, ServiceId, State, Task, TaskId};
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;

use super::{RESUME_OVERLAP_MS, is_down};

/// The tasks that a log request covers. Ids that are not in the state match nothing.
#[derive(Clone, Debug)]
pub enum LogSubject {
    Service(ServiceId),
    Task(TaskId),
    /// All services of this stack, including services that are created later.
    Stack(String),
    /// The access log of the host that the request names, instead of task logs.
    Route,
}

impl LogSubject {
    pub fn tasks<'a>(&self, state: &'a State) -> Vec<&'a Task> {
        match self {
            LogSubject::Service(id) => state.tasks_of_service(*id).collect(),
            LogSubject::Task(id) => state.task(*id).into_iter().collect(),
            LogSubject::Stack(stack) => {
                stack_services(state, stack).flat_map(|id| state.tasks_of_service(id)).collect()
            }
            LogSubject::Route => Vec::new(),
        }
    }

    /// Returns the ready nodes that may have lines of this subject.
    pub fn ready_nodes(&self, state: &State) -> BTreeSet<NodeId> {
        let mut nodes: BTreeSet<NodeId> = match self {
            LogSubject::Route => {
                state.nodes().filter(|node| state.serves_routes(node)).map(|node| node.id).collect()
            }
            _ => self.tasks(state).iter().filter_map(|task| task.node).collect(),
        };
        nodes.retain(|node| !is_down(state, *node));
        nodes
    }

    /// Returns whether the subject can produce no further lines.
    pub fn is_finished(&self, state: &State) -> bool {
        match self {
            LogSubject::Route => false,
            LogSubject::Stack(stack) => stack_services(state, stack).next().is_none(),
            LogSubject::Service(id) => state.service(*id).is_none(),
            LogSubject::Task(id) => {
                state.task(*id).is_none_or(|task| task.status.state.is_terminal())
            }
        }
    }
}

fn stack_services<'a>(state: &'a State, stack: &'a str) -> impl Iterator<Item = ServiceId> + 'a {
    let services = state.services().filter(move |service| service.spec.stack_name() == Some(stack));
    services.map(|service| service.id)
}

/// The lines that a log request selects from each task.
pub(super) struct LineRange {
    follow: bool,
    pub search: Option<control::LogSearch>,
    pub tail: Option<u64>,
    since_ms: u64,
    /// Time of the last line that a resuming reader has received from each task, in Unix milliseconds.
    resume_after_ms: HashMap<TaskId, u64>,
}

impl LineRange {
    pub fn from_request(request: &control::LogsRequest) -> Self {
        let positions = request.after.iter().filter_map(|position| {
            Some((position.task_id.parse().ok()?, position.unix_nanos / 1_000_000))
        });
        let (follow, tail, since_ms) = (request.follow, request.tail, request.since_ms);
        Self {
            follow,
            search: request.search.clone(),
            tail,
            since_ms,
            resume_after_ms: positions.collect(),
        }
    }

    /// Splits one worker's tasks into two requests: one for tasks that are new to the reader, and one for tasks that it
    /// resumes.
    pub fn split_new_and_resumed<'a>(
        &self,
        tasks: Vec<&'a Task>,
    ) -> [(Vec<&'a Task>, pb::LogRequest); 2] {
        let (resumed, new): (Vec<&Task>, Vec<&Task>) =
            tasks.into_iter().partition(|task| self.resume_after_ms.contains_key(&task.id));
        let oldest_position_ms =
            resumed.iter().filter_map(|task| self.resume_after_ms.get(&task.id)).min();
        let resume_ms = oldest_position_ms
            .map_or(0, |oldest_position_ms| oldest_position_ms.saturating_sub(RESUME_OVERLAP_MS));
        let request = |tail, since_ms| pb::LogRequest {
            follow: self.follow,
            search: self.search.clone(),
            tail,
            since_ms,
            ..Default::default()
        };
        [(new, request(self.tail, self.since_ms)), (resumed, request(None, resume_ms))]
    }
}
