//! Queued changes: changes of a service that wait for other services. A change is applied when its dependencies have
//! met their conditions, and abandoned when a required dependency fails.
//!
//! *Guarantees.* A change is never applied while a dependency has a waiting queued change of its own. There is no
//! timeout: a change waits until its dependency makes progress, or until a user withdraws the change.
//!
//! The cluster stores the complete change, so no other component needs to know about the order of deployment. If the
//! client waited for the dependencies instead, a closed terminal would leave a deploy half done.

use std::collections::BTreeSet;

use cluster_model::queue::{DependencyCondition, QueuedChange, ServiceDependency};
use cluster_model::spec::ServiceMode;
use cluster_model::{
    JobOutcome, Node, ObservedState, PlanStep, RolloutKind, RolloutState, Service, State, Task,
    TaskReason,
};

use crate::slots::{ServiceSlots, Slot, is_unplaced};

/// Number of failures after which a slot is no longer expected to run. Clients that wait for a service use the same
/// limit.
const MAX_SLOT_FAILURES: usize = 3;
const NOT_CHANGED_PREFIX: &str = "was not changed: ";

/// The status of a dependency.
#[derive(Clone, Debug, PartialEq, Eq)]
enum DependencyStatus {
    Met,
    Pending,
    /// The reason, as the rest of a sentence that begins with the service's name.
    Failed(String),
}

/// Returns the dependencies that a queued change still waits for.
pub fn pending_dependencies<'a>(
    state: &'a State,
    queued: &'a QueuedChange,
) -> impl Iterator<Item = &'a ServiceDependency> {
    let dependencies = queued.after.iter().filter(|_| queued.is_waiting());
    dependencies
        .filter(|dependency| dependency_status(state, dependency) == DependencyStatus::Pending)
}

/// Returns the changes that apply or abandon each queued change whose dependencies are decided.
pub(crate) fn plan(state: &State) -> impl Iterator<Item = PlanStep> {
    state
        .queue()
        .filter(|queued| queued.is_waiting())
        .filter_map(|queued| plan_change(state, queued))
}

fn plan_change(state: &State, queued: &QueuedChange) -> Option<PlanStep> {
    let (service, version) = (queued.name().to_owned(), queued.version);
    let mut is_pending = false;
    for dependency in &queued.after {
        match dependency_status(state, dependency) {
            DependencyStatus::Failed(reason) if dependency.is_required => {
                let reason = format!("{} {reason}", dependency.service).into();
                return Some(PlanStep::FailQueued { service, version, why: reason });
            }
            DependencyStatus::Pending => is_pending = true,
            DependencyStatus::Met | DependencyStatus::Failed(_) => {}
        }
    }
    (!is_pending).then_some(PlanStep::ApplyQueued { service, version })
}

fn dependency_status(state: &State, dependency: &ServiceDependency) -> DependencyStatus {
    match state.queued_change(&dependency.service) {
        Some(queued) if queued.is_waiting() => return DependencyStatus::Pending,
        Some(queued) if queued.version >= dependency.since => {
            // The dependency's own queued change was abandoned. Only the root cause is reported, so that the message
            // does not grow along a chain of dependencies.
            let failure = queued.failure.as_deref().unwrap_or_default();
            let cause = failure.rsplit(NOT_CHANGED_PREFIX).next().unwrap_or(failure);
            return DependencyStatus::Failed(format!("{NOT_CHANGED_PREFIX}{cause}"));
        }
        _ => {}
    }
    let service = state.service_named(&dependency.service).and_then(|id| state.service(id));
    let Some(service) = service else { return DependencyStatus::Failed("was removed".to_owned()) };
    if dependency.condition == DependencyCondition::Written || service.spec.job.schedule.is_some() {
        return DependencyStatus::Met;
    }
    let slots = ServiceSlots::for_service(state, service.id);
    let status = if service.spec.mode.is_job() {
        job_status(service, &slots, dependency)
    } else {
        rollout_status(service, dependency)
            .unwrap_or_else(|| slots_status(state, service, &slots, dependency))
    };
    // If an optional dependency has a task without a node, the change stops waiting, because a suitable node may never
    // appear.
    let lacks_node = || state.tasks_of_service(service.id).any(is_unplaced);
    match status {
        DependencyStatus::Pending if !dependency.is_required && lacks_node() => {
            DependencyStatus::Failed("has no node".to_owned())
        }
        status => status,
    }
}

fn job_status(
    service: &Service,
    slots: &ServiceSlots<'_>,
    dependency: &ServiceDependency,
) -> DependencyStatus {
    let mut tasks = slots.iter().flat_map(|slot| slot.tasks());
    let started_in_run = |task: &Task| task.revision == service.revision && has_run(task);
    match service.run.outcome {
        JobOutcome::Succeeded => DependencyStatus::Met,
        _ if dependency.condition == DependencyCondition::Started && tasks.any(started_in_run) => {
            DependencyStatus::Met
        }
        JobOutcome::Unfinished => DependencyStatus::Pending,
        JobOutcome::Failed => DependencyStatus::Failed("failed".to_owned()),
        JobOutcome::TimedOut => DependencyStatus::Failed("ran longer than it may".to_owned()),
    }
}

/// Returns the status of a dependency with a rollout, whose policy decides how failures count. Returns `None` if the
/// slots decide.
fn rollout_status(service: &Service, dependency: &ServiceDependency) -> Option<DependencyStatus> {
    let rollout = service.rollout.as_ref()?;
    let is_newer = service.version.min(rollout.version) > dependency.since;
    if rollout.kind == RolloutKind::Rollback && is_newer {
        return Some(DependencyStatus::Failed("was rolled back".to_owned()));
    }
    match rollout.state {
        RolloutState::Completed => None,
        RolloutState::Paused => {
            Some(DependencyStatus::Failed(format!("is paused: {}", rollout.message)))
        }
        RolloutState::Running | RolloutState::AwaitingPromotion | RolloutState::PausedByUser => {
            Some(DependencyStatus::Pending)
        }
    }
}

fn slots_status(
    state: &State,
    service: &Service,
    slots: &ServiceSlots<'_>,
    dependency: &ServiceDependency,
) -> DependencyStatus {
    let (mut met, mut met_nodes) = (0, BTreeSet::new());
    for slot in slots.iter() {
        match slot_status(state, service, &slot, dependency) {
            DependencyStatus::Met => {
                met += 1;
                met_nodes.extend(slot.tasks().filter_map(|task| task.extras.pinned_node));
            }
            DependencyStatus::Pending => {}
            failed @ DependencyStatus::Failed(_) => return failed,
        }
    }
    let is_met = match service.spec.mode {
        ServiceMode::Global => {
            let placement = &service.spec.task.placement;
            let is_eligible = |node: &&Node| node.accepts_tasks() && placement.allows_node(node);
            state.nodes().filter(is_eligible).all(|node| met_nodes.contains(&node.id))
        }
        // The autoscaler wakes a sleeping dependency.
        _ => met >= service.replicas() && !service.is_asleep(),
    };
    if is_met { DependencyStatus::Met } else { DependencyStatus::Pending }
}

fn slot_status(
    state: &State,
    service: &Service,
    slot: &Slot<'_>,
    dependency: &ServiceDependency,
) -> DependencyStatus {
    let current_tasks = || {
        let retained = slot.tasks().filter(|task| task.reason != TaskReason::ScaleDown);
        retained.filter(|task| !state.is_outdated(service, task))
    };
    let failed =
        |reason: &str| DependencyStatus::Failed(format!("{reason} in slot {}", slot.number()));
    let is_reachable = |task: &&Task| task.node.is_some_and(|node| !state.is_node_down(node));
    let serving = current_tasks()
        .filter(is_reachable)
        .find(|task| task.is_serving() && !state.awaits_restore(task));
    let exhausted = slot
        .exhausted_task()
        .filter(|exhausted| current_tasks().any(|task| task.id == exhausted.id));
    let exhausted = exhausted.filter(|_| slot.active_or_ended_task().is_none());
    match (dependency.condition, serving, exhausted) {
        (DependencyCondition::Started, ..) if current_tasks().any(has_run) => {
            return DependencyStatus::Met;
        }
        (DependencyCondition::Healthy, Some(task), _) if task.is_unhealthy() => {
            return failed("is unhealthy");
        }
        (DependencyCondition::Healthy, Some(_), _) => return DependencyStatus::Met,
        (DependencyCondition::Healthy, _, Some(_)) => return failed("has ended"),
        // The service is not a job, but its restart policy allows it to exit.
        (.., Some(exhausted)) if exhausted.status.state == ObservedState::Complete => {
            return DependencyStatus::Met;
        }
        (.., Some(_)) => return failed("has used up its attempts"),
        _ => {}
    }
    let has_ended = |task: &&Task| {
        matches!(
            task.status.state,
            ObservedState::Complete | ObservedState::Failed | ObservedState::Rejected
        )
    };
    match current_tasks().filter(has_ended).filter(|task| task.version > dependency.since).count() {
        MAX_SLOT_FAILURES.. => failed(&format!("ended {MAX_SLOT_FAILURES} times")),
        _ => DependencyStatus::Pending,
    }
}

fn has_run(task: &Task) -> bool {
    matches!(
        task.status.state,
        ObservedState::Running | ObservedState::Complete | ObservedState::Failed
    )
}
