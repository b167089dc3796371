//! The last check before a task is sent to a worker of an older release.
//!
//! Such workers ignore what they do not know: a container that was to be confined would run there without its
//! limits. Placement leaves such nodes out, but a worker that was downgraded may still have a task that waits to
//! begin. It must not begin, and its user must learn why.

use cluster_model::ClusterVersion;
use cluster_model::{Observed, Service, State, StatusReport, Task, TaskSpec};

const REFUSED: &str = "the worker is of an older release and does not know all options of this \
                       container: upgrade it";

/// Whether this task is one that such a worker never gets. What it runs already stays its own.
pub(super) fn is_withheld(
    state: &State,
    service: &Service,
    task: &Task,
    understands: ClusterVersion,
) -> bool {
    let reached = task.status.state;
    let is_new = reached <= Observed::Assigned || reached == Observed::Rejected;
    let is_beyond = |spec: &TaskSpec| {
        let lacks_volumes = understands < ClusterVersion::V0_2 && state.uses_volume_objects(spec);
        let lacks_btrfs = understands < ClusterVersion::V0_3 && state.uses_btrfs(spec);
        spec.min_worker_version() > understands || lacks_volumes || lacks_btrfs
    };
    is_new && service.task_spec(task.revision).is_some_and(|spec| is_beyond(spec))
}

/// The report that the worker would send if it could judge the task; none if that is recorded.
pub(super) fn refusal(task: &Task, at_ms: u64) -> Option<StatusReport> {
    let error = Some(REFUSED.into());
    let refusal = StatusReport { error, ..StatusReport::new(task.id, Observed::Rejected, at_ms) };
    (!task.status.state.is_terminal()).then_some(refusal)
}
