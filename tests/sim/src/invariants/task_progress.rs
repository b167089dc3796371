//! Invariant: the desired and the observed state of a task only advance, and an assigned task never changes its node.

use std::collections::BTreeMap;

use cluster_model::{DesiredState, NodeId, ObservedState, TaskId};

use super::{InvariantViolation, StepObservation, violation};

#[derive(Default)]
pub(super) struct TaskProgress {
    /// For each manager, the applied index and the tasks at the last check.
    last: BTreeMap<usize, (u64, BTreeMap<TaskId, TaskStates>)>,
}

type TaskStates = (DesiredState, ObservedState, Option<NodeId>);

impl TaskProgress {
    pub(super) fn check(&mut self, step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
        for manager in step.managers {
            let index = manager.view.applied_index;
            let tasks: BTreeMap<TaskId, TaskStates> = manager
                .view
                .state
                .tasks()
                .map(|task| (task.id, (task.desired, task.status.state, task.node)))
                .collect();
            let before = self.last.insert(manager.host, (index, tasks));
            let Some((previous_index, previous_tasks)) = before else { continue };
            // A restarted manager may start from an older snapshot.
            if previous_index > index {
                continue;
            }
            let (_, tasks) = &self.last[&manager.host];
            for (id, (desired, observed, node)) in previous_tasks {
                let Some((now_desired, now_observed, now_node)) = tasks.get(&id) else { continue };
                let observed_advances = *now_observed == observed
                    || observed.can_advance_to(*now_observed)
                    || became_terminal(observed, *now_observed);
                let advances = *now_desired >= desired && observed_advances;
                let same_node = node.is_none() || node == *now_node;
                if !advances || !same_node {
                    let text = format!(
                        "task {id} was {desired:?} {observed:?} on {node:?} and is \
                         {now_desired:?} {now_observed:?} on {now_node:?} at index {index}"
                    );
                    return violation("tasks only move forward", text);
                }
            }
        }
        Ok(())
    }
}

/// Allows for skipped states: between two checks, a task may have been lost and then reached a terminal state.
fn became_terminal(before: ObservedState, now: ObservedState) -> bool {
    !before.is_terminal() && now.is_terminal()
}
