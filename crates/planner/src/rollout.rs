//! Rollouts: slots move from one revision to another, within the bounds of the update policy.
//!
//! The rollout itself is an object on the service; what it has done so far is read from the tasks,
//! so a new leader goes on where the last one was. Three stages, in this order:
//!
//! - `judge`: counts progress and failures, and says whether the rollout goes on, waits, pauses,
//!   goes back or is complete, before anything is stopped for it;
//! - `pairs`: what becomes of two tasks beside each other in a slot (start first, canaries);
//! - `advance`: moves the next slots, as many as there are free lanes.
//!
//! They know slots only, not modes; jobs have no rollouts. Slots that are outdated although the last
//! rollout is over (a node changed since, a late proposal) move under the same bounds, unjudged.

mod canary;
mod failure;
mod judge;
mod lanes;
mod pairs;
mod room;
mod survey;

use cluster_model::rollout_gate::is_comparable;
use cluster_model::service::RolloutState;
use cluster_model::spec::Order;
use cluster_model::{Rollout, Task};

use crate::drain;
use crate::slots::{Slot, StageView};

pub(crate) use failure::{first as first_failure, goes_back};
pub(crate) use judge::plan as judge;
pub(crate) use lanes::plan as advance;
pub(crate) use pairs::plan as pairs;
pub(crate) use survey::Survey;

/// A task of the present revision is wanted beside the slot's holder: that one is outdated and stays
/// where it is, or cannot start elsewhere, and the update has not been found bad.
pub(crate) fn wants_beside(view: &StageView<'_>, slot: &Slot<'_>, holder: &Task) -> bool {
    view.is_outdated(holder)
        && (drain::must_move(view.state, view.service, holder).is_none()
            || takes_leaving(view, slot, holder))
        && state(view) != Some(RolloutState::Paused)
        // What is only prepared is made again when slots may move.
        && (runs_beside(view) || moves(view))
}

/// The new task of a slot runs while the old one does. Otherwise it is prepared then, and runs once
/// the old one has ended.
pub(crate) fn runs_beside(view: &StageView<'_>) -> bool {
    let starts_first = view.service.update_policy().order == Order::StartFirst;
    view.canaries() > 0 || starts_first && !view.state.writes_alone(view.service)
}

/// A task of this revision may run while the old one of its slot does, beside which it started: by the
/// rules of updates if it is of another revision, else by those of drains.
pub(crate) fn runs_with(view: &StageView<'_>, revision: u32, old: &Task) -> bool {
    if revision == old.revision {
        drain::overlaps(view.state, view.service)
    } else {
        runs_beside(view)
    }
}

/// A task that has to leave its node does so as it is, and is updated then. Where that was tried in vain
/// the update takes the slot at once: it may be what helps.
pub(crate) fn takes_leaving(view: &StageView<'_>, slot: &Slot<'_>, holder: &Task) -> bool {
    is_due(view, slot, holder) && drain::tried(view, slot, holder).next().is_some()
}

/// Nothing keeps the update from the slot.
fn is_due(view: &StageView<'_>, slot: &Slot<'_>, holder: &Task) -> bool {
    view.is_outdated(holder) && moves(view) && view.canaries() == 0 && !survey::is_spent(view, slot)
}

fn state(view: &StageView<'_>) -> Option<RolloutState> {
    view.service.rollout.as_ref().map(|rollout| rollout.state)
}

/// The rollout that is under way, steered or not.
fn unfinished<'a>(view: &StageView<'a>) -> Option<&'a Rollout> {
    view.service.rollout.as_ref().filter(|rollout| !rollout.state.is_over())
}

/// The slot's last task that ran the previous revision. The history keeps it, because gates compare new tasks with it.
pub(crate) fn gate_baseline<'a>(view: &StageView<'_>, slot: &Slot<'a>) -> Option<&'a Task> {
    let from = unfinished(view)?.from;
    let ran = |task: &&Task| task.revision == from && (task.was_healthy() || task.is_unhealthy());
    let comparable = slot.tasks().filter(ran).filter(|task| is_comparable(view.state, task));
    comparable.max_by_key(|task| (!task.open_ports().is_empty(), task.version))
}

/// Slots may move.
fn moves(view: &StageView<'_>) -> bool {
    match state(view) {
        Some(RolloutState::Running | RolloutState::Completed) | None => true,
        Some(
            RolloutState::AwaitingPromotion | RolloutState::PausedByUser | RolloutState::Paused,
        ) => false,
    }
}
