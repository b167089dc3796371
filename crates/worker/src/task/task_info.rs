//! Task metadata that metrics need and the container runtime does not have. Each supervisor publishes that of its task.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use cluster_model::TaskId;

use crate::assignments::Assignment;

/// The metadata of all supervised tasks. Clones share the same map.
#[derive(Clone, Default)]
pub struct TaskInfoMap(Arc<Mutex<BTreeMap<TaskId, TaskInfo>>>);

#[derive(Clone, Debug)]
pub struct TaskInfo {
    /// The latest assignment. It remains available while an unassigned task is stopping.
    pub assignment: Arc<Assignment>,
    /// The result of the task's probes, or `None` if it has no probes.
    pub is_healthy: Option<bool>,
}

/// A supervisor's handle to its task's entry. Dropping the guard removes the entry.
pub(super) struct TaskInfoGuard(TaskInfoMap, TaskId);

impl TaskInfoMap {
    pub fn get(&self, task: TaskId) -> Option<TaskInfo> {
        lock(&self.0).get(&task).cloned()
    }

    pub(super) fn register(&self, task: TaskId) -> TaskInfoGuard {
        TaskInfoGuard(self.clone(), task)
    }
}

impl TaskInfoGuard {
    pub fn set(&self, assignment: Option<&Arc<Assignment>>, is_healthy: Option<bool>) {
        let TaskInfoGuard(TaskInfoMap(tasks), task) = self;
        if let Some(assignment) = assignment.cloned() {
            lock(tasks).insert(*task, TaskInfo { assignment, is_healthy });
        }
    }
}

impl Drop for TaskInfoGuard {
    fn drop(&mut self) {
        let TaskInfoGuard(TaskInfoMap(tasks), task) = self;
        lock(tasks).remove(task);
    }
}
