//! The task table and its indexes: tasks by slot, tasks by node, unassigned tasks, and the usage of each node.

use std::collections::{BTreeMap, BTreeSet};

use super::pages::TableEntry;
use super::{ReservedUsage, State};
use crate::fit::is_stopping;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::spec::Resources;
use crate::task::Task;

impl TableEntry for Task {
    type Key = TaskId;

    #[inline]
    fn key(&self) -> TaskId {
        self.id
    }

    #[inline]
    fn key_distance(from: TaskId, to: TaskId) -> usize {
        usize::try_from(to.0.wrapping_sub(from.0)).unwrap_or(0)
    }
}

/// An entry of the index of tasks by service and slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SlotEntry {
    service: ServiceId,
    slot: u32,
    task: TaskId,
}

impl SlotEntry {
    fn from_task(task: &Task) -> Self {
        Self { service: task.service, slot: task.slot, task: task.id }
    }

    fn first(service: ServiceId, slot: u32) -> Self {
        Self { service, slot, task: TaskId(0) }
    }
}

impl TableEntry for SlotEntry {
    type Key = Self;

    #[inline]
    fn key(&self) -> Self {
        *self
    }

    #[inline]
    fn key_distance(from: Self, to: Self) -> usize {
        to.slot.wrapping_sub(from.slot) as usize
    }
}

/// An entry of the index of tasks by node. It includes the task's service, so that the services affected by a node
/// going up or down can be found without looking up the node's hundreds of tasks. Such lookups would be too slow when a
/// thousand nodes change state each second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeTaskEntry {
    node: NodeId,
    task: TaskId,
    service: ServiceId,
}

impl NodeTaskEntry {
    fn from_task(task: &Task) -> Option<Self> {
        Some(Self { node: task.node?, task: task.id, service: task.service })
    }
}

impl TableEntry for NodeTaskEntry {
    type Key = (NodeId, TaskId);

    #[inline]
    fn key(&self) -> (NodeId, TaskId) {
        (self.node, self.task)
    }
}

/// An entry of the index of resource usage by node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeUsageEntry {
    pub node: NodeId,
    pub usage: ReservedUsage,
}

impl TableEntry for NodeUsageEntry {
    type Key = NodeId;

    #[inline]
    fn key(&self) -> NodeId {
        self.node
    }
}

impl TableEntry for TaskId {
    type Key = Self;

    #[inline]
    fn key(&self) -> Self {
        *self
    }
}

/// An entry of the index of nodes by load.
impl TableEntry for (u32, NodeId) {
    type Key = Self;

    #[inline]
    fn key(&self) -> Self {
        *self
    }
}

/// Read access.
impl State {
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        self.tables.tasks.get(id)
    }

    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.tables.tasks.iter()
    }

    /// Returns the tasks whose ids are greater than `id`, ordered by id.
    pub fn tasks_after(&self, id: TaskId) -> impl Iterator<Item = &Task> {
        self.tables.tasks.iter_from(id).skip_while(move |task| task.id == id)
    }

    /// Returns the tasks whose ids start with `prefix`, ordered by id.
    pub fn tasks_with_id_prefix(&self, prefix: &str) -> impl Iterator<Item = &Task> {
        let first = TaskId::first_with_prefix(prefix);
        let tasks = first.into_iter().flat_map(|first| self.tables.tasks.iter_from(first));
        tasks.take_while(move |task| task.id.to_string().starts_with(prefix))
    }

    pub fn task_count(&self) -> usize {
        self.tables.tasks.len()
    }

    /// Returns the tasks of a service, ordered by slot and then by id.
    pub fn tasks_of_service(&self, id: ServiceId) -> impl Iterator<Item = &Task> {
        let entries = self.slots.iter_from(SlotEntry::first(id, 0));
        self.lookup_tasks(
            entries.take_while(move |entry| entry.service == id).map(|entry| entry.task),
        )
    }

    /// Returns the highest slot of a service that has a task, or 0 if the service has no tasks.
    pub(crate) fn highest_slot(&self, id: ServiceId) -> u32 {
        let end = SlotEntry { service: id, slot: u32::MAX, task: TaskId(u64::MAX) };
        let last = self.slots.last_at_or_before(end).filter(|last| last.service == id);
        last.map_or(0, |last| last.slot)
    }

    pub fn tasks_of_slot(&self, id: ServiceId, slot: u32) -> impl Iterator<Item = &Task> {
        let entries = self.slots.iter_from(SlotEntry::first(id, slot));
        let entries = entries.take_while(move |entry| (entry.service, entry.slot) == (id, slot));
        self.lookup_tasks(entries.map(|entry| entry.task))
    }

    pub fn tasks_of_node(&self, id: NodeId) -> impl Iterator<Item = &Task> {
        self.tasks_of_node_from(id, TaskId(0))
    }

    /// Returns the tasks of a node, ordered by id and starting at `from`.
    pub fn tasks_of_node_from(&self, id: NodeId, from: TaskId) -> impl Iterator<Item = &Task> {
        self.lookup_tasks(self.node_task_entries(id, from).map(|entry| entry.task))
    }

    /// Returns the tasks of a node whose service matches `is_selected`. Other tasks are not looked up.
    pub fn tasks_of_node_filtered(
        &self,
        id: NodeId,
        is_selected: impl Fn(ServiceId) -> bool,
    ) -> impl Iterator<Item = &Task> {
        let mut last = None;
        let entries = self.node_task_entries(id, TaskId(0)).filter(move |entry| {
            // Tasks of one service that were created together are adjacent, so the last result of `is_selected` is
            // cached.
            let (_, selected) = last
                .filter(|(service, _)| *service == entry.service)
                .unwrap_or_else(|| (entry.service, is_selected(entry.service)));
            last = Some((entry.service, selected));
            selected
        });
        self.lookup_tasks(entries.map(|entry| entry.task))
    }

    /// Returns the services that have tasks on a node.
    pub fn services_of_node(&self, id: NodeId) -> BTreeSet<ServiceId> {
        let mut services = BTreeSet::new();
        let mut last = None;
        for entry in self.node_task_entries(id, TaskId(0)) {
            if last.replace(entry.service) != Some(entry.service) {
                services.insert(entry.service);
            }
        }
        services
    }

    fn node_task_entries(&self, id: NodeId, from: TaskId) -> impl Iterator<Item = &NodeTaskEntry> {
        self.node_tasks.iter_from((id, from)).take_while(move |entry| entry.node == id)
    }

    /// Returns the tasks that wait to be assigned to a node.
    pub fn unassigned_tasks(&self) -> impl Iterator<Item = &Task> {
        self.lookup_tasks(self.unassigned.iter().copied())
    }

    fn lookup_tasks(&self, ids: impl Iterator<Item = TaskId>) -> impl Iterator<Item = &Task> {
        let mut cursor = self.tables.tasks.lookup_cursor();
        ids.filter_map(move |id| cursor.get(id))
    }
}

/// The properties of a task that the indexes depend on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct IndexKeys {
    slot: SlotEntry,
    node: Option<NodeTaskEntry>,
    is_unassigned: bool,
    reservation: Option<TaskReservation>,
}

/// Identifies the resources that a task reserves on its node.
#[derive(Clone, Copy, PartialEq, Eq)]
struct TaskReservation {
    node: NodeId,
    service: ServiceId,
    revision: u32,
    stopping: bool,
}

impl IndexKeys {
    fn from_task(task: &Task) -> Self {
        let node = task.node.filter(|_| task.holds_resources());
        Self {
            slot: SlotEntry::from_task(task),
            node: NodeTaskEntry::from_task(task),
            is_unassigned: task.node.is_none() && !task.status.state.is_terminal(),
            reservation: node.map(|node| TaskReservation {
                node,
                service: task.service,
                revision: task.revision,
                stopping: is_stopping(task),
            }),
        }
    }
}

/// Write access for `apply`. Each method keeps the table and indexes consistent.
impl State {
    pub(crate) fn put_task(&mut self, task: Task) {
        let new = IndexKeys::from_task(&task);
        let old = self.tables.tasks.insert(task);
        self.index_task(old.as_ref().map(IndexKeys::from_task), Some(new));
    }

    pub(crate) fn remove_task(&mut self, id: TaskId) {
        let Some(old) = self.tables.tasks.remove(id) else { return };
        self.index_task(Some(IndexKeys::from_task(&old)), None);
    }

    /// Rebuilds the indexes after a snapshot is loaded. Each index is built in its own key order, which is faster than
    /// indexing one task at a time.
    pub(super) fn index_all_tasks(&mut self) {
        let tasks = || self.tables.tasks.iter();
        let mut slots = Vec::with_capacity(self.task_count());
        slots.extend(tasks().map(SlotEntry::from_task));
        slots.sort_unstable();
        self.slots = slots.into_iter().collect();
        let mut node_tasks = Vec::with_capacity(self.task_count());
        node_tasks.extend(tasks().filter_map(NodeTaskEntry::from_task));
        node_tasks.sort_unstable_by_key(NodeTaskEntry::key);
        self.node_tasks = node_tasks.into_iter().collect();
        let unassigned = tasks().filter(|task| IndexKeys::from_task(task).is_unassigned);
        self.unassigned = unassigned.map(|task| task.id).collect();
        let mut usage: BTreeMap<NodeId, ReservedUsage> = BTreeMap::new();
        for reservation in tasks().filter_map(|task| IndexKeys::from_task(task).reservation) {
            usage
                .entry(reservation.node)
                .or_default()
                .add(self.reserved_resources(reservation), reservation.stopping);
        }
        self.usage =
            usage.into_iter().map(|(node, usage)| NodeUsageEntry { node, usage }).collect();
    }

    /// Updates only the indexes whose keys have changed. Most writes change only the task's state.
    fn index_task(&mut self, old: Option<IndexKeys>, new: Option<IndexKeys>) {
        if old == new {
            return;
        }
        let slot = |keys: Option<IndexKeys>| keys.map(|keys| keys.slot);
        if slot(old) != slot(new) {
            slot(old).and_then(|entry| self.slots.remove(entry));
            slot(new).and_then(|entry| self.slots.insert(entry));
        }
        let node = |keys: Option<IndexKeys>| keys.and_then(|keys| keys.node);
        if node(old) != node(new) {
            node(old).and_then(|entry| self.node_tasks.remove(entry.key()));
            node(new).and_then(|entry| self.node_tasks.insert(entry));
        }
        let is_unassigned = |keys: &IndexKeys| keys.is_unassigned;
        match (old.filter(is_unassigned), new.filter(is_unassigned)) {
            (Some(old), None) => drop(self.unassigned.remove(old.slot.task)),
            (None, Some(new)) => drop(self.unassigned.insert(new.slot.task)),
            _ => {}
        }
        let reservation = |keys: Option<IndexKeys>| keys.and_then(|keys| keys.reservation);
        if reservation(old) == reservation(new) {
            return;
        }
        if let Some(task_reservation) = reservation(old) {
            let resources = self.reserved_resources(task_reservation);
            self.change_usage(task_reservation.node, |usage| {
                usage.subtract(resources, task_reservation.stopping)
            });
        }
        if let Some(task_reservation) = reservation(new) {
            let resources = self.reserved_resources(task_reservation);
            self.change_usage(task_reservation.node, |usage| {
                usage.add(resources, task_reservation.stopping)
            });
        }
    }

    fn change_usage(&mut self, node: NodeId, change: impl FnOnce(&mut ReservedUsage)) {
        let mut usage = self.node_usage(node);
        let old_task_count = usage.tasks;
        change(&mut usage);
        // An empty usage has no entry. Otherwise, equal states could compare as different.
        if usage == ReservedUsage::default() {
            self.usage.remove(node);
        } else {
            self.usage.insert(NodeUsageEntry { node, usage });
        }
        // An unschedulable or removed node is not in `by_load`, but may still have tasks.
        if old_task_count != usage.tasks && self.by_load.remove((old_task_count, node)).is_some() {
            self.by_load.insert((usage.tasks, node));
        }
    }

    /// Returns the resources that the task's revision reserves. Revisions outlive their tasks, so the result is the
    /// same when the task is inserted and when it is removed.
    fn reserved_resources(&self, task_reservation: TaskReservation) -> Resources {
        self.service(task_reservation.service)
            .and_then(|service| service.task_spec(task_reservation.revision))
            .map(|spec| spec.reservations)
            .unwrap_or_default()
    }
}
