//! Replicated services: keeps the number of occupied slots equal to the number of replicas.
//!
//! New slots get the lowest free numbers. When a service scales down, the state of the tasks determines which slots are
//! removed, so the remaining numbers may have gaps. The remaining slots are never modified.

use std::collections::BTreeMap;

use cluster_model::spec::ServiceMode;
use cluster_model::{DesiredState, NewTask, NodeId, TaskReason};

use crate::slots::{ServicePlanInput, Slot, StageSteps};

pub(crate) fn plan(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    let ServiceMode::Replicated { replicas } = view.service.mode() else { return };
    let target = replicas as usize;
    let occupied = || view.slots.iter().filter(|slot| view.is_occupied(slot));
    let occupied_count = occupied().count();
    if occupied_count < target {
        scale_up(view, target - occupied_count, steps);
    } else if occupied_count > target {
        scale_down(view, &occupied().collect::<Vec<_>>(), target, steps);
    }
}

fn scale_up(view: &ServicePlanInput<'_>, missing: usize, steps: &mut StageSteps) {
    let mut slots = view.slots.iter().skip_while(|slot| slot.number() == 0).peekable();
    let free = (1u32..)
        .map(|number| (number, slots.next_if(|slot| slot.number() == number)))
        .filter(|(_, previous)| previous.is_none_or(|slot| !view.is_occupied(&slot)));
    for (number, previous) in free.take(missing) {
        if !steps.take_quota() {
            return;
        }
        let reason = match previous.and_then(|slot| slot.newest_task()) {
            // The restart attempts were exhausted under an older revision; the current revision gets new attempts.
            Some(last) if last.reason == TaskReason::Exhausted => TaskReason::Update,
            _ => TaskReason::ScaleUp,
        };
        // A task from an earlier use of this slot number may still be stopping.
        let alive = previous.is_some_and(|slot| slot.has_alive_task(None));
        let desired = if alive { DesiredState::Ready } else { DesiredState::Running };
        let task = NewTask { desired, ..NewTask::new(number, reason) };
        steps.create_task(view.new_slot_revision(), task);
    }
}

/// Removes the excess slots. The first to go are slots that are not running, then slots that are not ready, then slots
/// on the node with the most tasks of this service, and then slots with the highest number.
fn scale_down(
    view: &ServicePlanInput<'_>,
    occupied: &[Slot<'_>],
    target: usize,
    steps: &mut StageSteps,
) {
    let mut node_counts: BTreeMap<NodeId, u32> = BTreeMap::new();
    let mut order: Vec<(u8, u32, u32, usize)> = Vec::with_capacity(occupied.len());
    for (index, slot) in occupied.iter().enumerate() {
        // If the slot has an old task and a replacement, the one that runs represents the slot.
        let active =
            slot.replacement().filter(|task| view.is_live(task)).or_else(|| slot.active_task());
        let health_rank = match active {
            None => 0,
            Some(task) if task.node.is_none() => 1,
            Some(task) if !view.is_live(task) => 2,
            Some(_) if !slot.tasks().any(|task| view.is_serving(task)) => 3,
            Some(_) => 4,
        };
        // This is the n-th replica on its node. Removing the highest n first balances the nodes.
        let nth = match active.and_then(|task| task.node).filter(|_| health_rank == 4) {
            Some(node) => {
                let count = node_counts.entry(node).or_default();
                *count += 1;
                *count
            }
            None => 0,
        };
        order.push((health_rank, u32::MAX - nth, u32::MAX - slot.number(), index));
    }
    order.sort_unstable();
    for (.., index) in order.into_iter().take(occupied.len() - target) {
        if !steps.take_quota() {
            return;
        }
        for task in occupied[index].tasks().filter(|task| task.desired != DesiredState::Remove) {
            // A sleeping service keeps its task history, except for a task that would mark the slot as occupied.
            if !view.service.is_asleep() || task.reason == TaskReason::Exhausted {
                steps.set_desired(task, DesiredState::Remove, TaskReason::ScaleDown);
            } else if task.should_run() {
                steps.set_desired(task, DesiredState::Shutdown, TaskReason::ScaleDown);
            }
        }
    }
}
