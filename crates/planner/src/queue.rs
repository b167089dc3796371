//! Queued changes: made when the services that they depend on have got far enough, given up when a required one fails.
//!
//! *Guarantees.* A change is never made while a dependency has a queued change of its own that waits. There is no time
//! limit: a dependency that makes no progress is waited for until it does, or until a user withdraws the change.
//!
//! A change is stored whole, so nothing else needs to know about the order. If the client waited instead, a closed
//! terminal would leave half a deploy.

use std::collections::BTreeSet;

use cluster_model::queue::{Condition, Dependency, QueuedChange};
use cluster_model::spec::Mode;
use cluster_model::{
    Change, JobOutcome, Node, Observed, Reason, RolloutKind, RolloutState, Service, State, Task,
};

use crate::slots::{Slot, Slots, is_unplaced};

/// Failures of one slot after which it is not expected to run. Clients that wait for a service count the same.
const FAILURES_MAX: usize = 3;
const NOT_CHANGED: &str = "was not changed: ";

/// How far a dependency is.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Progress {
    Met,
    Pending,
    /// Completes a sentence that begins with the service's name.
    Failed(String),
}

/// The dependencies that keep a change waiting.
pub fn pending<'a>(
    state: &'a State,
    queued: &'a QueuedChange,
) -> impl Iterator<Item = &'a Dependency> {
    let after = queued.after.iter().filter(|_| queued.is_waiting());
    after.filter(|dependency| progress(state, dependency) == Progress::Pending)
}

/// The steps for all changes whose turn has come, or never will.
pub(crate) fn plan(state: &State) -> impl Iterator<Item = Change> {
    state.queue().filter(|queued| queued.is_waiting()).filter_map(|queued| step(state, queued))
}

fn step(state: &State, queued: &QueuedChange) -> Option<Change> {
    let (service, version) = (queued.name().to_owned(), queued.version);
    let mut is_pending = false;
    for dependency in &queued.after {
        match progress(state, dependency) {
            Progress::Failed(why) if dependency.is_required => {
                let why = format!("{} {why}", dependency.service).into();
                return Some(Change::GiveUpQueued { service, version, why });
            }
            Progress::Pending => is_pending = true,
            Progress::Met | Progress::Failed(_) => {}
        }
    }
    (!is_pending).then_some(Change::MakeQueued { service, version })
}

fn progress(state: &State, dependency: &Dependency) -> Progress {
    match state.queued(&dependency.service) {
        Some(queued) if queued.is_waiting() => return Progress::Pending,
        Some(queued) if queued.version >= dependency.since => {
            // Only the first cause is passed along a chain.
            let failure = queued.failure.as_deref().unwrap_or_default();
            let cause = failure.rsplit(NOT_CHANGED).next().unwrap_or(failure);
            return Progress::Failed(format!("{NOT_CHANGED}{cause}"));
        }
        _ => {}
    }
    let service = state.service_named(&dependency.service).and_then(|id| state.service(id));
    let Some(service) = service else { return Progress::Failed("was removed".to_owned()) };
    if dependency.condition == Condition::Written || service.spec.job.schedule.is_some() {
        return Progress::Met;
    }
    let slots = Slots::of(state, service.id);
    let progress = match service.spec.mode.is_job() {
        true => of_job(service, &slots, dependency),
        false => of_rollout(service, dependency)
            .unwrap_or_else(|| of_slots(state, service, &slots, dependency)),
    };
    // What a service can do without is not worth a wait for a node that may never come.
    let lacks_node = || state.tasks_of_service(service.id).any(is_unplaced);
    match progress {
        Progress::Pending if !dependency.is_required && lacks_node() => {
            Progress::Failed("has no node".to_owned())
        }
        progress => progress,
    }
}

fn of_job(service: &Service, slots: &Slots<'_>, dependency: &Dependency) -> Progress {
    let mut tasks = slots.iter().flat_map(|slot| slot.tasks());
    let is_of_run = |task: &Task| task.revision == service.revision && has_begun(task);
    match service.run.outcome {
        JobOutcome::Succeeded => Progress::Met,
        _ if dependency.condition == Condition::Started && tasks.any(is_of_run) => Progress::Met,
        JobOutcome::Unfinished => Progress::Pending,
        JobOutcome::Failed => Progress::Failed("failed".to_owned()),
        JobOutcome::TimedOut => Progress::Failed("ran longer than it may".to_owned()),
    }
}

/// While an update lasts, its policy decides what failures mean. None: the slots decide.
fn of_rollout(service: &Service, dependency: &Dependency) -> Option<Progress> {
    let rollout = service.rollout.as_ref()?;
    let is_since = service.version.min(rollout.version) > dependency.since;
    if rollout.kind == RolloutKind::Rollback && is_since {
        return Some(Progress::Failed("was rolled back".to_owned()));
    }
    match rollout.state {
        RolloutState::Completed => None,
        RolloutState::Paused => Some(Progress::Failed(format!("is paused: {}", rollout.message))),
        RolloutState::Running | RolloutState::AwaitingPromotion | RolloutState::PausedByUser => {
            Some(Progress::Pending)
        }
    }
}

fn of_slots(
    state: &State,
    service: &Service,
    slots: &Slots<'_>,
    dependency: &Dependency,
) -> Progress {
    let (mut met, mut nodes) = (0, BTreeSet::new());
    for slot in slots.iter() {
        match of_slot(state, service, &slot, dependency) {
            Progress::Met => {
                met += 1;
                nodes.extend(slot.tasks().filter_map(|task| task.extras.target));
            }
            Progress::Pending => {}
            failed @ Progress::Failed(_) => return failed,
        }
    }
    let is_met = match service.spec.mode {
        Mode::Global => {
            let placement = &service.spec.task.placement;
            let takes = |node: &&Node| node.accepts_tasks() && placement.admits(node);
            state.nodes().filter(takes).all(|node| nodes.contains(&node.id))
        }
        _ => met >= service.replicas(),
    };
    if is_met { Progress::Met } else { Progress::Pending }
}

fn of_slot(state: &State, service: &Service, slot: &Slot<'_>, dependency: &Dependency) -> Progress {
    let current = || {
        let kept = slot.tasks().filter(|task| task.reason != Reason::ScaleDown);
        kept.filter(|task| !state.is_outdated(service, task))
    };
    let failed = |why: &str| Progress::Failed(format!("{why} in slot {}", slot.number()));
    let is_reached = |task: &&Task| task.node.is_some_and(|node| !state.is_down(node));
    let serving =
        current().filter(is_reached).find(|task| task.serves() && !state.awaits_restore(task));
    let last = slot.exhausted().filter(|last| current().any(|task| task.id == last.id));
    let last = last.filter(|_| slot.lead().is_none());
    match (dependency.condition, serving, last) {
        (Condition::Started, ..) if current().any(has_begun) => return Progress::Met,
        (Condition::Healthy, Some(task), _) if task.is_unhealthy() => {
            return failed("is unhealthy");
        }
        (Condition::Healthy, Some(_), _) => return Progress::Met,
        (Condition::Healthy, _, Some(_)) => return failed("has ended"),
        // It is no job, but its restart policy lets it end.
        (.., Some(last)) if last.status.state == Observed::Complete => return Progress::Met,
        (.., Some(_)) => return failed("has used up its attempts"),
        _ => {}
    }
    let has_ended = |task: &&Task| {
        matches!(task.status.state, Observed::Complete | Observed::Failed | Observed::Rejected)
    };
    match current().filter(has_ended).filter(|task| task.version > dependency.since).count() {
        FAILURES_MAX.. => failed(&format!("ended {FAILURES_MAX} times")),
        _ => Progress::Pending,
    }
}

fn has_begun(task: &Task) -> bool {
    matches!(task.status.state, Observed::Running | Observed::Complete | Observed::Failed)
}
