//! Limits how many slots of a service move at once. The limit is the disruption budget. It also applies to slots that
//! keep a healthy task while they move, because each replacement uses node resources while it starts.
//!
//! Slots that keep failing, cannot be scheduled or take too long to start do not block the drain: the other slots still
//! move at least one at a time.

use std::collections::BTreeSet;

use cluster_model::task::RescheduleCause;
use cluster_model::volume::PartName;
use cluster_model::{Task, TaskReason};

use super::{DrainVerdict, move_reason};
use crate::budget::{desired_slots, is_healthy};
use crate::now::upcoming_deadline;
use crate::schedule;
use crate::slots::{ServicePlanInput, Slot, is_unplaced};

/// Maximum time to wait for a slot's task to start, counted from the creation of that task.
const SLOT_START_TIMEOUT_MS: u64 = 10 * 60 * 1000;

pub(super) struct DrainLimiter {
    max_moving_slots: u32,
    unhealthy_slots: u32,
    /// Number of healthy tasks that may still be stopped before their replacements serve.
    stops_left: u32,
    /// Number of replacements that may still be started.
    starts_left: u32,
    /// The service can lose all tasks that no other node accepts, because enough replicas remain on other nodes.
    can_drop_unplaceable: bool,
    /// The latest timeout among the awaited slots, and the number of that slot.
    last_awaited: Option<(u64, u32)>,
    /// The volume parts that are released by the tasks stopped in this pass.
    released_parts: BTreeSet<(String, PartName)>,
}

impl DrainLimiter {
    pub fn new(view: &ServicePlanInput<'_>) -> Self {
        let state = view.state;
        let (mut filled, mut healthy, mut moving) = (0u32, 0u32, 0u32);
        let mut last_awaited: Option<(u64, u32)> = None;
        // Set if a moving task fits on no node, so that waiting gains nothing.
        let mut no_node_fits = false;
        let mut awaits_unhealthy = false;
        let (mut has_staying_replica, mut leaving_unreplaced) = (false, 0u32);
        for slot in view.slots.iter().filter(|slot| slot.active_or_ended_task().is_some()) {
            filled += 1;
            let has_healthy_task = slot.tasks().any(|task| is_healthy(state, task));
            healthy += u32::from(has_healthy_task);
            let starting = slot.replacement().filter(|starting| !is_healthy(state, starting));
            if has_healthy_task {
                let leaves = |task: &Task| move_reason(state, view.service, task).is_some();
                let leaves = slot.active_task().is_some_and(leaves);
                let replacement_is_placed = starting.is_some_and(|task| !is_unplaced(task));
                has_staying_replica |= !leaves;
                leaving_unreplaced += u32::from(leaves && !replacement_is_placed);
            }
            let Some(awaited) = (if has_healthy_task { starting } else { slot.active_task() })
            else {
                continue;
            };
            let is_stuck = is_unplaced(awaited)
                && (no_node_fits || schedule::is_unschedulable(state, awaited));
            no_node_fits |= is_stuck && is_moving(awaited);
            if let Some(until_ms) =
                startup_deadline_ms(&slot, awaited, view.now_ms).filter(|_| !is_stuck)
            {
                moving += 1;
                awaits_unhealthy |= !has_healthy_task;
                last_awaited = last_awaited.max(Some((until_ms, slot.number())));
            }
        }
        let total = desired_slots(view.service, filled);
        let unhealthy = total - healthy;
        let budget = view.service.spec.max_unavailable.resolve(total);
        let can_drop_unplaceable =
            has_staying_replica && unhealthy.saturating_add(leaving_unreplaced) <= budget;
        let allowed = budget.max(1);
        // A slot that is permanently broken must not block the other slots forever.
        let min_stops = u32::from(!awaits_unhealthy);
        let stops_left = allowed.saturating_sub(unhealthy).max(min_stops);
        let starts_left = if no_node_fits { u32::MAX } else { allowed.saturating_sub(moving) };
        Self {
            max_moving_slots: allowed,
            unhealthy_slots: unhealthy,
            stops_left,
            starts_left,
            can_drop_unplaceable,
            last_awaited,
            released_parts: BTreeSet::new(),
        }
    }

    /// Returns the verdict for a task whose replacement should start.
    pub fn try_start<'a>(&mut self, deadline_ms: Option<u64>) -> DrainVerdict<'a> {
        if self.starts_left > 0 {
            self.starts_left -= 1;
            return DrainVerdict::StartReplacement;
        }
        let (slot, until_ms) = self.awaited_slot(deadline_ms);
        DrainVerdict::Queued { allowed: self.max_moving_slots, slot, until_ms }
    }

    /// Returns whether a healthy task that no other node accepts may be stopped anyway.
    pub fn can_drop_unplaceable(&self) -> bool {
        self.can_drop_unplaceable
    }

    /// Returns the verdict for a healthy task that must stop before its replacement runs.
    pub fn try_stop<'a>(&mut self, deadline_ms: Option<u64>) -> DrainVerdict<'a> {
        if self.stops_left > 0 {
            self.stops_left -= 1;
            self.unhealthy_slots += 1;
            return DrainVerdict::StopNow;
        }
        let (slot, until_ms) = self.awaited_slot(deadline_ms);
        DrainVerdict::AwaitBudget {
            unhealthy: self.unhealthy_slots,
            allowed: self.max_moving_slots,
            slot,
            until_ms,
        }
    }

    /// Like [`DrainLimiter::try_stop`], for a task that keeps a volume part from moving. All tasks that share the part
    /// stop together.
    pub fn try_stop_for_part<'a>(
        &mut self,
        (volume, part): (&str, PartName),
        deadline_ms: Option<u64>,
    ) -> DrainVerdict<'a> {
        let part = (volume.to_owned(), part);
        if self.released_parts.contains(&part) {
            return DrainVerdict::StopNow;
        }
        let verdict = self.try_stop(deadline_ms);
        if matches!(verdict, DrainVerdict::StopNow) {
            self.released_parts.insert(part);
        }
        verdict
    }

    fn awaited_slot(&self, deadline_ms: Option<u64>) -> (Option<u32>, Option<u64>) {
        let timeout_ms = self.last_awaited.map(|(until_ms, _)| until_ms);
        (self.last_awaited.map(|(_, slot)| slot), crate::earliest(timeout_ms, deadline_ms))
    }
}

/// Returns the time until which a slot's task is expected to start, or `None` if it has already failed or timed out.
pub(crate) fn startup_deadline_ms(slot: &Slot<'_>, awaited: &Task, now_ms: u64) -> Option<u64> {
    // A replacement inherits the restart count of the old task, so only a higher count indicates a failure.
    let old_task = slot.active_task().filter(|active| active.id != awaited.id);
    let failed = awaited.restarts > old_task.map_or(0, |active| active.restarts);
    let newest_ms = slot.newest_task().map_or(awaited.created_at_ms, |task| task.created_at_ms);
    upcoming_deadline(now_ms, newest_ms, SLOT_START_TIMEOUT_MS).filter(|_| !failed)
}

/// Returns whether the task replaces one that had to leave its node.
fn is_moving(task: &Task) -> bool {
    matches!(
        task.reason,
        TaskReason::Reschedule(
            RescheduleCause::NodeDrained
                | RescheduleCause::ConstraintsNotMet
                | RescheduleCause::Volume
        )
    )
}
