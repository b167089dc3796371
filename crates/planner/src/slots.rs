//! A view of a service's tasks as slots, and the collector for the changes that a stage requests.
//!
//! A slot is filled by its *active task*. During an update or a drain, a *replacement* may fill the slot alongside it,
//! and becomes the active task when the old one stops. A replacement's `overlaps_with` field names that old task. All
//! other tasks of a slot are stopping or have ended.
//!
//! A *stage* is one reconciler, which a planning pass runs over one service.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_model::service::{RolloutKind, RolloutState};
use cluster_model::volume::PartName;
use cluster_model::{
    DesiredState, NewTask, Node, NodeId, ObservedState, PlanStep, Rollout, Service, ServiceId,
    State, Task, TaskId, TaskReason, TaskSpec,
};

use crate::applied_times::AppliedTimes;
use crate::now::PlanTime;
use crate::rollout::RolloutProgress;
use crate::storm::StormGuard;
use crate::{IdGenerator, PlanNote, earliest};

/// The input of a stage.
pub(crate) struct ServicePlanInput<'a> {
    pub state: &'a State,
    pub service: &'a Service,
    pub slots: &'a ServiceSlots<'a>,
    pub storm_guard: &'a StormGuard,
    pub now: PlanTime,
    /// A copy of `now.ms`, the cluster time.
    pub now_ms: u64,
    pub applied: AppliedTimes,
    /// Computed when a rollout stage first needs it. Its inputs do not change during the view's lifetime.
    pub rollout_progress: OnceCell<RolloutProgress<'a>>,
}

impl<'a> ServicePlanInput<'a> {
    pub fn new(
        state: &'a State,
        service: &'a Service,
        slots: &'a ServiceSlots<'a>,
        storm_guard: &'a StormGuard,
        now: PlanTime,
    ) -> Self {
        Self {
            state,
            service,
            slots,
            storm_guard,
            now,
            now_ms: now.ms,
            applied: AppliedTimes::default(),
            rollout_progress: OnceCell::new(),
        }
    }

    /// Returns the progress of each slot from the old revision to the new one.
    pub fn rollout_progress(&self) -> &RolloutProgress<'a> {
        self.rollout_progress.get_or_init(|| RolloutProgress::new(self))
    }

    /// Returns the number of canaries. The result is 0 if the old and the new task would write the same data.
    pub fn canary_count(&self) -> u32 {
        match self.service.canary_count() {
            0 => 0,
            configured => {
                if self.state.needs_single_writer(self.service) {
                    0
                } else {
                    configured
                }
            }
        }
    }

    /// Returns whether any revision of the service has the property.
    pub fn has_spec(&self, property: impl Fn(&TaskSpec) -> bool) -> bool {
        self.service.revisions.values().any(|revision| property(&revision.task))
    }

    pub fn is_outdated(&self, task: &Task) -> bool {
        self.state.is_outdated(self.service, task)
    }

    /// Returns the revision for new slots. That is the previous revision while the update must not spread further.
    pub fn new_slot_revision(&self) -> u32 {
        let service = self.service;
        let update = service.rollout.as_ref().filter(|r| r.kind == RolloutKind::Update);
        let held_back = update.filter(|rollout| match rollout.state {
            RolloutState::Running => self.canary_count() > 0,
            RolloutState::AwaitingPromotion | RolloutState::PausedByUser | RolloutState::Paused => {
                true
            }
            RolloutState::Completed => false,
        });
        held_back
            .map(|rollout| rollout.from)
            .filter(|from| service.revisions.contains_key(from))
            .unwrap_or(service.revision)
    }

    /// Returns whether the slot needs no new task: it is filled, is about to be filled again, has completed, or has
    /// exhausted its attempts with the revision that it would get.
    pub fn is_occupied(&self, slot: &Slot<'_>) -> bool {
        slot.active_or_ended_task().is_some()
            || slot.recorded_completion(self.service.revision).is_some()
            || slot.exhausted_task().is_some_and(|last| {
                last.revision == self.service.revision || last.revision == self.new_slot_revision()
            })
    }

    /// Returns the task's node if that is known to be down.
    pub fn down_node(&self, task: &Task) -> Option<&'a Node> {
        task.node
            .filter(|node| self.state.is_node_down(*node))
            .and_then(|node| self.state.node(node))
    }

    /// Like [`Task::is_up`], but false if the task's node is down. Such a task fills its slot but does no useful work.
    pub fn is_live(&self, task: &Task) -> bool {
        task.is_up() && self.down_node(task).is_none()
    }

    /// Like [`Task::is_serving`], but false if the task's node is down.
    pub fn is_serving(&self, task: &Task) -> bool {
        task.is_serving() && self.down_node(task).is_none()
    }

    /// Returns whether the task is fully prepared to run, on a node that is not down.
    pub fn is_prepared(&self, task: &Task) -> bool {
        task.desired == DesiredState::Ready
            && task.status.state == ObservedState::Ready
            && self.down_node(task).is_none()
    }

    /// For a job, returns the task that completed the slot in the current run.
    pub fn completed_task<'s>(&self, slot: &Slot<'s>) -> Option<&'s Task> {
        let revision = self.service.revision;
        slot.tasks()
            .filter(|_| self.service.spec.mode.is_job())
            .find(|task| task.status.state == ObservedState::Complete && task.revision == revision)
    }
}

/// The tasks of one service, ordered by slot.
pub(crate) struct ServiceSlots<'a> {
    tasks: Vec<&'a Task>,
}

impl<'a> ServiceSlots<'a> {
    pub fn for_service(state: &'a State, service: ServiceId) -> Self {
        Self { tasks: state.tasks_of_service(service).collect() }
    }

    pub fn iter(&self) -> impl Iterator<Item = Slot<'_>> {
        self.tasks.chunk_by(|a, b| a.slot == b.slot).map(|tasks| Slot { tasks })
    }
}

/// All known tasks of one slot; never empty.
#[derive(Clone, Copy)]
pub(crate) struct Slot<'a> {
    tasks: &'a [&'a Task],
}

impl<'a> Slot<'a> {
    pub fn number(&self) -> u32 {
        self.tasks.first().map_or(0, |task| task.slot)
    }

    pub fn tasks(&self) -> impl Iterator<Item = &'a Task> + use<'a> {
        self.tasks.iter().copied()
    }

    /// Returns the task that fills the slot. If two do, returns the old task.
    pub fn active_task(&self) -> Option<&'a Task> {
        self.filling_tasks().find(|task| !self.is_filled_by(task.extras.overlaps_with))
    }

    /// Returns the task that fills the slot alongside the active task, in order to replace it.
    pub fn replacement(&self) -> Option<&'a Task> {
        self.filling_tasks().find(|task| self.is_filled_by(task.extras.overlaps_with))
    }

    fn filling_tasks(&self) -> impl Iterator<Item = &'a Task> + use<'a> {
        self.tasks().filter(|task| task.fills_slot())
    }

    fn is_filled_by(&self, id: Option<TaskId>) -> bool {
        id.is_some_and(|id| self.filling_tasks().any(|task| task.id == id))
    }

    /// Returns the tasks that ended although they should be running.
    pub fn ended_tasks(&self) -> impl Iterator<Item = &'a Task> + use<'a> {
        self.tasks().filter(|task| task.should_run() && task.status.state.is_terminal())
    }

    /// Returns a replacement that ended and has no successor yet.
    pub fn ended_replacement(&self) -> Option<&'a Task> {
        let active_id = self.active_task()?.id;
        let replacements =
            self.ended_tasks().filter(|task| task.extras.overlaps_with == Some(active_id));
        replacements
            .max_by_key(|task| task.creation_order())
            .filter(|_| self.replacement().is_none())
    }

    /// Returns the active task, or else the newest task whose end has not been handled. If both the old task and its
    /// replacement ended, the old task represents the slot.
    pub fn active_or_ended_task(&self) -> Option<&'a Task> {
        self.active_task().or_else(|| {
            let replaces_ended = |task: &Task| {
                self.ended_tasks().any(|other| task.extras.overlaps_with == Some(other.id))
            };
            self.ended_tasks()
                .filter(|task| !replaces_ended(task))
                .max_by_key(|task| task.creation_order())
        })
    }

    /// Returns the last task after which the restart policy allowed no further attempt. Tasks are compared by
    /// `version`, the log index of their last change, because such a task never changes again and the log order does
    /// not depend on clocks.
    pub fn exhausted_task(&self) -> Option<&'a Task> {
        let exhausted = self.tasks().filter(|task| task.reason == TaskReason::Exhausted);
        exhausted.max_by_key(|task| task.version)
    }

    /// Returns the job's task that is marked as the slot's completion under this revision.
    pub fn recorded_completion(&self, revision: u32) -> Option<&'a Task> {
        self.tasks().find(|task| task.reason == TaskReason::Completed && task.revision == revision)
    }

    /// Returns whether another task may be running that must not overlap with `subject`.
    pub fn has_conflicting_task(&self, subject: &Task) -> bool {
        let conflicts = |task: &Task| task.id != subject.id && !task.may_overlap(subject);
        self.tasks().any(|task| conflicts(task) && task.holds_resources())
    }

    /// Returns whether a task other than `except` may be running.
    pub fn has_alive_task(&self, except: Option<TaskId>) -> bool {
        self.tasks().any(|task| Some(task.id) != except && task.holds_resources())
    }

    pub fn newest_task(&self) -> Option<&'a Task> {
        self.tasks().max_by_key(|task| task.creation_order())
    }
}

/// Returns whether the scheduler has tried to place the task and found no node.
pub(crate) fn is_unplaced(task: &Task) -> bool {
    task.fills_slot() && task.node.is_none() && task.status.details.message.is_some()
}

/// Collects the changes that a stage requests, within its quota of slots.
pub(crate) struct StageSteps {
    quota: usize,
    truncated: bool,
    changes: Vec<PlanStep>,
    creations: BTreeMap<u32, Vec<NewTask>>,
    launches: Vec<u64>,
    moves: Vec<(String, PartName, u64, NodeId)>,
    wake_at_ms: Option<u64>,
    notes: Vec<PlanNote>,
    depends_on_others: bool,
}

/// The result of a stage.
pub(crate) struct StageOutput {
    pub changes: Vec<PlanStep>,
    pub changed_slots: usize,
    pub truncated: bool,
    pub wake_at_ms: Option<u64>,
    pub notes: Vec<PlanNote>,
    /// See [`StageSteps::replan_on_other_changes`].
    pub depends_on_others: bool,
}

impl StageSteps {
    pub fn with_quota(quota: usize) -> Self {
        Self {
            quota,
            truncated: false,
            changes: Vec::new(),
            creations: BTreeMap::new(),
            launches: Vec::new(),
            moves: Vec::new(),
            wake_at_ms: None,
            notes: Vec::new(),
            depends_on_others: false,
        }
    }

    /// Uses up quota for the work on one slot. Returns false if none is left; the pass then returns to this service
    /// later.
    pub fn take_quota(&mut self) -> bool {
        if self.quota == 0 {
            self.truncated = true;
            return false;
        }
        self.quota -= 1;
        true
    }

    pub fn set_desired(&mut self, task: &Task, desired: DesiredState, reason: TaskReason) {
        self.changes.push(PlanStep::SetDesired { task: task.id, desired, reason });
    }

    pub fn create_task(&mut self, revision: u32, task: NewTask) {
        self.creations.entry(revision).or_default().push(task);
    }

    /// Adds a change that has no dedicated method.
    pub fn add_change(&mut self, change: PlanStep) {
        self.changes.push(change);
    }

    /// Launches a job of this scheduled service.
    pub fn launch(&mut self, scheduled_at_ms: u64) {
        self.launches.push(scheduled_at_ms);
    }

    /// Moves a part (a node-local instance of a volume) to another node. `epoch` identifies the part's authoritative
    /// copy.
    pub fn move_part(&mut self, volume: String, part: PartName, epoch: u64, to: NodeId) {
        self.moves.push((volume, part, epoch, to));
    }

    pub fn mark_lost(&mut self, task: &Task) {
        self.changes.push(PlanStep::Lose { task: task.id });
    }

    /// Proposes the new state of the rollout, on condition that the stored rollout has not changed.
    pub fn set_rollout(&mut self, view: &ServicePlanInput<'_>, rollout: Rollout) {
        let Some(stored) = &view.service.rollout else { return };
        self.changes.push(PlanStep::SetRollout {
            service: view.service.id,
            version: stored.version,
            rollout: Box::new(rollout),
        });
    }

    pub fn roll_back(&mut self, view: &ServicePlanInput<'_>, message: Arc<str>) {
        let Some(stored) = &view.service.rollout else { return };
        let (service, version) = (view.service.id, stored.version);
        self.changes.push(PlanStep::RollBack { service, version, message });
    }

    pub fn delete_task(&mut self, task: &Task) {
        self.changes.push(PlanStep::Delete { task: task.id });
    }

    pub fn wake_at(&mut self, at_ms: u64) {
        self.wake_at_ms = earliest(self.wake_at_ms, Some(at_ms));
    }

    pub fn note(&mut self, note: PlanNote) {
        self.notes.push(note);
    }

    /// Requests another round for this service when any other service changes, because other services take and release
    /// capacity on nodes.
    pub fn replan_on_other_changes(&mut self) {
        self.depends_on_others = true;
    }

    /// Returns the stage's changes. Old tasks are stopped before new tasks are created, because a slot accepts only one
    /// task, or two if one replaces the other.
    pub fn finish(
        self,
        initial_quota: usize,
        service: ServiceId,
        ids: &mut IdGenerator,
    ) -> StageOutput {
        let mut changes = self.changes;
        for (revision, tasks) in self.creations {
            let base = ids.allocate_range(tasks.len() as u64);
            changes.push(PlanStep::CreateTasks { service, revision, base, tasks });
        }
        for scheduled_at_ms in self.launches {
            let child = ServiceId(ids.allocate_range(1).0);
            changes.push(PlanStep::Launch { parent: service, child, scheduled_at_ms });
        }
        for (volume, part, epoch, to) in self.moves {
            let operation_id = ids.allocate_range(1).0;
            changes.push(PlanStep::MovePart { volume, part, epoch, to, operation_id });
        }
        StageOutput {
            changes,
            changed_slots: initial_quota - self.quota,
            truncated: self.truncated,
            wake_at_ms: self.wake_at_ms,
            notes: self.notes,
            depends_on_others: self.depends_on_others,
        }
    }
}
