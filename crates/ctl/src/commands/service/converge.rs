//! Waits until a service converges to its desired state, and shows the progress.
//!
//! *On failure* of the watched manager, the wait resumes on another manager.
//!
//! The *settle time* is how long tasks must keep running before the service counts as converged.

mod goal;
pub mod last_lines;
mod ports;

use std::time::{Duration, Instant};

use cluster_client::{Client, Error, Exit};
use cluster_pb::control::v1::{
    GetServiceRequest, ListTasksRequest, WatchServiceRequest, WatchServiceResponse,
};
use cluster_pb::types::v1 as pb;
use cluster_values::duration::duration;
use cluster_wire::Code;
use cluster_wire::states::{HasState, ObservedState};
use tonic::Streaming;

pub use self::goal::ConvergenceGoal;
pub use self::ports::{PortBaseline, verify_ports};
use super::image_hints;
use crate::commands::route::announce::announce_routes;
use crate::invocation::{Invocation, for_each};
use crate::output::{Printer, ServiceStage};
use crate::progress::{ProgressTracker, ProgressVerdict, ProgressView, WaitLimits, render};
use crate::text::{format_rfc3339, format_until};

/// The wait fails once the managers have been continuously unreachable for this long.
pub const MANAGER_RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const DEFAULT_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Default time that a started task of a rollout may take to become ready. It exceeds the rollout's default progress
/// deadline, so that the command reports the outcome of the rollout instead of a timeout.
const ROLLOUT_START_TIMEOUT: Duration = Duration::from_secs(15 * 60);

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Waiting")]
pub struct WaitArgs {
    /// Return at once instead of waiting until the service runs as requested
    #[arg(long, short)]
    detach: bool,

    /// Do not show progress
    #[arg(long, short)]
    quiet: bool,

    /// Stop waiting when a task makes no progress for this long, for example while it is pending [default: 60s, but an
    /// update waits for tasks that are starting]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait_timeout: Option<Duration>,

    /// How long new tasks must stay up before the service counts as running; longer after a failure
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "5s",
        value_parser = duration,
        env = "CLUSTERCTL_SETTLE",
        hide_env_values = true
    )]
    settle: Duration,

    /// Whether to wait only until the tasks have started.
    #[arg(skip)]
    waits_only_for_start: bool,

    /// The time that the service's health check may take to produce a result.
    #[arg(skip)]
    health_check_timeout: Duration,

    /// Timeout for a job. `None` waits until the job ends.
    #[arg(skip)]
    job_timeout: Option<Duration>,

    /// Whether `--wait-timeout` does not apply to running jobs.
    #[arg(skip)]
    exempts_jobs_from_timeout: bool,

    /// Whether to skip the port check. A dependency may start listening only once its dependents exist.
    #[arg(skip)]
    skips_port_check: bool,
}

impl WaitArgs {
    pub fn is_quiet(&self) -> bool {
        self.quiet
    }

    pub fn wait_timeout(&self) -> Duration {
        self.wait_timeout.unwrap_or(DEFAULT_WAIT_TIMEOUT)
    }

    /// Exempts jobs from `--wait-timeout`, for callers whose user did not choose that timeout for jobs.
    pub fn without_job_timeout(self) -> Self {
        Self { exempts_jobs_from_timeout: true, ..self }
    }

    pub fn is_detached(&self) -> bool {
        self.detach
    }

    /// Returns the settings for waiting on a service that other services depend on. Such a service needs no settle
    /// time, and is awaited even with `--detach`.
    pub fn for_dependency(&self, waits_only_for_start: bool) -> Self {
        // The default timeout does not apply to a running job, because a migration may take hours.
        let job_timeout = self.wait_timeout.filter(|_| !self.exempts_jobs_from_timeout);
        Self {
            detach: false,
            settle: Duration::ZERO,
            waits_only_for_start,
            job_timeout,
            skips_port_check: true,
            ..self.clone()
        }
    }

    /// Allows a started task up to `timeout` for its health check to produce a result.
    pub fn with_health_check_timeout(&self, timeout: Duration) -> Self {
        Self { health_check_timeout: timeout, ..self.clone() }
    }

    /// Deducts the time since `start` from the settle time, for services that settle concurrently.
    pub fn settling_since(&self, start: Instant) -> Self {
        Self { settle: self.settle.saturating_sub(start.elapsed()), ..self.clone() }
    }
}

/// The result of a wait that did not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConvergenceOutcome {
    /// The service has converged, or cannot progress further without user action.
    Reached,
    /// The user pressed Ctrl-C.
    Interrupted,
}

/// Waits until the service converges or the user detaches, and prints the URLs of a converged service's routes. Fails
/// if the service cannot converge.
pub async fn wait(
    invocation: &mut Invocation,
    client: &mut Client,
    goal: &ConvergenceGoal,
    wait_args: &WaitArgs,
) -> Result<(), Error> {
    wait_and_announce(invocation, client, goal, wait_args).await.map(drop)
}

async fn wait_and_announce(
    invocation: &mut Invocation,
    client: &mut Client,
    goal: &ConvergenceGoal,
    wait_args: &WaitArgs,
) -> Result<ConvergenceOutcome, Error> {
    let outcome = wait_for_goal(invocation, client, goal, wait_args).await?;
    if outcome == ConvergenceOutcome::Interrupted {
        let line = format!("detached; see `clusterctl service ps {}`", goal.name);
        invocation.printer.message(&line);
    } else if goal.has_routes {
        announce_routes(&[&goal.id], client, &mut invocation.printer, wait_args).await;
    }
    Ok(outcome)
}

/// Waits for each goal in turn, even after one has failed. They share one settle time. Ctrl-C detaches from all of them.
pub async fn wait_for_each(
    invocation: &mut Invocation,
    client: &mut Client,
    goals: &[ConvergenceGoal],
    wait_args: &WaitArgs,
) -> Result<(), Error> {
    let (mut is_detached, started) = (false, Instant::now());
    for_each(invocation, goals, async |invocation, goal| {
        if !is_detached {
            is_detached =
                wait_and_announce(invocation, client, goal, &wait_args.settling_since(started))
                    .await?
                    == ConvergenceOutcome::Interrupted;
        }
        Ok(())
    })
    .await
}

/// Like [`wait`], but leaves it to the caller to handle an interruption and to print the routes.
pub async fn wait_for_goal(
    invocation: &mut Invocation,
    client: &mut Client,
    goal: &ConvergenceGoal,
    wait_args: &WaitArgs,
) -> Result<ConvergenceOutcome, Error> {
    let result = wait_and_report(invocation, client, goal, wait_args).await;
    goal.print_warnings(&mut invocation.printer, result.as_ref().err());
    result
}

async fn wait_and_report(
    invocation: &mut Invocation,
    client: &mut Client,
    goal: &ConvergenceGoal,
    wait_args: &WaitArgs,
) -> Result<ConvergenceOutcome, Error> {
    if wait_args.detach {
        return Ok(ConvergenceOutcome::Reached);
    }
    if goal.is_scheduled {
        report_next_launch(invocation, client, goal, wait_args).await?;
        return Ok(ConvergenceOutcome::Reached);
    }
    let mut display = ProgressDisplay::new(&goal.name, wait_args.quiet);
    let printer = &mut invocation.printer;
    let outcome = tokio::select! {
        outcome = watch_with_retry(printer, &mut display, client, goal, wait_args) => outcome,
        _ = tokio::signal::ctrl_c() => return Ok(ConvergenceOutcome::Interrupted),
    };
    match outcome {
        Ok(outcome) => report_outcome(printer, &display, goal, wait_args, outcome),
        Err(error) => {
            printer.update_board(&goal.name, |row| row.stage = ServiceStage::Failed);
            display.clear_failures(printer);
            if error.exit != Exit::Unreachable {
                last_lines::print_last_lines(&goal.id, client, invocation).await;
            }
            return Err(error);
        }
    }
    Ok(ConvergenceOutcome::Reached)
}

/// Prints the final status line of the wait.
fn report_outcome(
    printer: &mut Printer,
    display: &ProgressDisplay,
    goal: &ConvergenceGoal,
    wait_args: &WaitArgs,
    outcome: WatchOutcome,
) {
    let line = match outcome {
        WatchOutcome::Converged if goal.is_global && display.last_view.desired == 0 => {
            format!(
                "service {} runs on no node yet: none is active and meets its constraints",
                goal.name
            )
        }
        WatchOutcome::Converged => {
            let lines = &display.last_view.lines;
            let has_ended = goal.allows_completion
                && !lines.is_empty()
                && lines.iter().all(|line| line.is(ObservedState::Complete));
            let status = match (goal.is_job || has_ended, wait_args.waits_only_for_start) {
                (_, true) => "has started",
                (true, false) => "completed",
                (false, false) => "converged",
            };
            let line = format!("service {} {status}", goal.name);
            if !wait_args.quiet {
                let status = if status == "converged" { "running" } else { status };
                printer.service_status(&goal.name, ServiceStage::Done, status, &line);
            }
            return;
        }
        WatchOutcome::StillPaused(reason) => format!("service {} is changed; {reason}", goal.name),
        WatchOutcome::AwaitingPromotion => format!(
            "the canaries of service {0} are healthy and wait for promotion: `clusterctl service \
             promote {0}` updates the other slots, `clusterctl service rollback {0}` rolls back",
            goal.name
        ),
    };
    printer.update_board(&goal.name, |row| row.stage = ServiceStage::Waiting);
    display.print_unless_quiet(printer, &line);
}

/// Prints the next launch time. A scheduled service has no tasks of its own, so there is nothing to wait for.
async fn report_next_launch(
    invocation: &mut Invocation,
    client: &mut Client,
    goal: &ConvergenceGoal,
    wait_args: &WaitArgs,
) -> Result<(), Error> {
    if wait_args.quiet {
        return Ok(());
    }
    let line = match get_service(client, &goal.id).await?.next_launch_ms {
        0 => format!("service {} has no further launch", goal.name),
        launch_ms => {
            let (at, wait) =
                (format_rfc3339(launch_ms), format_until(launch_ms, invocation.clock.now_ms()));
            format!("the next launch of service {} is {wait}, at {at}", goal.name)
        }
    };
    invocation.printer.message(&line);
    Ok(())
}

enum WatchOutcome {
    Converged,
    AwaitingPromotion,
    /// The service's rollout remains paused, for this reason.
    StillPaused(String),
}

/// Watches the service until the wait ends, and reconnects if a manager becomes unreachable.
async fn watch_with_retry(
    printer: &mut Printer,
    display: &mut ProgressDisplay,
    client: &mut Client,
    goal: &ConvergenceGoal,
    wait_args: &WaitArgs,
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
                        Box::pin(verify_ports(service, port_baseline, client, printer, wait_args))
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

/// Displays progress: on a deploy's board, redrawn in place on a terminal, or else as one line for each change.
struct ProgressDisplay {
    service: String,
    quiet: bool,
    last_view: ProgressView,
}

impl ProgressDisplay {
    fn new(service: &str, quiet: bool) -> Self {
        Self { service: service.to_owned(), quiet, last_view: ProgressView::default() }
    }

    fn show(&mut self, printer: &mut Printer, progress: ProgressView) {
        let is_on_board = printer.update_board(&self.service, |row| {
            row.counts =
                format!("{}/{}", progress.completed.unwrap_or(progress.running), progress.desired);
            (row.stage, row.status, row.is_watched) =
                (ServiceStage::Changing, render::one_line_status(&progress), true);
        });
        if !is_on_board && !self.quiet && progress != self.last_view {
            if printer.can_redraw() {
                printer.draw(&render::full_display(&progress, printer.max_live_lines()));
            } else {
                for line in render::changed_lines(&self.last_view, &progress) {
                    printer.message(&line);
                }
            }
        }
        self.last_view = progress;
    }

    /// Redraws the last frame on a terminal without the failure reasons, because the error below it includes the
    /// reason.
    fn clear_failures(&mut self, printer: &mut Printer) {
        if printer.has_live_display() {
            self.last_view.lines.iter_mut().for_each(|line| line.failure.clear());
            printer.draw(&render::full_display(&self.last_view, printer.max_live_lines()));
        }
    }

    fn print_unless_quiet(&self, printer: &mut Printer, line: &str) {
        if !self.quiet {
            printer.message(line);
        }
    }
}

/// Fetches the current state of a service, for a read-modify-write.
pub async fn get_service(
    client: &mut Client,
    name: &str,
) -> Result<cluster_pb::types::v1::Service, Error> {
    let request = GetServiceRequest { service: name.to_owned(), stale: false };
    let response = client.get_service(request).await?;
    response.service.ok_or_else(|| Error::refused(format!("the manager sent no service `{name}`")))
}
