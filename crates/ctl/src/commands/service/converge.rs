//! Waiting until a service is as asked, and showing how far it is.
//!
//! *On failure* of the manager that is watched, another is asked and the wait goes on.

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
use cluster_wire::states::{HasState, Observed};
use tonic::Streaming;

pub use self::goal::Goal;
pub use self::ports::{PortBaseline, verify_ports};
use super::images;
use crate::commands::route::announce::announce;
use crate::invocation::Invocation;
use crate::output::Printer;
use crate::progress::{Limits, Picture, ProgressVerdict, Tracker, draw};
use crate::text::{moment, until};

/// How long managers may be out of reach, in one go, before the wait is given up.
pub const BLIND_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const DEFAULT_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// This exceeds the default progress deadline, so that the command reports the outcome of the rollout.
const ROLLOUT_START_TIMEOUT: Duration = Duration::from_secs(15 * 60);

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Waiting")]
pub struct Patience {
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

    /// It is enough that programs have begun.
    #[arg(skip)]
    only_started: bool,

    /// How long the service's health check may take to say what it finds.
    #[arg(skip)]
    check: Duration,

    /// How long to wait for a job. `None` waits until it ends.
    #[arg(skip)]
    job_timeout: Option<Duration>,

    #[arg(skip)]
    never_limits_jobs: bool,

    /// A dependency may begin to listen only once the services that wait for it exist.
    #[arg(skip)]
    skips_ports: bool,
}

impl Patience {
    pub fn is_quiet(&self) -> bool {
        self.quiet
    }

    pub fn wait_timeout(&self) -> Duration {
        self.wait_timeout.unwrap_or(DEFAULT_WAIT_TIMEOUT)
    }

    /// For callers that pass on a `--wait-timeout` which the user has not chosen for jobs.
    pub fn without_job_timeout(self) -> Self {
        Self { never_limits_jobs: true, ..self }
    }

    pub fn is_detached(&self) -> bool {
        self.detach
    }

    /// For what others wait for: it counts as soon as it runs, also for those who wait for nothing else.
    pub fn for_dependency(&self, only_started: bool) -> Self {
        // The default timeout does not apply to a running job, because a migration may take hours.
        let job_timeout = self.wait_timeout.filter(|_| !self.never_limits_jobs);
        Self {
            detach: false,
            settle: Duration::ZERO,
            only_started,
            job_timeout,
            skips_ports: true,
            ..self.clone()
        }
    }

    /// Of a program that has begun it waits for what its health check says, which may take this long.
    pub fn with_check(&self, check: Duration) -> Self {
        Self { check, ..self.clone() }
    }

    /// For one of several that began to settle some time ago.
    pub fn since(&self, begun: Instant) -> Self {
        Self { settle: self.settle.saturating_sub(begun.elapsed()), ..self.clone() }
    }
}

/// How a wait ended that found no fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The service is as asked, or as far as it goes without a user's word.
    Reached,
    /// The user does not want to wait any longer.
    Interrupted,
}

/// Returns when the service has converged or the user detached; else why it cannot.
pub async fn wait(
    invocation: &mut Invocation,
    client: &mut Client,
    goal: &Goal,
    patience: &Patience,
) -> Result<(), Error> {
    if reach(invocation, client, goal, patience).await? == End::Interrupted {
        let line = format!("detached; see `clusterctl service ps {}`", goal.name);
        invocation.printer.say(&line);
    } else if goal.has_routes {
        announce(&[&goal.id], client, &mut invocation.printer, patience).await;
    }
    Ok(())
}

/// The same for those who do something else when the user does not wait.
pub async fn reach(
    invocation: &mut Invocation,
    client: &mut Client,
    goal: &Goal,
    patience: &Patience,
) -> Result<End, Error> {
    let ended = look_on(invocation, client, goal, patience).await;
    goal.warn(&mut invocation.printer, ended.as_ref().err());
    ended
}

async fn look_on(
    invocation: &mut Invocation,
    client: &mut Client,
    goal: &Goal,
    patience: &Patience,
) -> Result<End, Error> {
    if patience.detach {
        return Ok(End::Reached);
    }
    if goal.is_scheduled {
        tell_next_launch(invocation, client, goal, patience).await?;
        return Ok(End::Reached);
    }
    let mut screen = Screen::new(patience.quiet);
    let printer = &mut invocation.printer;
    let outcome = tokio::select! {
        outcome = follow(printer, &mut screen, client, goal, patience) => outcome,
        _ = tokio::signal::ctrl_c() => return Ok(End::Interrupted),
    };
    match outcome {
        Ok(outcome) => tell(printer, &screen, goal, patience, outcome),
        Err(error) => {
            screen.leave_reasons(printer);
            if error.exit != Exit::Unreachable {
                last_lines::show(&goal.id, client, invocation).await;
            }
            return Err(error);
        }
    }
    Ok(End::Reached)
}

/// How it ended.
fn tell(
    printer: &mut Printer,
    screen: &Screen,
    goal: &Goal,
    patience: &Patience,
    outcome: WatchOutcome,
) {
    let line = match outcome {
        WatchOutcome::Converged if goal.is_global && screen.last.wanted == 0 => {
            format!(
                "service {} runs on no node yet: none is active and meets its constraints",
                goal.name
            )
        }
        WatchOutcome::Converged => {
            let lines = &screen.last.lines;
            let has_ended = goal.may_end
                && !lines.is_empty()
                && lines.iter().all(|line| line.is(Observed::Complete));
            let what = match (goal.is_job || has_ended, patience.only_started) {
                (_, true) => "has started",
                (true, false) => "completed",
                (false, false) => "converged",
            };
            format!("service {} {what}", goal.name)
        }
        WatchOutcome::StillPaused(reason) => format!("service {} is changed; {reason}", goal.name),
        WatchOutcome::Awaiting => format!(
            "the canaries of service {0} are healthy and wait for promotion: `clusterctl service \
             promote {0}` updates the other slots, `clusterctl service rollback {0}` rolls back",
            goal.name
        ),
    };
    screen.say(printer, &line);
}

/// A scheduled service runs nothing itself: there is nothing to wait for.
async fn tell_next_launch(
    invocation: &mut Invocation,
    client: &mut Client,
    goal: &Goal,
    patience: &Patience,
) -> Result<(), Error> {
    if patience.quiet {
        return Ok(());
    }
    let line = match read(client, &goal.id).await?.next_launch_ms {
        0 => format!("service {} has no further launch", goal.name),
        next => {
            let (at, wait) = (moment(next), until(next, invocation.clock.now_ms()));
            format!("the next launch of service {} is {wait}, at {at}", goal.name)
        }
    };
    invocation.printer.say(&line);
    Ok(())
}

enum WatchOutcome {
    Converged,
    Awaiting,
    StillPaused(String),
}

async fn follow(
    printer: &mut Printer,
    screen: &mut Screen,
    client: &mut Client,
    goal: &Goal,
    patience: &Patience,
) -> Result<WatchOutcome, Error> {
    let limits = Limits {
        patience: patience.wait_timeout(),
        rollout_start: patience.wait_timeout.unwrap_or(ROLLOUT_START_TIMEOUT),
        job: patience.job_timeout,
        check: patience.check,
        settle: patience.settle,
        may_end: goal.may_end,
        only_started: patience.only_started,
    };
    let mut tracker = Tracker::new(limits, goal.before.clone(), Instant::now());
    let mut blind_since: Option<Instant> = None;
    loop {
        let error = match watch(client, goal).await {
            Ok(mut stream) => {
                match look(printer, screen, goal, &mut tracker, &mut stream, &mut blind_since).await
                {
                    Ok(WatchOutcome::Converged) if !goal.ignores_ports && !patience.skips_ports => {
                        let (service, before) = (tracker.service(), &goal.port_baseline);
                        Box::pin(verify_ports(service, before, client, printer, patience)).await?;
                        return Ok(WatchOutcome::Converged);
                    }
                    Ok(outcome) => return Ok(outcome),
                    Err(Break::Final(error)) => {
                        let (service, before) = (tracker.service(), &goal.port_baseline);
                        Box::pin(ports::warn_if_unreachable(service, before, client, printer))
                            .await;
                        let hint = ways_on(goal, &error, client).await;
                        return Err(error.hint(hint));
                    }
                    Err(Break::Lost(error)) => error,
                }
            }
            Err(error) => error,
        };
        if error.code == Some(Code::NotFound) {
            return Err(Error::refused(format!("service {} was removed meanwhile", goal.name)));
        }
        let temporary = matches!(error.exit, Exit::Unreachable | Exit::TimedOut);
        // Told once for as long as it lasts.
        if temporary && blind_since.is_none() {
            let line =
                format!("lost the connection to the manager ({error}); asking another manager");
            screen.say(printer, &line);
        }
        let since = *blind_since.get_or_insert_with(Instant::now);
        if !temporary || since.elapsed() >= BLIND_MAX {
            let hint = format!("the service stays; see `clusterctl service ps {}`", goal.name);
            return Err(error.hint(hint));
        }
        client.leave_manager();
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn watch(client: &mut Client, goal: &Goal) -> Result<Streaming<WatchServiceResponse>, Error> {
    client.watch_service(WatchServiceRequest { service: goal.id.clone() }).await
}

enum Break {
    Final(Error),
    /// The stream ended; another may tell more.
    Lost(Error),
}

/// Follows one stream.
async fn look(
    printer: &mut Printer,
    screen: &mut Screen,
    goal: &Goal,
    tracker: &mut Tracker,
    stream: &mut Streaming<WatchServiceResponse>,
    blind_since: &mut Option<Instant>,
) -> Result<WatchOutcome, Break> {
    loop {
        let until = match tracker.verdict(Instant::now()) {
            ProgressVerdict::Converged => return Ok(WatchOutcome::Converged),
            ProgressVerdict::Awaiting => return Ok(WatchOutcome::Awaiting),
            ProgressVerdict::StillPaused { reason } => {
                return Ok(WatchOutcome::StillPaused(reason));
            }
            ProgressVerdict::Failing { reason, ways_on } => {
                return Err(Break::Final(failing(goal, &reason, ways_on)));
            }
            ProgressVerdict::Ending { reason } => {
                let way = match goal.is_of_stack {
                    true => "`mode: replicated-job` below its `deploy:`",
                    false => "`clusterctl run`, or `service create --mode replicated-job`",
                };
                let ways_on = format!("a program that ends is a job: {way}");
                return Err(Break::Final(failing(goal, &reason, Some(ways_on))));
            }
            ProgressVerdict::Stuck { reason } => return Err(Break::Final(stuck(goal, &reason))),
            ProgressVerdict::Waiting { until } => until,
        };
        let message = match until {
            Some(until) => match tokio::time::timeout_at(until.into(), stream.message()).await {
                Ok(message) => message,
                Err(_) => continue,
            },
            None => stream.message().await,
        };
        let response = match message {
            Ok(Some(response)) => response,
            // Removed, or the manager stops: asking again tells which.
            Ok(None) => return Err(Break::Lost(Error::unreachable("the manager ended the watch"))),
            Err(status) => return Err(Break::Lost(lost(&status))),
        };
        if blind_since.take().is_some() {
            screen.say(printer, "a manager answers again");
        }
        let is_news =
            |service: &pb::Service| service.version >= goal.version && response.index >= goal.index;
        let Some(service) = response.service.filter(is_news) else {
            continue;
        };
        tracker.observe(&service, &response.tasks, Instant::now());
        screen.show(printer, tracker.picture());
    }
}

/// A watch that breaks did no harm, whatever the status says.
fn lost(status: &tonic::Status) -> Error {
    let error = Error::from_status(status);
    match error.code {
        Some(Code::NotFound) => error,
        _ => Error { exit: Exit::Unreachable, ..error },
    }
}

fn failing(goal: &Goal, reason: &str, ways_on: Option<String>) -> Error {
    let what = if goal.is_job { "did not complete" } else { "does not converge" };
    let error = Error::refused(format!("service {} {what}: {reason}", goal.name));
    Error { hint: ways_on, ..error }
}

/// What the user can do now, or where to look.
async fn ways_on(goal: &Goal, error: &Error, client: &mut Client) -> String {
    let name = &goal.name;
    let tasks = newest(&goal.id, client).await;
    if let Some(task) = tasks.iter().find(|task| images::lacks_image(task)) {
        let advice = images::advice(task, client).await;
        return error.hint.as_ref().map_or(advice.clone(), |known| format!("{advice}; {known}"));
    }
    if let Some(known) = &error.hint {
        return known.clone();
    }
    // Only what has begun has logs.
    let has_begun = tasks.is_empty() || tasks.iter().any(last_lines::has_started);
    match (error.exit, has_begun) {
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

/// Tasks of the newest revision; none where nobody answers.
async fn newest(service: &str, client: &mut Client) -> Vec<pb::Task> {
    let request = ListTasksRequest { service: service.to_owned(), ..Default::default() };
    let mut tasks = client.list_tasks(request).await.map(|answer| answer.tasks).unwrap_or_default();
    let newest = tasks.iter().map(|task| task.revision).max();
    tasks.retain(|task| Some(task.revision) == newest);
    tasks
}

fn stuck(goal: &Goal, reason: &str) -> Error {
    Error::timed_out(format!("service {} did not converge in time: {reason}", goal.name))
}

/// Shows pictures: drawn over each other for a person, a line per change for anything else.
struct Screen {
    quiet: bool,
    last: Picture,
}

impl Screen {
    fn new(quiet: bool) -> Self {
        Self { quiet, last: Picture::default() }
    }

    fn show(&mut self, printer: &mut Printer, picture: Picture) {
        if !self.quiet && picture != self.last {
            if printer.is_live() {
                printer.draw(&draw::whole(&picture, printer.room()));
            } else {
                for line in draw::changes(&self.last, &picture) {
                    printer.say(&line);
                }
            }
        }
        self.last = picture;
    }

    /// The last picture stays on a terminal, and the error below it has the reason.
    fn leave_reasons(&mut self, printer: &mut Printer) {
        if printer.has_drawn() {
            self.last.lines.iter_mut().for_each(|line| line.failure.clear());
            printer.draw(&draw::whole(&self.last, printer.room()));
        }
    }

    fn say(&self, printer: &mut Printer, line: &str) {
        if !self.quiet {
            printer.say(line);
        }
    }
}

/// The service as it is now, for read-modify-write.
pub async fn read(
    client: &mut Client,
    name: &str,
) -> Result<cluster_pb::types::v1::Service, Error> {
    let request = GetServiceRequest { service: name.to_owned(), stale: false };
    let answer = client.get_service(request).await?;
    answer.service.ok_or_else(|| Error::refused(format!("the manager sent no service `{name}`")))
}
