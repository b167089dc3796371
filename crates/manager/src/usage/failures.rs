//! The failures of the last hour, as far as the state still has their tasks.

use std::collections::BTreeMap;

use cluster_model::spec::RestartCondition;
use cluster_model::task::FailureReason;
use cluster_model::{Observed, Reason, Service, Task};
use cluster_pb::control::v1::Failures;

const HOUR_MS: u64 = 3_600_000;

/// Among these tasks of the service, which are all that the state has of their slots.
pub fn last_hour<'a>(
    service: &Service,
    tasks: impl Iterator<Item = &'a Task>,
    now_ms: u64,
) -> Failures {
    let since_ms = now_ms.saturating_sub(HOUR_MS);
    let ended = tasks.filter(|task| task.status.at_ms >= since_ms && has_failed(service, task));
    let failed: Vec<&Task> = ended.collect();
    let Some(latest) = failed.iter().max_by_key(|task| task.status.at_ms) else {
        return Failures::default();
    };
    let mut first_of_slot = BTreeMap::new();
    for task in &failed {
        let first = first_of_slot.entry((task.service, task.slot)).or_insert(task);
        if task.created_at_ms < first.created_at_ms {
            *first = task;
        }
    }
    // It was made within the hour for one that had ended, and that one is not here.
    let more = first_of_slot.values().any(|it| it.restarts > 0 && it.created_at_ms >= since_ms);
    Failures { count: failed.len() as u32, more, cause: cause(latest) }
}

pub fn has_failed(service: &Service, task: &Task) -> bool {
    match task.status.state {
        Observed::Failed | Observed::Rejected | Observed::Lost => true,
        // A server that ends without an error is started again all the same.
        Observed::Complete => {
            let condition = service.task_spec(task.revision).map(|spec| spec.restart.condition);
            !service.spec.mode.is_job()
                && task.reason != Reason::Exhausted
                && condition.is_none_or(|it| it == RestartCondition::Any)
        }
        _ => false,
    }
}

/// Why a task failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    OutOfMemory,
    Unhealthy,
    NodeLost,
    StartFailed,
    Exited,
}

impl Cause {
    pub const ALL: [Self; 5] =
        [Self::OutOfMemory, Self::Unhealthy, Self::NodeLost, Self::StartFailed, Self::Exited];

    pub fn from_task(task: &Task) -> Self {
        let is_unhealthy =
            task.is_unhealthy() || task.conditions().failure == Some(FailureReason::Unhealthy);
        match task.status.state {
            _ if task.status.oom => Self::OutOfMemory,
            Observed::Lost => Self::NodeLost,
            _ if is_unhealthy => Self::Unhealthy,
            Observed::Rejected => Self::StartFailed,
            _ if task.failed_to_listen() => Self::StartFailed,
            _ => Self::Exited,
        }
    }

    /// The value of the label `cause` in metrics.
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

fn cause(task: &Task) -> String {
    match (Cause::from_task(task), task.status.details.exit_code) {
        (Cause::OutOfMemory, _) => "out of memory".to_owned(),
        (Cause::Unhealthy, _) => "unhealthy".to_owned(),
        (Cause::NodeLost, _) => "node lost".to_owned(),
        (Cause::StartFailed, _) => "could not start".to_owned(),
        (Cause::Exited, Some(code)) => format!("exit code {code}"),
        (Cause::Exited, None) => "ended".to_owned(),
    }
}
