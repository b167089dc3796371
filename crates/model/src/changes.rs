//! What differs between two views of the state.
//!
//! Loops keep the view they last looked at and compare: nothing is lost when a wake-up is, and the
//! cost follows what changed, because unchanged parts of the tables are shared and skipped.

use imbl::ordmap::DiffItem;

use crate::id::{NodeId, ServiceId, TaskId};
use crate::state::{Difference, State};
use crate::task::{Desired, Task};

/// Objects that were added, changed or removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub cluster: bool,
    pub endpoints: bool,
    /// What nodes must know of certificates.
    pub trust: bool,
    /// Credentials for registries.
    pub logins: bool,
    /// Volumes of which data came, went or moved.
    pub volumes: Vec<String>,
    /// Nodes have other copies to throw away.
    pub discards: bool,
    pub nodes: Vec<NodeId>,
    pub services: Vec<ServiceId>,
    /// Includes those that a restore has begun or ceased to withhold from clients.
    pub tasks: Vec<TaskChange>,
}

/// A task that was added, changed or removed; the node is the one it has or had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskChange {
    pub task: TaskId,
    pub service: ServiceId,
    pub node: Option<NodeId>,
    /// Its worker may need a new assignment: more changed than what the worker itself reported.
    pub assignment: bool,
}

impl State {
    /// What changed since an earlier view of the same cluster.
    pub fn changes(&self, since: &State) -> Changes {
        let (old, new) = (&since.tables, &self.tables);
        let volumes = self.volumes_moved_since(since);
        let mut tasks: Vec<TaskChange> = old.tasks.diff(&new.tasks).map(task_change).collect();
        let mut withheld = self.withholding_changes(since, &volumes);
        let endpoints = old.endpoints_version != new.endpoints_version || !withheld.is_empty();
        withheld.retain(|id| tasks.iter().all(|change| change.task != *id));
        tasks.extend(withheld.into_iter().filter_map(|id| self.task(id)).map(|task| TaskChange {
            task: task.id,
            service: task.service,
            node: task.node,
            assignment: false,
        }));
        Changes {
            cluster: old.cluster != new.cluster,
            endpoints,
            trust: trust_version(old) != trust_version(new),
            logins: logins_version(old) != logins_version(new),
            volumes,
            discards: !self.has_discards_of(since),
            nodes: old.nodes.diff(&new.nodes).map(|item| *key(&item)).collect(),
            services: old.services.diff(&new.services).map(|item| *key(&item)).collect(),
            tasks,
        }
    }
}

fn trust_version(tables: &crate::state::Tables) -> u64 {
    tables.security.as_ref().map_or(0, |security| security.trust_version)
}

/// Changes with every login that is added, changed or removed.
fn logins_version(tables: &crate::state::Tables) -> (usize, u64) {
    let logins = tables.logins.values();
    logins.fold((0, 0), |(count, last), login| (count + 1, last.max(login.version)))
}

fn key<'a, K, V>(item: &DiffItem<'a, 'a, K, V>) -> &'a K {
    match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) => key,
        DiffItem::Update { new: (key, _), .. } => key,
    }
}

fn task_change(difference: Difference<'_, Task>) -> TaskChange {
    let (task, assignment) = match difference {
        Difference::Added(task) | Difference::Removed(task) => (task, true),
        Difference::Changed { old, new } => (new, told(old) != told(new)),
    };
    TaskChange { task: task.id, service: task.service, node: task.node, assignment }
}

/// What a worker receives of a task. A task that is over for the managers is sent as ended.
fn told(task: &Task) -> (Option<NodeId>, Desired, u64, bool) {
    (task.node, task.desired, task.withdrawn, task.status.state.is_terminal())
}
