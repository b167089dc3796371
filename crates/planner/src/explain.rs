//! Explanations for users, computed from a view of the state on request.
//!
//! For a task without a node, they list the obstacles on each node and possible remedies. For a placed task, they
//! compare its node with the others in the current state, because the scheduler's original inputs are not kept. For a
//! drain, they list the tasks and data that block it. This module makes no decisions.

use std::collections::BTreeSet;

use cluster_model::fit;
use cluster_model::spec::PlacementStrategy;
use cluster_model::{
    DesiredState, NodeAvailability, NodeId, ObservedState, ServiceId, State, Task, TaskId,
};

use crate::UnreachableTasks;
use crate::drain::{DrainVerdict, assess_tasks};
use crate::schedule::{self, PlacementInspection, RankedNode};
use crate::slots::{ServicePlanInput, ServiceSlots};
use crate::storm::StormGuard;
use crate::{restart, volumes};

mod remedy;

/// Maximum number of nodes that are named as examples.
const MAX_EXAMPLE_NODES: usize = 5;
/// Number of consecutive restarts that is reported as a crash loop.
const CRASH_LOOP_RESTARTS: u32 = 3;

/// Hint for users who cannot wait for a drain.
const FORCE_HINT: &str = "; `clusterctl node drain --force` ends it all the same";

/// Explains the placement of one task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskExplanation {
    /// A summary in one sentence.
    pub verdict: String,
    /// The obstacles that keep the task from other nodes.
    pub obstacles: Vec<ObstructedNodes>,
    /// Possible remedies, best first.
    pub remedies: Vec<String>,
}

/// Nodes with the same obstacle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObstructedNodes {
    pub count: usize,
    pub reason: String,
    /// Names of some of the nodes.
    pub examples: Vec<String>,
}

/// Explains why a task is on its node, or why it has none.
pub fn task(view: &State, id: TaskId, now_ms: u64) -> TaskExplanation {
    let Some(task) = view.task(id) else {
        let verdict = format!("this cluster has no such task: `{id}`");
        return TaskExplanation { verdict, ..TaskExplanation::default() };
    };
    if !task.fills_slot() {
        return TaskExplanation { verdict: describe_ended(task), ..TaskExplanation::default() };
    }
    if let Some(verdict) = UnreachableTasks::new(view, now_ms)
        .wait_reason(task)
        .or_else(|| traffic_withheld_reason(view, task))
    {
        return TaskExplanation { verdict, ..TaskExplanation::default() };
    }
    let Some(inspection) = schedule::inspect(view, task, now_ms) else {
        let verdict = "its service was removed".to_owned();
        return TaskExplanation { verdict, ..TaskExplanation::default() };
    };
    let obstacles =
        inspection.tally.nodes_by_obstacle.iter().map(|(obstacle, nodes)| ObstructedNodes {
            count: nodes.len(),
            reason: inspection.tally.describe(*obstacle, nodes.len()),
            examples: nodes.iter().take(MAX_EXAMPLE_NODES).map(|node| node.name.clone()).collect(),
        });
    let (mut verdict, remedies) = match &inspection.current_node {
        Some(current) => (
            describe_placed(task, &inspection, current),
            remedy::for_placed_task(view, task, &inspection, current),
        ),
        None => (
            describe_pending(task, &inspection),
            remedy::for_pending_task(view, task, &inspection.tally),
        ),
    };
    verdict.push_str(&describe_restarts(view, task, now_ms));
    for node in inspection.failing_nodes.iter().take(MAX_EXAMPLE_NODES) {
        verdict.push_str(&format!("; {} goes last, tasks keep failing there", node.name));
    }
    TaskExplanation { verdict, obstacles: obstacles.collect(), remedies }
}

/// Returns the reason why a task receives no connections although it is ready. A task that is not ready has its own
/// reason.
pub fn traffic_withheld_reason(view: &State, task: &Task) -> Option<String> {
    let (volume, part) = task.is_serving().then(|| view.awaited_restore(task))??;
    let awaited = if view.branch_of_volume(volume).is_some() {
        "prepared for the branch"
    } else {
        "restored"
    };
    Some(format!(
        "gets no connections until {volume}/{part} is {awaited}; see `clusterctl volume inspect {volume}`"
    ))
}

fn describe_ended(task: &Task) -> String {
    let state = task.status.state;
    if !state.is_terminal() {
        return format!("is being stopped ({}), now {state}", task.reason);
    }
    let error =
        task.status.details.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    format!("is over, {state}{error}; {}", task.reason)
}

fn describe_pending(task: &Task, inspection: &PlacementInspection<'_>) -> String {
    match &task.status.details.message {
        Some(message) => format!("pending: {message}"),
        None if inspection.tally.suitable_nodes.is_empty() => {
            "pending: no suitable node".to_owned()
        }
        None => "pending: the scheduler has not looked at it yet".to_owned(),
    }
}

fn describe_placed(
    task: &Task,
    inspection: &PlacementInspection<'_>,
    current: &RankedNode<'_>,
) -> String {
    let node = &current.node.name;
    if task.extras.pinned_node.is_some() {
        return format!("on {node}, the only node it may run on");
    }
    let suitable = 1 + inspection
        .tally
        .suitable_nodes
        .iter()
        .filter(|node| node.id != current.node.id)
        .count();
    let Some(alternative) = &inspection.best_other_node else {
        return match suitable {
            1 => format!("on {node}, the only suitable node"),
            _ => format!("on {node}; on the other suitable nodes its tasks did not start"),
        };
    };
    if alternative.compare(current).is_lt() {
        let reason = describe_advantage(inspection.strategy, alternative, current);
        return format!(
            "on {node}; of {suitable} suitable nodes {} would be chosen now: {reason}; tasks that \
             run are not moved for that",
            alternative.node.name
        );
    }
    format!(
        "on {node}, chosen from {suitable} suitable nodes: {}",
        describe_advantage(inspection.strategy, current, alternative)
    )
}

/// Describes why the node `best` ranks above `runner_up`.
fn describe_advantage(
    strategy: PlacementStrategy,
    best: &RankedNode<'_>,
    runner_up: &RankedNode<'_>,
) -> String {
    let other = &runner_up.node.name;
    // Each spread preference is a level that divides the nodes into branches, and each branch should get a share of the
    // tasks.
    for (level, (own, rival)) in best.shares.iter().zip(&runner_up.shares).enumerate() {
        if own != rival {
            return format!(
                "its branch of spread level {} is further below its share ({} tasks; that of \
                 {other} has {})",
                level + 1,
                own.tasks,
                rival.tasks
            );
        }
    }
    if best.score.affinity != runner_up.score.affinity {
        let (own, rival) = (-best.score.affinity, -runner_up.score.affinity);
        return format!("its affinities weigh more ({own}; {other}: {rival})");
    }
    match strategy {
        PlacementStrategy::Spread if best.service_tasks != runner_up.service_tasks => format!(
            "fewest tasks of the service ({}; {other} has {})",
            best.service_tasks, runner_up.service_tasks
        ),
        PlacementStrategy::BinPack if best.utilization != runner_up.utilization => format!(
            "the fullest ({} %; {other} {} %)",
            best.utilization / 10_000,
            runner_up.utilization / 10_000
        ),
        PlacementStrategy::Spread if best.tasks != runner_up.tasks => {
            format!("fewest tasks ({}; {other} has {})", best.tasks, runner_up.tasks)
        }
        PlacementStrategy::BinPack if best.tasks != runner_up.tasks => {
            format!("most tasks ({}; {other} has {})", best.tasks, runner_up.tasks)
        }
        PlacementStrategy::Spread | PlacementStrategy::BinPack => {
            format!("as good as {other}, and first by id")
        }
    }
}

/// Describes the task's restarts and its restart delay, as a suffix for the verdict.
fn describe_restarts(view: &State, task: &Task, now_ms: u64) -> String {
    let mut text = String::new();
    if task.restarts >= CRASH_LOOP_RESTARTS {
        text.push_str(&format!("; crash loop: restarted {} times in a row", task.restarts));
    } else if task.restarts > 0 {
        text.push_str(&format!("; restart {}", task.restarts));
    }
    let failed = schedule::count_slot_failures(view, task);
    if failed > 0 {
        text.push_str(&format!("; {failed} remembered failures in its slot"));
    }
    let waits_until = restart::delay::delayed_until_ms(view, task, now_ms);
    if let Some(at_ms) = waits_until.filter(|_| task.desired == DesiredState::Ready) {
        text.push_str(&format!("; starts in {}", format_seconds(at_ms - now_ms)));
    } else if task.desired == DesiredState::Ready && task.status.state == ObservedState::Ready {
        text.push_str("; starts when the task before it has ended");
    }
    text
}

fn format_seconds(ms: u64) -> String {
    format!("{} s", ms.div_ceil(1_000))
}

/// Lists the tasks and data that the drain of a node still waits for, one line each. The list is empty if the node is
/// empty or not drained.
pub fn drain(view: &State, node: NodeId, now_ms: u64) -> Vec<String> {
    let drained =
        view.node(node).is_some_and(|node| node.spec.availability == NodeAvailability::Drain);
    if !drained {
        return Vec::new();
    }
    let live: Vec<&Task> = view.tasks_of_node(node).filter(|task| task.holds_resources()).collect();
    let services: BTreeSet<ServiceId> = live.iter().map(|task| task.service).collect();
    let mut lines = Vec::new();
    let policy = view.node(node).map(|node| node.spec.drain).unwrap_or_default();
    let storm_guard = StormGuard::new(view, now_ms);
    for service in services.into_iter().filter_map(|service| view.service(service)) {
        let slots = ServiceSlots::for_service(view, service.id);
        let draining = assess_tasks(&ServicePlanInput::new(
            view,
            service,
            &slots,
            &storm_guard,
            now_ms.into(),
        ));
        for task in live.iter().filter(|task| task.service == service.id) {
            let verdict = draining.iter().find(|draining| draining.task.id == task.id);
            let reason = match verdict.map(|draining| draining.verdict) {
                _ if fit::is_stopping(task) => format!("is being stopped ({})", task.reason),
                Some(DrainVerdict::AwaitReplacement { successor, .. })
                    if policy.keeps_volumes
                        && successor.node.is_none()
                        && schedule::is_unschedulable(view, successor) =>
                {
                    continue;
                }
                Some(verdict) => describe_drain_verdict(view, verdict, now_ms),
                None if task.extras.pinned_node.is_some() => {
                    if view
                        .node(node)
                        .is_some_and(|node| crate::global::stays_until_reboot(service, node))
                    {
                        continue;
                    }
                    "belongs to the node and is to be stopped".into()
                }
                None if policy.keeps_volumes
                    && task
                        .extras
                        .overlaps_with
                        .is_none_or(|old| view.task(old).is_none_or(|old| !old.fills_slot())) =>
                {
                    continue;
                }
                None => "is to be stopped".into(),
            };
            lines.push(format!("{} {reason}", schedule::task_name(view, task)));
            if let Some(failure) = volumes::retried_move_error(view, service, task, now_ms) {
                lines.push(format!("its data is copied once more: {}", failure.message));
            }
        }
    }
    // A `closed` transfer is in its last phase, in which no task may start with the data. Switching the host off before
    // the transfer ends would lose the latest writes.
    let outgoing = view.transfers().filter(|(.., part, transfer)| {
        transfer.closed && transfer.source.is_none() && transfer.source_node(part) == node
    });
    lines.extend(outgoing.map(|(name, _, part, _, transfer)| {
        let to = view.node(transfer.to).map_or("another node", |to| &to.name);
        format!("the last of {name}/{part} is on its way to {to}")
    }));
    if !policy.force
        && !policy.keeps_volumes
        && policy.deadline_at_ms.is_none_or(|at_ms| now_ms < at_ms)
    {
        lines.extend(crate::data::drain_blockers(view, node));
    }
    lines
}

/// Describes how the wait of a task ends if no other node accepts it.
fn describe_wait_end(until_ms: Option<u64>, now_ms: u64) -> String {
    until_ms.map_or(FORCE_HINT.to_owned(), |at_ms| {
        format!(
            "; the drain's deadline ends it in {}",
            format_seconds(at_ms.saturating_sub(now_ms))
        )
    })
}

/// Describes the wait of a task for its replacement.
fn describe_replacement(view: &State, successor: &Task, until: &str, wait_end: &str) -> String {
    let attempts = view.tasks_of_slot(successor.service, successor.slot).filter(|other| {
        other.extras.overlaps_with == successor.extras.overlaps_with
            && other.status.state.is_terminal()
    });
    let failed = attempts.max_by_key(|other| other.created_at_ms).map_or(String::new(), |last| {
        let error = last.status.details.error.as_deref();
        error.map_or(String::new(), |error| format!("; the last attempt failed: {error}"))
    });
    let reason = successor.status.details.message.as_deref();
    match (successor.node.and_then(|node| view.node(node)), reason) {
        (Some(node), reason) => {
            let (name, state) = (&node.name, successor.status.state);
            let reason = reason.map_or(String::new(), |reason| format!(" ({reason})"));
            format!(
                "goes on until it is ready on {name}, where it is {state}{reason}{failed}{until}"
            )
        }
        (None, Some(reason)) if successor.restarts == 0 => {
            format!("stays until another node can take it: {reason}{wait_end}")
        }
        (None, _) => format!("goes on until it is ready on another node{failed}{until}"),
    }
}

fn describe_drain_verdict(view: &State, verdict: DrainVerdict<'_>, now_ms: u64) -> String {
    let until = |until_ms: Option<u64>| {
        until_ms.map_or(String::new(), |at_ms| {
            format!(", at most {} more", format_seconds(at_ms.saturating_sub(now_ms)))
        })
    };
    match verdict {
        DrainVerdict::StopNow => "moves at once".to_owned(),
        DrainVerdict::StartReplacement => "goes on until it runs elsewhere".to_owned(),
        DrainVerdict::AwaitReplacement { successor, until_ms } => describe_replacement(
            view,
            successor,
            &until(until_ms),
            &describe_wait_end(until_ms, now_ms),
        ),
        DrainVerdict::AttemptsExhausted { until_ms } => format!(
            "stays: it failed elsewhere, and its restart policy allows no other attempt{}",
            describe_wait_end(until_ms, now_ms)
        ),
        DrainVerdict::AwaitUpdate { until_ms } => {
            format!("goes on until its service's update replaces it{}", until(until_ms))
        }
        DrainVerdict::Queued { allowed, slot, until_ms } => {
            let slot = slot.map_or_else(|| "another".to_owned(), |slot| format!("slot {slot}"));
            format!("goes on until {slot} has moved, {allowed} at a time{}", until(until_ms))
        }
        DrainVerdict::AwaitDataCopy { until_ms } => {
            format!("runs on until its data is copied{}", until(until_ms))
        }
        DrainVerdict::AwaitJob { until_ms } => format!("is left to finish{}", until(until_ms)),
        DrainVerdict::AwaitBudget { unhealthy, allowed, slot, until_ms } => {
            let slot = slot.map_or(String::new(), |slot| format!(", slot {slot} among them"));
            format!(
                "waits: {unhealthy} slots are without a healthy task{slot}, {allowed} may be{}",
                until(until_ms)
            )
        }
    }
}
