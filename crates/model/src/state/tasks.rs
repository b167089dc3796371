//! Tasks and what is found by them: by slot, by node, those that wait, what nodes have to carry.

use std::collections::{BTreeMap, BTreeSet};

use super::pages::Entry;
use super::{State, Usage};
use crate::fit::leaving;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::spec::Resources;
use crate::task::Task;

impl Entry for Task {
    type Key = TaskId;

    #[inline]
    fn key(&self) -> TaskId {
        self.id
    }

    #[inline]
    fn steps(from: TaskId, to: TaskId) -> usize {
        usize::try_from(to.0.wrapping_sub(from.0)).unwrap_or(0)
    }
}

/// A task by its place in a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct InSlot {
    service: ServiceId,
    slot: u32,
    task: TaskId,
}

impl InSlot {
    fn of(task: &Task) -> Self {
        Self { service: task.service, slot: task.slot, task: task.id }
    }

    fn first(service: ServiceId, slot: u32) -> Self {
        Self { service, slot, task: TaskId(0) }
    }
}

impl Entry for InSlot {
    type Key = Self;

    #[inline]
    fn key(&self) -> Self {
        *self
    }

    #[inline]
    fn steps(from: Self, to: Self) -> usize {
        to.slot.wrapping_sub(from.slot) as usize
    }
}

/// A task by its node, with its service: a node that comes or goes concerns services, and to look
/// hundreds of tasks up to learn which is what a thousand such nodes a second cannot afford.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OnNode {
    node: NodeId,
    task: TaskId,
    service: ServiceId,
}

impl OnNode {
    fn of(task: &Task) -> Option<Self> {
        Some(Self { node: task.node?, task: task.id, service: task.service })
    }
}

impl Entry for OnNode {
    type Key = (NodeId, TaskId);

    #[inline]
    fn key(&self) -> (NodeId, TaskId) {
        (self.node, self.task)
    }
}

/// What a node has to carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OfNode {
    pub node: NodeId,
    pub usage: Usage,
}

impl Entry for OfNode {
    type Key = NodeId;

    #[inline]
    fn key(&self) -> NodeId {
        self.node
    }
}

impl Entry for TaskId {
    type Key = Self;

    #[inline]
    fn key(&self) -> Self {
        *self
    }
}

/// By load.
impl Entry for (u32, NodeId) {
    type Key = Self;

    #[inline]
    fn key(&self) -> Self {
        *self
    }
}

/// Reading.
impl State {
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        self.tables.tasks.get(id)
    }

    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.tables.tasks.iter()
    }

    /// Tasks by id, from the first after an id on.
    pub fn tasks_after(&self, id: TaskId) -> impl Iterator<Item = &Task> {
        self.tables.tasks.from(id).skip_while(move |task| task.id == id)
    }

    /// Tasks whose ids begin with a text, by id.
    pub fn tasks_beginning(&self, text: &str) -> impl Iterator<Item = &Task> {
        let first = TaskId::first_beginning(text);
        let tasks = first.into_iter().flat_map(|first| self.tables.tasks.from(first));
        tasks.take_while(move |task| task.id.to_string().starts_with(text))
    }

    pub fn task_count(&self) -> usize {
        self.tables.tasks.len()
    }

    /// Tasks of a service by slot, then by id.
    pub fn tasks_of_service(&self, id: ServiceId) -> impl Iterator<Item = &Task> {
        let tasks = self.slots.from(InSlot::first(id, 0));
        self.all(tasks.take_while(move |task| task.service == id).map(|task| task.task))
    }

    /// The highest slot of a service that any task is known of; 0 if there is none.
    pub(crate) fn top_slot(&self, id: ServiceId) -> u32 {
        let end = InSlot { service: id, slot: u32::MAX, task: TaskId(u64::MAX) };
        let last = self.slots.last_until(end).filter(|last| last.service == id);
        last.map_or(0, |last| last.slot)
    }

    pub fn tasks_of_slot(&self, id: ServiceId, slot: u32) -> impl Iterator<Item = &Task> {
        let tasks = self.slots.from(InSlot::first(id, slot));
        let tasks = tasks.take_while(move |task| (task.service, task.slot) == (id, slot));
        self.all(tasks.map(|task| task.task))
    }

    pub fn tasks_of_node(&self, id: NodeId) -> impl Iterator<Item = &Task> {
        self.tasks_of_node_from(id, TaskId(0))
    }

    /// By id, from an id on.
    pub fn tasks_of_node_from(&self, id: NodeId, from: TaskId) -> impl Iterator<Item = &Task> {
        self.all(self.known_of_node(id, from).map(|known| known.task))
    }

    /// The tasks of a node that belong to some services; the others are not even looked up.
    pub fn tasks_of_node_in(
        &self,
        id: NodeId,
        of: impl Fn(ServiceId) -> bool,
    ) -> impl Iterator<Item = &Task> {
        let mut last = None;
        let wanted = self.known_of_node(id, TaskId(0)).filter(move |known| {
            // Tasks that were made together follow each other.
            let (_, wanted) = last
                .filter(|(service, _)| *service == known.service)
                .unwrap_or_else(|| (known.service, of(known.service)));
            last = Some((known.service, wanted));
            wanted
        });
        self.all(wanted.map(|known| known.task))
    }

    /// The services that have tasks on a node.
    pub fn services_of_node(&self, id: NodeId) -> BTreeSet<ServiceId> {
        let mut services = BTreeSet::new();
        let mut last = None;
        for known in self.known_of_node(id, TaskId(0)) {
            if last.replace(known.service) != Some(known.service) {
                services.insert(known.service);
            }
        }
        services
    }

    fn known_of_node(&self, id: NodeId, from: TaskId) -> impl Iterator<Item = &OnNode> {
        self.node_tasks.from((id, from)).take_while(move |known| known.node == id)
    }

    /// Tasks that wait for a node.
    pub fn unassigned_tasks(&self) -> impl Iterator<Item = &Task> {
        self.all(self.unassigned.iter().copied())
    }

    fn all(&self, ids: impl Iterator<Item = TaskId>) -> impl Iterator<Item = &Task> {
        let mut finder = self.tables.tasks.finder();
        ids.filter_map(move |id| finder.get(id))
    }
}

/// What of a task the indexes know.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Traces {
    slot: InSlot,
    node: Option<OnNode>,
    waits: bool,
    holds: Option<Reservation>,
}

/// What a task takes from its node.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Reservation {
    node: NodeId,
    service: ServiceId,
    revision: u32,
    leaving: bool,
}

impl Traces {
    fn of(task: &Task) -> Self {
        let node = task.node.filter(|_| task.holds_resources());
        Self {
            slot: InSlot::of(task),
            node: OnNode::of(task),
            waits: task.node.is_none() && !task.status.state.is_terminal(),
            holds: node.map(|node| Reservation {
                node,
                service: task.service,
                revision: task.revision,
                leaving: leaving(task),
            }),
        }
    }
}

/// Writing, for `apply`: each call keeps table and indexes in step.
impl State {
    pub(crate) fn put_task(&mut self, task: Task) {
        let new = Traces::of(&task);
        let old = self.tables.tasks.insert(task);
        self.index_task(old.as_ref().map(Traces::of), Some(new));
    }

    pub(crate) fn remove_task(&mut self, id: TaskId) {
        let Some(old) = self.tables.tasks.remove(id) else { return };
        self.index_task(Some(Traces::of(&old)), None);
    }

    /// For a state that was read: each index is made in its own order, which is faster than one task
    /// after the other.
    pub(super) fn index_all_tasks(&mut self) {
        let tasks = || self.tables.tasks.iter();
        let mut slots = Vec::with_capacity(self.task_count());
        slots.extend(tasks().map(InSlot::of));
        slots.sort_unstable();
        self.slots = slots.into_iter().collect();
        let mut node_tasks = Vec::with_capacity(self.task_count());
        node_tasks.extend(tasks().filter_map(OnNode::of));
        node_tasks.sort_unstable_by_key(OnNode::key);
        self.node_tasks = node_tasks.into_iter().collect();
        let waiting = tasks().filter(|task| Traces::of(task).waits);
        self.unassigned = waiting.map(|task| task.id).collect();
        let mut usage: BTreeMap<NodeId, Usage> = BTreeMap::new();
        for held in tasks().filter_map(|task| Traces::of(task).holds) {
            usage.entry(held.node).or_default().add(self.reservation(held), held.leaving);
        }
        self.usage = usage.into_iter().map(|(node, usage)| OfNode { node, usage }).collect();
    }

    /// Indexes are written only where they change: most writes move a task's state and nothing else.
    fn index_task(&mut self, old: Option<Traces>, new: Option<Traces>) {
        if old == new {
            return;
        }
        let slot = |traces: Option<Traces>| traces.map(|traces| traces.slot);
        if slot(old) != slot(new) {
            slot(old).and_then(|known| self.slots.remove(known));
            slot(new).and_then(|known| self.slots.insert(known));
        }
        let node = |traces: Option<Traces>| traces.and_then(|traces| traces.node);
        if node(old) != node(new) {
            node(old).and_then(|known| self.node_tasks.remove(known.key()));
            node(new).and_then(|known| self.node_tasks.insert(known));
        }
        let waits = |traces: &Traces| traces.waits;
        match (old.filter(waits), new.filter(waits)) {
            (Some(old), None) => drop(self.unassigned.remove(old.slot.task)),
            (None, Some(new)) => drop(self.unassigned.insert(new.slot.task)),
            _ => {}
        }
        let holds = |traces: Option<Traces>| traces.and_then(|traces| traces.holds);
        if holds(old) == holds(new) {
            return;
        }
        if let Some(held) = holds(old) {
            let resources = self.reservation(held);
            self.change_usage(held.node, |usage| usage.subtract(resources, held.leaving));
        }
        if let Some(held) = holds(new) {
            let resources = self.reservation(held);
            self.change_usage(held.node, |usage| usage.add(resources, held.leaving));
        }
    }

    fn change_usage(&mut self, node: NodeId, change: impl FnOnce(&mut Usage)) {
        let mut usage = self.usage(node);
        let before = usage.tasks;
        change(&mut usage);
        // Nothing held is not remembered, or two equal states would differ.
        if usage == Usage::default() {
            self.usage.remove(node);
        } else {
            self.usage.insert(OfNode { node, usage });
        }
        // A node that takes no tasks, or was removed, may still have some.
        if before != usage.tasks && self.by_load.remove((before, node)).is_some() {
            self.by_load.insert((usage.tasks, node));
        }
    }

    /// What a task reserves: its revision's reservation. Revisions outlive their tasks, so this
    /// returns the same when the task is put and when it is taken away.
    fn reservation(&self, held: Reservation) -> Resources {
        self.service(held.service)
            .and_then(|service| service.task_spec(held.revision))
            .map(|spec| spec.reservations)
            .unwrap_or_default()
    }
}
