//! Which part of a volume a task gets, and where that is.

use crate::fit::Seeker;
use crate::id::{NodeId, ServiceId};
use crate::service::Service;
use crate::spec::{MountKind, TaskSpec};
use crate::state::State;
use crate::task::Task;
use crate::volume::{Part, PartName, Per, Volume};

impl State {
    /// The volumes of a task that have their data on a certain node, and that node.
    pub fn volume_homes<'a>(
        &'a self,
        seeker: Seeker<'a>,
    ) -> impl Iterator<Item = (&'a str, NodeId)> {
        let keeps_data = self.has_volumes() || self.has_plain_homes();
        let volumes = keeps_data.then(|| seeker.spec.volumes()).into_iter().flatten();
        volumes.filter_map(move |name| {
            let home = match self.volume(name) {
                Some(volume) => self.part_for(volume, seeker.service, seeker.task)?.1?.home,
                None => self.plain_home(name, seeker.service, seeker.task)?,
            };
            Some((name, home))
        })
    }

    /// The parts that a task gets whichever node it is on, as far as there are any yet.
    pub fn parts_for<'a>(
        &'a self,
        seeker: Seeker<'a>,
    ) -> impl Iterator<Item = (&'a str, PartName, &'a Part)> {
        let volumes = self.has_volumes().then(|| seeker.spec.volumes()).into_iter().flatten();
        volumes.filter_map(move |volume| {
            let (name, part) = self.part_for(self.volume(volume)?, seeker.service, seeker.task)?;
            Some((volume, name, part?))
        })
    }

    /// For planners that ask where a task could go without its data.
    pub fn forget_part(&mut self, volume: &str, part: PartName) {
        self.edit_volume(volume, |volume| volume.parts.remove(&part));
    }

    /// A volume of the task that it cannot have at present, because its data is on the way.
    pub fn closed_volume<'a>(&'a self, seeker: Seeker<'a>) -> Option<&'a str> {
        let is_left = |part: &Part| {
            let service = part.rolled_back.filter(|id| *id == seeker.service);
            service
                .and_then(|id| self.service(id))
                .is_some_and(|it| it.revision != seeker.task.revision)
        };
        let mut parts = self.parts_for(seeker);
        parts.find(|(.., part)| part.is_closed() || is_left(part)).map(|(volume, ..)| volume)
    }

    /// The service that went back to an earlier revision while the part failed to, and still has the later data.
    ///
    /// That lasts until a restore succeeds, or until the user chooses the newest revision or creates another one.
    pub fn failed_rollback(&self, part: &Part) -> Option<&Service> {
        let service = self.service(part.rolled_back?)?;
        let has_failed = part.restore.is_none() && part.restored.as_ref()?.error.is_some();
        let is_older = service.revisions.keys().any(|revision| *revision > service.revision);
        (has_failed && is_older && !service.removed).then_some(service)
    }

    /// The volumes of which the task would create a new part if it ran on the node.
    pub(crate) fn volumes_without_part<'a>(
        &'a self,
        node: NodeId,
        seeker: Seeker<'a>,
    ) -> impl Iterator<Item = &'a Volume> {
        let volumes = seeker.spec.volumes().filter_map(|name| self.volume(name));
        volumes.filter(move |volume| match self.part_for(volume, seeker.service, seeker.task) {
            Some((_, part)) => part.is_none(),
            None => !volume.parts.contains_key(&PartName::Node(node)),
        })
    }

    /// The task would begin parts with a size there, for which the disk has no room beside those that are there.
    pub fn lacks_volume_room(&self, node: NodeId, seeker: Seeker<'_>) -> bool {
        let sizes = self.volumes_without_part(node, seeker).map(|volume| volume.spec.size_bytes);
        let wanted = sizes.fold(0, u64::saturating_add);
        if wanted == 0 {
            return false;
        }
        let room = self.node(node).and_then(|node| node.description.worker.volume_capacity_bytes);
        room.is_some_and(|room| self.volume_bytes(node) + u128::from(wanted) > u128::from(room))
    }

    /// Some volume of the tasks is known to this release alone.
    #[inline]
    pub fn uses_volume_objects(&self, spec: &TaskSpec) -> bool {
        self.has_volumes()
            && spec.uses_volumes()
            && spec.volumes().any(|name| self.volume(name).is_some())
    }

    /// Some volume of the tasks is on btrfs, or is to be.
    pub fn uses_btrfs(&self, spec: &TaskSpec) -> bool {
        let is_btrfs = |volume: &Volume| {
            volume.spec.protection.needs_btrfs() || volume.parts.values().any(Part::is_btrfs)
        };
        self.has_had_protection()
            && spec.volumes().filter_map(|name| self.volume(name)).any(is_btrfs)
    }

    /// The part that a task gets, whichever node it is on; none where nodes have their own.
    pub(crate) fn part_for<'a>(
        &self,
        volume: &'a Volume,
        service: ServiceId,
        task: &Task,
    ) -> Option<(PartName, Option<&'a Part>)> {
        if volume.spec.is_mounted() {
            return None;
        }
        let name = match volume.spec.per {
            Some(Per::All) => PartName::All,
            Some(Per::Node) => return None,
            None | Some(Per::Slot) if task.extras.target.is_some() => return None,
            None | Some(Per::Slot) => {
                let own = PartName::Slot(task.slot);
                let is_owner = || self.has_slots_of(volume, service);
                match volume.parts.contains_key(&own) || is_owner() {
                    true => own,
                    // It shares what another service has.
                    false => volume.parts.keys().next().copied().unwrap_or(own),
                }
            }
        };
        Some((name, volume.parts.get(&name)))
    }

    /// The parts of the volume belong to this service's slots, as far as they belong to any.
    pub fn owns(&self, volume: &str, service: ServiceId) -> bool {
        self.volume(volume).is_some_and(|volume| self.has_slots_of(volume, service))
    }

    /// Nobody else's slots have the parts, or that service is gone.
    fn has_slots_of(&self, volume: &Volume, service: ServiceId) -> bool {
        volume.owner.is_empty()
            || self.service_named(&volume.owner).is_none()
            || self.data_owner(service).is_some_and(|owner| owner.spec.name == volume.owner)
    }

    /// Jobs that a schedule launched share the data of the scheduled service.
    pub(crate) fn data_owner(&self, service: ServiceId) -> Option<&Service> {
        let service = self.service(service)?;
        Some(service.parent.and_then(|parent| self.service(parent)).unwrap_or(service))
    }

    /// The parts that a task was given with its node.
    pub fn parts_of_task<'a>(
        &'a self,
        task: &'a Task,
    ) -> impl Iterator<Item = (&'a str, &'a Volume, PartName, &'a Part)> {
        let spec = self.service(task.service).and_then(|service| service.task_spec(task.revision));
        let spec = spec.filter(|_| self.has_volumes());
        let volumes = spec.into_iter().flat_map(|spec| spec.volumes());
        volumes.filter_map(move |name| {
            let volume = self.volume(name)?;
            let has = |(_, part): &(&PartName, &Part)| part.tasks.contains(&task.id);
            // Which part a new task of the slot would get may have changed since.
            let likely = self.part_to_give(volume, task);
            let likely = likely.and_then(|name| volume.parts.get_key_value(&name)).filter(has);
            let (part, kept) = likely.or_else(|| volume.parts.iter().find(has))?;
            Some((name, volume, *part, kept))
        })
    }

    /// The part of a volume that a task gets on the node that it has.
    pub(crate) fn part_to_give(&self, volume: &Volume, task: &Task) -> Option<PartName> {
        if volume.spec.is_mounted() {
            return None;
        }
        match self.part_for(volume, task.service, task) {
            Some((part, _)) => Some(part),
            None => task.node.map(PartName::Node),
        }
    }

    /// Two tasks of a slot must not run at once: both would write the same part.
    pub fn writes_alone(&self, service: &Service) -> bool {
        let Some(spec) = service.task_spec(service.revision).filter(|spec| spec.uses_volumes())
        else {
            return false;
        };
        let is_alone =
            |name: &str| self.volume(name).is_some_and(|of| of.is_written_alone(service));
        !service.spec.mode.is_global()
            && self.has_volumes()
            && spec.container.mounts.iter().any(|mount| match &mount.kind {
                MountKind::Volume { name } => !mount.read_only && is_alone(name),
                MountKind::Bind { .. } | MountKind::Tmpfs { .. } => false,
            })
    }
}
