//! Decides whether a restart policy allows another attempt.

use cluster_model::spec::{RestartCondition, RestartPolicy};
use cluster_model::{ObservedState, Task};

use crate::now::upcoming_deadline;
use crate::slots::Slot;

/// Returns whether the policy allows a successor for a task that exited by itself.
pub(super) fn allows_restart(
    policy: &RestartPolicy,
    slot: &Slot<'_>,
    last: &Task,
    is_job: bool,
    now_ms: u64,
) -> bool {
    meets_condition(policy, last, is_job)
        && policy.max_attempts.is_none_or(|max| count_attempts(policy, slot, last, now_ms) < max)
}

/// Returns whether the policy restarts a task that ended in this way, regardless of the number of attempts.
pub(super) fn meets_condition(policy: &RestartPolicy, last: &Task, is_job: bool) -> bool {
    match policy.condition {
        RestartCondition::None => false,
        RestartCondition::OnFailure => last.status.state != ObservedState::Complete,
        // A job's task that completed has done its work.
        RestartCondition::Any => !is_job || last.status.state != ObservedState::Complete,
    }
}

/// Counts the slot's attempts under its revision, or only the attempts within the policy's window. Each task continues
/// the restart count of its predecessor, so the count at the start of the window is subtracted.
fn count_attempts(policy: &RestartPolicy, slot: &Slot<'_>, last: &Task, now_ms: u64) -> u32 {
    let Some(window_ms) = policy.window_ms else { return last.restarts };
    let history = || slot.tasks().filter(|task| task.revision == last.revision);
    let is_before_window =
        |task: &&Task| upcoming_deadline(now_ms, task.created_at_ms, window_ms).is_none();
    let restarts_before = history().filter(is_before_window).map(|task| task.restarts);
    let base = restarts_before.max().unwrap_or_else(|| {
        // No task from before the window is in the history, so the oldest task was itself an attempt within the window.
        history().map(|task| task.restarts).min().unwrap_or(0).saturating_sub(1)
    });
    last.restarts.saturating_sub(base)
}

/// Returns the next time at which one of the slot's tasks leaves the policy's window, which changes the count of
/// attempts.
pub(super) fn next_window_expiry_ms(
    policy: &RestartPolicy,
    slot: &Slot<'_>,
    last: &Task,
    now_ms: u64,
) -> Option<u64> {
    let window_ms = policy.window_ms?;
    let history = slot.tasks().filter(|task| task.revision == last.revision);
    history.filter_map(|task| upcoming_deadline(now_ms, task.created_at_ms, window_ms)).min()
}
