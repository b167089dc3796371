//! Rollouts between revisions: starts them, applies users' pause, resume and promote actions, and stores the planner's
//! progress.

use std::sync::Arc;

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply, RolloutAction, WRITTEN_BY_THIS_PLAN};
use crate::id::ServiceId;
use crate::service::{Rollout, RolloutKind, RolloutState, Service};
use crate::task::{Task, TaskReason};
use crate::validate::{self, ValidationError};

impl ApplyContext<'_> {
    pub(super) fn roll_back_service(
        &mut self,
        id: ServiceId,
        version: u64,
        to: Option<u32>,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let mut service = self.service_at_version(id, version)?;
        let Some(to) = to.or(service.previous) else {
            let problem = format!("service `{}` has no earlier revision", service.spec.name);
            return Err(ApplyError::NotNow(problem));
        };
        let Some(task_spec) = service.task_spec(to) else {
            let available: Vec<String> = service.revisions.keys().map(u32::to_string).collect();
            return Err(ApplyError::Invalid(ValidationError {
                field: "to".into(),
                problem: format!("revision {to} is not kept; there are {}", available.join(", ")),
            }));
        };
        if to == service.revision || **task_spec == service.spec.task {
            let problem = format!("revision {to} is what the service already asks for");
            return Err(ApplyError::NotNow(problem));
        }
        service.record_event(at_ms, format!("rolled back by a user to revision {to}"));
        self.start_rollout(&mut service, to, RolloutKind::Rollback, at_ms, "asked for by a user");
        // The old revision may conflict with settings that have changed since, such as a port.
        validate::service(&service.spec).map_err(ApplyError::Invalid)?;
        self.check_isolation(&service.spec)?;
        self.check_networks(id, &service.spec)?;
        self.check_volumes(id, &service.spec)?;
        self.check_spec_against_routes(&service, &service.spec)?;
        self.resolve_files(&service.spec).map_err(|refusal| match refusal {
            ApplyError::NotFound { kind, id } => ApplyError::NotNow(format!(
                "revision {to} used {kind} `{id}`, which was removed, so it cannot come back"
            )),
            other => other,
        })?;
        service.version = self.index;
        service.updated_at_ms = at_ms;
        let starts_new_run = service.spec.mode.is_job();
        self.write_service(service);
        if starts_new_run {
            self.remove_run_tasks(id);
        }
        Ok(ApplyReply::Service { id, version: self.index })
    }

    pub(super) fn control_rollout(
        &mut self,
        id: ServiceId,
        action: RolloutAction,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let mut service = self.existing_service(id)?.clone();
        let name = service.spec.name.clone();
        let canaries = service.canary_count();
        let not_now = |problem: &str| ApplyError::NotNow(format!("service `{name}` {problem}"));
        let Some(rollout) = service.rollout.as_mut().filter(|rollout| !rollout.state.is_over())
        else {
            return Err(not_now("has no update under way"));
        };
        let paused = matches!(rollout.state, RolloutState::PausedByUser | RolloutState::Paused);
        let note = match action {
            RolloutAction::Pause if paused => return Err(not_now("is paused already")),
            RolloutAction::Pause => {
                rollout.state = RolloutState::PausedByUser;
                "paused by a user"
            }
            RolloutAction::Resume if !paused => return Err(not_now("is not paused")),
            RolloutAction::Resume => {
                rollout.state = RolloutState::Running;
                // Failures from before the pause are not counted again.
                rollout.started_at_ms = at_ms;
                rollout.failures = 0;
                rollout.done = 0;
                "resumed by a user"
            }
            RolloutAction::Promote if canaries == 0 => {
                return Err(not_now("has no canaries that wait for promotion"));
            }
            RolloutAction::Promote => {
                rollout.state = RolloutState::Running;
                rollout.promoted = true;
                // A user who promotes the canaries accepts the failures so far.
                rollout.started_at_ms = at_ms;
                rollout.failures = 0;
                "canaries promoted by a user"
            }
        };
        rollout.since_ms = at_ms;
        rollout.progress_at_ms = 0;
        rollout.message = note.into();
        rollout.version = self.index;
        service.record_event(at_ms, note);
        self.write_service(service);
        Ok(ApplyReply::Service { id, version: self.index })
    }

    /// Stores the rollout status that the planner computed.
    pub(super) fn set_rollout(
        &mut self,
        at_ms: u64,
        id: ServiceId,
        version: u64,
        rollout: &Rollout,
    ) -> bool {
        let Some(mut service) = self.service_with_active_rollout(id, version) else { return false };
        let Some(old) = &service.rollout else { return false };
        let has_changed = (old.state, &old.message) != (rollout.state, &rollout.message);
        let mut rollout = rollout.clone();
        rollout.version = self.index;
        if has_changed {
            service.record_event(
                at_ms,
                format!("{}: {}", describe_rollout(&rollout), rollout.message),
            );
        }
        service.rollout = Some(rollout);
        self.write_service(service);
        true
    }

    /// Rolls a failed update back to the previous revision, as its failure policy requires.
    pub(super) fn roll_back_automatically(
        &mut self,
        at_ms: u64,
        id: ServiceId,
        version: u64,
        message: &Arc<str>,
    ) -> bool {
        let Some(service) = self.service_with_active_rollout(id, version) else { return false };
        let Some(rollout) = service.rollout.as_ref() else { return false };
        let from = rollout.from;
        if rollout.kind != RolloutKind::Update || !service.revisions.contains_key(&from) {
            return false;
        }
        let mut rolled_back = service.clone();
        rolled_back.record_event(at_ms, Service::rollback_note(from, message));
        if rolled_back.task_spec(from).is_some_and(|spec| self.state.uses_btrfs(spec)) {
            let command =
                format!("clusterctl service rollback --with-data {}", rolled_back.spec.name);
            rolled_back.record_event(
                at_ms,
                format!("its data stays as it is; `{command}` takes that back too"),
            );
        }
        self.start_rollout(&mut rolled_back, from, RolloutKind::Rollback, at_ms, message);
        let valid = validate::service(&rolled_back.spec).map_err(ApplyError::Invalid);
        let valid = valid.and_then(|()| self.check_isolation(&rolled_back.spec));
        if let Err(refusal) =
            valid.and_then(|()| self.check_spec_against_routes(&rolled_back, &rolled_back.spec))
        {
            let reason = format!("{message}; no way back to revision {from}: {refusal}");
            self.pause_rollout(service, at_ms, reason);
            return true;
        }
        let mut service = rolled_back;
        // A later manual rollback must not default to the revision that failed.
        service.previous = None;
        // The spec has changed, so updates that are based on an earlier read must be refused.
        service.version = self.index;
        service.updated_at_ms = at_ms;
        self.write_service(service);
        true
    }

    fn pause_rollout(&mut self, mut service: Service, at_ms: u64, reason: String) {
        service.record_event(at_ms, format!("paused: {reason}"));
        if let Some(rollout) = &mut service.rollout {
            rollout.state = RolloutState::Paused;
            rollout.since_ms = at_ms;
            rollout.message = reason.into();
            rollout.version = self.index;
        }
        self.write_service(service);
    }

    fn service_with_active_rollout(&self, id: ServiceId, version: u64) -> Option<Service> {
        let service = self.existing_service(id).ok()?;
        let rollout = service.rollout.as_ref()?;
        let expected = match version {
            WRITTEN_BY_THIS_PLAN => self.index,
            read => read,
        };
        (rollout.version == expected && !rollout.state.is_over()).then(|| service.clone())
    }

    /// Makes a stored revision the desired revision and starts the rollout to it. An unfinished rollout is abandoned,
    /// and its source revision remains the rollback target.
    pub(super) fn start_rollout(
        &self,
        service: &mut Service,
        to: u32,
        kind: RolloutKind,
        at_ms: u64,
        message: &str,
    ) {
        let unfinished = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
        let from = match kind {
            // If an update is unfinished, the revision that it started from stays the rollback target. An unfinished
            // rollback started from the revision that failed, so in that case the current revision is used instead.
            RolloutKind::Update => match unfinished {
                Some(Rollout { kind: RolloutKind::Update, from, .. }) => *from,
                Some(_) | None => service.revision,
            },
            RolloutKind::Rollback => service.revision,
        };
        service.previous = Some(from);
        service.revision = to;
        if let Some(task) = service.task_spec(to).cloned()
            && service.spec.task != *task
        {
            let mut spec = (*service.spec).clone();
            spec.task = (*task).clone();
            service.spec = Arc::new(spec);
        }
        if service.spec.mode.is_job() {
            Self::reopen_job(service, at_ms);
            service.rollout = None;
            return;
        }
        let total = self.count_outdated_slots(service);
        service.rollout = Some(Rollout {
            version: self.index,
            kind,
            state: if total == 0 { RolloutState::Completed } else { RolloutState::Running },
            from,
            to,
            started_at_ms: at_ms,
            since_ms: at_ms,
            total,
            failures: 0,
            done: 0,
            // The leader sets this time when it first sees the rollout. `at_ms` comes from the manager that received
            // the request, whose clock may differ from the leader's.
            progress_at_ms: 0,
            promoted: false,
            message: if total == 0 { "no task had to move".into() } else { message.into() },
        });
        if service.is_asleep() {
            super::ingress::wake_for_rollout(service);
        }
    }

    /// Returns the number of slots whose task must be replaced.
    fn count_outdated_slots(&self, service: &Service) -> u32 {
        let tasks: Vec<&Task> = self.state.tasks_of_service(service.id).collect();
        let is_outdated = |slot_tasks: &&[&Task]| {
            let desired_tasks: Vec<&Task> =
                slot_tasks.iter().copied().filter(|task| task.should_run()).collect();
            if desired_tasks.is_empty() {
                // A slot that exhausted its restart attempts under another revision is retried with the new revision.
                let is_exhausted = |task: &&&Task| task.reason == TaskReason::Exhausted;
                return slot_tasks
                    .iter()
                    .any(|task| is_exhausted(&task) && !service.is_current(task.revision));
            }
            // Terminated tasks count only if no task fills the slot.
            let filled = desired_tasks.iter().any(|task| task.fills_slot());
            let is_relevant = |task: &Task| !filled || task.fills_slot();
            let is_successor = |task: &Task| {
                desired_tasks
                    .iter()
                    .any(|other| is_relevant(other) && task.extras.overlaps_with == Some(other.id))
            };
            desired_tasks.iter().any(|task| {
                is_relevant(task) && !is_successor(task) && self.state.is_outdated(service, task)
            })
        };
        super::saturating_u32(tasks.chunk_by(|a, b| a.slot == b.slot).filter(is_outdated).count())
    }
}

fn describe_rollout(rollout: &Rollout) -> String {
    let kind = match rollout.kind {
        RolloutKind::Update => "update",
        RolloutKind::Rollback => "rollback",
    };
    let state = match rollout.state {
        RolloutState::Running => "goes on",
        RolloutState::AwaitingPromotion => "waits for promotion",
        RolloutState::PausedByUser | RolloutState::Paused => "paused",
        RolloutState::Completed => "completed",
    };
    format!("{kind} to revision {} {state}", rollout.to)
}
