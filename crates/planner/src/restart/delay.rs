//! Determines whether a task still waits for its restart delay.

use cluster_model::{DesiredState, State, Task, TaskReason};

use super::backoff;
use crate::now::if_upcoming;

/// Returns the earliest time at which the task may run, or `None` if it may run now. A wait that exceeds the longest delay of
/// the restart policy is ignored.
pub(crate) fn delayed_until_ms(state: &State, task: &Task, now_ms: u64) -> Option<u64> {
    let at_ms = Some(task.extras.not_before_ms).filter(|at_ms| *at_ms > now_ms)?;
    let spec = state.service(task.service)?.task_spec(task.revision)?;
    if_upcoming(now_ms, at_ms, backoff::max_delay_ms(&spec.restart))
}

/// Returns whether the scheduler must not assign the task yet. That is the case during the restart delay if the
/// previous task failed before it started: a worker prepares an assigned task at once, so the failure would repeat
/// without back-off.
pub(crate) fn delays_scheduling(state: &State, task: &Task, now_ms: u64) -> bool {
    task.desired == DesiredState::Ready
        && task.reason == TaskReason::Restart
        && delayed_until_ms(state, task, now_ms).is_some()
        && state
            .tasks_of_slot(task.service, task.slot)
            .filter(|other| other.id != task.id && other.status.state.is_terminal())
            .max_by_key(|other| other.creation_order())
            .is_some_and(|last| last.status.started_at_ms == 0)
}
