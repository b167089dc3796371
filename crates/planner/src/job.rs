//! Jobs: services that run to completion. All decisions are derived from the state.
//!
//! A slot is complete once its task of the current run has succeeded, and that task is kept as long as the service
//! exists. Each run is a revision, and `apply` removes the tasks of earlier runs.
//!
//! This module has three stages: marking completed tasks, finishing the run, and starting the next slots of a
//! replicated job. Other stages handle failed attempts, which follow the restart policy, and lost or moved tasks, which
//! cost no attempt.

use std::collections::BTreeMap;

use cluster_model::spec::ServiceMode;
use cluster_model::{DesiredState, JobOutcome, NewTask, ObservedState, PlanStep, Task, TaskReason};

use crate::slots::{ServicePlanInput, Slot, StageSteps};
use crate::{cron, global};

/// Marks completed tasks, and stops tasks that do not belong to the current run.
pub(crate) fn mark_completions(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    for slot in view.slots.iter() {
        let completed = view.completed_task(&slot);
        let changes: Vec<(&Task, DesiredState, TaskReason)> = slot
            .tasks()
            .filter_map(|task| {
                let (desired, reason) = next_desired_state(view, &slot, task, completed)?;
                Some((task, desired, reason))
            })
            .collect();
        if changes.is_empty() {
            continue;
        }
        if !steps.take_quota() {
            return;
        }
        for (task, desired, reason) in changes {
            steps.set_desired(task, desired, reason);
        }
    }
}

fn next_desired_state(
    view: &ServicePlanInput<'_>,
    slot: &Slot<'_>,
    task: &Task,
    completed: Option<&Task>,
) -> Option<(DesiredState, TaskReason)> {
    if task.desired == DesiredState::Remove {
        return None;
    }
    if task.revision != view.service.revision {
        return Some((DesiredState::Remove, TaskReason::NewRun));
    }
    if let ServiceMode::ReplicatedJob { completions, .. } = view.service.spec.mode
        && slot.number() > completions
    {
        return Some((DesiredState::Remove, TaskReason::ScaleDown));
    }
    let completed = completed.filter(|_| task.should_run())?;
    if completed.id == task.id {
        return Some((DesiredState::Complete, TaskReason::Completed));
    }
    // An earlier task that had been given up succeeded after all, so its successor is no longer needed.
    Some((DesiredState::Shutdown, TaskReason::Completed))
}

/// Finishes the run when no work remains or it times out, and removes the job when its time to live has expired.
pub(crate) fn finish_run(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    let (run, policy) = (view.service.run, &view.service.spec.job);
    if run.finished_at_ms != 0 {
        stop_all(view, run.outcome, steps);
        if let Some(ttl_ms) = policy.ttl_after_finished_ms {
            match view.now.pending_deadline(run.finished_at_ms, ttl_ms) {
                Some(at_ms) => steps.wake_at(at_ms),
                None => steps.add_change(cron::remove_job(view.service)),
            }
        }
        return;
    }
    let mut outcome = run_outcome(view);
    if let Some(max_ms) = policy.max_run_duration_ms.filter(|_| outcome.is_none()) {
        match view.now.pending_deadline(run.started_at_ms, max_ms) {
            Some(at_ms) => steps.wake_at(at_ms),
            None => outcome = Some(JobOutcome::TimedOut),
        }
    }
    let Some(outcome) = outcome else { return };
    stop_all(view, outcome, steps);
    steps.add_change(PlanStep::FinishJob {
        service: view.service.id,
        started_at_ms: run.started_at_ms,
        outcome,
    });
}

/// Stops all tasks of a finished run, so that none continues or is retried.
fn stop_all(view: &ServicePlanInput<'_>, outcome: JobOutcome, steps: &mut StageSteps) {
    let reason = match outcome {
        JobOutcome::TimedOut => TaskReason::TimedOut,
        JobOutcome::Succeeded => TaskReason::Completed,
        JobOutcome::Failed | JobOutcome::Unfinished => TaskReason::Exhausted,
    };
    for task in view.slots.iter().flat_map(|slot| slot.tasks()).filter(|task| task.should_run()) {
        if task.status.state == ObservedState::Complete {
            continue;
        }
        if !steps.take_quota() {
            return;
        }
        steps.set_desired(task, DesiredState::Shutdown, reason.clone());
    }
}

/// Returns the outcome of the run once every slot has completed or exhausted its attempts.
fn run_outcome(view: &ServicePlanInput<'_>) -> Option<JobOutcome> {
    let (mut completed, mut exhausted) = (0usize, 0usize);
    for slot in view.slots.iter() {
        // Slots beyond the number of completions are being removed.
        if matches!(view.service.spec.mode, ServiceMode::ReplicatedJob { completions, .. }
            if slot.number() > completions)
        {
            continue;
        }
        if view.completed_task(&slot).is_some() {
            completed += 1;
        } else if slot.active_or_ended_task().is_some() {
            return None;
        } else if slot.exhausted_task().is_some_and(|last| last.revision == view.service.revision) {
            exhausted += 1;
        }
    }
    let required = match view.service.spec.mode {
        ServiceMode::ReplicatedJob { completions, .. } => completions as usize,
        ServiceMode::GlobalJob => {
            // A global job without any node has not succeeded yet.
            (completed + exhausted + global::count_vacant_nodes(view)).max(1)
        }
        ServiceMode::Replicated { .. } | ServiceMode::Global => return None,
    };
    if completed >= required && exhausted == 0 {
        Some(JobOutcome::Succeeded)
    } else {
        (completed + exhausted >= required).then_some(JobOutcome::Failed)
    }
}

/// Starts slots in order, up to the concurrency limit. A slot counts against the limit while its next attempt waits,
/// and until its last task has stopped.
pub(crate) fn start_slots(view: &ServicePlanInput<'_>, steps: &mut StageSteps) {
    let ServiceMode::ReplicatedJob { completions, max_concurrent } = view.service.spec.mode else {
        return;
    };
    if view.service.run.finished_at_ms != 0 {
        return;
    }
    let revision = view.service.revision;
    let mut available = if max_concurrent == 0 { u32::MAX } else { max_concurrent };
    let mut by_number = BTreeMap::new();
    for slot in view.slots.iter() {
        let busy = slot.has_alive_task(None)
            || (view.completed_task(&slot).is_none() && slot.active_or_ended_task().is_some());
        available = available.saturating_sub(u32::from(busy));
        by_number.insert(slot.number(), slot);
    }
    for number in 1..=completions {
        let slot = by_number.get(&number);
        let is_taken =
            |slot: &Slot<'_>| view.is_occupied(slot) || view.completed_task(slot).is_some();
        if slot.is_some_and(is_taken) {
            continue;
        }
        let alive = slot.is_some_and(|slot| slot.has_alive_task(None));
        if !alive {
            if available == 0 {
                continue;
            }
            available -= 1;
        }
        if !steps.take_quota() {
            return;
        }
        let desired = if alive { DesiredState::Ready } else { DesiredState::Running };
        steps.create_task(
            revision,
            NewTask { desired, ..NewTask::new(number, TaskReason::ScaleUp) },
        );
    }
}
