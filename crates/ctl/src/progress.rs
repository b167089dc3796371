//! Tracks a service's convergence to its desired state, as a pure function of the states that the managers report.
//!
//! *Flow.* [`ProgressTracker::observe`] takes each state of the service and its tasks, with its time of arrival.
//! [`ProgressTracker::verdict`] decides whether to keep waiting. [`ProgressTracker::view`] returns the data for the
//! progress display, which [`render`] turns into lines.
//!
//! *Guarantees.* The wait never continues indefinitely without progress: a slot that is stalled for the stall timeout,
//! or that failed three times, ends it with the reason.
//!
//! A *slot* is one replica of a service, which successive tasks fill.

mod release;
pub mod render;
mod rollout;
mod slot;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_wire::states::{HasState, JobOutcome, ObservedState, RolloutKind};

pub use self::release::ReleaseFailure;
use self::release::ReleaseTracker;
use self::rollout::RolloutTracker;
pub use self::rollout::ServiceBaseline;
use self::slot::{
    SlotProgress, SlotTasks, exited_on_its_own, is_stopping, occupies_slot, slot_numbers,
};
pub use self::verdict::ProgressVerdict;

/// Maximum number of slots that are tracked individually. For larger services the managers send only about this many
/// tasks, so progress is taken from the service's task counters instead.
const SLOTS_MAX: u32 = 1500;
/// Stop grace period of services that do not set one.
const DEFAULT_STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Upper bound on the wait for a task to stop, regardless of the service's settings.
const STOP_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// The progress line of one slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotLine {
    pub slot: u32,
    /// The slot's node. Only global services set this.
    pub node: String,
    pub state: String,
    /// The node that runs the task, and the reason why it is waiting.
    pub detail: String,
    /// The most recent failure. It appears only in the live display, because the final error message repeats it.
    pub failure: String,
}

cluster_wire::state_fields! { SlotLine { state: ObservedState } }

/// The data for the progress display.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgressView {
    pub desired: u32,
    pub running: u32,
    /// Number of tasks that must stop, because their revision is outdated or their slot is surplus.
    pub tasks_to_stop: u32,
    /// Number of completed slots. Only jobs set this.
    pub completed: Option<u32>,
    /// The status line of the rollout; may be empty.
    pub rollout: String,
    pub lines: Vec<SlotLine>,
    /// A note on the settle time, shown once all tasks are running.
    pub settle_note: String,
}

#[derive(Clone, Copy, Debug)]
pub struct WaitLimits {
    /// How long a slot may make no progress.
    pub stall_timeout: Duration,
    /// How long the health check of a started task may take to report a result.
    pub health_check_timeout: Duration,
    /// How long a started task may stay not ready during a rollout. The rollout usually fails before this timeout
    /// expires.
    pub rollout_start_timeout: Duration,
    /// How long to wait for a job. `None` waits until it ends.
    pub job_timeout: Option<Duration>,
    /// How long all replicas must keep running before the service counts as converged. A broken container usually exits
    /// shortly after its start.
    pub settle_time: Duration,
    /// Whether a task that exits successfully counts as done, although the service is not a job.
    pub may_exit: bool,
    /// Whether it is enough that each slot's task has started.
    pub needs_only_start: bool,
    /// Whether the wait goes on after a new task of a completed update has failed, as it did up to 0.4.0.
    pub forgives_crashes: bool,
}

#[derive(Debug)]
pub struct ProgressTracker {
    limits: WaitLimits,
    started_at: Instant,
    /// The revision before the change. Failures from before the change do not count, because the user already knew of
    /// them.
    revision_before: Option<u32>,
    /// The ids of the tasks that had failed before the change. It is set at the first observation.
    earlier_failures: Option<BTreeSet<String>>,
    has_observed: bool,
    /// The service as it was last observed.
    service: pb::Service,
    mode: Mode,
    desired: u32,
    running: u32,
    tasks_to_stop: u32,
    completed: u32,
    /// The outcome of the run, if the service is a job.
    outcome: Option<JobOutcome>,
    rollout: RolloutTracker,
    release: ReleaseTracker,
    /// The time of the last progress in any slot. Slots that wait for their turn in an update are timed from it.
    last_progress_at: Instant,
    slots: BTreeMap<u32, SlotProgress>,
    all_running_since: Option<Instant>,
    /// How long a task may take to stop.
    stop_timeout: Duration,
    /// Slots that have kept running since before the change, and so need no settle time.
    stable_slots: BTreeSet<u32>,
    /// Whether tasks that were already running must pass the settle time like new tasks.
    settles_running_tasks: bool,
    any_failed: bool,
}

impl ProgressTracker {
    /// Creates a tracker. `baseline` describes the service before the change, if it existed.
    pub fn new(limits: WaitLimits, baseline: ServiceBaseline, now: Instant) -> Self {
        Self {
            limits,
            started_at: now,
            revision_before: baseline.revision,
            settles_running_tasks: baseline.settles_running_tasks,
            earlier_failures: None,
            has_observed: false,
            service: pb::Service::default(),
            mode: Mode::Unspecified,
            desired: 0,
            running: 0,
            tasks_to_stop: 0,
            completed: 0,
            outcome: None,
            release: ReleaseTracker::new(baseline.was_serving, limits.may_exit),
            rollout: RolloutTracker::new(baseline),
            last_progress_at: now,
            slots: BTreeMap::new(),
            all_running_since: None,
            stop_timeout: Duration::ZERO,
            stable_slots: BTreeSet::new(),
            any_failed: false,
        }
    }

    pub fn observe(&mut self, service: &pb::Service, tasks: &[pb::Task], now: Instant) {
        let is_first = !self.has_observed;
        self.has_observed = true;
        self.service.clone_from(service);
        self.mode = service.spec.as_ref().map_or(Mode::Unspecified, pb::ServiceSpec::mode);
        self.desired = service.desired;
        self.stop_timeout = stop_time(service.spec.as_ref());
        self.completed = service.completed;
        self.outcome = service.run.as_ref().and_then(HasState::typed);
        self.rollout.observe(service);
        self.release.observe(service, self.rollout.own_update(), tasks, now);
        // A task of an older revision also counts as current if the service reports no outdated tasks, which happens
        // when both revisions have an equivalent task spec.
        let is_current = |task: &&pb::Task| {
            task.revision == service.revision || (service.outdated == 0 && occupies_slot(task))
        };
        let tasks_to_stop = self.count_to_stop(tasks, is_current);
        if tasks_to_stop != self.tasks_to_stop {
            self.last_progress_at = now;
        }
        self.tasks_to_stop = tasks_to_stop;
        let revision_before = self.revision_before;
        let may_exit = self.is_job() || self.limits.may_exit;
        // If tasks may exit, a successful exit is not a failure.
        let has_failed = |task: &pb::Task| {
            exited_on_its_own(task) && !(may_exit && task.is(ObservedState::Complete))
        };
        let ignored_failures = self.earlier_failures.get_or_insert_with(|| {
            let same_revision = revision_before == Some(service.revision);
            // The revision to which a rollback returns may have failed tasks from its earlier time.
            let started_at_ms = service.rollout.as_ref().map_or(0, |rollout| rollout.started_at_ms);
            let is_earlier = |task: &pb::Task| same_revision || task.created_at_ms < started_at_ms;
            let failed =
                tasks.iter().filter(is_current).filter(|task| is_earlier(task) && has_failed(task));
            failed.map(|task| task.id.clone()).collect()
        });
        let tracked_count = service.desired.min(SLOTS_MAX);
        let mut by_slot: BTreeMap<u32, SlotTasks<'_>> = BTreeMap::new();
        let numbers = slot_numbers(tasks, tracked_count);
        for task in tasks.iter().filter(|task| numbers.contains(&task.slot)) {
            let slot_tasks = by_slot.entry(task.slot).or_default();
            slot_tasks.stopping =
                slot_tasks.stopping.or(Some(task).filter(|task| is_stopping(task)));
            if !is_current(&task) {
                slot_tasks.outdated =
                    slot_tasks.outdated.or(Some(task)).filter(|task| occupies_slot(task));
                continue;
            }
            slot_tasks.current.push(task);
            if has_failed(task) && !ignored_failures.contains(&task.id) {
                slot_tasks.failed.push(task);
            }
        }
        self.slots.retain(|slot, _| numbers.contains(slot));
        for slot in numbers {
            let slot_tasks = by_slot.remove(&slot).unwrap_or_default();
            let slot_tasks = SlotTasks { is_job: self.is_job(), ..slot_tasks };
            if self
                .slots
                .entry(slot)
                .or_insert_with(|| SlotProgress::new(slot, now))
                .observe(&slot_tasks, now)
            {
                self.last_progress_at = now;
            }
        }
        let running = self.slots.iter().filter(|(_, slot)| slot.running).map(|(number, _)| *number);
        let is_initial_state = is_first && revision_before == Some(service.revision);
        self.stable_slots = if is_initial_state && !self.settles_running_tasks {
            running.collect()
        } else {
            running.filter(|number| self.stable_slots.contains(number)).collect()
        };
        self.update_running_count(service, tracked_count == service.desired, now);
    }

    pub fn service(&self) -> &pb::Service {
        &self.service
    }

    /// Counts the tasks of older revisions, plus the slots beyond the desired number.
    fn count_to_stop(&self, tasks: &[pb::Task], is_current: impl Fn(&&pb::Task) -> bool) -> u32 {
        let outdated_count =
            count_u32(tasks.iter().filter(|task| occupies_slot(task) && !is_current(task)));
        let slots: BTreeSet<u32> = tasks
            .iter()
            .filter(|task| occupies_slot(task))
            .filter(&is_current)
            .map(|task| task.slot)
            .collect();
        outdated_count + count_u32(slots.into_iter()).saturating_sub(self.desired)
    }

    fn update_running_count(&mut self, service: &pb::Service, all_tracked: bool, now: Instant) {
        self.any_failed |= self.slots.values().any(|slot| !slot.failed_task_ids.is_empty());
        self.running = if all_tracked {
            count_u32(self.slots.values().filter(|slot| self.is_satisfied(slot)))
        } else {
            service.running.saturating_sub(service.outdated)
        };
        // The settle time begins while old tasks still run, because a verified update keeps them for as long.
        let all_running =
            self.running >= self.desired && self.slots.values().all(|slot| self.is_satisfied(slot));
        self.all_running_since = match (all_running, self.all_running_since) {
            (false, _) => None,
            (true, since) => Some(since.unwrap_or(now)),
        };
    }

    /// Returns whether the slot's task is running, has exited successfully with `may_exit`, or has started with
    /// `needs_only_start`.
    fn is_satisfied(&self, slot: &SlotProgress) -> bool {
        slot.running || self.is_finished(slot) || self.limits.needs_only_start && slot.started
    }

    fn is_finished(&self, slot: &SlotProgress) -> bool {
        self.limits.may_exit && slot.is_completed && slot.restarts_exhausted
    }

    fn is_job(&self) -> bool {
        matches!(self.mode, Mode::ReplicatedJob | Mode::GlobalJob)
    }

    /// Returns whether a new task has failed too late for the managers to stop the update.
    pub fn has_crashed_after_update(&self) -> bool {
        let is_enforced = !self.limits.forgives_crashes && !self.limits.needs_only_start;
        is_enforced && !self.rollout.is_active() && self.release.has_unexpected_failure()
    }

    /// Describes the verdict [`ProgressVerdict::ReleaseFailed`].
    pub fn release_failure(&self, now: Instant) -> ReleaseFailure {
        let name = self.service.spec.as_ref().map_or("", |spec| &spec.name);
        let mut failure = self.release.describe_failure(name, self.rollout.failure_cause(), now);
        if let Some(rollout) =
            self.service.rollout.as_ref().filter(|rollout| rollout.is(RolloutKind::Rollback))
        {
            failure.message += &format!(" The service was rolled back to revision {}.", rollout.to);
        }
        failure
    }

    /// Returns whether clients are still waiting for the previous version after a failed update.
    pub fn is_recovering(&self) -> bool {
        self.release.is_recovering()
    }

    /// Returns whether the managers have stopped the update, and may be about to withdraw a task that serves errors.
    pub fn awaits_withdrawal(&self) -> bool {
        self.rollout.failure_cause().is_some() && self.release.awaits_withdrawal()
    }

    /// Describes the outage that the update has caused, if any.
    pub fn outage(&self, now: Instant) -> Option<String> {
        self.release.describe_outage(now)
    }

    /// Describes the situation of clients, the time limit and the way out, while an update waits for its first task.
    pub fn wait_notice(&self) -> Option<String> {
        let situation = self.release.describe_wait().filter(|_| self.rollout.is_active())?;
        let spec = self.service.spec.as_ref()?;
        let limit = match spec.update.as_ref().and_then(|policy| policy.progress_deadline_ms) {
            None | Some(0) => String::new(),
            Some(ms) => {
                format!(
                    "; the new version has at most {}",
                    cluster_input::duration::format_exact(ms)
                )
            }
        };
        Some(format!(
            "{situation}{limit}; to give up earlier, run `clusterctl service rollback {}`",
            spec.name
        ))
    }

    /// Returns the number of tasks that have failed during the wait, and one of their failures.
    pub fn failures(&self) -> Option<(usize, &str)> {
        let failed = || self.slots.values().filter(|slot| !slot.failed_task_ids.is_empty());
        let count = failed().map(|slot| slot.failed_task_ids.len()).sum();
        failed()
            .next_back()
            .filter(|_| !self.is_job())
            .map(|slot| (count, slot.last_failure.as_str()))
    }

    /// Returns the data for the progress display.
    pub fn view(&self) -> ProgressView {
        let is_shown =
            |slot: &&SlotProgress| !(self.is_job() && (slot.awaits_turn || slot.is_completed));
        ProgressView {
            desired: self.desired,
            running: self.running,
            tasks_to_stop: self.tasks_to_stop,
            completed: self.is_job().then_some(self.completed),
            rollout: self.rollout.describe(),
            settle_note: self.settle_note(),
            lines: self.slots.values().filter(is_shown).map(|slot| slot.line.clone()).collect(),
        }
    }
}

/// Returns how long a task may take to stop: the connection drain timeout plus the stop grace period.
fn stop_time(spec: Option<&pb::ServiceSpec>) -> Duration {
    let Some(task) = spec.and_then(|spec| spec.task.as_ref()) else {
        return DEFAULT_STOP_GRACE_PERIOD;
    };
    let grace = task.container.as_ref().and_then(|container| container.stop_grace_period_ms);
    let grace = grace.map_or(DEFAULT_STOP_GRACE_PERIOD, Duration::from_millis);
    grace.saturating_add(Duration::from_millis(task.drain_timeout_ms)).min(STOP_TIME_MAX)
}

fn count_u32<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
