//! The last check before a task is sent to a worker of an older release.
//!
//! Such workers ignore unknown options, so a container that should be confined would run without its limits. The
//! scheduler avoids these nodes, but a downgraded worker may still be assigned a task that has not started. That task
//! must not start, and its user must learn why.

use cluster_model::ClusterVersion;
use cluster_model::{ObservedState, Service, StatusReport, Task, TaskSpec};

const UNSUPPORTED_SPEC_ERROR: &str = "the worker is of an older release and does not know all options of this \
                       container: upgrade it";

/// Returns whether the task must not be sent to a worker with this feature version. Tasks that have already started are
/// still sent.
pub(super) fn must_withhold_task(
    service: &Service,
    task: &Task,
    worker_version: ClusterVersion,
) -> bool {
    let observed = task.status.state;
    let has_not_started =
        observed <= ObservedState::Assigned || observed == ObservedState::Rejected;
    let is_unsupported = |spec: &TaskSpec| spec.min_worker_version() > worker_version;
    // Examining a spec takes a noticeable share of the time for an assignment.
    worker_version < ClusterVersion::CURRENT
        && has_not_started
        && service.task_spec(task.revision).is_some_and(|spec| is_unsupported(spec))
}

/// Returns the rejection that the worker would report if it could validate the task, or `None` if the task is already
/// in a terminal state.
pub(super) fn rejection_report(task: &Task, at_ms: u64) -> Option<StatusReport> {
    let error = Some(UNSUPPORTED_SPEC_ERROR.into());
    let report =
        StatusReport { error, ..StatusReport::new(task.id, ObservedState::Rejected, at_ms) };
    (!task.status.state.is_terminal()).then_some(report)
}
