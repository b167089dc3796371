//! Declares the tasks of unreachable nodes lost, according to their service's disconnect policy, unless there is a
//! storm (an outage of many nodes at once).
//!
//! The reason why a task is not replaced yet is computed on request ([`UnreachableTasks`]) and never stored. In a
//! storm, storing it would need a write for each task of thousands of nodes, just when the managers are busiest.

use cluster_model::spec::DisconnectPolicy;
use cluster_model::{Node, Service, State, Task};

use crate::now::PlanTime;
use crate::slots::{ServicePlanInput, StageSteps};
use crate::storm::{StormGuard, StormHold};

/// Safety margin on top of the time that a worker needs to stop a task by itself.
const SELF_STOP_MARGIN_MS: u64 = 5_000;

/// The next action for a task on an unreachable node.
enum LossVerdict<'a> {
    Lost,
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
        let LossVerdict::Wait { reason, .. } =
            verdict(service, &self.storm_guard, self.now, task, node)
        else {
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
        })
    }
}

pub(crate) fn plan(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    for (task, node) in tasks_on_down_nodes(view) {
        match verdict(view.service, view.storm_guard, view.now, task, node) {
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
    service: &Service,
    storm_guard: &'a StormGuard,
    now: PlanTime,
    task: &Task,
    node: &Node,
) -> LossVerdict<'a> {
    match service.disconnect_policy_at(node.down_index) {
        DisconnectPolicy::Replace => {}
        DisconnectPolicy::Wait => {
            return LossVerdict::Wait { reason: LossWaitReason::WaitPolicy, until_ms: None };
        }
        DisconnectPolicy::StopAfter { after_ms } => {
            let until_ms = stopped_at_ms(service, now, task, node, after_ms);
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
        None => LossVerdict::Lost,
    }
}

/// Returns the time by which the worker is certain to have stopped the task by itself. The worker counts `after_ms`
/// from the last heartbeat response that it received. This function counts from the later time at which the node was
/// declared down, so the result is never too early.
fn stopped_at_ms(service: &Service, now: PlanTime, task: &Task, node: &Node, after_ms: u64) -> u64 {
    let shutdown_ms = service.task_spec(task.revision).map_or(0, |spec| {
        spec.container.stop_grace_period_ms.saturating_add(spec.drain_timeout_ms)
    });
    // A previous leader's clock may have recorded that time, so the wait starts no earlier than this leader's term.
    let since_ms = now.corrected_ms(node.state_since_ms).max(now.leader_since_ms);
    since_ms
        .saturating_add(after_ms)
        .saturating_add(shutdown_ms)
        .saturating_add(SELF_STOP_MARGIN_MS)
}
