//! One slot: its present task, what failed in it, since when it stands still.

use std::collections::BTreeSet;
use std::time::Instant;

use cluster_model::task::StatusReason;
use cluster_pb::types::v1 as pb;
use cluster_wire::conditions;
use cluster_wire::legacy::restarts_exhausted;
use cluster_wire::states::{Desired, HasState, Observed, is_over};

use super::Line;

#[derive(Debug)]
pub struct Slot {
    /// Of the task, or of the lack of one: what has to change for the slot to count as moving.
    pub mark: String,
    pub since: Instant,
    pub line: Line,
    pub running: bool,
    /// Its program has begun, whatever became of it.
    pub started: bool,
    /// It runs, and its health check may still have to find out how it is.
    pub is_checked: bool,
    /// It runs, and its worker looks for a while whether somebody in it listens.
    pub awaits_listener: bool,
    pub failed: BTreeSet<String>,
    pub last_failure: String,
    /// What failed last had ended by itself, with code 0.
    pub ended_well: bool,
    pub exhausted: bool,
    pub waits_its_turn: bool,
    /// Its task completed.
    pub done: bool,
    /// Its next task is prepared and waits out the back-off.
    pub waits_for_start: bool,
    /// Its next task waits until the one before has ended.
    pub waits_for_stop: bool,
}

/// What is shown of one slot at one moment.
#[derive(Default)]
pub struct Seen<'a> {
    /// Tasks of the present revision.
    pub current: Vec<&'a pb::Task>,
    /// Those of them that failed, and of which nobody knew before the change.
    pub failed: Vec<&'a pb::Task>,
    /// The task of an older revision that still fills the slot.
    pub outdated: Option<&'a pb::Task>,
    /// A task that was asked to end and has not yet.
    pub stopping: Option<&'a pb::Task>,
    /// Nobody connects to what has an end, although its image may name a port.
    pub has_end: bool,
}

impl Slot {
    pub fn new(number: u32, now: Instant) -> Self {
        Self {
            mark: String::new(),
            since: now,
            line: Line {
                slot: number,
                node: String::new(),
                state: "new".to_owned(),
                detail: String::new(),
                failure: String::new(),
            },
            running: false,
            started: false,
            is_checked: false,
            awaits_listener: false,
            failed: BTreeSet::new(),
            last_failure: String::new(),
            ended_well: false,
            exhausted: false,
            waits_its_turn: true,
            done: false,
            waits_for_start: false,
            waits_for_stop: false,
        }
    }

    /// Whether it moved.
    pub fn observe(&mut self, seen: &Seen<'_>, now: Instant) -> bool {
        for failed in &seen.failed {
            if self.failed.insert(failed.id.clone()) {
                self.last_failure = failure(failed);
                self.ended_well = ended_well(failed);
            }
        }
        // In a rollback, the history of a slot that waits for its turn has a stopped task of the present revision.
        let is_history = |task: &&pb::Task| seen.outdated.is_some() && task.is(Observed::Shutdown);
        let task = present(&seen.current).filter(|task| !is_history(task));
        let mark = task.map(mark).unwrap_or_default();
        let moved = mark != self.mark;
        if moved {
            self.mark = mark;
            self.since = now;
        }
        self.waits_its_turn = task.is_none();
        let serves = |task: &pb::Task| task.ready || seen.has_end;
        self.running = task.is_some_and(|task| runs(task) && serves(task));
        self.awaits_listener = task.is_some_and(awaits_listener);
        self.started = seen
            .current
            .iter()
            .any(|task| task.is_any(&[Observed::Running, Observed::Complete, Observed::Failed]));
        self.is_checked =
            task.is_some_and(|task| task.is_any(&[Observed::Starting, Observed::Running]));
        self.done = task.is_some_and(|task| task.is(Observed::Complete));
        self.waits_for_start = task.is_some_and(|task| task.is(Desired::Ready));
        self.waits_for_stop = self.waits_for_start && seen.stopping.is_some();
        self.exhausted = task.is_some_and(|t| !fills(t) && has_failed(t) && restarts_exhausted(t));
        if self.exhausted && self.last_failure.is_empty() {
            self.last_failure = task.map(failure).unwrap_or_default();
            self.ended_well = task.is_some_and(ended_well);
        }
        let (state, detail) = match (task, seen.outdated) {
            (Some(task), _) if self.running && awaits_listener(task) => ("running", place(task)),
            (Some(task), _) => (state(task), detail(task)),
            (None, Some(old)) => ("outdated", detail(old)),
            (None, None) => ("new", String::new()),
        };
        self.line.failure = match task {
            Some(task) if has_failed(task) => reason(task),
            Some(task) if tries_again(task) => task.message.clone(),
            Some(task) if !self.running && task.message.is_empty() => match &*self.last_failure {
                "" => String::new(),
                failure => format!("last failure: {failure}"),
            },
            _ => String::new(),
        };
        if let Some(task) = task.or(seen.outdated) {
            self.line.node.clone_from(&task.target_node_name);
        }
        let detail = match seen.stopping.filter(|_| self.waits_for_stop) {
            Some(old) => format!("{detail}, waits until the task before it has ended ({})", old.id),
            None => detail,
        };
        self.line.state = state.to_owned();
        self.line.detail = detail;
        moved
    }
}

/// Wanted and not over.
pub fn fills(task: &pb::Task) -> bool {
    task.is_any(&[Desired::Ready, Desired::Running, Desired::Complete]) && !is_over(task)
}

/// Asked to end, and not over.
pub fn stops(task: &pb::Task) -> bool {
    task.is_any(&[Desired::Shutdown, Desired::Remove])
        && task.is_any(&[Observed::Starting, Observed::Running])
}

fn runs(task: &pb::Task) -> bool {
    task.is_any(&[Desired::Running, Desired::Complete]) && task.is(Observed::Running)
}

/// The state in a word.
fn state(task: &pb::Task) -> &str {
    match task.typed() {
        Some(Observed::Running) if !task.ready => "not ready",
        _ if task.crash_loop => "crash loop",
        _ => &task.observed_state,
    }
}

/// Ended by itself. A lost node or an order to stop is not the task's failure.
pub fn has_failed(task: &pb::Task) -> bool {
    task.is_any(&[Observed::Failed, Observed::Rejected, Observed::Complete])
}

/// The task that stands for its slot: the one that fills it, else the newest.
fn present<'a>(tasks: &[&'a pb::Task]) -> Option<&'a pb::Task> {
    let newest = |task: &&&pb::Task| (fills(task), task.created_at_ms, task.version);
    tasks.iter().max_by_key(newest).copied()
}

/// Why a task is pending may be retold in other words without anything having moved.
fn mark(task: &pb::Task) -> String {
    match task.typed() {
        Some(Observed::New | Observed::Pending) => format!("{} waits", task.slot),
        _ => format!("{} {} {}", task.id, task.observed_state, task.message),
    }
}

fn failure(task: &pb::Task) -> String {
    match task.node_name.as_str() {
        "" => reason(task),
        node => format!("{} (on {node})", reason(task)),
    }
}

fn reason(task: &pb::Task) -> String {
    let code = task.exit_code.map(|code| format!("exited with code {code}"));
    match (task.error.as_str(), task.oom) {
        ("", true) => "ran out of memory".to_owned(),
        ("", false) => code.unwrap_or_else(|| format!("ended as {}", task.observed_state)),
        (error, _) => error.to_owned(),
    }
}

/// Its image did not come, and the worker asks a few times. Otherwise it says how far it is.
fn tries_again(task: &pb::Task) -> bool {
    let is_progress = conditions::of_task(task).reason == Some(StatusReason::Pulling);
    task.is(Observed::Preparing) && !task.message.is_empty() && !is_progress
}

fn ended_well(task: &pb::Task) -> bool {
    task.is(Observed::Complete)
}

/// Where it is and what is said of it: why it is not running yet, or what is wrong although it runs.
fn detail(task: &pb::Task) -> String {
    let is_failure = has_failed(task) || tries_again(task);
    let story = if is_failure { "" } else { task.message.as_str() };
    joined([&place(task), story])
}

fn place(task: &pb::Task) -> String {
    match task.node_name.as_str() {
        "" => String::new(),
        node => format!("on {node}"),
    }
}

/// As workers say it of a program without a health check.
fn awaits_listener(task: &pb::Task) -> bool {
    !task.ready && conditions::of_task(task).reason == Some(StatusReason::NotListening)
}

pub fn joined(parts: [&str; 2]) -> String {
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join(", ")
}

/// Why a slot does not move.
pub fn stuck(number: u32, slot: &Slot) -> String {
    let Line { state, detail, failure, .. } = &slot.line;
    let detail = joined([detail, failure]);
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

/// The slots that a service of so many replicas has: those with tasks that are not being removed,
/// and as many of the lowest free numbers as are missing. A scale-down may leave gaps.
pub fn slot_numbers(tasks: &[pb::Task], replicas: u32) -> BTreeSet<u32> {
    let wanted = usize::try_from(replicas).unwrap_or(usize::MAX);
    let kept = tasks.iter().filter(|task| !task.is(Desired::Remove));
    let claimed: BTreeSet<u32> = kept.map(|task| task.slot).collect();
    let mut numbers: BTreeSet<u32> = claimed.into_iter().take(wanted).collect();
    let mut free = 1..;
    while numbers.len() < wanted {
        numbers.extend(free.next());
    }
    numbers
}
