//! Two tasks beside each other in a slot: when the old one makes way, and when the newcomer goes.
//!
//! Under stop-first the newcomer is only prepared beside the old one: its image is there and its
//! container made when the old one stops, so that what cannot start costs nothing.
//!
//! When the old one has to leave its node, the newcomer goes or takes over, and `drain` starts one that
//! runs the same. Of such a pair only the end is decided here, when nobody wants it any more.

use cluster_model::task::Moved;
use cluster_model::{Desired, Reason, Task};

use super::survey::worth_keeping;
use super::{is_due, moves, room, runs_beside, takes_leaving, unfinished, wants_beside};
use crate::now::due;
use crate::slots::{Slot, StageView, Steps, is_unplaced};
use crate::{drain, restart};

enum Fate {
    /// Both stay as they are.
    Wait,
    /// The same, until the newcomer has run long enough to be trusted.
    WaitUntil(u64),
    /// The old one goes, the newcomer does its work.
    HandOver,
    /// The old one goes although the newcomer does not run: there is no room for both.
    StopFirst,
    /// The newcomer goes.
    Withdraw,
}

pub(crate) fn plan(view: &StageView<'_>, steps: &mut Steps) {
    let mut cramped = Vec::new();
    for slot in view.slots.iter() {
        let (Some(old), Some(new)) = (slot.holder(), slot.newcomer()) else { continue };
        let fate = match new.revision == old.revision {
            true => fate_of_same(view, &slot, old, new),
            false => fate(view, &slot, old, new),
        };
        if !matches!(fate, Fate::Wait | Fate::WaitUntil(_)) && !steps.take_room() {
            break;
        }
        match fate {
            Fate::Wait => {}
            Fate::WaitUntil(at_ms) => steps.wake_at(at_ms),
            Fate::HandOver if new.revision == old.revision => {
                steps.set(old, Desired::Shutdown, new.reason.clone());
            }
            Fate::HandOver => steps.set(old, Desired::Shutdown, Reason::Update),
            Fate::StopFirst => {
                steps.set(old, Desired::Shutdown, Reason::Update);
                cramped.push(slot.number());
            }
            Fate::Withdraw => steps.set(new, Desired::Shutdown, Reason::Withdrawn),
        }
    }
    // Where stop-first was asked for there is nothing to report.
    let told_of = unfinished(view).filter(|_| !cramped.is_empty() && runs_beside(view));
    if let Some(rollout) = told_of {
        let mut rollout = rollout.clone();
        rollout.message = told(&cramped).into();
        steps.set_rollout(view, rollout);
    }
}

/// The newcomer is there because the old one has to leave its node, and when it takes over is the drain's
/// to say; or because somebody needs it on that node.
fn fate_of_same(view: &StageView<'_>, slot: &Slot<'_>, old: &Task, new: &Task) -> Fate {
    if leaves(view, new) {
        return Fate::Withdraw;
    }
    if !leaves(view, old) {
        let is_called = new.reason == Reason::Reschedule(Moved::Volume);
        if is_called && !is_due(view, slot, old) {
            return if new.serves() { Fate::HandOver } else { Fate::Wait };
        }
        // Whichever of them is lost, one is left.
        let is_heard = [old, new].iter().all(|task| view.silent_node(task).is_none());
        return if is_heard { Fate::Withdraw } else { Fate::Wait };
    }
    if new.serves() || !is_due(view, slot, old) {
        return Fate::Wait;
    }
    let hope = drain::hope(slot, new, view.now_ms).filter(|_| !is_unplaced(new));
    hope.map_or(Fate::Withdraw, Fate::WaitUntil)
}

fn leaves(view: &StageView<'_>, task: &Task) -> bool {
    drain::must_move(view.state, view.service, task).is_some()
}

fn fate(view: &StageView<'_>, slot: &Slot<'_>, old: &Task, new: &Task) -> Fate {
    let canary = view.canaries() > 0;
    // There is nothing to keep.
    let lone = !worth_keeping(view, old) && !view.is_outdated(new);
    if lone && !canary && (new.serves() || moves(view)) {
        return Fate::HandOver;
    }
    if leaves(view, new) || view.is_outdated(new) || !view.is_outdated(old) {
        return Fate::Withdraw;
    }
    let is_ready = !runs_beside(view) && view.is_prepared(new);
    if leaves(view, old) && !takes_leaving(view, slot, old) {
        // A slot has room for two tasks only, so an unpromoted canary makes way for the drain's replacement, which
        // has the old revision. This stage runs before `drain`, which would hand the slot to any serving newcomer.
        // The canary stays if it alone serves the slot, or if the old task is bound to its node and cannot move.
        let keeps_old_revision = canary && view.serves(old) && old.extras.target.is_none();
        let takes_over = (new.serves() || is_ready) && !keeps_old_revision;
        return if takes_over { Fate::HandOver } else { Fate::Withdraw };
    }
    if new.serves() && !canary {
        let settle_ms = view.survey().settle_ms;
        let settled = due(view.now_ms, view.survey().ready_since(new), settle_ms)
            .filter(|_| view.is_live(old));
        return settled.map_or(Fate::HandOver, Fate::WaitUntil);
    }
    if !view.is_live(new) && !wants_beside(view, slot, old) {
        return Fate::Withdraw;
    }
    if let Some(at_ms) = restart::delay::waits_until(view.state, new, view.now_ms) {
        return Fate::WaitUntil(at_ms);
    }
    if is_ready && moves(view) {
        return Fate::HandOver;
    }
    // Its time has come, so what it says is not that it waits for it.
    let stuck = is_unplaced(new) && (new.desired == Desired::Running || !runs_beside(view));
    if stuck && !canary && moves(view) && room::is_all_that_lacks(view, old, new) {
        return Fate::StopFirst;
    }
    Fate::Wait
}

fn told(slots: &[u32]) -> String {
    const NAMED: usize = 5;
    let mut names: Vec<String> = slots.iter().take(NAMED).map(u32::to_string).collect();
    if slots.len() > NAMED {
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
