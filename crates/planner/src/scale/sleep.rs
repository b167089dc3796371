//! The reasons other than requests for which a service sleeps or stays awake.

use cluster_model::volume::Part;
use cluster_model::{ObservedState, Service, State, Task, TaskReason};

/// A program that exits sooner than this has probably never served, and is not started again for each request.
const MIN_RUN_TIME_MS: u64 = 1000;

/// Whether the program has exited with code 0 and its restart policy does not restart it. The service then sleeps at
/// once, so that the next request can start it.
pub(super) fn has_exited(state: &State, service: &Service) -> bool {
    let has_completed = |task: &Task| {
        task.reason == TaskReason::Exhausted
            && task.status.state == ObservedState::Complete
            && task.status.at_ms >= task.status.started_at_ms + MIN_RUN_TIME_MS
    };
    !has_rollout(service)
        && !state.tasks_of_service(service.id).any(Task::should_run)
        && state.tasks_of_service(service.id).any(has_completed)
}

fn has_rollout(service: &Service) -> bool {
    service.rollout.as_ref().is_some_and(|rollout| !rollout.state.is_over())
}

pub(super) fn must_be_awake(state: &State, service: &Service, now_ms: u64) -> bool {
    // A service that fails to start stays awake, so that it counts as down and raises an alert.
    let is_starting = !service.is_asleep()
        && !state.tasks_of_service(service.id).any(|task| crate::budget::is_healthy(state, task));
    let waiting = state.queue().filter(|queued| queued.is_waiting());
    let is_dependency = waiting
        .flat_map(|queued| &queued.after)
        .any(|dependency| dependency.service == service.spec.name);
    has_rollout(service)
        || is_starting
        || is_dependency
        || runs_backup_command(state, service, now_ms)
}

/// Whether a backup or a restore is due or running whose command runs in the service's task.
fn runs_backup_command(state: &State, service: &Service, now_ms: u64) -> bool {
    let mut volumes = service.spec.task.volumes().filter_map(|name| state.volume(name));
    volumes.any(|volume| {
        let protection = &volume.spec.protection;
        let interval_ms = protection.backup_every_ms;
        let is_due = |part: &Part| {
            let mut last_attempt = part.backups.last_attempt.iter();
            interval_ms > 0
                && part.written
                && !state.data_settings().backup_to.is_empty()
                && last_attempt.all(|last| last.at_ms / interval_ms < now_ms / interval_ms)
        };
        // Only the first replica is woken. The parts of other slots are backed up while those run.
        let first_part = volume.parts.values().next();
        let mut runs = volume.parts.values().filter_map(|part| part.backups.run.as_ref());
        runs.any(|run| run.task.is_some())
            || !protection.backup_command.is_empty()
                && first_part.is_some_and(|part| part.restore.is_some() || is_due(part))
    })
}
