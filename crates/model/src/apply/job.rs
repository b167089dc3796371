//! Jobs: finishes runs, limits the tasks that a run may create, and launches scheduled jobs.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::ApplyContext;
use crate::command::NewTask;
use crate::id::{ServiceId, TaskId};
use crate::service::{JobOutcome, JobRun, Service};
use crate::spec::{ServiceMode, ServiceSpec};
use crate::task::{DesiredState, ObservedState, Task, TaskReason};
use crate::validate::ValidationError;

/// Schedules have a resolution of one minute.
const MINUTE_MS: u64 = 60_000;

/// Maximum length of a scheduled service's name. Launched jobs append a number to that name.
pub const MAX_SCHEDULED_NAME_LEN: usize = 52;

impl ApplyContext<'_> {
    pub(super) fn finish_job(
        &mut self,
        at_ms: u64,
        id: ServiceId,
        started_at_ms: u64,
        outcome: JobOutcome,
    ) -> bool {
        let Ok(service) = self.existing_service(id) else { return false };
        let run = service.run;
        let is_current_run = run.started_at_ms == started_at_ms && run.finished_at_ms == 0;
        let is_job = service.spec.mode.is_job() && outcome != JobOutcome::Unfinished;
        if !is_job || !is_current_run || !self.can_finish_job(service, outcome) {
            return false;
        }
        let mut service = service.clone();
        service.run.finished_at_ms = at_ms;
        service.run.outcome = outcome;
        service.record_event(
            at_ms,
            match outcome {
                JobOutcome::Succeeded => "the job succeeded",
                JobOutcome::TimedOut => "the job ran longer than it may",
                JobOutcome::Failed | JobOutcome::Unfinished => "the job failed",
            },
        );
        self.write_service(service);
        true
    }

    /// Returns whether the outcome still holds. A user may have raised the number of completions since the planner saw
    /// the job finish.
    fn can_finish_job(&self, service: &Service, outcome: JobOutcome) -> bool {
        let ServiceMode::ReplicatedJob { completions, .. } = service.spec.mode else { return true };
        let is_finished = |task: &&Task| match outcome {
            JobOutcome::Succeeded => has_completed_slot(task, service),
            JobOutcome::Failed | JobOutcome::Unfinished => {
                has_completed_slot(task, service)
                    || (task.reason == TaskReason::Exhausted && task.revision == service.revision)
            }
            JobOutcome::TimedOut => true,
        };
        let slots: BTreeSet<u32> = self
            .state
            .tasks_of_service(service.id)
            .filter(|task| (1..=completions).contains(&task.slot))
            .filter(is_finished)
            .map(|task| task.slot)
            .collect();
        outcome == JobOutcome::TimedOut || slots.len() >= completions as usize
    }

    /// Resets the job's run, either for a new run or to continue a finished run that needs more tasks.
    pub(super) fn reopen_job(service: &mut Service, at_ms: u64) {
        service.run = JobRun { started_at_ms: at_ms, ..JobRun::default() };
    }

    /// Reopens a finished job if `spec` requests more completions than before.
    pub(super) fn reopen_if_extended(service: &mut Service, spec: &ServiceSpec, at_ms: u64) {
        let is_extended = spec.replicas() > service.spec.replicas();
        if spec.mode.is_job() && is_extended && service.run.finished_at_ms != 0 {
            Self::reopen_job(service, at_ms);
            service.record_event(at_ms, "goes on: more completions were asked for");
        }
    }

    /// Removes all tasks of the job's earlier run. They must not count for the next run, even if that run returns to a
    /// revision that has run before.
    pub(super) fn remove_run_tasks(&mut self, id: ServiceId) {
        let tasks: Vec<TaskId> = self.state.tasks_of_service(id).map(|task| task.id).collect();
        for task in tasks {
            let Some(mut task) = self.state.task(task).cloned() else { continue };
            if task.desired != DesiredState::Remove {
                task.desired = DesiredState::Remove;
                task.reason = TaskReason::NewRun;
                self.write_task(task);
            }
        }
    }

    /// Returns the limits for new tasks of a job, or `None` if the service is not a job. No task is allowed if the run
    /// has finished or `revision` is not current. A completed slot gets no further task, and concurrency is limited as
    /// the spec requests.
    pub(super) fn job_capacity(&self, service: &Service, revision: u32) -> Option<JobCapacity> {
        if !service.spec.mode.is_job() {
            return None;
        }
        // A node that joins later still gets a task, even if the global job has already succeeded.
        let allows_new_nodes = service.spec.mode == ServiceMode::GlobalJob
            && service.run.outcome == JobOutcome::Succeeded;
        let is_finished = service.run.finished_at_ms != 0 && !allows_new_nodes;
        let mut capacity = JobCapacity {
            refuses_tasks: is_finished || revision != service.revision,
            completed_slots: BTreeSet::new(),
            active_slots: BTreeSet::new(),
            max_concurrent: None,
            completions: None,
        };
        if let ServiceMode::ReplicatedJob { completions, max_concurrent } = service.spec.mode {
            capacity.completions = Some(completions);
            capacity.max_concurrent =
                usize::try_from(max_concurrent).ok().filter(|limit| *limit > 0);
        }
        for task in self.state.tasks_of_service(service.id) {
            if has_completed_slot(task, service) {
                capacity.completed_slots.insert(task.slot);
            }
            // A terminated task that the planner has not handled yet keeps its slot reserved for the next attempt.
            let is_desired = matches!(task.desired, DesiredState::Ready | DesiredState::Running);
            if is_desired || task.holds_resources() {
                capacity.active_slots.insert(task.slot);
            }
        }
        Some(capacity)
    }

    /// Returns whether the task belongs to a job and its slot has already completed.
    pub(super) fn is_slot_completed(&self, task: &Task) -> bool {
        self.state.service(task.service).is_some_and(|service| {
            service.spec.mode.is_job()
                && self
                    .state
                    .tasks_of_slot(task.service, task.slot)
                    .any(|other| has_completed_slot(other, service))
        })
    }

    /// Reopens a finished global job after it got a new task.
    pub(super) fn reopen_global_job(&mut self, id: ServiceId, at_ms: u64) {
        let Some(service) = self.state.service(id) else { return };
        if service.spec.mode != ServiceMode::GlobalJob || service.run.finished_at_ms == 0 {
            return;
        }
        let mut service = service.clone();
        Self::reopen_job(&mut service, at_ms);
        service.record_event(at_ms, "goes on: a node joined");
        self.write_service(service);
    }

    pub(super) fn launch_job(
        &mut self,
        at_ms: u64,
        parent: ServiceId,
        child: ServiceId,
        scheduled_at_ms: u64,
    ) -> bool {
        let Some(mut service) = self.service_if_due(parent, scheduled_at_ms) else { return false };
        if self.state.service(child).is_some() {
            return false;
        }
        let mut spec = (*service.spec).clone();
        spec.name = format!("{}-{}", spec.name, scheduled_at_ms / MINUTE_MS);
        spec.job.schedule = None;
        service.last_launch_ms = scheduled_at_ms;
        match self.create_child_job(child, &Arc::new(spec), at_ms, parent) {
            Ok(name) => service.record_event(at_ms, format!("launched {name}")),
            Err(error) => service.record_event(at_ms, format!("could not launch: {error}")),
        }
        self.write_service(service);
        true
    }

    pub(super) fn skip_launch(
        &mut self,
        at_ms: u64,
        parent: ServiceId,
        scheduled_at_ms: u64,
        message: &Arc<str>,
    ) -> bool {
        let Some(mut service) = self.service_if_due(parent, scheduled_at_ms) else { return false };
        service.last_launch_ms = scheduled_at_ms;
        service.record_event(at_ms, message.clone());
        self.write_service(service);
        true
    }

    /// Moves the time of the last launch back to `wall_time_ms`, the current time, after a clock that ran ahead was
    /// corrected.
    pub(super) fn rewind_schedule(
        &mut self,
        at_ms: u64,
        parent: ServiceId,
        last_launch_ms: u64,
        wall_time_ms: u64,
    ) -> bool {
        let Some(mut service) = self.service_if_due(parent, u64::MAX) else { return false };
        if service.last_launch_ms != last_launch_ms || wall_time_ms >= last_launch_ms {
            return false;
        }
        service.last_launch_ms = wall_time_ms;
        service.record_event(
            at_ms,
            "the managers' clock was set back: moments of the schedule count from here",
        );
        self.write_service(service);
        true
    }

    /// Removes a job, unless its run has changed since the planner read it.
    pub(super) fn remove_job_if_unchanged(
        &mut self,
        id: ServiceId,
        started_at_ms: u64,
        finished_at_ms: u64,
    ) -> bool {
        let run = self.existing_service(id).map(|service| service.run);
        let is_unchanged = run.is_ok_and(|run| {
            (run.started_at_ms, run.finished_at_ms) == (started_at_ms, finished_at_ms)
        });
        is_unchanged && self.remove_job(id)
    }

    fn remove_job(&mut self, id: ServiceId) -> bool {
        let Ok(service) = self.existing_service(id) else { return false };
        service.spec.mode.is_job() && self.remove_service(id, None).is_ok()
    }

    /// Removes the jobs that a scheduled service has launched.
    pub(super) fn remove_launched_jobs(&mut self, parent: ServiceId) {
        let children: Vec<ServiceId> = self
            .state
            .launched_jobs(parent)
            .filter(|service| !service.removed)
            .map(|service| service.id)
            .collect();
        for child in children {
            self.remove_job(child);
        }
    }

    fn service_if_due(&self, parent: ServiceId, scheduled_at_ms: u64) -> Option<Service> {
        let service = self.existing_service(parent).ok()?;
        let is_due =
            service.spec.job.schedule.is_some() && scheduled_at_ms > service.last_launch_ms;
        is_due.then(|| service.clone())
    }
}

/// Tracks the slots in which a job may create another task.
pub(super) struct JobCapacity {
    refuses_tasks: bool,
    completed_slots: BTreeSet<u32>,
    active_slots: BTreeSet<u32>,
    max_concurrent: Option<usize>,
    completions: Option<u32>,
}

impl JobCapacity {
    /// Returns `true` if the task is rejected. Otherwise reserves the task's slot.
    pub fn reject_or_reserve(&mut self, new: &NewTask) -> bool {
        let is_full = !self.active_slots.contains(&new.slot)
            && self.max_concurrent.is_some_and(|limit| self.active_slots.len() >= limit);
        if self.refuses_tasks
            || is_full
            || self.completed_slots.contains(&new.slot)
            || self.completions.is_some_and(|completions| new.slot > completions)
        {
            return true;
        }
        self.active_slots.insert(new.slot);
        false
    }
}

/// Refuses a scheduled service whose name is too long for the names of its launched jobs.
pub(super) fn check_scheduled_name(spec: &ServiceSpec) -> Result<(), ValidationError> {
    if spec.job.schedule.is_none() || spec.name.len() <= MAX_SCHEDULED_NAME_LEN {
        return Ok(());
    }
    let problem = format!(
        "is {} characters long; a service with a schedule has at most {MAX_SCHEDULED_NAME_LEN}, since \
         its jobs are named after it",
        spec.name.len()
    );
    Err(ValidationError { field: "name".into(), problem })
}

/// Returns whether the task completed its slot in the current run.
fn has_completed_slot(task: &Task, service: &Service) -> bool {
    task.status.state == ObservedState::Complete && task.revision == service.revision
}
