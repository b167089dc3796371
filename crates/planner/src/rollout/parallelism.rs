//! Limits how many slots are updated at once, and chooses the next slots.
//!
//! A slot holds an update permit from the start of its update until its new task has been up long enough or has failed.
//! Slots that are not running are updated first. A running task continues until the new task can take over, which means
//! that the new task is running too, or is fully prepared.

use cluster_model::{DesiredState, NewTask, Task, TaskReason};

use super::progress::{RolloutProgress, SlotProgress, is_worth_keeping};
use super::{canary, may_advance, starts_before_stop, updates_draining_task};
use crate::now::upcoming_deadline;
use crate::slots::{ServicePlanInput, Slot, StageSteps};
use crate::{PlanNote, volumes};

enum UpdatePermit {
    Free,
    HeldUntil(u64),
    Held,
}

pub(crate) fn plan(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    let outdated =
        |slot: &Slot<'_>| slot.active_or_ended_task().is_some_and(|old| view.is_outdated(old));
    if view.service.spec.mode.is_job() || !view.slots.iter().any(|slot| outdated(&slot)) {
        return;
    }
    if view.canary_count() > 0 {
        canary::plan(view, view.rollout_progress(), steps);
        return;
    }
    if !may_advance(view) {
        return;
    }
    let progress = view.rollout_progress();
    let (unplaced, waiting): (Vec<&SlotProgress<'_>>, Vec<&SlotProgress<'_>>) = progress
        .slots
        .iter()
        .filter(|status| status.outdated && may_start_update(view, status))
        .partition(|status| status.never_placed());
    for old in unplaced.iter().filter_map(|status| status.existing_task) {
        if !steps.take_quota() {
            return;
        }
        replace_stop_first(view, old, TaskReason::ScaleUp, steps);
    }
    let mut next: Vec<(&Task, &SlotProgress<'_>)> =
        waiting.into_iter().filter_map(|status| Some((status.existing_task?, status))).collect();
    next.sort_unstable_by_key(|(old, _)| (view.is_live(old), old.is_serving(), old.slot));
    let permits = free_permits(view, progress, !next.is_empty(), steps);
    for (old, status) in next.into_iter().take(permits) {
        if !steps.take_quota() {
            return;
        }
        if is_worth_keeping(view, old) {
            create_replacement(view, &status.slot, old, steps);
        } else {
            replace_stop_first(view, old, TaskReason::Update, steps);
        }
    }
}

/// Returns whether the slot's update has not started yet, or may start again.
fn may_start_update(view: &ServicePlanInput<'_>, status: &SlotProgress<'_>) -> bool {
    if status.slot.replacement().is_some() || status.slot.ended_replacement().is_some() {
        return false;
    }
    let is_copying_data = |old| volumes::running_transfer(view.state, view.service, old).is_some();
    if status.existing_task.is_some_and(is_copying_data) {
        return false;
    }
    // A running task is not stopped for a revision that has exhausted its attempts, and is not moved by a drain and an
    // update at once.
    let must_keep = |old| {
        let leaves =
            status.must_leave_node(view) && !updates_draining_task(view, &status.slot, old);
        is_worth_keeping(view, old) && (status.is_exhausted(view) || leaves)
    };
    !status.existing_task.is_some_and(must_keep)
}

/// Returns the number of free permits. If slots are waiting for one, also schedules a wake-up for the next release, or
/// notes which slot blocks the update.
fn free_permits(
    view: &ServicePlanInput<'_>,
    progress: &RolloutProgress<'_>,
    has_waiters: bool,
    steps: &mut StageSteps,
) -> usize {
    let parallelism = view.service.update_policy().parallelism.resolve(progress.slot_count());
    let limit = match usize::try_from(parallelism).unwrap_or(usize::MAX) {
        0 => usize::MAX,
        limit => limit,
    };
    let mut held = 0;
    for status in &progress.slots {
        match slot_permit(view, progress, status) {
            UpdatePermit::Free => continue,
            UpdatePermit::HeldUntil(at_ms) if has_waiters => steps.wake_at(at_ms),
            UpdatePermit::Held if has_waiters => steps.note(PlanNote::RolloutWaits {
                service: view.service.id,
                slot: status.slot.number(),
            }),
            UpdatePermit::HeldUntil(_) | UpdatePermit::Held => {}
        }
        held += 1;
    }
    limit.saturating_sub(held)
}

fn slot_permit(
    view: &ServicePlanInput<'_>,
    progress: &RolloutProgress<'_>,
    status: &SlotProgress<'_>,
) -> UpdatePermit {
    let delay_ms = view.service.update_policy().delay_ms;
    let held_for = |start_ms, duration_ms| {
        upcoming_deadline(view.now_ms, start_ms, duration_ms)
            .map_or(UpdatePermit::Free, UpdatePermit::HeldUntil)
    };
    match (status.up_to_date_task, status.failure) {
        (Some(task), _) if task.is_serving() => {
            held_for(progress.ready_since(task), delay_ms.max(progress.settle_ms))
        }
        // The slot was updated again after a pause, so its earlier failure does not release the permit.
        (Some(task), Some(_)) if task.fills_slot() && task.restarts == 0 => UpdatePermit::Held,
        (_, Some(failure)) => held_for(failure.last.status.at_ms, delay_ms),
        (Some(_), None) if !status.waits_for_capacity() => UpdatePermit::Held,
        (_, None) => UpdatePermit::Free,
    }
}

fn replace_stop_first(
    view: &ServicePlanInput<'_>,
    old: &Task,
    reason: TaskReason,
    steps: &mut StageSteps,
) {
    steps.set_desired(old, DesiredState::Shutdown, TaskReason::Update);
    let alive = view.state.tasks_of_slot(old.service, old.slot).any(Task::holds_resources);
    let desired = if alive { DesiredState::Ready } else { DesiredState::Running };
    let task =
        NewTask { desired, target: old.extras.pinned_node, ..NewTask::new(old.slot, reason) };
    steps.create_task(view.service.revision, task);
}

/// Creates a replacement with the new revision while the slot's active task keeps running.
pub(super) fn create_replacement(
    view: &ServicePlanInput<'_>,
    slot: &Slot<'_>,
    active: &Task,
    steps: &mut StageSteps,
) {
    let must_wait = !starts_before_stop(view) || slot.has_alive_task(Some(active.id));
    let task = NewTask {
        desired: if must_wait { DesiredState::Ready } else { DesiredState::Running },
        target: active.extras.pinned_node,
        beside: Some(active.id),
        ..NewTask::new(active.slot, TaskReason::Update)
    };
    steps.create_task(view.service.revision, task);
}
