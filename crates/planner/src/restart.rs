//! Restart and reschedule: handles tasks that ended although they should be running.
//!
//! Restart: the task exited by itself, so its restart policy applies and counts an attempt. If the task failed during
//! an update that has stopped advancing, its slot returns to the previous revision. That happens only if the restart
//! condition requires a successor, or if the update stopped a running task to make way for the failed one.
//!
//! Reschedule: the task's node was lost. That is not the task's failure and costs no attempt.
//!
//! In both cases the successor is created at once, and its worker prepares it (pulls the image and creates the
//! container) while it waits. This stage also sets it to run when its delay has elapsed and no other task in the slot
//! may be alive. If a task could not even start, preparation is the step that fails, so its successor is not scheduled
//! before its delay has elapsed.
//!
//! A *replacement* is a new task that an update or drain starts while the old task still runs; its `beside` field
//! (stored as `overlaps_with`) names the old task. A replacement that ends is shut down (`Withdrawn`), or followed by
//! another as long as the update needs one. If the old task ends, its replacement takes over.

mod attempts;
mod backoff;
pub(crate) mod delay;

use cluster_model::spec::RestartPolicy;
use cluster_model::task::RescheduleCause;
use cluster_model::{DesiredState, NewTask, ObservedState, Task, TaskReason};

use self::delay::delayed_until_ms;
use crate::slots::{ServicePlanInput, Slot, StageSteps};
use crate::{drain, rollout};

pub(crate) fn plan(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    for slot in view.slots.iter() {
        for task in [slot.active_task(), slot.replacement()].into_iter().flatten() {
            start_when_due(view, &slot, task, steps);
        }
        if slot.ended_tasks().next().is_none() {
            continue;
        }
        if !steps.take_quota() {
            return;
        }
        let last = task_needing_successor(view, &slot);
        for task in slot.ended_tasks().filter(|task| Some(task.id) != last.map(|last| last.id)) {
            let was_replacement = task.extras.overlaps_with.is_some()
                && slot.active_task().map(|t| t.id) == task.extras.overlaps_with;
            let reason = match task.status.state {
                _ if was_replacement => TaskReason::Withdrawn,
                ObservedState::Lost => TaskReason::Reschedule(RescheduleCause::NodeDown),
                _ => TaskReason::Restart,
            };
            steps.set_desired(task, DesiredState::Shutdown, reason);
        }
        if let Some(last) = last {
            plan_successor(view, &slot, last, steps);
        }
    }
}

/// Returns the ended task of a slot that needs a successor: the task that filled the slot, or a replacement of the
/// slot's active task if the update or drain still needs one.
fn task_needing_successor<'a>(view: &ServicePlanInput<'_>, slot: &Slot<'a>) -> Option<&'a Task> {
    match slot.active_task() {
        None => slot.active_or_ended_task(),
        Some(active) => slot.ended_replacement().filter(|task| {
            if task.revision == active.revision {
                return drain::move_reason(view.state, view.service, active).is_some();
            }
            rollout::needs_replacement(view, slot, active) && !view.is_outdated(task)
        }),
    }
}

/// Starts a waiting successor, or schedules a wake-up for the end of its delay.
fn start_when_due(
    view: &ServicePlanInput<'_>,
    slot: &Slot<'_>,
    task: &Task,
    steps: &mut StageSteps,
) {
    let is_blocked_by = |other: &Task| {
        let is_alive = task.extras.overlaps_with == Some(other.id) && other.holds_resources();
        is_alive && !rollout::may_run_with(view, task.revision, other)
    };
    let has_to_wait = || slot.tasks().any(is_blocked_by);
    if task.desired != DesiredState::Ready || slot.has_conflicting_task(task) || has_to_wait() {
        return;
    }
    if let Some(at_ms) = delayed_until_ms(view.state, task, view.now_ms) {
        steps.wake_at(at_ms);
    } else if steps.take_quota() {
        steps.set_desired(task, DesiredState::Running, task.reason.clone());
    }
}

fn restart_policy<'a>(view: &ServicePlanInput<'a>, task: &Task) -> Option<&'a RestartPolicy> {
    view.service.task_spec(task.revision).map(|spec| &spec.restart)
}

/// Creates the successor of an ended task, or marks the slot's attempts as exhausted.
fn plan_successor(
    view: &ServicePlanInput<'_>,
    slot: &Slot<'_>,
    last: &Task,
    steps: &mut StageSteps,
) {
    let is_job = view.service.spec.mode.is_job();
    if is_job && last.status.state == ObservedState::Complete {
        return;
    }
    let mut new = NewTask {
        slot: last.slot,
        desired: DesiredState::Running,
        reason: TaskReason::Restart,
        not_before_ms: delayed_until_ms(view.state, last, view.now_ms).unwrap_or(0),
        restarts: last.restarts,
        target: last.extras.pinned_node,
        beside: last
            .extras
            .overlaps_with
            .filter(|old_id| slot.active_task().is_some_and(|active| active.id == *old_id)),
    };
    let mut revision = last.revision;
    if last.status.state == ObservedState::Lost {
        let node_exists = last.node.is_some_and(|node| view.state.node(node).is_some());
        new.reason = TaskReason::Reschedule(if node_exists {
            RescheduleCause::NodeDown
        } else {
            RescheduleCause::NodeRemoved
        });
    } else if new.beside.is_none()
        && rollout::reverts_slot(view, last)
        // A one-shot program, such as a migration, must not be followed by its previous release.
        && (restart_policy(view, last).is_some_and(|policy| attempts::meets_condition(policy, last, is_job))
            || failed_after_stopping_predecessor(slot, last))
    {
        new.reason = TaskReason::Update;
        new.restarts = 0;
        new.not_before_ms = 0;
        revision = view.new_slot_revision();
    } else if let Some(policy) = restart_policy(view, last)
        .filter(|policy| attempts::allows_restart(policy, slot, last, is_job, view.now_ms))
    {
        let (restarts, delay_ms) = backoff::next_restart(policy, last);
        new.restarts = restarts;
        new.not_before_ms = new.not_before_ms.max(view.now_ms.saturating_add(delay_ms));
    } else if !is_job && new.beside.is_none() && has_untried_revision(view, slot, last) {
        // A rollout skips slots whose task is equivalent to the current revision, so these are updated here.
        if view.new_slot_revision() == view.service.revision && view.is_outdated(last) {
            // Wait until the rollout reaches this slot within its limits, or the task's own policy allows another
            // attempt.
            let policy = restart_policy(view, last);
            let at_ms =
                policy.and_then(|p| attempts::next_window_expiry_ms(p, slot, last, view.now_ms));
            at_ms.into_iter().for_each(|at_ms| steps.wake_at(at_ms));
            return;
        }
        new.reason = TaskReason::Update;
        new.restarts = 0;
        new.not_before_ms = 0;
        revision = view.new_slot_revision();
    } else {
        steps.set_desired(last, DesiredState::Shutdown, TaskReason::Exhausted);
        return;
    }
    if new.not_before_ms <= view.now_ms {
        new.not_before_ms = 0;
    }
    let runs_with = |old: &&Task| rollout::may_run_with(view, revision, old);
    let overlapping = slot.active_task().filter(|old| new.beside == Some(old.id)).filter(runs_with);
    if new.not_before_ms > 0 || slot.has_alive_task(overlapping.map(|old| old.id)) {
        new.desired = DesiredState::Ready;
    }
    steps.set_desired(last, DesiredState::Shutdown, new.reason.clone());
    if new.not_before_ms > 0 {
        steps.wake_at(new.not_before_ms);
    }
    steps.create_task(revision, new);
}

/// Returns whether the task failed after the update had stopped its predecessor. In that case the program is
/// long-running, because the predecessor of a one-shot program would have exited by itself.
fn failed_after_stopping_predecessor(slot: &Slot<'_>, last: &Task) -> bool {
    let earlier = slot.tasks().filter(|task| task.revision != last.revision && task.has_started());
    let was_stopped = |task: &Task| {
        let has_ended_itself =
            matches!(task.status.state, ObservedState::Complete | ObservedState::Failed);
        !task.should_run() && task.reason == TaskReason::Update && !has_ended_itself
    };
    last.status.state != ObservedState::Complete
        && earlier.max_by_key(|task| task.creation_order()).is_some_and(was_stopped)
}

/// Returns whether there is another revision that this slot has not tried yet. This matters when the task's own policy
/// allows no further attempt.
fn has_untried_revision(view: &ServicePlanInput<'_>, slot: &Slot<'_>, last: &Task) -> bool {
    let candidate = view.new_slot_revision();
    last.revision != view.service.revision
        && last.revision != candidate
        && slot.exhausted_task().is_none_or(|exhausted| exhausted.revision != candidate)
}
