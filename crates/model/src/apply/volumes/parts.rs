//! What becomes of a volume's parts when tasks get nodes, run and end, and when nodes go.

use super::NAMED;
use crate::apply::Step;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::state::State;
use crate::task::{Observed, Task};
use crate::volume::{Part, PartCopy, PartName};

impl Step<'_> {
    /// The task got a node, and with it its data, which is there from now on.
    pub(in crate::apply) fn give_parts(&mut self, id: TaskId, node: NodeId) {
        if !self.state.has_volumes() {
            return;
        }
        let Some(task) = self.state.task(id) else { return };
        let (service, owner) = (task.service, self.state.data_owner(task.service));
        let owner = owner.map(|service| service.spec.name.clone()).unwrap_or_default();
        let kept = self.state.service(service);
        let spec = kept.and_then(|service| service.task_spec(task.revision));
        let is_job = kept.is_some_and(|service| service.spec.mode.is_job());
        let is_guest = |name: &str| is_job || !spec.is_some_and(|spec| spec.writes_volume(name));
        let parts = spec.into_iter().flat_map(|spec| spec.volumes()).filter_map(|name| {
            let volume = self.state.volume(name)?;
            let part = self.state.part_to_give(volume, task)?;
            // The service that had it may come back: a job that reads its data meanwhile is not the next one.
            let succeeds = volume.owner.is_empty() || !is_guest(name);
            Some((name.to_owned(), part, succeeds && self.state.owns(name, service)))
        });
        let parts: Vec<_> = parts.collect();
        for (name, part, takes_over) in parts {
            let is_back = self.is_back(&name, part, service);
            self.state.edit_volume(&name, |volume| {
                if takes_over {
                    volume.owner.clone_from(&owner);
                }
                if !volume.parts.contains_key(&part) {
                    let epoch = volume.next_epoch();
                    let form = volume.spec.new_form();
                    volume.parts.insert(part, Part { form, ..Part::new(node, epoch) });
                }
                if let Some(part) = volume.parts.get_mut(&part) {
                    part.tasks.insert(id);
                    part.rolled_back.take_if(|_| is_back);
                }
            });
        }
    }

    /// The part went back with this service, and no task of the revision that was left waits for it.
    fn is_back(&self, volume: &str, part: PartName, id: ServiceId) -> bool {
        let Ok((volume, kept)) = self.existing_part(volume, part) else { return false };
        let service = self.state.service(id).filter(|_| kept.rolled_back == Some(id));
        service.is_some_and(|service| {
            let waiting = self.state.tasks_of_service(id).filter(|task| task.node.is_none());
            let mut left = waiting.filter(|it| it.fills_slot() && it.revision != service.revision);
            !left.any(|task| self.state.part_to_give(volume, task) == Some(part))
        })
    }

    /// The task was `before` until now: what it may have written has to be there for those that follow.
    pub(in crate::apply) fn note_data(&mut self, task: &Task, before: Observed) {
        // Every report of every task comes by here.
        if !self.state.has_volumes() || !may_have_written(task, before) {
            return;
        }
        let mut parts: Vec<(String, PartName)> = Vec::new();
        if before == Observed::Lost {
            // It was taken from its parts when it was given up.
            let spec = self.state.service(task.service);
            let spec = spec.and_then(|service| service.task_spec(task.revision));
            parts.extend(spec.into_iter().flat_map(|spec| spec.volumes()).filter_map(|name| {
                let volume = self.state.volume(name)?;
                let part = self.state.part_to_give(volume, task)?;
                let is_here = volume.parts.get(&part)?.home == task.node?;
                is_here.then(|| (name.to_owned(), part))
            }));
        }
        let held = self.state.parts_of_task(task).filter(|(.., part)| !part.written);
        parts.extend(held.map(|(name, _, part, _)| (name.to_owned(), part)));
        for (name, part) in parts {
            self.edit_part(&name, part, |kept| kept.written = true);
        }
    }

    /// The task is over. A part with which nobody ever ran was never there: the next task may go elsewhere.
    pub(in crate::apply) fn take_parts(&mut self, task: &Task, at_ms: u64) {
        if !self.state.has_volumes() {
            return;
        }
        let held: Vec<_> = self
            .state
            .parts_of_task(task)
            .map(|(name, volume, part, kept)| (name.to_owned(), volume.id, part, kept.clone()))
            .collect();
        for (name, volume_id, part, kept) in held {
            let is_unused = !kept.written && kept.tasks.len() == 1 && kept.transfer.is_none();
            let is_unused = is_unused && kept.restore.is_none() && kept.asides.is_empty();
            let is_known = !matches!(task.status.state, Observed::Lost | Observed::Failed);
            if is_unused && is_known {
                let copy = PartCopy { volume_id, part, epoch: kept.epoch, volume: name.clone() };
                self.state.discard(kept.home, copy, at_ms);
                self.state.edit_volume(&name, |volume| volume.parts.remove(&part));
            } else {
                self.edit_part(&name, part, |kept| {
                    kept.tasks.remove(&task.id);
                });
            }
        }
    }

    /// What only this node has; caches of nodes do not count.
    pub(in crate::apply) fn only_copies(&self, node: NodeId) -> Vec<String> {
        let parts = self.state.parts_that_need(node).take(NAMED);
        parts.map(|(volume, part, _)| format!("{volume}/{part}")).collect()
    }

    /// The node is gone, and with it what it had.
    pub(in crate::apply) fn forget_parts_of(&mut self, node: NodeId, at_ms: u64) {
        let concerned: Vec<(String, PartName, bool)> = self
            .state
            .volumes()
            .flat_map(|(name, volume)| {
                let parts = volume.parts.iter();
                parts.map(move |(part, kept)| (name.to_owned(), *part, kept))
            })
            .filter_map(|(name, part, kept)| {
                let is_target = kept.transfer.as_ref().is_some_and(|transfer| transfer.to == node);
                (kept.home == node || is_target).then_some((name, part, kept.home == node))
            })
            .collect();
        for (name, part, is_home) in concerned {
            self.end_transfer(&name, part, Some("the node was removed".to_owned()), at_ms);
            if is_home {
                self.lose_home(&name, part, at_ms);
            }
        }
        if self.state.has_had_protection() {
            let parts = self.state.volumes().flat_map(|(name, volume)| {
                let involved = volume.parts.iter().filter(|(_, kept)| kept.involves(node));
                involved.map(move |(part, _)| (name.to_owned(), *part))
            });
            for (name, part) in parts.collect::<Vec<_>>() {
                self.change_part(&name, part, at_ms, |_, kept| kept.forget_node(node, at_ms));
            }
        }
        let discards = self.state.discards().filter(|(of, _)| *of == node);
        let discards: Vec<PartCopy> = discards.map(|(_, copy)| copy.clone()).collect();
        discards.iter().for_each(|copy| self.state.discarded(node, copy));
    }

    /// A part that can come back from somewhere stays, so that no task begins with nothing in its place.
    fn lose_home(&mut self, name: &str, part: PartName, at_ms: u64) {
        let Ok((volume, kept)) = self.existing_part(name, part) else { return };
        let elsewhere = |node: NodeId| node != kept.home;
        let can_come_back = kept.lost
            || kept.backups.last.is_some()
            || !kept.former_backup_target.is_empty()
            // The state knows none of those at an earlier target, or from after the snapshot that it was recovered from.
            || kept.written && volume.spec.protection.backup_every_ms > 0
            || kept.second.as_ref().is_some_and(|second| second.is_whole())
            || kept.asides.iter().any(|aside| elsewhere(aside.node))
            || kept.restore.is_some();
        if !can_come_back {
            let (volume, kept) = (volume.clone(), kept.clone());
            self.discard_part(name, &volume, part, &kept, at_ms);
            self.state.edit_volume(name, |volume| volume.parts.remove(&part));
            return;
        }
        self.edit_part(name, part, |kept| {
            kept.lost = true;
            // The node may have run again since that order.
            kept.second.iter_mut().for_each(|second| second.takeover = None);
        });
    }
}

/// Its container may have run.
fn may_have_written(task: &Task, before: Observed) -> bool {
    let status = &task.status;
    status.started_at_ms > 0
        || status.details.exit_code.is_some()
        || match status.state {
            Observed::Running | Observed::Complete => true,
            // Without an exit code it vanished with its machine, perhaps before its data was there.
            Observed::Failed => (Observed::Ready..=Observed::Running).contains(&before),
            // Until its health check succeeds a container that runs is said to be starting.
            Observed::Shutdown => before == Observed::Starting,
            // How far it came was never reported.
            Observed::Lost => before >= Observed::Ready,
            _ => false,
        }
}

impl State {
    /// The parts that prevent the removal of a node: it is their home, or it has a copy while their home is away.
    pub fn parts_that_need(&self, node: NodeId) -> impl Iterator<Item = (&str, PartName, &Part)> {
        self.volumes().flat_map(move |(name, volume)| {
            let here = volume.parts.iter().filter(move |(part, kept)| {
                let begins = || {
                    let mut tasks = kept.tasks.iter().filter_map(|id| self.task(*id));
                    tasks.any(|task| task.status.state == Observed::Starting)
                };
                let is_cache = matches!(part, PartName::Node(_));
                let has_second = kept.second.iter().any(|it| it.node == node && it.is_whole());
                let has_aside = kept.asides.iter().any(|aside| aside.node == node);
                kept.home == node && !is_cache && (kept.written || begins())
                    || (has_second || has_aside) && self.is_away(kept)
            });
            here.map(move |(part, kept)| (name, *part, kept))
        })
    }
}
