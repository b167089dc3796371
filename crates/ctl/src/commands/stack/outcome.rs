//! How the services of a stack fare while it is deployed.

use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_model::spec::{Check, Probe};
use cluster_model::task::StatusReason;
use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;
use cluster_wire::states::{Desired, HasState, JobOutcome, Observed, RolloutState};

use super::show::is_complete;

/// A program that failed before and began so recently may fail again.
const RECENT_MS: u64 = 60_000;

pub fn has_failed(service: &pb::Service) -> bool {
    service.run.as_ref().is_some_and(|run| run.is_any(&[JobOutcome::Failed, JobOutcome::TimedOut]))
}

/// All its tasks did what they were for, although it is no job.
pub fn has_ended(service: &pb::Service) -> bool {
    service.run.is_none() && service.running == 0 && service.completed > 0 && is_complete(service)
}

/// Its last update was given up, and may succeed now.
pub fn is_paused(service: &pb::Service) -> bool {
    service.rollout.as_ref().is_some_and(|rollout| rollout.is(RolloutState::Paused))
}

/// It runs as it should, and not only for the moment.
pub async fn is_well(client: &mut Client, service: &pb::Service) -> Result<bool, Error> {
    if !is_complete(service)
        || service.rollout.as_ref().is_some_and(cluster_wire::states::is_paused)
    {
        return Ok(false);
    }
    let now = client.clock().now_ms();
    Ok(!tasks(client, &service.id).await?.iter().any(|task| is_in_doubt(task, now)))
}

fn is_in_doubt(task: &pb::Task, now: u64) -> bool {
    let is_new = now.saturating_sub(task.started_at_ms) < RECENT_MS;
    is_unhealthy(task) || task.is(Observed::Running) && task.restarts > 0 && is_new
}

/// As workers say it of tasks that go on all the same.
fn is_unhealthy(task: &pb::Task) -> bool {
    let reason = cluster_wire::conditions::of_task(task).reason;
    matches!(reason, Some(StatusReason::Unhealthy | StatusReason::NotHealthyYet))
}

/// What the health check of a service says that goes on all the same.
pub async fn unhealthy(client: &mut Client, service: &str) -> Result<Option<String>, Error> {
    let found = tasks(client, service).await?.into_iter().find(is_unhealthy);
    Ok(found.map(|task| task.message))
}

async fn tasks(client: &mut Client, service: &str) -> Result<Vec<pb::Task>, Error> {
    let request = control::ListTasksRequest { service: service.to_owned(), ..Default::default() };
    let tasks = client.list_tasks(request).await?.tasks.into_iter();
    Ok(tasks.filter(|task| task.is(Desired::Running)).collect())
}

/// How long a service's own check may go on before it says that the service is not healthy.
pub fn time_of_check(spec: &pb::ServiceSpec) -> Duration {
    let health = spec.task.as_ref().and_then(|task| task.health.as_ref());
    let Some(probe) = health.and_then(|health| health.liveness.as_ref()) else {
        return Duration::ZERO;
    };
    let usual = Probe::new(Check::Tcp { port: 0 });
    let one = probe.interval_ms.unwrap_or(usual.interval_ms)
        + probe.timeout_ms.unwrap_or(usual.timeout_ms);
    let all = one.saturating_mul(probe.retries.unwrap_or(usual.retries).into());
    Duration::from_millis(probe.start_period_ms.saturating_add(all))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_runs_only_for_the_moment_is_in_doubt() {
        let task = |restarts, started_at_ms, message: &str| pb::Task {
            observed_state: "running".into(),
            message: message.into(),
            restarts,
            started_at_ms,
            ..Default::default()
        };
        let now = 10 * RECENT_MS;
        assert!(is_in_doubt(&task(3, now - 100, ""), now));
        assert!(is_in_doubt(&task(0, 0, "unhealthy: exit code 1"), now));
        assert!(is_in_doubt(&task(0, 0, "not healthy yet"), now));
        for well in [task(0, now - 100, ""), task(3, 0, ""), task(0, 0, "port 80 is published")] {
            assert!(!is_in_doubt(&well, now), "{well:?}");
        }
    }
}
