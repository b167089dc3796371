//! Restart and reschedule: what follows when a task ended although it was wanted.
//!
//! Restart: the task ended by itself, its policy decides and counts. If it failed during an update
//! that goes no further, its slot returns to the revision before, provided that the restart
//! condition asks for a successor at all, or that the update stopped a running task for it.
//!
//! Reschedule: its node was lost, which is not its failure and costs no attempt.
//!
//! Either way the successor is made at once and prepared while it waits; here it is also set to run, when
//! its time has come and nothing else in the slot may be alive. A task that started beside the slot's
//! holder and ended is followed by another beside it for as long as the update wants one; when the holder
//! itself ends, the task beside it takes over. A task that could not even start has shown that preparing
//! is what fails, so its successor is not given to a node before its time.

mod attempts;
mod backoff;
pub(crate) mod delay;

use cluster_model::spec::RestartPolicy;
use cluster_model::task::Moved;
use cluster_model::{Desired, NewTask, Observed, Reason, Task};

use self::delay::waits_until;
use crate::slots::{Slot, StageView, Steps};
use crate::{drain, rollout};

pub(crate) fn plan(view: &StageView<'_>, steps: &mut Steps) {
    for slot in view.slots.iter() {
        for task in [slot.holder(), slot.newcomer()].into_iter().flatten() {
            promote(view, &slot, task, steps);
        }
        if slot.ended().next().is_none() {
            continue;
        }
        if !steps.take_room() {
            return;
        }
        let last = followed(view, &slot);
        for task in slot.ended().filter(|task| Some(task.id) != last.map(|last| last.id)) {
            let was_beside =
                task.extras.beside.is_some() && slot.holder().map(|t| t.id) == task.extras.beside;
            let reason = if was_beside { Reason::Withdrawn } else { Reason::Restart };
            steps.set(task, Desired::Shutdown, reason);
        }
        if let Some(last) = last {
            succeed(view, &slot, last, steps);
        }
    }
}

/// The ended task of a slot that something follows: the one that filled it, or one that started
/// beside the one that still does, if the update still wants that.
fn followed<'a>(view: &StageView<'_>, slot: &Slot<'a>) -> Option<&'a Task> {
    match slot.holder() {
        None => slot.lead(),
        Some(holder) => slot.ended_newcomer().filter(|task| {
            if task.revision == holder.revision {
                return drain::must_move(view.state, view.service, holder).is_some();
            }
            rollout::wants_beside(view, slot, holder) && !view.is_outdated(task)
        }),
    }
}

/// Lets a waiting successor run, or says when to look at it again.
fn promote(view: &StageView<'_>, slot: &Slot<'_>, task: &Task, steps: &mut Steps) {
    let waits_for = |other: &Task| {
        let is_alive = task.extras.beside == Some(other.id) && other.holds_resources();
        is_alive && !rollout::runs_with(view, task.revision, other)
    };
    let has_to_wait = || slot.tasks().any(waits_for);
    if task.desired != Desired::Ready || slot.others_alive(task) || has_to_wait() {
        return;
    }
    if let Some(at_ms) = waits_until(view.state, task, view.now_ms) {
        steps.wake_at(at_ms);
    } else if steps.take_room() {
        steps.set(task, Desired::Running, task.reason.clone());
    }
}

fn policy<'a>(view: &StageView<'a>, task: &Task) -> Option<&'a RestartPolicy> {
    view.service.task_spec(task.revision).map(|spec| &spec.restart)
}

/// Decides what comes after a task that ended.
fn succeed(view: &StageView<'_>, slot: &Slot<'_>, last: &Task, steps: &mut Steps) {
    let job = view.service.spec.mode.is_job();
    if job && last.status.state == Observed::Complete {
        return;
    }
    let mut new = NewTask {
        slot: last.slot,
        desired: Desired::Running,
        reason: Reason::Restart,
        not_before_ms: waits_until(view.state, last, view.now_ms).unwrap_or(0),
        restarts: last.restarts,
        target: last.extras.target,
        beside: last.extras.beside.filter(|beside| slot.holder().is_some_and(|h| h.id == *beside)),
    };
    let mut revision = last.revision;
    if last.status.state == Observed::Lost {
        let known = last.node.is_some_and(|node| view.state.node(node).is_some());
        new.reason = Reason::Reschedule(if known { Moved::NodeDown } else { Moved::NodeRemoved });
    } else if new.beside.is_none()
        && rollout::goes_back(view, last)
        // A one-shot program, such as a migration, must not be followed by its previous release.
        && (policy(view, last).is_some_and(|policy| attempts::meets_condition(policy, last, job))
            || failed_in_place_of_server(slot, last))
    {
        new.reason = Reason::Update;
        new.restarts = 0;
        new.not_before_ms = 0;
        revision = view.fresh_revision();
    } else if let Some(policy) =
        policy(view, last).filter(|policy| attempts::allows(policy, slot, last, job, view.now_ms))
    {
        let (restarts, delay_ms) = backoff::next(policy, last);
        new.restarts = restarts;
        new.not_before_ms = new.not_before_ms.max(view.now_ms.saturating_add(delay_ms));
    } else if !job && new.beside.is_none() && has_another_to_try(view, slot, last) {
        // To a slot whose task is as good as a present one no rollout comes.
        if view.fresh_revision() == view.service.revision && view.is_outdated(last) {
            // The rollout gets there, within its bounds; or the task's own policy allows more before.
            let policy = policy(view, last);
            let at_ms = policy.and_then(|p| attempts::counts_anew_at(p, slot, last, view.now_ms));
            at_ms.into_iter().for_each(|at_ms| steps.wake_at(at_ms));
            return;
        }
        new.reason = Reason::Update;
        new.restarts = 0;
        new.not_before_ms = 0;
        revision = view.fresh_revision();
    } else {
        steps.set(last, Desired::Shutdown, Reason::Exhausted);
        return;
    }
    if new.not_before_ms <= view.now_ms {
        new.not_before_ms = 0;
    }
    let runs_with = |old: &&Task| rollout::runs_with(view, revision, old);
    let beside = slot.holder().filter(|old| new.beside == Some(old.id)).filter(runs_with);
    if new.not_before_ms > 0 || slot.any_alive(beside.map(|old| old.id)) {
        new.desired = Desired::Ready;
    }
    steps.set(last, Desired::Shutdown, new.reason.clone());
    if new.not_before_ms > 0 {
        steps.wake_at(new.not_before_ms);
    }
    steps.create(revision, new);
}

/// Whether the task failed after the update had stopped its predecessor. A one-shot program would have ended by itself.
fn failed_in_place_of_server(slot: &Slot<'_>, last: &Task) -> bool {
    let earlier = slot.tasks().filter(|task| task.revision != last.revision && task.has_started());
    let was_stopped = |task: &Task| {
        let has_ended_itself = matches!(task.status.state, Observed::Complete | Observed::Failed);
        !task.is_wanted() && task.reason == Reason::Update && !has_ended_itself
    };
    last.status.state != Observed::Complete
        && earlier.max_by_key(|task| task.creation_order()).is_some_and(was_stopped)
}

/// The task's own policy allows no more, but there is a newer revision that was not yet tried in
/// this slot.
fn has_another_to_try(view: &StageView<'_>, slot: &Slot<'_>, last: &Task) -> bool {
    let fresh = view.fresh_revision();
    last.revision != view.service.revision
        && last.revision != fresh
        && slot.exhausted().is_none_or(|spent| spent.revision != fresh)
}
