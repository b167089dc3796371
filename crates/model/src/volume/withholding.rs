//! Tasks that run while their data is restored get no connections, because the restore would erase clients' writes.
//!
//! This is computed from the restore, and is not stored in the task: the task's readiness still decides when the dump
//! is read. `apply` does not raise the version of the endpoints when a restore begins or ends, since it must agree with
//! 0.3.0. So equal versions do not imply equal endpoints; compare them with [`State::has_endpoints_of`].

use std::collections::BTreeSet;

use imbl::ordmap::DiffItem;

use super::{Part, PartName};
use crate::id::TaskId;
use crate::service::Service;
use crate::state::State;
use crate::task::Task;

impl Part {
    /// A restore of files stops the tasks anyway. Until then, they must not serve from a part that has no data.
    fn withholds_tasks(&self) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.is_dump() || restore.is_needed)
    }
}

impl State {
    /// The volume and part whose restore keeps connections away from the task.
    pub fn awaited_restore<'a>(&'a self, task: &'a Task) -> Option<(&'a str, PartName)> {
        if !self.has_had_protection() {
            return None;
        }
        let (volume, _, name, _) =
            self.parts_of_task(task).find(|(.., part)| part.withholds_tasks())?;
        Some((volume, name))
    }

    /// Whether a restore keeps connections away from the task, regardless of its health check.
    pub fn awaits_restore(&self, task: &Task) -> bool {
        self.awaited_restore(task).is_some()
    }

    /// The other services that may be members of the same database as the task: they run its image and have a volume.
    /// A restore does not keep them away, because the task may need their quorum to become healthy and read its dump.
    pub fn peer_services<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = &'a Service> {
        let spec = self.service(task.service).and_then(|service| service.task_spec(task.revision));
        self.services().filter(move |other| {
            other.id != task.service
                && spec.is_some_and(|own| own.container.image == other.spec.task.container.image)
                && other.spec.task.volumes().next().is_some()
        })
    }

    /// Whether ports, names and routes lead to the same tasks as in another view of this cluster.
    pub fn has_endpoints_of(&self, other: &State) -> bool {
        self.endpoints_version() == other.endpoints_version()
            && (!self.has_had_protection()
                || self.withholding_changes(other, &self.volumes_moved_since(other)).is_empty())
    }

    /// The tasks of these volumes that a restore has begun or ceased to withhold since an earlier view.
    pub(crate) fn withholding_changes(
        &self,
        since: &State,
        volumes: &[String],
    ) -> BTreeSet<TaskId> {
        let mut tasks = BTreeSet::new();
        for (old, new) in volumes.iter().filter_map(|it| since.volume(it).zip(self.volume(it))) {
            for difference in old.parts.diff(&new.parts) {
                if let DiffItem::Update { old: (_, before), new: (_, after) } = difference
                    && before.withholds_tasks() != after.withholds_tasks()
                {
                    tasks.extend(after.tasks.iter().copied());
                }
            }
        }
        tasks
    }
}
