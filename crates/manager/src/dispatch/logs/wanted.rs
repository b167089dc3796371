//! Whose lines a reader wants, and which of them.

use std::collections::{BTreeSet, HashMap};

use cluster_model::{NodeId, ServiceId, State, Task, TaskId};
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;

use super::{OVERLAP_MS, is_down};

/// Which tasks a request is about; ids that are not in the state match nothing.
#[derive(Clone, Debug)]
pub enum LogSubject {
    Service(ServiceId),
    Task(TaskId),
    /// All services with this label, whenever they come.
    Stack(String),
    /// No task: the access log of the host that the request names.
    Route,
}

impl LogSubject {
    pub fn tasks<'a>(&self, state: &'a State) -> Vec<&'a Task> {
        match self {
            LogSubject::Service(id) => state.tasks_of_service(*id).collect(),
            LogSubject::Task(id) => state.task(*id).into_iter().collect(),
            LogSubject::Stack(stack) => {
                of_stack(state, stack).flat_map(|id| state.tasks_of_service(id)).collect()
            }
            LogSubject::Route => Vec::new(),
        }
    }

    /// The nodes that are up and may have wanted lines.
    pub fn ready_nodes(&self, state: &State) -> BTreeSet<NodeId> {
        let mut nodes: BTreeSet<NodeId> = match self {
            LogSubject::Route => {
                state.nodes().filter(|it| state.serves_routes(it)).map(|it| it.id).collect()
            }
            _ => self.tasks(state).iter().filter_map(|task| task.node).collect(),
        };
        nodes.retain(|node| !is_down(state, *node));
        nodes
    }

    /// Nothing new will come of it.
    pub fn is_over(&self, state: &State) -> bool {
        match self {
            LogSubject::Route => false,
            LogSubject::Stack(stack) => of_stack(state, stack).next().is_none(),
            LogSubject::Service(id) => state.service(*id).is_none(),
            LogSubject::Task(id) => {
                state.task(*id).is_none_or(|task| task.status.state.is_terminal())
            }
        }
    }
}

fn of_stack<'a>(state: &'a State, stack: &'a str) -> impl Iterator<Item = ServiceId> + 'a {
    let services = state.services().filter(move |it| it.spec.application() == Some(stack));
    services.map(|service| service.id)
}

/// Which lines are wanted.
pub(super) struct LineRange {
    follow: bool,
    pub search: Option<control::LogSearch>,
    pub tail: Option<u64>,
    since_ms: u64,
    /// How far the reader came with some tasks, unix milliseconds.
    after: HashMap<TaskId, u64>,
}

impl LineRange {
    pub fn of(request: &control::LogsRequest) -> Self {
        let after = request.after.iter().filter_map(|position| {
            Some((position.task_id.parse().ok()?, position.unix_nanos / 1_000_000))
        });
        let (follow, tail, since_ms) = (request.follow, request.tail, request.since_ms);
        Self { follow, search: request.search.clone(), tail, since_ms, after: after.collect() }
    }

    /// What to ask one worker: those that the reader goes on with apart from the others.
    pub fn split<'a>(&self, tasks: Vec<&'a Task>) -> [(Vec<&'a Task>, pb::LogRequest); 2] {
        let (had, new): (Vec<&Task>, Vec<&Task>) =
            tasks.into_iter().partition(|task| self.after.contains_key(&task.id));
        let last = had.iter().filter_map(|task| self.after.get(&task.id)).min();
        let goes_on = last.map_or(0, |last| last.saturating_sub(OVERLAP_MS));
        let request = |tail, since_ms| pb::LogRequest {
            follow: self.follow,
            search: self.search.clone(),
            tail,
            since_ms,
            ..Default::default()
        };
        [(new, request(self.tail, self.since_ms)), (had, request(None, goes_on))]
    }
}
