//! Handles slots that have an old task and its replacement: decides when the old task stops, and when the replacement
//! is *withdrawn*, which means that it is stopped and the old task stays.
//!
//! With stop-first, the replacement is only prepared while the old task runs. Its image is pulled and its container
//! created before the old task stops, so a revision that cannot be prepared causes no downtime.
//!
//! If the old task must leave its node, the replacement is withdrawn or takes over, and `drain` starts a replacement
//! with the old revision. This stage intervenes in such a pair of equal revisions only to withdraw a replacement that
//! is no longer needed, or to complete a move that another service or rebalancing requested.

use cluster_model::task::RescheduleCause;
use cluster_model::{DesiredState, Task, TaskReason};

use super::progress::is_worth_keeping;
use super::{
    active_rollout, capacity, is_update_due, may_advance, may_run_with, needs_replacement,
    starts_before_stop, updates_draining_task,
};
use crate::now::upcoming_deadline;
use crate::slots::{ServicePlanInput, Slot, StageSteps, is_unplaced};
use crate::{drain, restart, schedule};

/// The time within which a node that has returned reports its tasks.
const RETURN_REPORT_MS: u64 = 2_000;

enum PairAction {
    /// Both tasks stay unchanged.
    Wait,
    /// Both tasks stay unchanged until this time, for example until the replacement has run long enough to be trusted.
    WaitUntil(u64),
    /// The old task stops, and the replacement takes over.
    HandOver,
    /// The old task stops although the replacement is not running, because there is no capacity for both.
    StopFirst,
    /// The replacement stops.
    Withdraw,
}

pub(crate) fn plan(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    let mut stop_first_slots = Vec::new();
    for slot in view.slots.iter() {
        let (Some(old), Some(new)) = (slot.active_task(), slot.replacement()) else { continue };
        let action = if new.revision == old.revision {
            move_action(view, &slot, old, new)
        } else {
            update_action(view, &slot, old, new)
        };
        if !matches!(action, PairAction::Wait | PairAction::WaitUntil(_)) && !steps.take_quota() {
            break;
        }
        match action {
            PairAction::Wait => {}
            PairAction::WaitUntil(at_ms) => steps.wake_at(at_ms),
            PairAction::HandOver if new.revision == old.revision => {
                steps.set_desired(old, DesiredState::Shutdown, new.reason.clone());
            }
            PairAction::HandOver => {
                steps.set_desired(old, DesiredState::Shutdown, TaskReason::Update)
            }
            PairAction::StopFirst => {
                steps.set_desired(old, DesiredState::Shutdown, TaskReason::Update);
                stop_first_slots.push(slot.number());
            }
            PairAction::Withdraw => {
                steps.set_desired(new, DesiredState::Shutdown, TaskReason::Withdrawn)
            }
        }
    }
    // If the policy is stop-first anyway, there is nothing to report.
    let to_annotate =
        active_rollout(view).filter(|_| !stop_first_slots.is_empty() && starts_before_stop(view));
    if let Some(rollout) = to_annotate {
        let mut rollout = rollout.clone();
        rollout.message = stop_first_message(&stop_first_slots).into();
        steps.set_rollout(view, rollout);
    }
}

/// Decides on a pair with the same revision. Either the old task must leave its node, and then the drain decides when
/// the replacement takes over, or another service needs the task on the replacement's node, or its node was down.
fn move_action(view: &ServicePlanInput<'_>, slot: &Slot<'_>, old: &Task, new: &Task) -> PairAction {
    if must_leave(view, new) {
        return PairAction::Withdraw;
    }
    if !must_leave(view, old) {
        if new.reason == TaskReason::Reschedule(RescheduleCause::Balance) {
            return rebalance_action(view, slot, old, new);
        }
        let is_colocating = new.reason == TaskReason::Reschedule(RescheduleCause::Volume);
        if is_colocating && !is_update_due(view, slot, old) {
            return if new.is_serving() { PairAction::HandOver } else { PairAction::Wait };
        }
        // While a node is down, both tasks are kept, so that one remains if the other is lost.
        if [old, new].iter().any(|task| view.down_node(task).is_some()) {
            return PairAction::Wait;
        }
        if new.reason != TaskReason::Reschedule(RescheduleCause::NodeDown) || !new.holds_resources()
        {
            return PairAction::Withdraw;
        }
        // The old task's node has returned, and may yet report that the task has ended, as after a reboot.
        let returned_at_ms =
            old.node.and_then(|id| view.state.node(id)).map_or(0, |node| node.state_since_ms);
        return match upcoming_deadline(view.now_ms, returned_at_ms, RETURN_REPORT_MS) {
            _ if new.is_serving() => PairAction::HandOver,
            Some(at_ms) => PairAction::WaitUntil(at_ms),
            None => PairAction::Withdraw,
        };
    }
    if new.is_serving() || !is_update_due(view, slot, old) {
        return PairAction::Wait;
    }
    let deadline = drain::startup_deadline_ms(slot, new, view.now_ms).filter(|_| !is_unplaced(new));
    deadline.map_or(PairAction::Withdraw, PairAction::WaitUntil)
}

/// The old task need not move, so any obstacle ends the attempt.
fn rebalance_action(
    view: &ServicePlanInput<'_>,
    slot: &Slot<'_>,
    old: &Task,
    new: &Task,
) -> PairAction {
    let has_no_better_node =
        new.node == old.node || is_unplaced(new) && schedule::is_unschedulable(view.state, new);
    if has_no_better_node || view.down_node(new).is_some() || is_update_due(view, slot, old) {
        PairAction::Withdraw
    } else if view.is_serving(new)
        || view.is_prepared(new) && !may_run_with(view, new.revision, old)
    {
        PairAction::HandOver
    } else {
        drain::startup_deadline_ms(slot, new, view.now_ms)
            .map_or(PairAction::Withdraw, PairAction::WaitUntil)
    }
}

fn must_leave(view: &ServicePlanInput<'_>, task: &Task) -> bool {
    drain::move_reason(view.state, view.service, task).is_some()
}

fn update_action(
    view: &ServicePlanInput<'_>,
    slot: &Slot<'_>,
    old: &Task,
    new: &Task,
) -> PairAction {
    let has_canaries = view.canary_count() > 0;
    // An old task that is neither running nor about to run is not worth keeping.
    let only_new_is_viable = !is_worth_keeping(view, old) && !view.is_outdated(new);
    if only_new_is_viable && !has_canaries && (new.is_serving() || may_advance(view)) {
        return PairAction::HandOver;
    }
    if must_leave(view, new) || view.is_outdated(new) || !view.is_outdated(old) {
        return PairAction::Withdraw;
    }
    let is_prepared = !starts_before_stop(view) && view.is_prepared(new);
    if must_leave(view, old) && !updates_draining_task(view, slot, old) {
        // A slot can hold only two tasks, so an unpromoted canary makes way for the drain's replacement, which has the
        // old revision. This stage runs before `drain`, which would hand the slot to any serving replacement. The
        // canary stays if it alone serves the slot, or if the old task is pinned to its node and cannot move.
        let keeps_old_revision =
            has_canaries && view.is_serving(old) && old.extras.pinned_node.is_none();
        let takes_over = (new.is_serving() || is_prepared) && !keeps_old_revision;
        return if takes_over { PairAction::HandOver } else { PairAction::Withdraw };
    }
    if new.is_serving() && !has_canaries {
        let settle_ms = view.rollout_progress().settle_ms;
        let settles_at =
            upcoming_deadline(view.now_ms, view.rollout_progress().ready_since(new), settle_ms)
                .filter(|_| view.is_live(old));
        return settles_at.map_or(PairAction::HandOver, PairAction::WaitUntil);
    }
    if !view.is_live(new) && !needs_replacement(view, slot, old) {
        return PairAction::Withdraw;
    }
    if let Some(at_ms) = restart::delay::delayed_until_ms(view.state, new, view.now_ms) {
        return PairAction::WaitUntil(at_ms);
    }
    if is_prepared && may_advance(view) {
        return PairAction::HandOver;
    }
    // The restart delay has elapsed, so a replacement that the scheduler has not placed fits on no node.
    let stuck =
        is_unplaced(new) && (new.desired == DesiredState::Running || !starts_before_stop(view));
    if stuck
        && !has_canaries
        && may_advance(view)
        && capacity::fits_without_old_task(view, old, new)
    {
        return PairAction::StopFirst;
    }
    PairAction::Wait
}

fn stop_first_message(slots: &[u32]) -> String {
    const MAX_NAMED_SLOTS: usize = 5;
    let mut names: Vec<String> = slots.iter().take(MAX_NAMED_SLOTS).map(u32::to_string).collect();
    if slots.len() > MAX_NAMED_SLOTS {
        names.push("…".to_owned());
    }
    match slots {
        [slot] => {
            format!("slot {slot} is replaced stop-first: no room to start it beside the old task")
        }
        _ => format!(
            "slots {} are replaced stop-first: no room to start them beside the old tasks",
            names.join(", ")
        ),
    }
}
