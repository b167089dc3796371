//! Tasks that fail without ending: they stay not ready, or the kernel kills some of their processes.

use std::collections::BTreeMap;

use cluster_model::{Desired, Service, Task, TaskId};

use super::services::{EXPECTED_MS, is_there, serves};
use super::{Look, MINUTE_MS, SECOND_MS};
use crate::slots::Slots;

/// How long a task that was ready may be not ready.
const NOT_READY_MS: u64 = MINUTE_MS;
/// An older task was already in the state at the previous evaluation.
const NEW_TASK_MS: u64 = 10 * SECOND_MS;

#[derive(Debug, Default)]
pub(super) struct Memory {
    /// For each task that is not ready, the leader's uptime at which that becomes a failure.
    deadlines: BTreeMap<TaskId, u64>,
    /// The highest number of killed processes that each task has reported.
    oom_kills: BTreeMap<TaskId, u32>,
}

impl Memory {
    /// Returns a task that has not been ready for too long while others are. If none is, the service is down instead.
    pub fn not_ready<'a>(
        &mut self,
        look: Look<'_>,
        service: &Service,
        slots: &'a Slots<'_>,
        is_first_look: bool,
    ) -> Option<&'a Task> {
        let known = std::mem::take(&mut self.deadlines);
        let (mut late, mut is_serving) = (None, false);
        for task in slots.iter().flat_map(|slot| slot.tasks()).filter(|it| it.fills_slot()) {
            if serves(look.state, task) {
                is_serving = true;
                continue;
            }
            // Other troubles cover tasks that have no node, and a rollout has its own deadline.
            let rollout = service.rollout.as_ref().filter(|it| !it.state.is_over());
            let is_exempt = task.desired != Desired::Running
                || task.node.is_none()
                || !is_there(look.state, task)
                || rollout.is_some_and(|it| it.to == task.revision);
            let age_ms = look.now.ms.saturating_sub(look.now.since(task.created_at_ms));
            let deadline = match known.get(&task.id) {
                _ if is_exempt => look.uptime_ms + EXPECTED_MS,
                Some(deadline) => *deadline,
                // It has no deadline, so it was ready at the previous evaluation.
                None if !is_first_look && age_ms > NEW_TASK_MS => look.uptime_ms + NOT_READY_MS,
                None => look.uptime_ms + EXPECTED_MS.saturating_sub(age_ms).max(NOT_READY_MS),
            };
            self.deadlines.insert(task.id, deadline);
            late = late.or((deadline <= look.uptime_ms).then_some(task));
        }
        late.filter(|_| is_serving)
    }

    /// Returns how many processes of this task were killed since the previous evaluation.
    pub fn new_oom_kills(&mut self, task: &Task) -> u32 {
        let Some(reported) = task.oom_kills() else { return 0 };
        let known = self.oom_kills.entry(task.id).or_default();
        let new = reported.saturating_sub(*known);
        *known += new;
        new
    }

    pub fn forget_ended(&mut self, look: Look<'_>) {
        self.oom_kills.retain(|id, _| look.state.task(*id).is_some_and(Task::is_up));
    }
}
