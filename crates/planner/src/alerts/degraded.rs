//! Detects tasks that are degraded but have not exited: they stay not ready, or the kernel kills some of their
//! processes.

use std::collections::BTreeMap;

use cluster_model::{DesiredState, Service, Task, TaskId};

use super::services::{STARTUP_GRACE_MS, is_reachable, is_serving};
use super::{AlertEvaluation, MINUTE_MS, SECOND_MS};
use crate::slots::ServiceSlots;

/// Duration for which a task that was ready may be not ready before that counts as a failure.
pub(super) const NOT_READY_GRACE_MS: u64 = MINUTE_MS;
/// A task that is older than this is assumed to have existed at the previous evaluation.
const MAX_NEW_TASK_AGE_MS: u64 = 10 * SECOND_MS;

#[derive(Debug, Default)]
pub(super) struct DegradedTaskTracker {
    /// For each task that is not ready, the leader's uptime at which that becomes a failure.
    deadlines: BTreeMap<TaskId, u64>,
    /// The highest number of OOM-killed processes that each task has reported.
    oom_kills: BTreeMap<TaskId, u32>,
}

impl DegradedTaskTracker {
    /// Returns a task that has been unready for too long while other tasks are serving. If no task is serving, the
    /// alert for a service that is down applies instead.
    pub fn find_unready_task<'a>(
        &mut self,
        eval: AlertEvaluation<'_>,
        service: &Service,
        slots: &'a ServiceSlots<'_>,
        is_first_eval: bool,
    ) -> Option<&'a Task> {
        let old_deadlines = std::mem::take(&mut self.deadlines);
        let (mut overdue, mut has_serving_task) = (None, false);
        for task in slots.iter().flat_map(|slot| slot.tasks()).filter(|member| member.fills_slot())
        {
            if is_serving(eval.state, task) {
                has_serving_task = true;
                continue;
            }
            // Other alerts cover tasks that have no node, and a rollout has its own deadline.
            let rollout = service.rollout.as_ref().filter(|current| !current.state.is_over());
            let is_exempt = task.desired != DesiredState::Running
                || task.node.is_none()
                || !is_reachable(eval.state, task)
                || rollout.is_some_and(|current| current.to == task.revision);
            let age_ms = eval.now.ms.saturating_sub(eval.now.corrected_ms(task.created_at_ms));
            let deadline = match old_deadlines.get(&task.id) {
                _ if is_exempt => eval.uptime_ms + STARTUP_GRACE_MS,
                Some(deadline) => *deadline,
                // The task has no deadline, so it was ready at the previous evaluation.
                None if !is_first_eval && age_ms > MAX_NEW_TASK_AGE_MS => {
                    eval.uptime_ms + NOT_READY_GRACE_MS
                }
                None => {
                    eval.uptime_ms + STARTUP_GRACE_MS.saturating_sub(age_ms).max(NOT_READY_GRACE_MS)
                }
            };
            self.deadlines.insert(task.id, deadline);
            overdue = overdue.or((deadline <= eval.uptime_ms).then_some(task));
        }
        overdue.filter(|_| has_serving_task)
    }

    /// Returns how many processes of this task were killed since the previous evaluation.
    pub fn new_oom_kills(&mut self, task: &Task) -> u32 {
        let Some(reported) = task.oom_kills() else { return 0 };
        let previous = self.oom_kills.entry(task.id).or_default();
        let new_kills = reported.saturating_sub(*previous);
        *previous += new_kills;
        new_kills
    }

    pub fn prune_ended_tasks(&mut self, eval: AlertEvaluation<'_>) {
        self.oom_kills.retain(|id, _| eval.state.task(*id).is_some_and(Task::is_up));
    }
}
