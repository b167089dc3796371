//! Lanes: how many slots move at once, and which are next.
//!
//! A lane is taken from the moment a slot begins to move until its new task has been up long enough,
//! or failed. Slots that do not run go first. What runs goes on until the new task can take over: it
//! runs beside the old one then, or is as far as it can get without running.

use cluster_model::{Desired, NewTask, Reason, Task};

use super::survey::{SlotStanding, Survey, worth_keeping};
use super::{canary, moves, runs_beside, takes_leaving};
use crate::now::due;
use crate::slots::{Slot, StageView, Steps};
use crate::{Note, volumes};

enum Lane {
    Free,
    Until(u64),
    Taken,
}

pub(crate) fn plan(view: &StageView<'_>, steps: &mut Steps) {
    let outdated = |slot: &Slot<'_>| slot.lead().is_some_and(|lead| view.is_outdated(lead));
    if view.service.spec.mode.is_job() || !view.slots.iter().any(|slot| outdated(&slot)) {
        return;
    }
    if view.canaries() > 0 {
        canary::plan(view, view.survey(), steps);
        return;
    }
    if !moves(view) {
        return;
    }
    let survey = view.survey();
    let (unplaced, waiting): (Vec<&SlotStanding<'_>>, Vec<&SlotStanding<'_>>) = survey
        .slots
        .iter()
        .filter(|standing| standing.outdated && may_begin(view, standing))
        .partition(|standing| standing.never_placed());
    for lead in unplaced.iter().filter_map(|standing| standing.lead) {
        if !steps.take_room() {
            return;
        }
        stop_first(view, lead, Reason::ScaleUp, steps);
    }
    let mut next: Vec<(&Task, &SlotStanding<'_>)> =
        waiting.into_iter().filter_map(|standing| Some((standing.lead?, standing))).collect();
    next.sort_unstable_by_key(|(lead, _)| (view.is_live(lead), lead.serves(), lead.slot));
    let free = free_lanes(view, survey, !next.is_empty(), steps);
    for (lead, standing) in next.into_iter().take(free) {
        if !steps.take_room() {
            return;
        }
        if worth_keeping(view, lead) {
            beside(view, &standing.slot, lead, steps);
        } else {
            stop_first(view, lead, Reason::Update, steps);
        }
    }
}

/// The slot has not begun to move, or may begin again.
fn may_begin(view: &StageView<'_>, standing: &SlotStanding<'_>) -> bool {
    if standing.slot.newcomer().is_some() || standing.slot.ended_newcomer().is_some() {
        return false;
    }
    let goes_along = |lead| volumes::is_copied_for(view.state, view.service, lead).is_some();
    if standing.lead.is_some_and(goes_along) {
        return false;
    }
    // What runs is not given up for what was tried in vain, or moved twice at once.
    let keeps = |lead| {
        let leaves = standing.must_leave_node(view) && !takes_leaving(view, &standing.slot, lead);
        worth_keeping(view, lead) && (standing.is_spent(view) || leaves)
    };
    !standing.lead.is_some_and(keeps)
}

/// Lanes that are free now. When somebody waits for one: says when the next is, or for which slot.
fn free_lanes(
    view: &StageView<'_>,
    survey: &Survey<'_>,
    awaited: bool,
    steps: &mut Steps,
) -> usize {
    let parallelism = view.service.update_policy().parallelism.of(survey.count());
    let lanes = match usize::try_from(parallelism).unwrap_or(usize::MAX) {
        0 => usize::MAX,
        lanes => lanes,
    };
    let mut taken = 0;
    for standing in &survey.slots {
        match lane(view, survey, standing) {
            Lane::Free => continue,
            Lane::Until(at_ms) if awaited => steps.wake_at(at_ms),
            Lane::Taken if awaited => steps.note(Note::RolloutWaits {
                service: view.service.id,
                slot: standing.slot.number(),
            }),
            Lane::Until(_) | Lane::Taken => {}
        }
        taken += 1;
    }
    lanes.saturating_sub(taken)
}

fn lane(view: &StageView<'_>, survey: &Survey<'_>, standing: &SlotStanding<'_>) -> Lane {
    let delay_ms = view.service.update_policy().delay_ms;
    let until =
        |begun_ms, span_ms| due(view.now_ms, begun_ms, span_ms).map_or(Lane::Free, Lane::Until);
    match (standing.current, standing.failure) {
        (Some(task), _) if task.serves() => {
            until(survey.ready_since(task), delay_ms.max(survey.settle_ms))
        }
        // Moved anew after a pause: what failed before does not speak for it.
        (Some(task), Some(_)) if task.fills_slot() && task.restarts == 0 => Lane::Taken,
        (_, Some(failure)) => until(failure.last.status.at_ms, delay_ms),
        (Some(_), None) if !standing.waits_for_room() => Lane::Taken,
        (_, None) => Lane::Free,
    }
}

fn stop_first(view: &StageView<'_>, lead: &Task, reason: Reason, steps: &mut Steps) {
    steps.set(lead, Desired::Shutdown, Reason::Update);
    let alive = view.state.tasks_of_slot(lead.service, lead.slot).any(Task::holds_resources);
    let desired = if alive { Desired::Ready } else { Desired::Running };
    let task = NewTask { desired, target: lead.extras.target, ..NewTask::new(lead.slot, reason) };
    steps.create(view.service.revision, task);
}

/// A task of the new revision beside the one that fills the slot.
pub(super) fn beside(view: &StageView<'_>, slot: &Slot<'_>, holder: &Task, steps: &mut Steps) {
    let alive = !runs_beside(view) || slot.any_alive(Some(holder.id));
    let task = NewTask {
        desired: if alive { Desired::Ready } else { Desired::Running },
        target: holder.extras.target,
        beside: Some(holder.id),
        ..NewTask::new(holder.slot, Reason::Update)
    };
    steps.create(view.service.revision, task);
}
