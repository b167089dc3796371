//! Creates and removes volumes, and resets their parts. Only these commands delete volume data. The submodules bind
//! parts to the node of their first task, and move them.
//!
//! An *epoch* numbers one copy of a part.

mod moves;
mod parts;
mod update;

use std::sync::Arc;

use imbl::OrdMap;

use super::ApplyContext;
use crate::ClusterVersion;
use crate::command::{ApplyError, ApplyReply, NewContent, NewVolume, ServiceChange};
use crate::event::{EventDetail, EventKind};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::node::Node;
use crate::service::Service;
use crate::spec::{MountKind, ServiceSpec};
use crate::state::State;
use crate::task::{DesiredState, Task};
use crate::validate::{self, ValidationError};
use crate::volume::transfer::{ImportLocation, PartTransfer};
use crate::volume::{Part, PartName, PartScope, Volume, VolumeSpec};

/// Maximum number of services or parts listed in an error message.
const MAX_LISTED_NAMES: usize = 5;

impl ApplyContext<'_> {
    pub(super) fn create_volume(
        &mut self,
        name: &str,
        spec: &VolumeSpec,
        import: Option<&(ImportLocation, u64)>,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        validate::volume(name, spec).map_err(ApplyError::Invalid)?;
        if self.state.volume(name).is_some() || self.state.is_legacy_volume(name) {
            return Err(ApplyError::NameTaken { kind: "volume".into(), name: name.to_owned() });
        }
        self.check_protection(name, spec)?;
        self.admit_branch_volume(name, spec)?;
        let mut volume = Volume {
            id: self.index,
            created_at_ms: at_ms,
            spec: spec.clone(),
            owner: String::new(),
            last_epoch: 0,
            parts: OrdMap::new(),
        };
        if let Some((source, operation_id)) = import {
            let node = self.available_node(source.node)?;
            if spec.protection.needs_btrfs() && !node.supports(ClusterVersion::V0_3) {
                return Err(ApplyError::NotNow(format!(
                    "upgrade the worker of {} first",
                    node.name
                )));
            }
            let part = match spec.per {
                None | Some(PartScope::Slot) => PartName::Slot(1),
                Some(PartScope::Node) => PartName::Node(source.node),
                Some(PartScope::All) => PartName::All,
            };
            let transfer = PartTransfer {
                operation_id: *operation_id,
                to: source.node,
                epoch: volume.next_epoch(),
                begun_at_ms: at_ms,
                closed: true,
                source: Some(source.clone()),
                storage: spec.initial_storage(),
                awaits_finish: false,
            };
            let importing = Part { transfer: Some(transfer), ..Part::new(source.node, 0) };
            volume.parts.insert(part, importing);
        }
        if !spec.protection.is_unprotected() {
            self.state.mark_protection_used();
        }
        self.state.put_volume(name, volume);
        self.record_object_event(EventKind::Volume, name, EventDetail::Created);
        Ok(ApplyReply::Done)
    }

    /// Atomically writes a service together with the missing volumes and the new file versions that it needs.
    pub(super) fn write_with_resources(
        &mut self,
        volumes: &[NewVolume],
        contents: &[NewContent],
        change: &ServiceChange,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let before = self.state.clone();
        let is_missing = |state: &State, name: &str| {
            state.volume(name).is_none() && !state.is_legacy_volume(name)
        };
        let removal_result = match change {
            ServiceChange::Replace { old, version, .. } => {
                self.remove_service(*old, Some(*version)).map(drop)
            }
            ServiceChange::Create { .. } | ServiceChange::Update { .. } => Ok(()),
        };
        let result = removal_result
            .and_then(|()| {
                volumes.iter().try_for_each(|new| {
                    if is_missing(self.state, &new.name) {
                        self.create_volume(&new.name, &new.spec, None, at_ms).map(drop)
                    } else {
                        Ok(())
                    }
                })
            })
            .and_then(|()| {
                contents.iter().try_for_each(|new| {
                    self.update_file(new.kind, &new.name, &new.content, false, at_ms).map(drop)
                })
            })
            .and_then(|()| match change {
                ServiceChange::Create { id, spec } | ServiceChange::Replace { id, spec, .. } => {
                    self.create_service(*id, spec, at_ms)
                }
                ServiceChange::Update { id, version, spec, remove_first: give_up } => {
                    self.update_service(*id, *version, spec, at_ms, give_up)
                }
            });
        if result.is_err() {
            *self.state = before;
        }
        result
    }

    pub(super) fn remove_volume(
        &mut self,
        name: &str,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let volume = self.existing_volume(name)?.clone();
        let users = self.state.users_of_volume(name).map(|service| service.spec.name.clone());
        refuse_if_used(name, users.take(MAX_LISTED_NAMES).collect())?;
        for (part, stored_part) in &volume.parts {
            self.discard_part(name, &volume, *part, stored_part, at_ms);
        }
        self.state.remove_volume(name);
        self.remove_past_volume_tasks(name);
        Ok(ApplyReply::Done)
    }

    /// Removes the stopped tasks that used the volume. A volume without a volume object is inferred from such tasks
    /// (see [`State::is_legacy_volume`]), so the removed volume would otherwise reappear.
    fn remove_past_volume_tasks(&mut self, name: &str) {
        let used_volume = |service: &Service, revision: u32| {
            let spec = service.task_spec(revision);
            spec.is_some_and(|spec| spec.volumes().any(|used| used == name))
        };
        let users = self.state.services_with_volume(name);
        let stopped_tasks = users.flat_map(|service| {
            let tasks = self.state.tasks_of_service(service.id);
            tasks.filter(|task| !task.should_run() && used_volume(service, task.revision))
        });
        let stopped_tasks: Vec<Task> = stopped_tasks.cloned().collect();
        for mut task in
            stopped_tasks.into_iter().filter(|task| task.desired != DesiredState::Remove)
        {
            task.desired = DesiredState::Remove;
            self.write_task(task);
        }
    }

    pub(super) fn reset_part(
        &mut self,
        name: &str,
        part: PartName,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let (_, stored_part) = self.existing_part(name, part)?;
        // Only desired tasks on a reachable home block the reset. Tasks on an unreachable home are marked lost, and
        // stopping tasks exit before the data is deleted.
        let attached_tasks =
            stored_part.tasks.iter().filter(|_| !self.state.is_home_down(stored_part));
        let desired =
            attached_tasks.filter_map(|id| self.state.task(*id)).filter(|task| task.should_run());
        let services = desired.filter_map(|task| self.state.service(task.service));
        let names = services.take(MAX_LISTED_NAMES);
        let mut names: Vec<String> = names.map(|service| service.spec.name.clone()).collect();
        // A failed update would roll back to a revision that uses the data.
        let may_roll_back = |service: &&Service| {
            let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
            let previous_spec = rollout.and_then(|rollout| service.task_spec(rollout.from));
            !service.removed
                && previous_spec.is_some_and(|spec| spec.volumes().any(|used| used == name))
        };
        if !self.state.is_home_down(stored_part) {
            let services =
                self.state.services_with_volume(name).filter(may_roll_back).take(MAX_LISTED_NAMES);
            names.extend(services.map(|service| service.spec.name.clone()));
        }
        names.dedup();
        refuse_if_used(&format!("{name}/{part}"), names)?;
        if self.state.is_home_down(stored_part) {
            let attached_tasks: Vec<TaskId> = stored_part.tasks.iter().copied().collect();
            attached_tasks
                .into_iter()
                .for_each(|id| self.mark_task_lost(id, at_ms, "its data was reset"));
        }
        let (volume, stored_part) = self.existing_part(name, part)?;
        let (volume, stored_part) = (volume.clone(), stored_part.clone());
        self.discard_part(name, &volume, part, &stored_part, at_ms);
        self.state.edit_volume(name, |volume| volume.parts.remove(&part));
        Ok(ApplyReply::Done)
    }

    fn discard_part(
        &mut self,
        name: &str,
        volume: &Volume,
        part: PartName,
        stored_part: &Part,
        at_ms: u64,
    ) {
        for (node, epoch) in stored_part.needed_copies() {
            if self.state.node(node).is_some() {
                self.state.request_discard(node, volume.part_copy(name, part, epoch), at_ms);
            }
        }
    }

    /// Modifies a part, and schedules the deletion of the copies that it no longer references.
    pub(super) fn edit_part_and_prune(
        &mut self,
        name: &str,
        part: PartName,
        at_ms: u64,
        change: impl FnOnce(&mut Volume, &mut Part),
    ) {
        let dropped = self.state.edit_volume(name, |volume| {
            let mut stored_part = volume.parts.get(&part)?.clone();
            let (old_copies, old_epoch) = (stored_part.needed_copies(), stored_part.epoch);
            let replica_operation_id =
                |part: &Part| part.second.as_ref().map(|second| second.operation_id);
            let old_operation_id = replica_operation_id(&stored_part);
            change(volume, &mut stored_part);
            if replica_operation_id(&stored_part) != old_operation_id
                || stored_part.transfer.is_some()
                || stored_part.epoch != old_epoch
            {
                // A *replacement* is a new second copy that is still being built on another node. Moves, restores and
                // takeovers support only one second copy, so they cancel the replacement, and the planner restarts it
                // afterwards. If the second copy has a new operation id, its data or its `leased` setting has changed, which
                // also makes the replacement outdated.
                stored_part.replacement = None;
            }
            let dropped = &old_copies - &stored_part.needed_copies();
            volume.parts.insert(part, stored_part);
            let to_copy = |(node, epoch)| (node, volume.part_copy(name, part, epoch));
            Some(dropped.into_iter().map(to_copy).collect::<Vec<_>>())
        });
        for (node, copy) in dropped.flatten().unwrap_or_default() {
            if self.state.node(node).is_some() {
                self.state.request_discard(node, copy, at_ms);
            }
        }
    }

    /// Returns the node if it is not down, and can therefore copy data.
    pub(super) fn available_node(&self, id: NodeId) -> Result<&Node, ApplyError> {
        let node = self.existing_node(id)?;
        if self.state.is_node_down(id) {
            Err(ApplyError::NotNow(format!("node {} is down; start its worker first", node.name)))
        } else {
            Ok(node)
        }
    }

    pub(super) fn edit_part(&mut self, name: &str, part: PartName, edit: impl FnOnce(&mut Part)) {
        self.state.edit_volume(name, |volume| volume.parts.get_mut(&part).map(edit));
    }

    pub(super) fn existing_volume(&self, name: &str) -> Result<&Volume, ApplyError> {
        let missing = || ApplyError::NotFound { kind: "volume".into(), id: name.to_owned() };
        self.state.volume(name).ok_or_else(missing)
    }

    pub(super) fn existing_part(
        &self,
        name: &str,
        part: PartName,
    ) -> Result<(&Volume, &Part), ApplyError> {
        let volume = self.existing_volume(name)?;
        let missing = || ApplyError::NotFound {
            kind: "part of a volume".into(),
            id: format!("{name}/{part}"),
        };
        Ok((volume, volume.parts.get(&part).ok_or_else(missing)?))
    }

    /// Checks that the spec's mounts are compatible with each volume's `per` setting.
    pub(super) fn check_volumes(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
    ) -> Result<(), ApplyError> {
        for (index, mount) in spec.task.container.mounts.iter().enumerate() {
            let MountKind::Volume { name } = &mount.kind else { continue };
            let Some(volume) = self.state.volume(name) else { continue };
            let invalid = |problem: String| {
                let field = format!("mounts[{index}].source");
                Err(ApplyError::Invalid(ValidationError { field, problem }))
            };
            match volume.spec.per {
                Some(PartScope::All) if spec.mode.is_global() => {
                    return invalid(format!(
                        "volume `{name}` is on one node, and a global service runs on all; use a volume with \
                         per=node"
                    ));
                }
                Some(PartScope::Slot) => {
                    let owner = self.state.data_owner_service(id).map(|service| service.id);
                    let mut users = self.state.users_of_volume(name);
                    let other = users.find(|user| user.id != id && Some(user.id) != owner);
                    if let Some(other) = other {
                        let other = &other.spec.name;
                        return invalid(format!(
                            "volume `{name}` was made for the slots of one service, and `{other}` has it; to \
                             share data, make a volume with per=all"
                        ));
                    }
                }
                None | Some(PartScope::Node | PartScope::All) => {}
            }
        }
        Ok(())
    }
}

fn refuse_if_used(name: &str, users: Vec<String>) -> Result<(), ApplyError> {
    if users.is_empty() {
        Ok(())
    } else {
        Err(ApplyError::VolumeInUse { name: name.to_owned(), by: users.join(", ") })
    }
}

impl State {
    /// Returns the services that use the volume now, or would use it after the rollback of a running update. Removed
    /// services are excluded.
    pub fn users_of_volume<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Service> {
        self.services_with_volume(name).filter(move |service| {
            let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
            let revisions = [Some(service.revision), rollout.map(|rollout| rollout.from)];
            let mut specs =
                revisions.into_iter().flatten().filter_map(|revision| service.task_spec(revision));
            !service.removed && specs.any(|spec: &Arc<_>| spec.volumes().any(|used| used == name))
        })
    }

    /// Returns whether this is a volume without a volume object, as earlier releases created them.
    pub fn is_legacy_volume(&self, name: &str) -> bool {
        self.volume(name).is_none()
            && (self.has_plain_data(name) || self.users_of_volume(name).next().is_some())
    }
}
