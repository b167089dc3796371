//! Tracks one slot: its current task, its failures, and the time of its last progress.
//!
//! A *slot* is one replica of a service, which successive tasks fill.

use std::collections::BTreeSet;
use std::time::Instant;

use cluster_model::task::StatusReason;
use cluster_pb::types::v1 as pb;
use cluster_wire::conditions;
use cluster_wire::legacy::restarts_exhausted;
use cluster_wire::states::{DesiredState, HasState, ObservedState, is_terminal};

use super::SlotLine;

#[derive(Debug)]
pub struct SlotProgress {
    /// A summary of the task's state, empty without a task. The slot makes progress when this value changes.
    pub progress_key: String,
    pub last_progress_at: Instant,
    pub line: SlotLine,
    pub running: bool,
    /// Whether a task has started, even if it has exited since.
    pub started: bool,
    /// Whether the task is starting or running, so that its health check may still be pending.
    pub awaits_health_check: bool,
    /// Whether the task is running and its worker is waiting for it to listen on its port.
    pub awaits_listener: bool,
    pub failed_task_ids: BTreeSet<String>,
    pub last_failure: String,
    /// Whether the last failure was an exit with code 0.
    pub exited_cleanly: bool,
    pub restarts_exhausted: bool,
    /// Whether the slot has no task of the current revision yet, because a rollout or job has not reached it.
    pub awaits_turn: bool,
    /// Whether the slot's task completed.
    pub is_completed: bool,
    /// Whether the next task is prepared and waiting for the restart back-off.
    pub awaits_start: bool,
    /// Whether the next task is waiting for the previous task to stop.
    pub awaits_stop: bool,
}

/// The tasks of one slot in a single observation.
#[derive(Default)]
pub struct SlotTasks<'a> {
    /// Tasks of the current revision.
    pub current: Vec<&'a pb::Task>,
    /// The tasks in `current` that failed, except for failures that predate the service change that the CLI is waiting
    /// for.
    pub failed: Vec<&'a pb::Task>,
    /// The task of an older revision that still occupies the slot.
    pub outdated: Option<&'a pb::Task>,
    /// A task that should stop but has not stopped yet.
    pub stopping: Option<&'a pb::Task>,
    /// Whether the service is a job. Jobs receive no connections, so readiness is ignored even if the image exposes a
    /// port.
    pub is_job: bool,
}

impl SlotProgress {
    pub fn new(number: u32, now: Instant) -> Self {
        Self {
            progress_key: String::new(),
            last_progress_at: now,
            line: SlotLine {
                slot: number,
                node: String::new(),
                state: "new".to_owned(),
                detail: String::new(),
                failure: String::new(),
            },
            running: false,
            started: false,
            awaits_health_check: false,
            awaits_listener: false,
            failed_task_ids: BTreeSet::new(),
            last_failure: String::new(),
            exited_cleanly: false,
            restarts_exhausted: false,
            awaits_turn: true,
            is_completed: false,
            awaits_start: false,
            awaits_stop: false,
        }
    }

    /// Updates the slot from its tasks, and returns whether it made progress.
    pub fn observe(&mut self, tasks: &SlotTasks<'_>, now: Instant) -> bool {
        for failed in &tasks.failed {
            if self.failed_task_ids.insert(failed.id.clone()) {
                self.last_failure = describe_failure(failed);
                self.exited_cleanly = exited_cleanly(failed);
            }
        }
        // During a rollback, the revision that is restored is the current one. A slot that is waiting for its turn may
        // still have a stopped task from the earlier deployment of that revision. Ignore that task.
        let is_leftover =
            |task: &&pb::Task| tasks.outdated.is_some() && task.is(ObservedState::Shutdown);
        let task = representative_task(&tasks.current).filter(|task| !is_leftover(task));
        let progress_key = task.map(progress_key).unwrap_or_default();
        let progressed = progress_key != self.progress_key;
        if progressed {
            self.progress_key = progress_key;
            self.last_progress_at = now;
        }
        self.awaits_turn = task.is_none();
        let is_ready = |task: &pb::Task| task.ready || tasks.is_job;
        self.running = task.is_some_and(|task| is_running(task) && is_ready(task));
        self.awaits_listener = task.is_some_and(awaits_listener);
        self.started = tasks.current.iter().any(|task| {
            task.is_any(&[ObservedState::Running, ObservedState::Complete, ObservedState::Failed])
        });
        self.awaits_health_check = task
            .is_some_and(|task| task.is_any(&[ObservedState::Starting, ObservedState::Running]));
        self.is_completed = task.is_some_and(|task| task.is(ObservedState::Complete));
        self.awaits_start = task.is_some_and(|task| task.is(DesiredState::Ready));
        self.awaits_stop = self.awaits_start && tasks.stopping.is_some();
        self.restarts_exhausted = task
            .is_some_and(|t| !occupies_slot(t) && exited_on_its_own(t) && restarts_exhausted(t));
        if self.restarts_exhausted && self.last_failure.is_empty() {
            self.last_failure = task.map(describe_failure).unwrap_or_default();
            self.exited_cleanly = task.is_some_and(exited_cleanly);
        }
        let (state, detail) = match (task, tasks.outdated) {
            (Some(task), _) if self.running && awaits_listener(task) => {
                ("running", describe_node(task))
            }
            (Some(task), _) => (state_label(task), describe_task(task)),
            (None, Some(old)) => ("outdated", describe_task(old)),
            (None, None) => ("new", String::new()),
        };
        self.line.failure = match task {
            Some(task) if exited_on_its_own(task) => failure_reason(task),
            Some(task) if is_retrying_pull(task) => task.message.clone(),
            Some(task) if !self.running && task.message.is_empty() => match &*self.last_failure {
                "" => String::new(),
                failure => format!("last failure: {failure}"),
            },
            _ => String::new(),
        };
        if let Some(task) = task.or(tasks.outdated) {
            self.line.node.clone_from(&task.target_node_name);
        }
        let detail = match tasks.stopping.filter(|_| self.awaits_stop) {
            Some(old) => format!("{detail}, waits until the task before it has ended ({})", old.id),
            None => detail,
        };
        self.line.state = state.to_owned();
        self.line.detail = detail;
        progressed
    }
}

/// Returns whether the task is meant to run, now or later, and has not terminated.
pub fn occupies_slot(task: &pb::Task) -> bool {
    task.is_any(&[DesiredState::Ready, DesiredState::Running, DesiredState::Complete])
        && !is_terminal(task)
}

/// Returns whether the task should stop but is still starting or running.
pub fn is_stopping(task: &pb::Task) -> bool {
    task.is_any(&[DesiredState::Shutdown, DesiredState::Remove])
        && task.is_any(&[ObservedState::Starting, ObservedState::Running])
}

fn is_running(task: &pb::Task) -> bool {
    task.is_any(&[DesiredState::Running, DesiredState::Complete]) && task.is(ObservedState::Running)
}

/// Returns a short label for the task's state.
fn state_label(task: &pb::Task) -> &str {
    match task.typed() {
        Some(ObservedState::Running) if !task.ready && is_starting(task) => "starting",
        Some(ObservedState::Running) if !task.ready => "not ready",
        _ if task.crash_loop => "crash loop",
        // To users, "ready" would mean that the task serves.
        Some(ObservedState::Ready) => "prepared",
        _ => &task.observed_state,
    }
}

/// Returns whether a task that is not ready lacks only things that every program lacks at its start.
fn is_starting(task: &pb::Task) -> bool {
    use StatusReason::{NotHealthyYet, NotListening, ReadinessUnknown};
    matches!(
        conditions::from_task(task).reason,
        Some(NotListening | NotHealthyYet | ReadinessUnknown)
    ) || awaited_port(task).is_some()
}

/// Describes the closed port that keeps a task from being ready.
fn awaited_port(task: &pb::Task) -> Option<String> {
    let conditions = conditions::from_task(task);
    let is_awaited =
        matches!(conditions.reason, Some(StatusReason::NotListening | StatusReason::NotReady));
    let closed = conditions.closed_ports.filter(|_| is_awaited && !task.ready)?;
    let open: Vec<String> = closed.open.iter().map(u16::to_string).collect();
    let detail = match (closed.is_loopback_only, open.is_empty()) {
        (true, _) => {
            " (the program listens on 127.0.0.1 only; let it listen on 0.0.0.0)".to_owned()
        }
        (false, false) => format!(" (the program listens on {})", open.join(", ")),
        (false, true) => String::new(),
    };
    Some(format!("waiting for port {}{detail}", closed.first))
}

/// Returns whether the task terminated on its own, even with code 0. A lost node or a requested stop does not count.
pub fn exited_on_its_own(task: &pb::Task) -> bool {
    task.is_any(&[ObservedState::Failed, ObservedState::Rejected, ObservedState::Complete])
}

/// Returns the task that represents a slot: the task that occupies it, or else the newest.
fn representative_task<'a>(tasks: &[&'a pb::Task]) -> Option<&'a pb::Task> {
    let rank = |task: &&&pb::Task| (occupies_slot(task), task.created_at_ms, task.version);
    tasks.iter().max_by_key(rank).copied()
}

/// Summarizes a task's state. The message of a pending task is excluded, because it can change without any progress.
fn progress_key(task: &pb::Task) -> String {
    match task.typed() {
        Some(ObservedState::New | ObservedState::Pending) => format!("{} waits", task.slot),
        _ => format!("{} {} {}", task.id, task.observed_state, task.message),
    }
}

fn describe_failure(task: &pb::Task) -> String {
    match task.node_name.as_str() {
        "" => failure_reason(task),
        node => format!("{} (on {node})", failure_reason(task)),
    }
}

pub fn failure_reason(task: &pb::Task) -> String {
    let code = task.exit_code.map(|code| format!("exited with code {code}"));
    match (task.error.as_str(), task.oom) {
        ("", true) => "ran out of memory".to_owned(),
        ("", false) => code.unwrap_or_else(|| format!("ended as {}", task.observed_state)),
        (error, _) => error.to_owned(),
    }
}

/// Returns whether the worker is retrying a failed image pull. This is the case if a preparing task has a message that
/// is not a report of pull progress.
fn is_retrying_pull(task: &pb::Task) -> bool {
    let is_progress = conditions::from_task(task).reason == Some(StatusReason::Pulling);
    task.is(ObservedState::Preparing) && !task.message.is_empty() && !is_progress
}

fn exited_cleanly(task: &pb::Task) -> bool {
    task.is(ObservedState::Complete)
}

/// Returns the task's node and its status message, which explains why it is not running yet or warns about a running
/// task.
fn describe_task(task: &pb::Task) -> String {
    let is_failure = exited_on_its_own(task) || is_retrying_pull(task);
    let message = if is_failure { "" } else { task.message.as_str() };
    // The line already begins with the state.
    let message = message.strip_prefix("not ready: ").unwrap_or(message);
    join_non_empty([&describe_node(task), awaited_port(task).as_deref().unwrap_or(message)])
}

fn describe_node(task: &pb::Task) -> String {
    match task.node_name.as_str() {
        "" => String::new(),
        node => format!("on {node}"),
    }
}

/// Returns whether the worker reports that a task without a health check is not listening yet.
fn awaits_listener(task: &pb::Task) -> bool {
    !task.ready && conditions::from_task(task).reason == Some(StatusReason::NotListening)
}

pub fn join_non_empty(parts: [&str; 2]) -> String {
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join(", ")
}

/// Returns the reason why a slot makes no progress.
pub fn stall_reason(number: u32, slot: &SlotProgress) -> String {
    let SlotLine { state, detail, failure, .. } = &slot.line;
    let detail = join_non_empty([detail, failure]);
    let state = match state.as_str() {
        "new" => "has no task yet",
        "outdated" => "still runs an older revision",
        state => state,
    };
    match detail.as_str() {
        "" => format!("slot {number}: {state}"),
        detail if detail.starts_with(state) => format!("slot {number}: {detail}"),
        detail => format!("slot {number}: {state}, {detail}"),
    }
}

/// Returns the slot numbers of a service with `replicas` replicas: the slots whose tasks are not being removed, filled
/// up with the lowest free numbers. A scale-down may leave gaps.
pub fn slot_numbers(tasks: &[pb::Task], replicas: u32) -> BTreeSet<u32> {
    let desired = usize::try_from(replicas).unwrap_or(usize::MAX);
    let kept = tasks.iter().filter(|task| !task.is(DesiredState::Remove));
    let claimed: BTreeSet<u32> = kept.map(|task| task.slot).collect();
    let mut numbers: BTreeSet<u32> = claimed.into_iter().take(desired).collect();
    let mut free = 1..;
    while numbers.len() < desired {
        numbers.extend(free.next());
    }
    numbers
}
