//! Summarizes the task failures of the last hour, as far as the state still contains the failed tasks.

use std::collections::BTreeMap;

use cluster_model::spec::RestartCondition;
use cluster_model::task::FailureReason;
use cluster_model::{ObservedState, Service, Task, TaskReason};
use cluster_pb::control::v1::Failures;

const HOUR_MS: u64 = 3_600_000;

/// Summarizes the failures among `tasks`, which must contain all tasks that the state has for their slots.
pub fn failures_in_last_hour<'a>(
    service: &Service,
    tasks: impl Iterator<Item = &'a Task>,
    now_ms: u64,
) -> Failures {
    let since_ms = now_ms.saturating_sub(HOUR_MS);
    let recent = tasks.filter(|task| task.status.at_ms >= since_ms && has_failed(service, task));
    let failed: Vec<&Task> = recent.collect();
    let Some(latest) = failed.iter().max_by_key(|task| task.status.at_ms) else {
        return Failures::default();
    };
    let mut oldest_by_slot = BTreeMap::new();
    for task in &failed {
        let oldest = oldest_by_slot.entry((task.service, task.slot)).or_insert(task);
        if task.created_at_ms < oldest.created_at_ms {
            *oldest = task;
        }
    }
    // If the oldest failed task of a slot was itself a restart within the hour, an earlier failure is no longer in the
    // state. `more` then indicates that the count is only a lower bound.
    let more = oldest_by_slot
        .values()
        .any(|oldest| oldest.restarts > 0 && oldest.created_at_ms >= since_ms);
    Failures { count: failed.len() as u32, more, cause: describe_cause(latest) }
}

pub fn has_failed(service: &Service, task: &Task) -> bool {
    match task.status.state {
        ObservedState::Failed | ObservedState::Rejected | ObservedState::Lost => true,
        // A long-running service is restarted even after a successful exit, so that exit counts as a failure.
        ObservedState::Complete => {
            let condition = service.task_spec(task.revision).map(|spec| spec.restart.condition);
            !service.spec.mode.is_job()
                && task.reason != TaskReason::Exhausted
                && condition.is_none_or(|policy| policy == RestartCondition::Any)
        }
        _ => false,
    }
}

/// Why a task failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureCause {
    OutOfMemory,
    Unhealthy,
    NodeLost,
    StartFailed,
    Exited,
}

impl FailureCause {
    pub const ALL: [Self; 5] =
        [Self::OutOfMemory, Self::Unhealthy, Self::NodeLost, Self::StartFailed, Self::Exited];

    pub fn from_task(task: &Task) -> Self {
        let is_unhealthy =
            task.is_unhealthy() || task.conditions().failure == Some(FailureReason::Unhealthy);
        match task.status.state {
            _ if task.status.oom => Self::OutOfMemory,
            ObservedState::Lost => Self::NodeLost,
            _ if is_unhealthy => Self::Unhealthy,
            ObservedState::Rejected => Self::StartFailed,
            _ if task.failed_to_listen() => Self::StartFailed,
            _ => Self::Exited,
        }
    }

    /// Returns the value of the `cause` label in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::OutOfMemory => "out_of_memory",
            Self::Unhealthy => "unhealthy",
            Self::NodeLost => "node_lost",
            Self::StartFailed => "start_failed",
            Self::Exited => "exited",
        }
    }
}

fn describe_cause(task: &Task) -> String {
    match (FailureCause::from_task(task), task.status.details.exit_code) {
        (FailureCause::OutOfMemory, _) => "out of memory".to_owned(),
        (FailureCause::Unhealthy, _) => "unhealthy".to_owned(),
        (FailureCause::NodeLost, _) => "node lost".to_owned(),
        (FailureCause::StartFailed, _) => "could not start".to_owned(),
        (FailureCause::Exited, Some(code)) => format!("exit code {code}"),
        (FailureCause::Exited, None) => "ended".to_owned(),
    }
}
