//! Preemption: a task that does not fit takes capacity from tasks of much lower priority.
//!
//! All victims are on one node, and only as many are chosen as needed. Nodes are preferred if no service exceeds its
//! disruption budget, then if their victims have the lowest priority, are fewest, and free the least excess capacity.
//! Victims stop gracefully, and each gets a successor that is scheduled elsewhere. `claim` reserves their capacity,
//! which also prevents further preemption for the same task while they stop.
//!
//! Tasks are handled one after the other. The capacity that a later task frees may also suffice for an earlier task,
//! whose victim was then stopped needlessly. That is not undone; the victim's successor finds a node.
//!
//! A task whose slot keeps failing to start never preempts, because it would do so repeatedly. A task of an outdated
//! revision preempts only after all other stages have converged, because an update may replace it with a task that
//! fits.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use cluster_model::fit::{self, NodeProjection, PlacementRequest};
use cluster_model::spec::{Resources, TaskSpec};
use cluster_model::task::RescheduleCause;
use cluster_model::{DesiredState, NewTask, PlanStep, ServiceId, State, Task, TaskId, TaskReason};

use super::candidate::CandidateNode;
use super::{TaskGroup, TaskPlacer, claim};
use crate::budget::is_healthy;

/// Maximum number of tasks that are preempted in one round of a pass, unless a single task needs more.
pub(super) const MAX_VICTIMS: usize = 100;
/// Minimum difference in priority between a preempting task and its victims.
const MIN_PRIORITY_GAP: u8 = 10;
/// A slot with this many consecutive restarts no longer preempts.
const MAX_PREEMPTOR_RESTARTS: u32 = 3;
const PPM: u128 = 1_000_000;

/// Returns whether tasks of `priority` may preempt tasks of priority `other`.
pub(super) fn outranks(priority: u8, other: u8) -> bool {
    other.checked_add(MIN_PRIORITY_GAP).is_some_and(|threshold| priority >= threshold)
}

/// Returns whether a task may preempt other tasks.
pub(super) fn may_preempt(task: &Task) -> bool {
    // A replacement that is only prepared will inherit the old task's capacity, unless it moves to another node.
    let goes_elsewhere = matches!(task.reason, TaskReason::Reschedule(_));
    let inherits_capacity = task.desired == DesiredState::Ready
        && task.extras.overlaps_with.is_some()
        && !goes_elsewhere;
    let is_optional = task.reason == TaskReason::Reschedule(RescheduleCause::Balance);
    task.restarts < MAX_PREEMPTOR_RESTARTS && !inherits_capacity && !is_optional
}

/// The nodes on which a group could preempt, cheapest first. A node's cost is recomputed when it is popped, because
/// earlier preemptions may have raised it.
pub(super) struct PreemptionQueue {
    nodes: BinaryHeap<Reverse<(PreemptionCost, usize)>>,
    is_initialized: bool,
}

/// The cost of preempting on one node. Smaller is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PreemptionCost {
    /// Number of slots lost beyond the disruption budgets of their services.
    budget_violations: u32,
    /// The highest priority of a victim.
    priority: u8,
    victims: usize,
    /// The share of the node that the victims reserve, in millionths. A smaller share frees less excess capacity.
    excess: u64,
}

impl PreemptionQueue {
    pub fn new(placer: &TaskPlacer<'_>, group: &TaskGroup<'_>) -> Self {
        let has_lower_priority = placer.view.services().any(|service| {
            service.id != group.service && outranks(group.priority, service.spec.priority)
        });
        // If no service has a low enough priority, the queue stays empty and no node is scanned.
        Self { nodes: BinaryHeap::new(), is_initialized: !has_lower_priority }
    }
}

impl<'a> TaskPlacer<'a> {
    /// Preempts tasks so that `task` will fit. Returns the task's pending message.
    pub(super) fn preempt(
        &mut self,
        group: &TaskGroup<'a>,
        task: &'a Task,
        preemption: &mut PreemptionQueue,
    ) -> Option<String> {
        if !may_preempt(task) || !self.is_converged && self.is_outdated(group) {
            return None;
        }
        let request = group.request(task);
        let pinned_node = fit::pinned_node(self.draft.state(), request);
        let (index, victims) = if let Some(target) = pinned_node {
            let index = super::node_index(&self.nodes, target)?;
            (index, self.select_victims(group, request, index)?.1)
        } else {
            self.cheapest_node(group, request, preemption)?
        };
        if victims.len() > self.victims_left && self.victims_left < MAX_VICTIMS {
            self.output.truncated = true;
            return None;
        }
        self.victims_left = self.victims_left.saturating_sub(victims.len());
        self.evict(&victims);
        let node = self.nodes[index].node;
        self.nodes[index].refresh_stopping(self.draft.state().node_usage(node.id));
        self.nodes[index].claims.push(group.incoming_task());
        if pinned_node.is_none()
            && let Some((cost, _)) = self.select_victims(group, request, index)
        {
            preemption.nodes.push(Reverse((cost, index)));
        }
        Some(claim::waiting_message(self.draft.state(), node, group.priority))
    }

    fn is_outdated(&self, group: &TaskGroup<'a>) -> bool {
        let service = self.view.service(group.service);
        service.is_some_and(|service| service.is_outdated(group.revision, None))
    }

    fn cheapest_node(
        &mut self,
        group: &TaskGroup<'a>,
        request: PlacementRequest<'a>,
        preemption: &mut PreemptionQueue,
    ) -> Option<(usize, Vec<TaskId>)> {
        if !preemption.is_initialized {
            preemption.is_initialized = true;
            for index in 0..self.nodes.len() {
                if let Some((cost, _)) = self.select_victims(group, request, index) {
                    preemption.nodes.push(Reverse((cost, index)));
                }
            }
        }
        while let Some(Reverse((_, index))) = preemption.nodes.pop() {
            let Some((cost, victims)) = self.select_victims(group, request, index) else {
                continue;
            };
            let is_cheapest =
                preemption.nodes.peek().is_none_or(|Reverse(next)| (cost, index) <= *next);
            if is_cheapest {
                return Some((index, victims));
            }
            preemption.nodes.push(Reverse((cost, index)));
        }
        None
    }

    /// Returns the cost and the victims of preempting on a node, or `None` if preemption would not make the task fit.
    fn select_victims(
        &mut self,
        group: &TaskGroup<'a>,
        request: PlacementRequest<'a>,
        index: usize,
    ) -> Option<(PreemptionCost, Vec<TaskId>)> {
        let candidate = &self.nodes[index];
        let capacity = candidate.capacity;
        let requested = group.spec.reservations;
        if fit::static_obstacle(self.draft.state(), candidate.node, request).is_some()
            || fit::resource_obstacle(capacity, Resources::default(), requested).is_some()
        {
            return None;
        }
        let state = self.draft.state();
        let preemptible = preemptible_tasks(state, group, candidate);
        if preemptible.is_empty() {
            return None;
        }
        let budgets = &mut self.budgets;
        let mut budgets_left: BTreeMap<ServiceId, u32> = BTreeMap::new();
        for victim in &preemptible {
            let service = victim.task.service;
            budgets_left.entry(service).or_insert_with(|| budgets.remaining(state, service));
        }
        let search = VictimSearch { state, candidate, request, preemptible: &preemptible };
        let chosen = search.choose(Some(budgets_left.clone())).or_else(|| search.choose(None))?;
        Some((
            search.cost(&chosen, budgets_left),
            chosen.iter().map(|i| preemptible[*i].task.id).collect(),
        ))
    }

    /// Stops the victims and creates successors in their slots.
    fn evict(&mut self, victims: &[TaskId]) {
        let reason = TaskReason::Reschedule(RescheduleCause::Preempted);
        let mut changes = Vec::new();
        let mut successors: BTreeMap<(ServiceId, u32), Vec<NewTask>> = BTreeMap::new();
        for task in victims.iter().filter_map(|id| self.draft.state().task(*id)) {
            let desired = DesiredState::Shutdown;
            changes.push(PlanStep::SetDesired { task: task.id, desired, reason: reason.clone() });
            self.budgets.invalidate(task.service);
            successors.entry((task.service, task.revision)).or_default().push(NewTask {
                slot: task.slot,
                desired: DesiredState::Ready,
                reason: reason.clone(),
                not_before_ms: task.extras.not_before_ms,
                restarts: task.restarts,
                target: task.extras.pinned_node,
                beside: None,
            });
        }
        for ((service, revision), tasks) in successors {
            let base = self.ids.allocate_range(tasks.len() as u64);
            changes.push(PlanStep::CreateTasks { service, revision, base, tasks });
        }
        changes.into_iter().for_each(|change| self.draft.push(change));
        self.draft.apply_pending();
    }
}

/// A task that may be preempted.
struct PreemptibleTask<'s> {
    task: &'s Task,
    spec: &'s TaskSpec,
    priority: u8,
}

/// Returns the tasks on a node that the group outranks, lowest priority first. Tasks that share their slot with another
/// task are in the middle of a rollout and are skipped.
fn preemptible_tasks<'s>(
    state: &'s State,
    group: &TaskGroup<'_>,
    candidate: &CandidateNode<'_>,
) -> Vec<PreemptibleTask<'s>> {
    let is_alone_in_slot = |task: &Task| {
        state.tasks_of_slot(task.service, task.slot).filter(|other| other.fills_slot()).count() == 1
    };
    let mut preemptible: Vec<PreemptibleTask<'s>> = state
        .tasks_of_node(candidate.node.id)
        .filter(|task| task.holds_resources() && task.fills_slot() && task.service != group.service)
        .filter_map(|task| {
            let service = state.service(task.service).filter(|service| !service.removed)?;
            let spec = service.task_spec(task.revision)?;
            let priority = service.spec.priority;
            outranks(group.priority, priority).then_some(PreemptibleTask { task, spec, priority })
        })
        .filter(|preemptible| is_alone_in_slot(preemptible.task))
        .collect();
    preemptible.sort_by_key(|preemptible| (preemptible.priority, preemptible.task.id));
    preemptible
}

/// Searches for a set of victims on one node.
struct VictimSearch<'t, 's> {
    state: &'s State,
    candidate: &'t CandidateNode<'t>,
    request: PlacementRequest<'t>,
    preemptible: &'t [PreemptibleTask<'s>],
}

impl VictimSearch<'_, '_> {
    /// Returns the indexes of the victims, or `None` if no set makes the task fit. With `budgets_left`, only sets
    /// within the disruption budgets are considered.
    fn choose(&self, mut budgets_left: Option<BTreeMap<ServiceId, u32>>) -> Option<Vec<usize>> {
        let mut chosen: Vec<usize> = Vec::new();
        while !self.fits(&chosen) {
            let allowed = |i: &usize| {
                let task = self.preemptible[*i].task;
                let within_budget = budgets_left.as_ref().is_none_or(|budgets_left| {
                    !is_healthy(self.state, task)
                        || budgets_left.get(&task.service).is_some_and(|left| *left > 0)
                });
                within_budget && !chosen.contains(i) && self.freed_share(*i) > 0
            };
            let remaining: Vec<usize> = (0..self.preemptible.len()).filter(allowed).collect();
            let lowest_priority = remaining.iter().map(|i| self.preemptible[*i].priority).min()?;
            let tier = || {
                remaining
                    .iter()
                    .copied()
                    .filter(|i| self.preemptible[*i].priority == lowest_priority)
            };
            let makes_fit = |i: &usize| {
                let mut extended = chosen.clone();
                extended.push(*i);
                self.fits(&extended)
            };
            let next = tier()
                .filter(makes_fit)
                .min_by_key(|i| self.reserved_share(*i))
                .or_else(|| tier().max_by_key(|i| (self.freed_share(*i), Reverse(*i))))?;
            chosen.push(next);
            let task = self.preemptible[next].task;
            if let Some(left) =
                budgets_left.as_mut().and_then(|budgets_left| budgets_left.get_mut(&task.service))
                && is_healthy(self.state, task)
            {
                *left = left.saturating_sub(1);
            }
        }
        // Spare the victims that turn out to be unnecessary, starting with high-priority and large tasks.
        chosen
            .sort_by_key(|i| Reverse((self.preemptible[*i].priority, self.reserved_share(*i), *i)));
        let mut position = 0;
        while position < chosen.len() {
            let spared = chosen.remove(position);
            if !self.fits(&chosen) {
                chosen.insert(position, spared);
                position += 1;
            }
        }
        Some(chosen)
    }

    fn fits(&self, chosen: &[usize]) -> bool {
        let mut used = self.candidate.expected_usage();
        for i in chosen {
            let reserved = self.preemptible[*i].spec.reservations;
            used.cpu_nanos = used.cpu_nanos.saturating_sub(reserved.cpu_nanos);
            used.memory_bytes = used.memory_bytes.saturating_sub(reserved.memory_bytes);
        }
        let node = self.candidate.node;
        let gone = |task: &Task| {
            fit::is_stopping(task) || chosen.iter().any(|i| self.preemptible[*i].task.id == task.id)
        };
        let projection = NodeProjection { is_gone: &gone, incoming: &self.candidate.claims };
        fit::resource_obstacle(self.candidate.capacity, used, self.request.spec.reservations)
            .is_none()
            && fit::extra_obstacle(self.state, node, self.request, projection).is_none()
    }

    /// Returns how much of the requested resources a victim would free, as a sum of millionths.
    fn freed_share(&self, i: usize) -> u128 {
        let (requested, victim) = (self.request.spec, self.preemptible[i].spec);
        let fraction = |reserved: u64, requested: u64| match requested {
            0 => 0,
            _ => u128::from(reserved.min(requested)) * PPM / u128::from(requested),
        };
        let ports = requested
            .host_ports
            .iter()
            .filter(|port| {
                victim.host_ports.iter().any(|reserved| reserved.node_port() == port.node_port())
            })
            .count();
        let generic = requested.generic.iter().map(|(kind, requested)| {
            fraction(victim.generic.get(kind).copied().unwrap_or(0), *requested)
        });
        fraction(victim.reservations.cpu_nanos, requested.reservations.cpu_nanos)
            + fraction(victim.reservations.memory_bytes, requested.reservations.memory_bytes)
            + generic.sum::<u128>()
            + ports as u128 * PPM
    }

    /// Returns the share of the node that a victim reserves, in millionths.
    fn reserved_share(&self, i: usize) -> u128 {
        let (capacity, reserved) = (self.candidate.capacity, self.preemptible[i].spec.reservations);
        let share =
            |reserved: u64, capacity: u64| u128::from(reserved) * PPM / u128::from(capacity.max(1));
        share(reserved.cpu_nanos, capacity.cpu_nanos)
            + share(reserved.memory_bytes, capacity.memory_bytes)
    }

    fn cost(&self, chosen: &[usize], mut budgets_left: BTreeMap<ServiceId, u32>) -> PreemptionCost {
        let mut budget_violations = 0;
        for task in chosen
            .iter()
            .map(|i| self.preemptible[*i].task)
            .filter(|task| is_healthy(self.state, task))
        {
            match budgets_left.get_mut(&task.service) {
                Some(left @ 1..) => *left -= 1,
                _ => budget_violations += 1,
            }
        }
        let excess: u128 = chosen.iter().map(|i| self.reserved_share(*i)).sum();
        PreemptionCost {
            budget_violations,
            priority: chosen.iter().map(|i| self.preemptible[*i].priority).max().unwrap_or(0),
            victims: chosen.len(),
            excess: u64::try_from(excess).unwrap_or(u64::MAX),
        }
    }
}
