//! Determines which part (node-local instance) of a volume a task gets, and which node has that part: its *home*.
//!
//! No task may start with a *closed* part. *Plain* volumes come from older releases, and have no volume object.

use crate::fit::PlacementRequest;
use crate::id::{NodeId, ServiceId};
use crate::service::Service;
use crate::spec::{MountKind, TaskSpec};
use crate::state::State;
use crate::task::Task;
use crate::volume::{Part, PartName, PartScope, Volume};

impl State {
    /// Returns each volume of a task whose data is on a specific node, together with that node.
    pub fn volume_homes<'a>(
        &'a self,
        request: PlacementRequest<'a>,
    ) -> impl Iterator<Item = (&'a str, NodeId)> {
        let may_have_homes = self.has_volumes() || self.has_plain_homes();
        let volumes = may_have_homes.then(|| request.spec.volumes()).into_iter().flatten();
        volumes.filter_map(move |name| {
            let home = match self.volume(name) {
                Some(volume) => self.part_for(volume, request.service, request.task)?.1?.home,
                None => self.plain_home(name, request.service, request.task)?,
            };
            Some((name, home))
        })
    }

    /// Returns the existing parts that a task gets regardless of its node.
    pub fn parts_for<'a>(
        &'a self,
        request: PlacementRequest<'a>,
    ) -> impl Iterator<Item = (&'a str, PartName, &'a Part)> {
        let volumes = self.has_volumes().then(|| request.spec.volumes()).into_iter().flatten();
        volumes.filter_map(move |volume| {
            let (name, part) =
                self.part_for(self.volume(volume)?, request.service, request.task)?;
            Some((volume, name, part?))
        })
    }

    /// Removes a part, so that planners can evaluate where a task could run without its data.
    pub fn forget_part(&mut self, volume: &str, part: PartName) {
        self.edit_volume(volume, |volume| volume.parts.remove(&part));
    }

    /// Returns a volume that the task cannot use now, because its part is closed or was rolled back to another
    /// revision.
    pub fn unavailable_volume<'a>(&'a self, request: PlacementRequest<'a>) -> Option<&'a str> {
        let is_rolled_back = |part: &Part| {
            let service = part.rolled_back.filter(|id| *id == request.service);
            service
                .and_then(|id| self.service(id))
                .is_some_and(|current| current.revision != request.task.revision)
        };
        let mut parts = self.parts_for(request);
        parts.find(|(.., part)| part.is_closed() || is_rolled_back(part)).map(|(volume, ..)| volume)
    }

    /// Returns the part's service if it was rolled back to an earlier revision but the rollback of the part failed, so
    /// that the part still has the later revision's data.
    ///
    /// This lasts until a restore succeeds, or until the user selects the newest revision or creates a new revision.
    pub fn service_with_failed_rollback(&self, part: &Part) -> Option<&Service> {
        let service = self.service(part.rolled_back?)?;
        let has_failed = part.restore.is_none() && part.last_restore.as_ref()?.error.is_some();
        let has_newer_revision =
            service.revisions.keys().any(|revision| *revision > service.revision);
        (has_failed && has_newer_revision && !service.removed).then_some(service)
    }

    /// Returns the volumes for which the task would create a new part if it ran on the node.
    pub(crate) fn volumes_without_part<'a>(
        &'a self,
        node: NodeId,
        request: PlacementRequest<'a>,
    ) -> impl Iterator<Item = &'a Volume> {
        let volumes = request.spec.volumes().filter_map(|name| self.volume(name));
        volumes.filter(move |volume| match self.part_for(volume, request.service, request.task) {
            Some((_, part)) => part.is_none(),
            None => !volume.parts.contains_key(&PartName::Node(node)),
        })
    }

    /// Whether the node lacks the disk space for the sized parts that the task would create there.
    pub fn lacks_volume_space(&self, node: NodeId, request: PlacementRequest<'_>) -> bool {
        let sizes = self.volumes_without_part(node, request).map(|volume| volume.spec.size_bytes);
        let needed = sizes.fold(0, u64::saturating_add);
        if needed == 0 {
            return false;
        }
        let limit = self.node(node).and_then(|node| node.description.worker.volume_capacity_bytes);
        limit.is_some_and(|limit| {
            self.reserved_volume_bytes(node) + u128::from(needed) > u128::from(limit)
        })
    }

    /// Whether any volume of the spec has a volume object, which releases with only plain volumes do not support.
    #[inline]
    pub fn uses_volume_objects(&self, spec: &TaskSpec) -> bool {
        self.has_volumes()
            && spec.uses_volumes()
            && spec.volumes().any(|name| self.volume(name).is_some())
    }

    /// Whether any volume of the spec is on btrfs, or will be converted to it.
    pub fn uses_btrfs(&self, spec: &TaskSpec) -> bool {
        let is_btrfs = |volume: &Volume| {
            volume.spec.protection.needs_btrfs() || volume.parts.values().any(Part::is_btrfs)
        };
        self.has_had_protection()
            && spec.volumes().filter_map(|name| self.volume(name)).any(is_btrfs)
    }

    /// Returns the part that a task gets regardless of its node, or `None` if each node has its own part.
    pub(crate) fn part_for<'a>(
        &self,
        volume: &'a Volume,
        service: ServiceId,
        task: &Task,
    ) -> Option<(PartName, Option<&'a Part>)> {
        if volume.spec.is_external() {
            return None;
        }
        let name = match volume.spec.per {
            Some(PartScope::All) => PartName::All,
            Some(PartScope::Node) => return None,
            None | Some(PartScope::Slot) if task.extras.pinned_node.is_some() => return None,
            None | Some(PartScope::Slot) => {
                let slot_part = PartName::Slot(task.slot);
                let is_owner = || self.owns_parts(volume, service);
                if volume.parts.contains_key(&slot_part) || is_owner() {
                    slot_part
                } else {
                    // The task shares a part that another service owns.
                    volume.parts.keys().next().copied().unwrap_or(slot_part)
                }
            }
        };
        Some((name, volume.parts.get(&name)))
    }

    /// Whether the volume's parts belong to this service's slots, or to no service.
    pub fn is_volume_owner(&self, volume: &str, service: ServiceId) -> bool {
        self.volume(volume).is_some_and(|volume| self.owns_parts(volume, service))
    }

    /// Whether the volume is owned by this service, has no owner, or has an owner that no longer exists.
    fn owns_parts(&self, volume: &Volume, service: ServiceId) -> bool {
        volume.owner.is_empty()
            || self.service_named(&volume.owner).is_none()
            || self.data_owner_service(service).is_some_and(|owner| owner.spec.name == volume.owner)
    }

    /// Returns the service that owns a service's data. Jobs that a schedule launched share the data of the scheduled
    /// service.
    pub(crate) fn data_owner_service(&self, service: ServiceId) -> Option<&Service> {
        let service = self.service(service)?;
        Some(service.parent.and_then(|parent| self.service(parent)).unwrap_or(service))
    }

    /// Returns the parts that were attached to a task when it was assigned to its node.
    pub fn parts_of_task<'a>(
        &'a self,
        task: &'a Task,
    ) -> impl Iterator<Item = (&'a str, &'a Volume, PartName, &'a Part)> {
        let spec = self.service(task.service).and_then(|service| service.task_spec(task.revision));
        let spec = spec.filter(|_| self.has_volumes());
        let volumes = spec.into_iter().flat_map(|spec| spec.volumes());
        volumes.filter_map(move |name| {
            let volume = self.volume(name)?;
            let has_task = |(_, part): &(&PartName, &Part)| part.tasks.contains(&task.id);
            // Try first the part that a new task of this slot would get. It is only a guess, because the parts may have
            // changed since the task was assigned.
            let expected_part = self.part_to_attach(volume, task);
            let expected_part =
                expected_part.and_then(|name| volume.parts.get_key_value(&name)).filter(has_task);
            let (part_name, attached) =
                expected_part.or_else(|| volume.parts.iter().find(has_task))?;
            Some((name, volume, *part_name, attached))
        })
    }

    /// Returns the part of a volume that a task gets on its assigned node.
    pub(crate) fn part_to_attach(&self, volume: &Volume, task: &Task) -> Option<PartName> {
        if volume.spec.is_external() {
            return None;
        }
        match self.part_for(volume, task.service, task) {
            Some((part, _)) => Some(part),
            None => task.node.map(PartName::Node),
        }
    }

    /// Whether two tasks of a slot must not run at the same time, because both would write to the same part.
    pub fn needs_single_writer(&self, service: &Service) -> bool {
        let Some(spec) = service.task_spec(service.revision).filter(|spec| spec.uses_volumes())
        else {
            return false;
        };
        let is_exclusive =
            |name: &str| self.volume(name).is_some_and(|volume| volume.is_single_writer(service));
        !service.spec.mode.is_global()
            && self.has_volumes()
            && spec.container.mounts.iter().any(|mount| match &mount.kind {
                MountKind::Volume { name } => !mount.read_only && is_exclusive(name),
                MountKind::Bind { .. } | MountKind::Tmpfs { .. } => false,
            })
    }
}
