//! Computes the differences between two states, slot by slot.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_model::task::RescheduleCause;
use cluster_model::{NodeId, ObservedState, ServiceId, State, Task, TaskReason};

use super::{Forecast, SlotEffect};
use crate::drain;

type TasksBySlot<'a> = BTreeMap<(ServiceId, u32), &'a Task>;

pub(super) fn compare(before: &State, after: &State) -> Forecast {
    let mut forecast = Forecast::default();
    let (old, new) = (tasks_by_slot(before), tasks_by_slot(after));
    for (key, task) in &old {
        match new.get(key) {
            Some(next) => record_changed(before, after, task, next, &mut forecast),
            None => record_stopped(before, after, task, &mut forecast),
        }
    }
    for (key, task) in new.iter().filter(|(key, _)| !old.contains_key(key)) {
        let ran_before = before.tasks_of_slot(key.0, key.1).any(|old| old.id == task.id);
        if !ran_before {
            record_started(after, task, None, &mut forecast);
        }
    }
    forecast
}

/// Returns the task of each slot: the newest task that fills the slot or has completed it.
fn tasks_by_slot(state: &State) -> TasksBySlot<'_> {
    let mut slots = TasksBySlot::new();
    for task in state.tasks() {
        let is_completion = || {
            let is_job = state.service(task.service).is_some_and(|s| s.spec.mode.is_job());
            is_job && task.status.state == ObservedState::Complete
        };
        if !(task.fills_slot() || is_completion()) {
            continue;
        }
        let newest = slots.entry((task.service, task.slot)).or_insert(task);
        if task.creation_order() > newest.creation_order() {
            *newest = task;
        }
    }
    slots
}

fn record_stopped(before: &State, after: &State, task: &Task, forecast: &mut Forecast) {
    let Some(from) = task.node.filter(|_| task.fills_slot()) else { return };
    let reason = match after.task(task.id) {
        Some(ended) if !ended.fills_slot() => ended.reason.clone(),
        _ if after.service(task.service).is_none_or(|service| service.removed) => {
            TaskReason::ServiceRemoved
        }
        _ => TaskReason::ScaleDown,
    };
    let effect = slot_effect(before, task, Some(from), None, reason.to_string().into());
    match reason {
        TaskReason::Reschedule(RescheduleCause::Preempted) => forecast.preempted.push(effect),
        _ => forecast.stopped.push(effect),
    }
}

fn record_changed(
    before: &State,
    after: &State,
    task: &Task,
    next: &Task,
    forecast: &mut Forecast,
) {
    if task.id == next.id {
        // The task is the same: it was placed, or it ran to completion.
        if task.node.is_none() {
            record_started(after, next, Some(task), forecast);
        }
        return;
    }
    let Some(from) = task.node.filter(|_| task.fills_slot()) else {
        record_started(after, next, Some(task), forecast);
        return;
    };
    if next.reason == TaskReason::Reschedule(RescheduleCause::Preempted) {
        let reason = next.reason.to_string().into();
        forecast.preempted.push(slot_effect(before, task, Some(from), next.node, reason));
    }
    match next.node {
        None => record_started(after, next, Some(task), forecast),
        Some(to) => {
            let interrupts = stops_first(after, next, from);
            let suffix = if interrupts { "; it stops before it starts there" } else { "" };
            let reason = format!("{}{suffix}", next.reason).into();
            let effect = SlotEffect {
                interrupts,
                ..slot_effect(before, task, Some(from), Some(to), reason)
            };
            if from == to {
                forecast.replaced.push(effect);
            } else {
                forecast.moved.push(effect);
            }
        }
    }
}

/// Returns whether the old task stops before its replacement runs.
fn stops_first(after: &State, next: &Task, from: NodeId) -> bool {
    let is_forced = after.node(from).is_some_and(|node| node.spec.drain.force);
    let service = after.service(next.service);
    let overlaps = !is_forced && service.is_some_and(|service| drain::may_overlap(after, service));
    matches!(next.reason, TaskReason::Reschedule(_)) && !overlaps
}

/// Records a slot that has a new task, or whose task has become pending.
fn record_started(after: &State, task: &Task, previous: Option<&Task>, forecast: &mut Forecast) {
    if task.node.is_some() {
        let reason = task.reason.to_string().into();
        forecast.started.push(slot_effect(after, task, None, task.node, reason));
        return;
    }
    if previous.is_none_or(|previous| previous.node.is_some()) {
        let reason = task.status.details.message.clone();
        let mut reason = reason.unwrap_or_else(|| "waits for a node".into());
        let old = task.extras.overlaps_with.and_then(|old| after.task(old));
        if old.is_some_and(Task::fills_slot) {
            reason = format!("stays until another node can take it: {reason}").into();
        } else if previous.is_some() {
            reason = format!("stops and waits: {reason}").into();
        }
        let from = previous.and_then(|previous| previous.node);
        forecast.pending.push(slot_effect(after, task, from, None, reason));
    }
}

fn slot_effect(
    state: &State,
    task: &Task,
    from: Option<NodeId>,
    to: Option<NodeId>,
    reason: Arc<str>,
) -> SlotEffect {
    let name = state.service(task.service).map(|service| service.spec.name.clone());
    let (service, slot) = (task.service, task.slot);
    SlotEffect {
        service,
        name: name.unwrap_or_default(),
        slot,
        from,
        to,
        reason,
        interrupts: false,
    }
}
