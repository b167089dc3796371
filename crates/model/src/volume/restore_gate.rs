//! Tasks that run while their data is restored get no connections, because the restore would erase clients' writes.
//!
//! This *restore gate* is computed from the restore instead of marking the task as not ready, because the task's
//! readiness still determines when it loads the *dump* (a backup that a command produced).
//!
//! `apply` does not raise the endpoints version when a restore starts or ends, because it must compute the same state
//! as 0.3.0. Equal versions therefore do not imply equal endpoints; use [`State::has_same_endpoints`] to compare
//! endpoints.

use std::collections::BTreeSet;

use imbl::ordmap::DiffItem;

use super::{Part, PartName};
use crate::id::TaskId;
use crate::service::Service;
use crate::state::State;
use crate::task::Task;

impl Part {
    /// Whether a restore keeps traffic away from the tasks of this part (a node-local instance of a volume). A restore
    /// of files stops the tasks anyway, but until they stop, they must not serve from a part that has no data.
    fn blocks_traffic(&self) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.is_dump() || restore.has_no_other_data)
    }
}

impl State {
    /// Returns the volume and part whose restore keeps connections away from the task.
    pub fn awaited_restore<'a>(&'a self, task: &'a Task) -> Option<(&'a str, PartName)> {
        if !self.has_had_protection() {
            return None;
        }
        let (volume, _, name, _) =
            self.parts_of_task(task).find(|(.., part)| part.blocks_traffic())?;
        Some((volume, name))
    }

    /// Whether a restore keeps connections away from the task, regardless of its health check.
    pub fn awaits_restore(&self, task: &Task) -> bool {
        self.awaited_restore(task).is_some()
    }

    /// Returns the other services that may be members of the same database as the task: they run its image and have a
    /// volume. A restore does not block their connections, because the task may need their quorum to become healthy and
    /// read its dump. A task of a branch has no peers, because they could read data that is not masked yet.
    pub fn database_peer_services<'a>(
        &'a self,
        task: &'a Task,
    ) -> impl Iterator<Item = &'a Service> {
        let service = self.service(task.service).filter(|service| !service.spec.is_in_branch());
        let spec = service.and_then(|service| service.task_spec(task.revision));
        self.services().filter(move |other| {
            other.id != task.service
                && !other.spec.is_in_branch()
                && spec.is_some_and(|own| own.container.image == other.spec.task.container.image)
                && other.spec.task.volumes().next().is_some()
        })
    }

    /// Whether ports, names and routes lead to the same tasks as in another view of this cluster.
    pub fn has_same_endpoints(&self, other: &State) -> bool {
        self.endpoints_version() == other.endpoints_version()
            && (!self.has_had_protection()
                || self
                    .tasks_with_changed_restore_gate(other, &self.volumes_changed_since(other))
                    .is_empty())
    }

    /// Returns the tasks of these volumes whose traffic a restore has blocked or unblocked since an earlier view.
    pub(crate) fn tasks_with_changed_restore_gate(
        &self,
        earlier: &State,
        volumes: &[String],
    ) -> BTreeSet<TaskId> {
        let mut tasks = BTreeSet::new();
        for (old, new) in
            volumes.iter().filter_map(|name| earlier.volume(name).zip(self.volume(name)))
        {
            for difference in old.parts.diff(&new.parts) {
                if let DiffItem::Update { old: (_, before), new: (_, after) } = difference
                    && before.blocks_traffic() != after.blocks_traffic()
                {
                    tasks.extend(after.tasks.iter().copied());
                }
            }
        }
        tasks
    }
}
