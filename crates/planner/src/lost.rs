//! Declares the tasks of unreachable nodes lost, according to their service's disconnect policy, unless there is a
//! storm (an outage of many nodes at once).
//!
//! The node may only have paused, and a lost task is stopped when its node returns. So a running task is lost only when
//! its replacement is ready, or cannot start otherwise. Its replacement is created beside it, and `rollout::pairs` withdraws that if the node returns first.
//!
//! The reason why a task is not replaced yet is computed on request ([`UnreachableTasks`]) and never stored. In a
//! storm, storing it would need a write for each task of thousands of nodes, just when the managers are busiest.

use cluster_model::fit::{self, PlacementRequest};
use cluster_model::spec::{DisconnectPolicy, ServiceMode};
use cluster_model::task::RescheduleCause;
use cluster_model::{
    DesiredState, NewTask, Node, NodeAvailability, ObservedState, RolloutState, Service, State,
    Task, TaskReason,
};

use crate::applied_times::AppliedTimes;
use crate::drain;
use crate::now::{PlanTime, upcoming_deadline};
use crate::slots::{ServicePlanInput, StageSteps};
use crate::storm::{StormGuard, StormHold};

/// Safety margin on top of the time that a worker needs to stop a task by itself.
const SELF_STOP_MARGIN_MS: u64 = 5_000;
/// The task of a global service has no replacement to wait for. After this time it no longer counts as a missing replica.
const GLOBAL_TASK_WAIT_MS: u64 = 60_000;

/// The next action for a task on an unreachable node.
enum LossVerdict<'a> {
    Lost,
    StartReplacement,
    Wait { reason: LossWaitReason<'a>, until_ms: Option<u64> },
}

/// The reason why a task on an unreachable node is not declared lost yet.
enum LossWaitReason<'a> {
    /// The service's disconnect policy is `wait`.
    WaitPolicy,
    /// The worker may not have stopped the task yet.
    SelfStopPending {
        after_ms: u64,
    },
    Storm(StormHold<'a>),
    /// No replacement is ready yet.
    NotReplaced,
}

/// Explains why tasks on unreachable nodes are not replaced, for one view of the state.
pub struct UnreachableTasks<'a> {
    state: &'a State,
    storm_guard: StormGuard,
    now: PlanTime,
}

impl<'a> UnreachableTasks<'a> {
    pub fn new(state: &'a State, now_ms: u64) -> Self {
        Self { state, storm_guard: StormGuard::new(state, now_ms), now: now_ms.into() }
    }

    /// Returns `None` if the task is not on an unreachable node, or is about to be replaced.
    pub fn wait_reason(&self, task: &Task) -> Option<String> {
        let node = task.node.filter(|node| self.state.is_node_down(*node))?;
        if !task.fills_slot() || !task.holds_resources() {
            return None;
        }
        let (node, service) = (self.state.node(node)?, self.state.service(task.service)?);
        let LossVerdict::Wait { reason, .. } = verdict(
            self.state,
            service,
            &self.storm_guard,
            (self.now, &AppliedTimes::default()),
            task,
            node,
        ) else {
            return None;
        };
        let name = &node.name;
        Some(match reason {
            LossWaitReason::WaitPolicy => {
                format!("node {name} is down; waits for it (--on-disconnect wait)")
            }
            LossWaitReason::SelfStopPending { after_ms } => format!(
                "node {name} is down; waits until it has surely stopped the task (--on-disconnect \
                 stop-after={after_ms}ms)"
            ),
            LossWaitReason::Storm(storm) => format!("node {name} is down with {storm}"),
            LossWaitReason::NotReplaced => {
                format!(
                    "node {name} is down; the task goes on if the node returns before it is replaced"
                )
            }
        })
    }
}

pub(crate) fn plan(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    for (task, node) in tasks_on_down_nodes(view) {
        match verdict(
            view.state,
            view.service,
            view.storm_guard,
            (view.now, &view.applied),
            task,
            node,
        ) {
            LossVerdict::StartReplacement => {
                if !steps.take_quota() {
                    return;
                }
                let may_start = drain::may_overlap(view.state, view.service);
                let new = NewTask {
                    desired: if may_start { DesiredState::Running } else { DesiredState::Ready },
                    restarts: task.restarts,
                    beside: Some(task.id),
                    ..NewTask::new(task.slot, TaskReason::Reschedule(RescheduleCause::NodeDown))
                };
                steps.create_task(task.revision, new);
            }
            LossVerdict::Lost => {
                if !steps.take_quota() {
                    return;
                }
                steps.mark_lost(task);
            }
            LossVerdict::Wait { until_ms, .. } => {
                if let Some(at_ms) = until_ms {
                    steps.wake_at(at_ms);
                }
            }
        }
    }
}

/// Declares the unreachable tasks of a removed service lost at once, because no replacement will start.
pub(crate) fn mark_all_lost(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    for (task, _) in tasks_on_down_nodes(view) {
        if !steps.take_quota() {
            return;
        }
        steps.mark_lost(task);
    }
}

/// Returns the tasks that may still be running on nodes that are down.
fn tasks_on_down_nodes<'a>(
    view: &'a ServicePlanInput<'_>,
) -> impl Iterator<Item = (&'a Task, &'a Node)> {
    view.slots
        .iter()
        .flat_map(|slot| slot.tasks())
        .filter(|task| task.holds_resources())
        .filter_map(|task| Some((task, view.down_node(task)?)))
}

fn verdict<'a>(
    state: &State,
    service: &Service,
    storm_guard: &'a StormGuard,
    (now, applied): (PlanTime, &AppliedTimes),
    task: &Task,
    node: &Node,
) -> LossVerdict<'a> {
    let policy = service.disconnect_policy_at(node.down_index);
    match policy {
        DisconnectPolicy::Replace => {}
        DisconnectPolicy::Wait => {
            return LossVerdict::Wait { reason: LossWaitReason::WaitPolicy, until_ms: None };
        }
        DisconnectPolicy::StopAfter { after_ms } => {
            let down_at_ms = applied.wait_start_ms(now, node.down_index, node.state_since_ms);
            let until_ms = stopped_at_ms(service, task, down_at_ms, after_ms);
            if now.ms < until_ms {
                let reason = LossWaitReason::SelfStopPending { after_ms };
                return LossVerdict::Wait { reason, until_ms: Some(until_ms) };
            }
        }
    }
    match storm_guard.blocking_storm(node) {
        Some(hold) => {
            LossVerdict::Wait { until_ms: hold.ends_ms, reason: LossWaitReason::Storm(hold) }
        }
        None if policy == DisconnectPolicy::Replace && may_survive_outage(service, task, node) => {
            replacement_verdict(state, service, now, task, node)
        }
        None => LossVerdict::Lost,
    }
}

/// Returns whether the task may wait for its node's return. A running rollout would count it as serving.
fn may_survive_outage(service: &Service, task: &Task, node: &Node) -> bool {
    let is_updating =
        service.rollout.as_ref().is_some_and(|rollout| rollout.state == RolloutState::Running);
    task.is_up() && node.spec.availability != NodeAvailability::Drain && !is_updating
}

fn replacement_verdict<'a>(
    state: &State,
    service: &Service,
    now: PlanTime,
    task: &Task,
    node: &Node,
) -> LossVerdict<'a> {
    let wait = |until_ms| LossVerdict::Wait { reason: LossWaitReason::NotReplaced, until_ms };
    match service.spec.mode {
        ServiceMode::Replicated { .. } => {}
        ServiceMode::Global => {
            let until_ms = upcoming_deadline(now.ms, node.state_since_ms, GLOBAL_TASK_WAIT_MS);
            return until_ms.map_or(LossVerdict::Lost, |at_ms| wait(Some(at_ms)));
        }
        // A job's slot never has two tasks.
        ServiceMode::ReplicatedJob { .. } if !may_run_elsewhere(state, service, task) => {
            return wait(None);
        }
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => return LossVerdict::Lost,
    }
    let mut verdict = LossVerdict::StartReplacement;
    for other in state.tasks_of_slot(task.service, task.slot).filter(|other| other.id != task.id) {
        let is_replacement =
            other.extras.overlaps_with == Some(task.id) && other.revision == task.revision;
        let gives_way = match (is_replacement, other.fills_slot()) {
            // A replacement that must not overlap starts only when this task is lost.
            (true, true) if drain::may_overlap(state, service) => {
                other.is_serving()
                    || service.spec.task.container.options.keep_unhealthy && other.is_up()
            }
            (true, true) => other.node.is_some_and(|node| !state.is_node_down(node)),
            // After a failed replacement, the restart policy takes over.
            (true, false) => {
                other.version > node.down_index
                    && other.status.state.is_terminal()
                    && other.status.state != ObservedState::Shutdown
            }
            // The slot is in the middle of an update or a move.
            (false, _) => other.fills_slot() || other.holds_resources(),
        };
        if gives_way {
            return LossVerdict::Lost;
        }
        // A withdrawn replacement must stop before the next one starts.
        if other.fills_slot() || other.holds_resources() {
            verdict = wait(None);
        }
    }
    verdict
}

fn may_run_elsewhere(state: &State, service: &Service, task: &Task) -> bool {
    service.placement_spec(task.revision).is_none_or(|spec| {
        let pinned = fit::pinned_node(state, PlacementRequest { service: service.id, spec, task });
        pinned != task.node
            && state.nodes().any(|node| node.accepts_tasks() && spec.placement.allows_node(node))
    })
}

/// Returns the time by which the worker is certain to have stopped the task by itself. The worker counts `after_ms`
/// from the last heartbeat response that it received. This function counts from the later time at which the node was
/// declared down, so the result is never too early.
fn stopped_at_ms(service: &Service, task: &Task, down_at_ms: u64, after_ms: u64) -> u64 {
    let shutdown_ms = service.task_spec(task.revision).map_or(0, |spec| {
        spec.container.stop_grace_period_ms.saturating_add(spec.drain_timeout_ms)
    });
    down_at_ms
        .saturating_add(after_ms)
        .saturating_add(shutdown_ms)
        .saturating_add(SELF_STOP_MARGIN_MS)
}
