//! Invariant: at most one task fills a slot, except when a new task was deliberately started alongside the old one.

use std::collections::BTreeMap;

use cluster_model::{NodeState, ServiceId, Task};

use super::{InvariantViolation, StepObservation, violation};

pub(super) fn check(step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
    for manager in step.managers {
        let state = &manager.view.state;
        let mut slots: BTreeMap<(ServiceId, u32), Vec<&Task>> = BTreeMap::new();
        for task in state.tasks().filter(|task| task.fills_slot()) {
            let connected = task
                .node
                .and_then(|node| state.node(node))
                .is_none_or(|node| node.state != NodeState::Down);
            // A prepared replacement task has the desired state `Ready`, and does not count.
            if connected && task.desired == cluster_model::DesiredState::Running {
                slots.entry((task.service, task.slot)).or_default().push(task);
            }
        }
        for ((service, slot), tasks) in slots {
            let is_allowed_overlap = tasks.len() == 2 && tasks[0].may_overlap(tasks[1]);
            if tasks.len() > 1 && !is_allowed_overlap {
                let ids: Vec<String> = tasks
                    .iter()
                    .map(|task| format!("{} {:?} {:?}", task.id, task.desired, task.status.state))
                    .collect();
                let text = format!("slot {slot} of {service} is filled by {}", ids.join(" and "));
                return violation("one live task a slot", text);
            }
        }
    }
    Ok(())
}
