//! Where each slot stands between two revisions.

use cluster_model::spec::FailureAction;
use cluster_model::{Reason, Rollout, RolloutKind, Task, TaskId};

use super::failure::Failure;
use crate::now::due;
use crate::slots::{Slot, StageView, is_unplaced};
use crate::{drain, global};

/// How long tasks of a revision that never ran before must have run before it is given to more.
const PROVEN_MS: u64 = 1_000;
/// The same once one of them failed.
const PROVEN_AFTER_FAILURE_MS: u64 = 10_000;

pub(crate) struct Survey<'a> {
    pub slots: Vec<SlotStanding<'a>>,
    /// A task must have run so long before its slot makes way for the next.
    pub settle_ms: u64,
    /// The number of slots that serve with a task of the rollout.
    pub done: u32,
    /// The task of the rollout that became ready last, and the time at which the leader saw that.
    last_ready: Option<(TaskId, u64)>,
}

pub(crate) struct SlotStanding<'a> {
    pub slot: Slot<'a>,
    /// None: the slot is spent.
    pub lead: Option<&'a Task>,
    /// The lead has to make way.
    pub outdated: bool,
    /// The task that is what the service asks for: the lead, or the one beside it. It may have ended
    /// without being followed yet.
    pub current: Option<&'a Task>,
    /// The current task serves, on a node that is not down.
    pub healthy: bool,
    pub failure: Option<Failure<'a>>,
    /// The slot's task has the revision of a gated update, of which no task in any slot has become ready yet.
    is_unproven: bool,
}

impl<'a> Survey<'a> {
    pub fn of(view: &StageView<'a>) -> Self {
        let slots: Vec<SlotStanding<'a>> = view
            .slots
            .iter()
            .filter(|slot| view.occupied(slot))
            .map(|slot| SlotStanding::of(view, slot))
            // Where the node takes nothing new at present, nothing can move.
            .filter(|standing| !(standing.outdated && global::frozen(view, &standing.slot)))
            .collect();
        let mut survey = Self { slots, settle_ms: 0, done: 0, last_ready: None };
        if let Some(rollout) = super::unfinished(view) {
            survey.count_progress(view, rollout);
        }
        let monitor_ms = view.service.update_policy().monitor_ms;
        survey.settle_ms = if survey.failed().next().is_some() {
            monitor_ms.min(PROVEN_AFTER_FAILURE_MS)
        } else {
            let settle_ms = monitor_ms.min(PROVEN_MS);
            let mut tasks = survey.slots.iter().flat_map(|standing| standing.slot.tasks());
            if tasks.any(|task| has_run(view, &survey, task, settle_ms)) { 0 } else { settle_ms }
        };
        survey
    }

    fn count_progress(&mut self, view: &StageView<'_>, rollout: &Rollout) {
        let is_recent = |task: &Task| task.created_at_ms >= rollout.started_at_ms;
        // A rollback finds some slots that always ran its revision.
        let counts = |task: &&Task| {
            task.serves() && (rollout.kind == RolloutKind::Update || is_recent(task))
        };
        let serving =
            self.slots.iter().filter_map(|standing| standing.new_task(view)).filter(counts);
        self.done = u32::try_from(serving.clone().count()).unwrap_or(u32::MAX);
        let at_ms = if self.done > rollout.done { view.now_ms } else { rollout.progress_at_ms };
        let last = serving.filter(|task| is_recent(task)).max_by_key(|task| task.version);
        self.last_ready = last.map(|task| (task.id, at_ms));
    }

    /// The time from which delays and the monitor time of a serving task count. A task may run long before it is ready,
    /// and the state records that moment only for the latest one, as the rollout's progress.
    pub fn ready_since(&self, task: &Task) -> u64 {
        let last = self.last_ready.filter(|(id, _)| *id == task.id);
        last.map_or(0, |(_, at_ms)| at_ms).max(task.status.started_at_ms)
    }

    pub fn failed(&self) -> impl Iterator<Item = &Failure<'a>> {
        self.slots.iter().filter_map(|standing| standing.failure.as_ref())
    }

    pub fn count(&self) -> u32 {
        u32::try_from(self.slots.len()).unwrap_or(u32::MAX)
    }
}

impl<'a> SlotStanding<'a> {
    fn of(view: &StageView<'a>, slot: Slot<'a>) -> Self {
        let lead = slot.lead();
        let outdated = lead.is_some_and(|lead| view.is_outdated(lead));
        let beside = || slot.newcomer().or_else(|| slot.ended_newcomer());
        let current = match outdated {
            true => beside().filter(|task| !view.is_outdated(task)),
            false => lead,
        };
        let healthy = current.is_some_and(|task| view.serves(task));
        let is_unproven = view.service.update_policy().failure_action != FailureAction::Continue
            && super::unfinished(view).is_some_and(|it| {
                it.kind == RolloutKind::Update
                    && it.done == 0
                    && current.is_some_and(|task| task.revision == it.to)
            });
        Self {
            lead,
            outdated,
            current,
            healthy,
            failure: Failure::of(view, &slot),
            is_unproven,
            slot,
        }
    }

    /// The task that the move to the present revision gave the slot. One of an older revision that
    /// is as good as the present one was there before.
    pub fn new_task(&self, view: &StageView<'_>) -> Option<&'a Task> {
        self.current.filter(|task| self.outdated || task.revision == view.service.revision)
    }

    /// The present revision has no attempt left in this slot.
    pub fn is_spent(&self, view: &StageView<'_>) -> bool {
        is_spent(view, &self.slot)
    }

    /// A slot of a new or grown service that has not found its first node: nothing is lost by
    /// changing what it waits with, and it says nothing about the revision.
    pub fn never_placed(&self) -> bool {
        self.lead.is_some_and(|task| {
            task.fills_slot() && task.node.is_none() && task.reason == Reason::ScaleUp
        })
    }

    /// The slot is not up, but neither the rollout nor its revision is why: it never had a node, or
    /// it ran what it should until its node was lost, and no other takes it.
    ///
    /// Until a task of the revision has passed its gate, only a slot that the scheduler has failed to place is excused.
    /// Otherwise the rollout would complete, or stop the next old task, without any evidence that the revision works.
    pub fn waits_for_room(&self) -> bool {
        let ran = |task: &Task| task.status.started_at_ms > 0;
        self.current.is_some_and(|current| {
            if self.is_unproven {
                return !self.outdated && self.never_placed() && is_unplaced(current);
            }
            let moved = matches!(current.reason, Reason::Reschedule(_))
                && is_unplaced(current)
                && self.slot.tasks().any(|task| task.revision == current.revision && ran(task));
            !self.outdated && (self.never_placed() || moved)
        })
    }

    /// Its holder is another stage's to move first.
    pub fn must_leave_node(&self, view: &StageView<'_>) -> bool {
        self.lead.is_some_and(|lead| drain::must_move(view.state, view.service, lead).is_some())
    }
}

/// See [`SlotStanding::is_spent`].
pub(super) fn is_spent(view: &StageView<'_>, slot: &Slot<'_>) -> bool {
    let since_ms = view.service.rollout.as_ref().map_or(0, |rollout| rollout.started_at_ms);
    slot.exhausted().is_some_and(|spent| {
        spent.revision == view.service.revision && spent.created_at_ms >= since_ms
    })
}

/// The task runs, or is about to as far as is known.
pub(super) fn worth_keeping(view: &StageView<'_>, task: &Task) -> bool {
    if view.silent_node(task).is_some() {
        // Beside what may run on unheard there would be two.
        return false;
    }
    view.is_live(task) || (task.fills_slot() && task.restarts == 0 && !is_unplaced(task))
}

/// A task of the present revision that ran, or has been up, for so long.
fn has_run(view: &StageView<'_>, survey: &Survey<'_>, task: &Task, span_ms: u64) -> bool {
    let status = &task.status;
    let long = if status.state.is_terminal() {
        status.at_ms.saturating_sub(status.started_at_ms) >= span_ms
    } else {
        task.serves() && due(view.now_ms, survey.ready_since(task), span_ms).is_none()
    };
    long && status.started_at_ms > 0 && task.revision == view.service.revision
}
