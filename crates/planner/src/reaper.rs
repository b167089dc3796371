//! Prunes the task history: each slot keeps its last few tasks, and removed slots keep none.
//!
//! Tasks of removed services are not handled here, because `apply` deletes them as they end.

use cluster_model::{DesiredState, Task};

use crate::slots::{ServicePlanInput, Slot, StageSteps};
use crate::{global, rollout};

/// Number of tasks that are kept for each slot, including the current one.
const HISTORY_LIMIT: usize = 5;
/// Upper bound of the history if the restart policy counts attempts within a window.
const MAX_WINDOW_HISTORY: usize = 51;

pub(crate) fn plan(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    let limit = history_limit(view);
    for slot in view.slots.iter() {
        let is_complete = view.completed_task(&slot).is_some();
        // The stopped tasks of a sleeping service are the baseline of its next rollout, and keep its volumes grouped.
        let slot_exists = view.is_occupied(&slot)
            || is_complete
            || view.service.can_sleep()
            || global::has_known_node(view, &slot);
        let keep = if slot_exists { limit } else { 0 };
        if slot.tasks().count() <= keep {
            continue;
        }
        for task in prunable_tasks(view, &slot, keep) {
            if !steps.take_quota() {
                return;
            }
            steps.delete_task(task);
        }
    }
}

/// Returns the number of tasks to keep for each slot. Attempts within a window are counted from the history, so it must
/// cover all of them.
fn history_limit(view: &ServicePlanInput<'_>) -> usize {
    let needed = view
        .service
        .task_spec(view.service.revision)
        .map(|spec| spec.restart)
        .filter(|policy| policy.window_ms.is_some())
        .and_then(|policy| policy.max_attempts)
        .map_or(0, |max| usize::try_from(max).unwrap_or(usize::MAX).saturating_add(1));
    needed.clamp(HISTORY_LIMIT, MAX_WINDOW_HISTORY)
}

/// Returns the oldest tasks beyond the limit. Tasks that still affect a decision are kept: tasks that have not ended or
/// whose end was not handled, tasks that mark the slot as exhausted or complete, the first failure of the current
/// rollout, and the old task with which the rollout's checks compare new tasks.
fn prunable_tasks<'a>(view: &ServicePlanInput<'a>, slot: &Slot<'a>, keep: usize) -> Vec<&'a Task> {
    let markers = [
        slot.exhausted_task(),
        slot.recorded_completion(view.service.revision),
        view.completed_task(slot),
        rollout::first_failure(view, slot),
        rollout::gate_baseline(view, slot),
    ];
    let is_marker = |task: &Task| markers.iter().flatten().any(|marker| marker.id == task.id);
    let (mut prunable, retained): (Vec<&Task>, Vec<&Task>) = slot.tasks().partition(|task| {
        let is_needed = keep > 0 && is_marker(task);
        task.status.state.is_terminal() && task.desired > DesiredState::Running && !is_needed
    });
    prunable.sort_unstable_by_key(|task| task.creation_order());
    let excess = prunable.len().saturating_sub(keep.saturating_sub(retained.len()));
    prunable.truncate(excess);
    prunable
}
