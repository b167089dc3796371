//! Watches a service until it has converged or failed. If the watched manager fails, the watch resumes on another.

use std::time::{Duration, Instant};

use cluster_client::{Client, Error, Exit};
use cluster_pb::control::v1::{ListTasksRequest, WatchServiceRequest, WatchServiceResponse};
use cluster_pb::types::v1 as pb;
use cluster_wire::Code;
use tonic::Streaming;

use super::display::ProgressDisplay;
use super::{
    ConvergenceGoal, MANAGER_RECONNECT_TIMEOUT, WaitArgs, last_lines, ports, verify_ports,
};
use crate::commands::service::image_hints;
use crate::compat::CompatLevel;
use crate::output::Printer;
use crate::progress::{ProgressTracker, ProgressVerdict, WaitLimits};

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Default time that a started task of a rollout may take to become ready. It exceeds the rollout's default progress
/// deadline, so that the command reports the outcome of the rollout instead of a timeout.
const ROLLOUT_START_TIMEOUT: Duration = Duration::from_secs(15 * 60);

pub(super) enum WatchOutcome {
    Converged,
    AwaitingPromotion,
    /// The service's rollout remains paused, for this reason.
    StillPaused(String),
}

/// Watches the service until the wait ends, and reconnects if a manager becomes unreachable.
pub(super) async fn watch_with_retry(
    printer: &mut Printer,
    display: &mut ProgressDisplay,
    client: &mut Client,
    goal: &ConvergenceGoal,
    wait_args: &WaitArgs,
    compat: CompatLevel,
) -> Result<WatchOutcome, Error> {
    let limits = WaitLimits {
        stall_timeout: wait_args.wait_timeout(),
        rollout_start_timeout: wait_args.wait_timeout.unwrap_or(ROLLOUT_START_TIMEOUT),
        job_timeout: wait_args.job_timeout,
        health_check_timeout: wait_args.health_check_timeout,
        settle_time: wait_args.settle,
        may_exit: goal.allows_completion,
        needs_only_start: wait_args.waits_only_for_start,
    };
    let mut tracker = ProgressTracker::new(limits, goal.baseline.clone(), Instant::now());
    let mut unreachable_since: Option<Instant> = None;
    loop {
        let error = match open_watch(client, goal).await {
            Ok(mut stream) => {
                match follow_stream(
                    printer,
                    display,
                    goal,
                    &mut tracker,
                    &mut stream,
                    &mut unreachable_since,
                )
                .await
                {
                    Ok(WatchOutcome::Converged)
                        if !goal.skips_port_check && !wait_args.skips_port_check =>
                    {
                        let (service, port_baseline) = (tracker.service(), &goal.port_baseline);
                        Box::pin(verify_ports(
                            service,
                            port_baseline,
                            client,
                            printer,
                            wait_args,
                            compat,
                        ))
                        .await?;
                        return Ok(WatchOutcome::Converged);
                    }
                    Ok(outcome) => return Ok(outcome),
                    Err(WatchError::Fatal(error)) => {
                        let (service, port_baseline) = (tracker.service(), &goal.port_baseline);
                        Box::pin(ports::warn_if_unreachable(
                            service,
                            port_baseline,
                            client,
                            printer,
                        ))
                        .await;
                        let hint = recovery_hint(goal, &error, client).await;
                        return Err(error.hint(hint));
                    }
                    Err(WatchError::Disconnected(error)) => error,
                }
            }
            Err(error) => error,
        };
        if error.code == Some(Code::NotFound) {
            return Err(Error::refused(format!("service {} was removed meanwhile", goal.name)));
        }
        let is_transient = matches!(error.exit, Exit::Unreachable | Exit::TimedOut);
        // Each outage is reported only once.
        if is_transient && unreachable_since.is_none() {
            let line =
                format!("lost the connection to the manager ({error}); asking another manager");
            display.print_unless_quiet(printer, &line);
        }
        let since = *unreachable_since.get_or_insert_with(Instant::now);
        if !is_transient || since.elapsed() >= MANAGER_RECONNECT_TIMEOUT {
            let hint = format!("the service stays; see `clusterctl service ps {}`", goal.name);
            return Err(error.hint(hint));
        }
        client.leave_manager();
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn open_watch(
    client: &mut Client,
    goal: &ConvergenceGoal,
) -> Result<Streaming<WatchServiceResponse>, Error> {
    client.watch_service(WatchServiceRequest { service: goal.id.clone() }).await
}

enum WatchError {
    Fatal(Error),
    /// The stream ended, but the watch may succeed on another manager.
    Disconnected(Error),
}

/// Processes one watch stream until the wait ends or the stream fails.
async fn follow_stream(
    printer: &mut Printer,
    display: &mut ProgressDisplay,
    goal: &ConvergenceGoal,
    tracker: &mut ProgressTracker,
    stream: &mut Streaming<WatchServiceResponse>,
    unreachable_since: &mut Option<Instant>,
) -> Result<WatchOutcome, WatchError> {
    loop {
        let deadline = match tracker.verdict(Instant::now()) {
            ProgressVerdict::Converged => return Ok(WatchOutcome::Converged),
            ProgressVerdict::AwaitingPromotion => return Ok(WatchOutcome::AwaitingPromotion),
            ProgressVerdict::StillPaused { reason } => {
                return Ok(WatchOutcome::StillPaused(reason));
            }
            ProgressVerdict::Failing { reason, next_steps } => {
                return Err(WatchError::Fatal(failure_error(goal, &reason, next_steps)));
            }
            ProgressVerdict::TasksCompleted { reason } => {
                let advice = if goal.is_in_stack {
                    "`mode: replicated-job` below its `deploy:`"
                } else {
                    "`clusterctl run`, or `service create --mode replicated-job`"
                };
                let hint = format!("a program that ends is a job: {advice}");
                return Err(WatchError::Fatal(failure_error(goal, &reason, Some(hint))));
            }
            ProgressVerdict::Stuck { reason } => {
                return Err(WatchError::Fatal(timeout_error(goal, &reason)));
            }
            ProgressVerdict::Waiting { until } => until,
        };
        let message = match deadline {
            Some(deadline) => {
                match tokio::time::timeout_at(deadline.into(), stream.message()).await {
                    Ok(message) => message,
                    Err(_) => continue,
                }
            }
            None => stream.message().await,
        };
        let response = match message {
            Ok(Some(response)) => response,
            // Either the service was removed or the manager is stopping. In the first case, the retry fails with
            // `NotFound`.
            Ok(None) => {
                return Err(WatchError::Disconnected(Error::unreachable(
                    "the manager ended the watch",
                )));
            }
            Err(status) => return Err(WatchError::Disconnected(retryable_error(&status))),
        };
        if unreachable_since.take().is_some() {
            display.print_unless_quiet(printer, "a manager answers again");
        }
        let is_up_to_date = |service: &pb::Service| {
            service.version >= goal.min_version && response.index >= goal.min_index
        };
        let Some(service) = response.service.filter(is_up_to_date) else {
            continue;
        };
        tracker.observe(&service, &response.tasks, Instant::now());
        display.show(printer, tracker.view());
    }
}

/// Converts the status of a failed watch to an error. A watch has no side effects, so every status except `NotFound` is
/// retryable.
fn retryable_error(status: &tonic::Status) -> Error {
    let error = Error::from_status(status);
    match error.code {
        Some(Code::NotFound) => error,
        _ => Error { exit: Exit::Unreachable, ..error },
    }
}

fn failure_error(goal: &ConvergenceGoal, reason: &str, hint: Option<String>) -> Error {
    let status = if goal.is_job { "did not complete" } else { "does not converge" };
    let error = Error::refused(format!("service {} {status}: {reason}", goal.name));
    Error { hint, ..error }
}

/// Returns a hint that suggests a fix, or the commands that show more detail.
async fn recovery_hint(goal: &ConvergenceGoal, error: &Error, client: &mut Client) -> String {
    let name = &goal.name;
    let tasks = latest_revision_tasks(&goal.id, client).await;
    if let Some(task) = tasks.iter().find(|task| image_hints::lacks_image(task)) {
        let advice = image_hints::image_hint(task, client).await;
        return error.hint.as_ref().map_or(advice.clone(), |hint| format!("{advice}; {hint}"));
    }
    if let Some(hint) = &error.hint {
        return hint.clone();
    }
    // Only tasks that have started have logs.
    let has_started = tasks.is_empty() || tasks.iter().any(last_lines::has_started);
    match (error.exit, has_started) {
        (Exit::TimedOut, _) => format!(
            "the service stays and the managers keep trying; see `clusterctl service ps {name}`"
        ),
        (_, true) => format!(
            "the service keeps its new settings; see `clusterctl service ps {name}` and `clusterctl \
             service logs {name}`"
        ),
        (_, false) => format!(
            "the service keeps its new settings, and none of its programs has begun; see `clusterctl explain {name}`"
        ),
    }
}

/// Returns the tasks of the latest revision, or no tasks if the request fails.
async fn latest_revision_tasks(service: &str, client: &mut Client) -> Vec<pb::Task> {
    let request = ListTasksRequest { service: service.to_owned(), ..Default::default() };
    let mut tasks =
        client.list_tasks(request).await.map(|response| response.tasks).unwrap_or_default();
    let latest = tasks.iter().map(|task| task.revision).max();
    tasks.retain(|task| Some(task.revision) == latest);
    tasks
}

fn timeout_error(goal: &ConvergenceGoal, reason: &str) -> Error {
    Error::timed_out(format!("service {} did not converge in time: {reason}", goal.name))
}
