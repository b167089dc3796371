//! Volumes: made, bound to the node of their first task, moved; and the only commands that end data.

mod changing;
mod moves;
mod parts;

use std::sync::Arc;

use imbl::OrdMap;

use super::Step;
use crate::ClusterVersion;
use crate::command::{NewContent, NewVolume, Refusal, Reply, ServiceChange};
use crate::event::{Happened, Kind};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::node::Node;
use crate::service::Service;
use crate::spec::{MountKind, ServiceSpec};
use crate::state::State;
use crate::task::{Desired, Task};
use crate::validate::{self, Invalid};
use crate::volume::moving::{Source, Transfer};
use crate::volume::{Part, PartName, Per, Volume, VolumeSpec};

/// Named when something cannot be done because of them.
const NAMED: usize = 5;

impl Step<'_> {
    pub(super) fn create_volume(
        &mut self,
        name: &str,
        spec: &VolumeSpec,
        from: Option<&(Source, u64)>,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        validate::volume(name, spec).map_err(Refusal::Invalid)?;
        if self.state.volume(name).is_some() || self.state.is_plain_volume(name) {
            return Err(Refusal::NameTaken { kind: "volume".into(), name: name.to_owned() });
        }
        self.check_protection(spec)?;
        let mut volume = Volume {
            id: self.index,
            created_at_ms: at_ms,
            spec: spec.clone(),
            owner: String::new(),
            last_epoch: 0,
            parts: OrdMap::new(),
        };
        if let Some((source, ticket)) = from {
            let node = self.working_node(source.node)?;
            if spec.protection.needs_btrfs() && !node.supports(ClusterVersion::V0_3) {
                return Err(Refusal::NotNow(format!("upgrade the worker of {} first", node.name)));
            }
            let part = match spec.per {
                None | Some(Per::Slot) => PartName::Slot(1),
                Some(Per::Node) => PartName::Node(source.node),
                Some(Per::All) => PartName::All,
            };
            let transfer = Transfer {
                ticket: *ticket,
                to: source.node,
                epoch: volume.next_epoch(),
                begun_at_ms: at_ms,
                closed: true,
                source: Some(source.clone()),
                form: spec.new_form(),
                awaits_finish: false,
            };
            let coming = Part { transfer: Some(transfer), ..Part::new(source.node, 0) };
            volume.parts.insert(part, coming);
        }
        if !spec.protection.is_none() {
            self.state.begin_protection();
        }
        self.state.put_volume(name, volume);
        self.record_of(Kind::Volume, name, Happened::Created);
        Ok(Reply::Done)
    }

    /// What is missing or new, and the service that needs it: all or nothing.
    pub(super) fn write_with_needs(
        &mut self,
        volumes: &[NewVolume],
        contents: &[NewContent],
        service: &ServiceChange,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        let before = self.state.clone();
        let missing = |state: &State, name: &str| {
            state.volume(name).is_none() && !state.is_plain_volume(name)
        };
        let make_room = match service {
            ServiceChange::Replace { old, version, .. } => {
                self.remove_service(*old, Some(*version)).map(drop)
            }
            ServiceChange::Create { .. } | ServiceChange::Update { .. } => Ok(()),
        };
        let done = make_room
            .and_then(|()| {
                volumes.iter().try_for_each(|new| match missing(self.state, &new.name) {
                    true => self.create_volume(&new.name, &new.spec, None, at_ms).map(drop),
                    false => Ok(()),
                })
            })
            .and_then(|()| {
                contents.iter().try_for_each(|new| {
                    self.update_file(new.kind, &new.name, &new.content, false, at_ms).map(drop)
                })
            })
            .and_then(|()| match service {
                ServiceChange::Create { id, spec } | ServiceChange::Replace { id, spec, .. } => {
                    self.create_service(*id, spec, at_ms)
                }
                ServiceChange::Update { id, version, spec, give_up } => {
                    self.update_service(*id, *version, spec, at_ms, give_up)
                }
            });
        if done.is_err() {
            *self.state = before;
        }
        done
    }

    pub(super) fn remove_volume(&mut self, name: &str, at_ms: u64) -> Result<Reply, Refusal> {
        let volume = self.existing_volume(name)?.clone();
        let users = self.state.users_of_volume(name).map(|service| service.spec.name.clone());
        refuse_if_used(name, users.take(NAMED).collect())?;
        for (part, kept) in &volume.parts {
            self.discard_part(name, &volume, *part, kept, at_ms);
        }
        self.state.remove_volume(name);
        self.forget_users(name);
        Ok(Reply::Done)
    }

    /// Past tasks that had the volume no longer show where its data is: it would come back as one of
    /// those that earlier releases made.
    fn forget_users(&mut self, name: &str) {
        let had_it = |service: &Service, revision: u32| {
            let spec = service.task_spec(revision);
            spec.is_some_and(|spec| spec.volumes().any(|used| used == name))
        };
        let users = self.state.services_with_volume(name);
        let past = users.flat_map(|service| {
            let tasks = self.state.tasks_of_service(service.id);
            tasks.filter(|task| !task.is_wanted() && had_it(service, task.revision))
        });
        let past: Vec<Task> = past.cloned().collect();
        for mut task in past.into_iter().filter(|task| task.desired != Desired::Remove) {
            task.desired = Desired::Remove;
            self.write_task(task);
        }
    }

    pub(super) fn reset_part(
        &mut self,
        name: &str,
        part: PartName,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        let (_, kept) = self.existing_part(name, part)?;
        // What runs on a silent node is given up with the data, and what is being stopped ends before it goes.
        let holders = kept.tasks.iter().filter(|_| !self.state.is_away(kept));
        let wanted = holders.filter_map(|id| self.state.task(*id)).filter(|task| task.is_wanted());
        let services = wanted.filter_map(|task| self.state.service(task.service));
        let names = services.take(NAMED);
        let mut names: Vec<String> = names.map(|service| service.spec.name.clone()).collect();
        // An update that fails goes back to the data.
        let goes_back = |service: &&Service| {
            let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
            let before = rollout.and_then(|rollout| service.task_spec(rollout.from));
            !service.removed && before.is_some_and(|spec| spec.volumes().any(|used| used == name))
        };
        if !self.state.is_away(kept) {
            let services = self.state.services_with_volume(name).filter(goes_back).take(NAMED);
            names.extend(services.map(|service| service.spec.name.clone()));
        }
        names.dedup();
        refuse_if_used(&format!("{name}/{part}"), names)?;
        if self.state.is_away(kept) {
            let holders: Vec<TaskId> = kept.tasks.iter().copied().collect();
            holders.into_iter().for_each(|id| self.lose_task(id, at_ms, "its data was reset"));
        }
        let (volume, kept) = self.existing_part(name, part)?;
        let (volume, kept) = (volume.clone(), kept.clone());
        self.discard_part(name, &volume, part, &kept, at_ms);
        self.state.edit_volume(name, |volume| volume.parts.remove(&part));
        Ok(Reply::Done)
    }

    fn discard_part(
        &mut self,
        name: &str,
        volume: &Volume,
        part: PartName,
        kept: &Part,
        at_ms: u64,
    ) {
        for (node, epoch) in kept.copies() {
            if self.state.node(node).is_some() {
                self.state.discard(node, volume.copy(name, part, epoch), at_ms);
            }
        }
    }

    /// Changes a part, and gives up the copies that it no longer names.
    pub(super) fn change_part(
        &mut self,
        name: &str,
        part: PartName,
        at_ms: u64,
        change: impl FnOnce(&mut Volume, &mut Part),
    ) {
        let given_up = self.state.edit_volume(name, |volume| {
            let mut kept = volume.parts.get(&part)?.clone();
            let (before, epoch) = (kept.copies(), kept.epoch);
            let ticket = |part: &Part| part.second.as_ref().map(|second| second.ticket);
            let old_ticket = ticket(&kept);
            change(volume, &mut kept);
            if ticket(&kept) != old_ticket || kept.transfer.is_some() || kept.epoch != epoch {
                // Moves, restores and takeovers know only one second copy. The planner starts again afterwards.
                // A new ticket means that the data or the lease changed, so the replacement's state is outdated too.
                kept.replacement = None;
            }
            let given_up = &before - &kept.copies();
            volume.parts.insert(part, kept);
            let named = |(node, epoch)| (node, volume.copy(name, part, epoch));
            Some(given_up.into_iter().map(named).collect::<Vec<_>>())
        });
        for (node, copy) in given_up.flatten().unwrap_or_default() {
            if self.state.node(node).is_some() {
                self.state.discard(node, copy, at_ms);
            }
        }
    }

    /// A node that can copy data now.
    pub(super) fn working_node(&self, id: NodeId) -> Result<&Node, Refusal> {
        let node = self.existing_node(id)?;
        match self.state.is_down(id) {
            true => {
                Err(Refusal::NotNow(format!("node {} is down; start its worker first", node.name)))
            }
            false => Ok(node),
        }
    }

    pub(super) fn edit_part(&mut self, name: &str, part: PartName, edit: impl FnOnce(&mut Part)) {
        self.state.edit_volume(name, |volume| volume.parts.get_mut(&part).map(edit));
    }

    pub(super) fn existing_volume(&self, name: &str) -> Result<&Volume, Refusal> {
        let missing = || Refusal::NotFound { kind: "volume".into(), id: name.to_owned() };
        self.state.volume(name).ok_or_else(missing)
    }

    pub(super) fn existing_part(
        &self,
        name: &str,
        part: PartName,
    ) -> Result<(&Volume, &Part), Refusal> {
        let volume = self.existing_volume(name)?;
        let missing =
            || Refusal::NotFound { kind: "part of a volume".into(), id: format!("{name}/{part}") };
        Ok((volume, volume.parts.get(&part).ok_or_else(missing)?))
    }

    /// What services ask of volumes that somebody made for one purpose.
    pub(super) fn check_volumes(&self, id: ServiceId, spec: &ServiceSpec) -> Result<(), Refusal> {
        for (place, mount) in spec.task.container.mounts.iter().enumerate() {
            let MountKind::Volume { name } = &mount.kind else { continue };
            let Some(volume) = self.state.volume(name) else { continue };
            let invalid = |problem: String| {
                let field = format!("mounts[{place}].source");
                Err(Refusal::Invalid(Invalid { field, problem }))
            };
            match volume.spec.per {
                Some(Per::All) if spec.mode.is_global() => {
                    return invalid(format!(
                        "volume `{name}` is on one node, and a global service runs on all; use a volume with \
                         per=node"
                    ));
                }
                Some(Per::Slot) => {
                    let owner = self.state.data_owner(id).map(|service| service.id);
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
                None | Some(Per::Node | Per::All) => {}
            }
        }
        Ok(())
    }
}

fn refuse_if_used(name: &str, users: Vec<String>) -> Result<(), Refusal> {
    match users.is_empty() {
        true => Ok(()),
        false => Err(Refusal::VolumeInUse { name: name.to_owned(), by: users.join(", ") }),
    }
}

impl State {
    /// Services that are not removed, also those that an update that fails would bring back.
    pub fn users_of_volume<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Service> {
        self.services_with_volume(name).filter(move |service| {
            let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
            let used = [Some(service.revision), rollout.map(|rollout| rollout.from)];
            let mut specs = used.into_iter().flatten().filter_map(|one| service.task_spec(one));
            !service.removed && specs.any(|spec: &Arc<_>| spec.volumes().any(|used| used == name))
        })
    }

    /// Services have it as releases before volumes were objects made it.
    pub fn is_plain_volume(&self, name: &str) -> bool {
        self.volume(name).is_none()
            && (self.has_plain_data(name) || self.users_of_volume(name).next().is_some())
    }
}
