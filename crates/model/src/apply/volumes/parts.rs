//! Updates the parts of volumes when tasks are assigned, run and terminate, and when nodes are removed.
//!
//! An *aside* is replaced data that is kept for a limited time.

use super::MAX_LISTED_NAMES;
use crate::apply::ApplyContext;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::state::State;
use crate::task::{ObservedState, Task};
use crate::volume::{Part, PartCopy, PartName};

impl ApplyContext<'_> {
    /// Attaches a newly assigned task to its parts. A part that does not exist yet is created with `node` as its home.
    pub(in crate::apply) fn attach_parts(&mut self, id: TaskId, node: NodeId) {
        if !self.state.has_volumes() {
            return;
        }
        let Some(task) = self.state.task(id) else { return };
        let (service, owner) = (task.service, self.state.data_owner_service(task.service));
        let owner = owner.map(|service| service.spec.name.clone()).unwrap_or_default();
        let stored_service = self.state.service(service);
        let spec = stored_service.and_then(|service| service.task_spec(task.revision));
        let is_job = stored_service.is_some_and(|service| service.spec.mode.is_job());
        let is_temporary_user =
            |name: &str| is_job || !spec.is_some_and(|spec| spec.writes_volume(name));
        let parts = spec.into_iter().flat_map(|spec| spec.volumes()).filter_map(|name| {
            let volume = self.state.volume(name)?;
            let part = self.state.part_to_attach(volume, task)?;
            // The service that owns the volume may use it again later, so a job or a read-only mount does not take over
            // the ownership.
            let may_own = volume.owner.is_empty() || !is_temporary_user(name);
            Some((name.to_owned(), part, may_own && self.state.is_volume_owner(name, service)))
        });
        let parts: Vec<_> = parts.collect();
        for (name, part, becomes_owner) in parts {
            let is_rollback_complete = self.is_rollback_complete(&name, part, service);
            self.state.edit_volume(&name, |volume| {
                if becomes_owner {
                    volume.owner.clone_from(&owner);
                }
                if !volume.parts.contains_key(&part) {
                    let epoch = volume.next_epoch();
                    let form = volume.spec.initial_storage();
                    volume.parts.insert(part, Part { storage: form, ..Part::new(node, epoch) });
                }
                if let Some(part) = volume.parts.get_mut(&part) {
                    part.tasks.insert(id);
                    part.rolled_back.take_if(|_| is_rollback_complete);
                }
            });
        }
    }

    /// Returns whether the part was rolled back together with service `id`, and no task of the abandoned revision still
    /// waits for the part.
    fn is_rollback_complete(&self, volume: &str, part: PartName, id: ServiceId) -> bool {
        let Ok((volume, stored_part)) = self.existing_part(volume, part) else { return false };
        let service = self.state.service(id).filter(|_| stored_part.rolled_back == Some(id));
        service.is_some_and(|service| {
            let waiting = self.state.tasks_of_service(id).filter(|task| task.node.is_none());
            let mut outdated =
                waiting.filter(|other| other.fills_slot() && other.revision != service.revision);
            !outdated.any(|task| self.state.part_to_attach(volume, task) == Some(part))
        })
    }

    /// Marks the task's parts as written if its container may have run, so that later tasks find that data.
    pub(in crate::apply) fn mark_parts_written(&mut self, task: &Task, old_state: ObservedState) {
        // Hot path: this runs for every status report of every task.
        if !self.state.has_volumes() || !may_have_written(task, old_state) {
            return;
        }
        let mut parts: Vec<(String, PartName)> = Vec::new();
        if old_state == ObservedState::Lost {
            // The task was detached from its parts when it was marked lost, so they are looked up through its spec.
            let spec = self.state.service(task.service);
            let spec = spec.and_then(|service| service.task_spec(task.revision));
            parts.extend(spec.into_iter().flat_map(|spec| spec.volumes()).filter_map(|name| {
                let volume = self.state.volume(name)?;
                let part = self.state.part_to_attach(volume, task)?;
                let is_on_home = volume.parts.get(&part)?.home == task.node?;
                is_on_home.then(|| (name.to_owned(), part))
            }));
        }
        let unwritten = self.state.parts_of_task(task).filter(|(.., part)| !part.written);
        parts.extend(unwritten.map(|(name, _, part, _)| (name.to_owned(), part)));
        for (name, part) in parts {
            self.edit_part(&name, part, |stored_part| stored_part.written = true);
        }
    }

    /// Detaches a terminated task from its parts. A part with which no task ever ran is deleted, so that the next task
    /// may be placed on any node.
    pub(in crate::apply) fn detach_parts(&mut self, task: &Task, at_ms: u64) {
        if !self.state.has_volumes() {
            return;
        }
        let attached: Vec<_> = self
            .state
            .parts_of_task(task)
            .map(|(name, volume, part, stored_part)| {
                (name.to_owned(), volume.id, part, stored_part.clone())
            })
            .collect();
        for (name, volume_id, part, stored_part) in attached {
            let is_unused = !stored_part.written
                && stored_part.tasks.len() == 1
                && stored_part.transfer.is_none();
            let is_unused =
                is_unused && stored_part.restore.is_none() && stored_part.set_aside.is_empty();
            let is_outcome_known =
                !matches!(task.status.state, ObservedState::Lost | ObservedState::Failed);
            if is_unused && is_outcome_known {
                let copy =
                    PartCopy { volume_id, part, epoch: stored_part.epoch, volume: name.clone() };
                self.state.request_discard(stored_part.home, copy, at_ms);
                self.state.edit_volume(&name, |volume| volume.parts.remove(&part));
            } else {
                self.edit_part(&name, part, |stored_part| {
                    stored_part.tasks.remove(&task.id);
                });
            }
        }
    }

    /// Returns the names of the parts whose only copy is on this node. Parts of `per=node` volumes count as caches, and
    /// are left out.
    pub(in crate::apply) fn sole_copies_on(&self, node: NodeId) -> Vec<String> {
        let parts = self.state.parts_depending_on(node).take(MAX_LISTED_NAMES);
        parts.map(|(volume, part, _)| format!("{volume}/{part}")).collect()
    }

    /// Updates all parts that had data on a removed node.
    pub(in crate::apply) fn detach_node_from_parts(&mut self, node: NodeId, at_ms: u64) {
        let affected: Vec<(String, PartName, bool)> = self
            .state
            .volumes()
            .flat_map(|(name, volume)| {
                let parts = volume.parts.iter();
                parts.map(move |(part, stored_part)| (name.to_owned(), *part, stored_part))
            })
            .filter_map(|(name, part, stored_part)| {
                let is_target =
                    stored_part.transfer.as_ref().is_some_and(|transfer| transfer.to == node);
                (stored_part.home == node || is_target).then_some((
                    name,
                    part,
                    stored_part.home == node,
                ))
            })
            .collect();
        for (name, part, is_home) in affected {
            self.abort_transfer(&name, part, Some("the node was removed".to_owned()), at_ms);
            if is_home {
                self.handle_lost_home(&name, part, at_ms);
            }
        }
        if self.state.has_had_protection() {
            let parts = self.state.volumes().flat_map(|(name, volume)| {
                let involved =
                    volume.parts.iter().filter(|(_, stored_part)| stored_part.involves_node(node));
                involved.map(move |(part, _)| (name.to_owned(), *part))
            });
            for (name, part) in parts.collect::<Vec<_>>() {
                self.edit_part_and_prune(&name, part, at_ms, |_, stored_part| {
                    stored_part.drop_copies_on_node(node, at_ms)
                });
            }
        }
        let discards = self.state.discards().filter(|(owner, _)| *owner == node);
        let discards: Vec<PartCopy> = discards.map(|(_, copy)| copy.clone()).collect();
        discards.iter().for_each(|copy| self.state.confirm_discard(node, copy));
    }

    /// Handles the removal of a part's home. A recoverable part is kept and marked lost, so that no task starts with
    /// empty data instead.
    fn handle_lost_home(&mut self, name: &str, part: PartName, at_ms: u64) {
        let Ok((volume, stored_part)) = self.existing_part(name, part) else { return };
        let is_other_node = |node: NodeId| node != stored_part.home;
        let is_recoverable = stored_part.lost
            || stored_part.backups.last.is_some()
            || !stored_part.former_backup_target.is_empty()
            // Scheduled backups may exist although none is recorded: the state lists neither backups at an earlier
            // target, nor backups made after the snapshot from which the state was recovered.
            || stored_part.written && volume.spec.protection.backup_every_ms > 0
            || stored_part.second.as_ref().is_some_and(|second| second.is_consistent())
            || stored_part.set_aside.iter().any(|aside| is_other_node(aside.node))
            || stored_part.restore.is_some()
            // `node replace` never starts a service on an empty volume.
            || stored_part.written
                && !matches!(part, PartName::Node(_))
                && self.state.maintenance().is_some_and(|record| record.target.worker == Some(stored_part.home));
        if !is_recoverable {
            let (volume, stored_part) = (volume.clone(), stored_part.clone());
            let had_data = stored_part.written && !matches!(part, PartName::Node(_));
            // Older managers would record no event.
            if had_data && self.state.version() >= crate::ClusterVersion::V0_5 {
                let text = format!(
                    "{name}/{part} had no backup or second copy, and its node was removed; its next task starts with an empty volume"
                );
                self.record_volume_note(name, &text, at_ms);
            }
            self.discard_part(name, &volume, part, &stored_part, at_ms);
            self.state.edit_volume(name, |volume| volume.parts.remove(&part));
            return;
        }
        self.edit_part(name, part, |stored_part| {
            stored_part.lost = true;
            // Cancel a pending takeover, because the home may have run again since it was ordered.
            stored_part.second.iter_mut().for_each(|second| second.takeover = None);
        });
    }
}

/// Returns whether the task's container may have run.
fn may_have_written(task: &Task, old_state: ObservedState) -> bool {
    let status = &task.status;
    status.started_at_ms > 0
        || status.details.exit_code.is_some()
        || match status.state {
            ObservedState::Running | ObservedState::Complete => true,
            // Without an exit code, the container vanished with its host. It may have written only if the task had at
            // least reached `Ready`.
            ObservedState::Failed => {
                (ObservedState::Ready..=ObservedState::Running).contains(&old_state)
            }
            // A running container is reported as starting until its health check succeeds.
            ObservedState::Shutdown => old_state == ObservedState::Starting,
            // The worker never reported how far the task got.
            ObservedState::Lost => old_state >= ObservedState::Ready,
            _ => false,
        }
}

impl State {
    /// Returns the parts that block the removal of a node: the node is the part's home, or it has a copy of a part
    /// whose home is down.
    pub fn parts_depending_on(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (&str, PartName, &Part)> {
        self.volumes().flat_map(move |(name, volume)| {
            let dependent = volume.parts.iter().filter(move |(part, stored_part)| {
                let is_starting = || {
                    let mut tasks = stored_part.tasks.iter().filter_map(|id| self.task(*id));
                    tasks.any(|task| task.status.state == ObservedState::Starting)
                };
                let is_cache = matches!(part, PartName::Node(_));
                let has_second = stored_part
                    .second
                    .iter()
                    .any(|second| second.node == node && second.is_consistent());
                let has_aside = stored_part.set_aside.iter().any(|aside| aside.node == node);
                stored_part.home == node && !is_cache && (stored_part.written || is_starting())
                    || (has_second || has_aside) && self.is_home_down(stored_part)
            });
            dependent.map(move |(part, stored_part)| (name, *part, stored_part))
        })
    }
}
