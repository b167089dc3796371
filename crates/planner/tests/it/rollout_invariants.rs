//! Invariants that every plan must keep for a service with a rollout, regardless of earlier events.

use std::collections::BTreeSet;

use cluster_model::service::RolloutKind;
use cluster_model::spec::UpdateOrder;
use cluster_model::{
    DesiredState, NewTask, NodeAvailability, ObservedState, PlanStep, RolloutState, Service,
    ServiceId, State, Task, TaskReason,
};

/// Checks the rollout invariants for a plan whose changes were all accepted.
pub fn check(before: &State, changes: &[PlanStep], after: &State) {
    for service in after.services().filter(|service| !service.removed) {
        let Some(old_service) = before.service(service.id) else { continue };
        let replacements = TaskReplacements::from_plan(before, after, changes, service.id);
        check_parallelism(&replacements, after, service);
        check_start_first(&replacements, after, service);
        if !after.needs_single_writer(service) && !before.needs_single_writer(old_service) {
            check_canaries(&replacements, before, old_service, service);
        }
        check_pause(&replacements, before, old_service, service);
    }
}

/// The tasks of one service that a plan creates, or stops for an update.
struct TaskReplacements<'a> {
    /// Tasks stopped for a newer revision, in their state before the plan, each with whether it was running.
    stopped: Vec<(&'a Task, bool)>,
    /// Created tasks, each with its revision.
    created: Vec<(u32, &'a NewTask)>,
}

impl<'a> TaskReplacements<'a> {
    fn from_plan(before: &'a State, after: &State, changes: &'a [PlanStep], id: ServiceId) -> Self {
        let mut replacements = Self { stopped: Vec::new(), created: Vec::new() };
        for change in changes {
            match change {
                PlanStep::SetDesired {
                    task: stopped,
                    desired: DesiredState::Shutdown,
                    reason: TaskReason::Update,
                } => {
                    let task = before.task(*stopped).filter(|task| task.service == id);
                    // A task that the same plan marks as lost does not count as running.
                    let is_running = after
                        .task(*stopped)
                        .is_some_and(|task| task.status.state == ObservedState::Running);
                    replacements.stopped.extend(task.map(|task| (task, is_running && is_up(task))));
                }
                PlanStep::CreateTasks { service, revision, tasks, .. } if *service == id => {
                    replacements.created.extend(tasks.iter().map(|task| (*revision, task)));
                }
                _ => {}
            }
        }
        replacements
    }

    fn stopped_while_running(&self) -> impl Iterator<Item = &'a Task> {
        self.stopped.iter().filter(|(_, was_running)| *was_running).map(|(task, _)| *task)
    }
}

fn is_up(task: &Task) -> bool {
    task.desired == DesiredState::Running && task.status.state == ObservedState::Running
}

/// Checks that the number of slots being updated does not exceed the rollout's parallelism. Slots that failed, or that
/// were refilled for another reason, do not count.
fn check_parallelism(replacements: &TaskReplacements<'_>, after: &State, service: &Service) {
    let is_current_update =
        |new: &&(u32, &NewTask)| new.0 == service.revision && new.1.reason == TaskReason::Update;
    let stopped_slots: BTreeSet<u32> =
        replacements.stopped.iter().map(|(task, _)| task.slot).collect();
    // `beside` is the id of the old task, which keeps running during a start-first update.
    let starts_replacement =
        |new: &NewTask| new.beside.is_some() || stopped_slots.contains(&new.slot);
    let (replacing, refilling): (Vec<&NewTask>, Vec<&NewTask>) = replacements
        .created
        .iter()
        .filter(is_current_update)
        .map(|(_, new)| *new)
        .partition(|new| starts_replacement(new));
    let tasks: Vec<&Task> = after.tasks_of_service(service.id).collect();
    let slots: BTreeSet<u32> = tasks.iter().map(|task| task.slot).collect();
    let slot_count = u32::try_from(slots.len()).expect("fits in u32");
    let parallelism = service.update_policy().parallelism.resolve(slot_count);
    if replacing.is_empty() || parallelism == 0 || service.canary_count() > 0 {
        return;
    }
    let is_in_flight = |task: &&&Task| {
        task.fills_slot()
            && task.revision == service.revision
            && task.reason == TaskReason::Update
            && task.restarts == 0
            && task.status.state < ObservedState::Running
    };
    let in_flight = tasks.iter().filter(is_in_flight).count();
    assert!(
        in_flight <= parallelism as usize + refilling.len(),
        "{in_flight} slots are updating with parallelism {parallelism}: {tasks:#?}"
    );
}

/// Checks that a running task is not stopped before the new task serves, unless the rollout reports why. Tasks on a
/// down node are exempt, because they serve no traffic. They may still appear to run, because no task is marked lost
/// during a storm (an outage of most nodes at once).
fn check_start_first(replacements: &TaskReplacements<'_>, after: &State, service: &Service) {
    if service.update_policy().order != UpdateOrder::StartFirst
        || after.needs_single_writer(service)
    {
        return;
    }
    let is_exempt = service.rollout.as_ref().is_none_or(|rollout| rollout.state.is_over())
        || service.events.iter().any(|event| event.text.contains("replaced stop-first"));
    let is_reachable = |task: &&Task| task.node.is_some_and(|node| !after.is_node_down(node));
    for task in replacements.stopped_while_running().filter(|_| !is_exempt).filter(is_reachable) {
        let slot_serves = after.tasks_of_slot(service.id, task.slot).any(Task::is_serving);
        assert!(slot_serves, "stopped before the new task serves: {task:#?} {service:#?}");
    }
}

/// Checks that, until the canaries are promoted, an old task is stopped only if it must leave its node and serves no
/// traffic.
fn check_canaries(
    replacements: &TaskReplacements<'_>,
    before: &State,
    old_service: &Service,
    service: &Service,
) {
    if old_service.canary_count() == 0 || service.canary_count() == 0 {
        return;
    }
    for task in replacements.stopped_while_running() {
        let node = task.node.and_then(|node| before.node(node)).expect("a running task has a node");
        let must_leave = node.spec.availability == NodeAvailability::Drain
            || !service.task_may_stay_on(task.revision, node);
        let serves = task.is_serving() && !before.is_node_down(node.id);
        assert!(must_leave && !serves, "stopped for a canary: {task:#?}");
    }
}

/// Checks that no replacement starts while a rollout is paused. A rollback may refill a slot whose attempts are
/// exhausted, because that stops no task and restores the revision that ran before.
fn check_pause(
    replacements: &TaskReplacements<'_>,
    before: &State,
    old_service: &Service,
    service: &Service,
) {
    let is_paused = |service: &Service| {
        let state = service.rollout.as_ref().map(|rollout| rollout.state);
        matches!(state, Some(RolloutState::Paused | RolloutState::PausedByUser))
    };
    if !is_paused(old_service) || !is_paused(service) {
        return;
    }
    let is_rollback =
        service.rollout.as_ref().is_some_and(|rollout| rollout.kind == RolloutKind::Rollback);
    let is_exhausted = |slot: u32| {
        before
            .tasks_of_slot(service.id, slot)
            .all(|task| !task.fills_slot() && task.desired > DesiredState::Running)
    };
    let started = replacements.created.iter().find(|(revision, new)| {
        *revision == service.revision
            && new.reason == TaskReason::Update
            && !(is_rollback && is_exhausted(new.slot))
    });
    assert!(started.is_none(), "replacement started while paused: {started:?} {service:#?}");
}
