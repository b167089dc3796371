//! Invariant: memory reservations never exceed a node's capacity. A task counts until it is known to have terminated.

use super::{InvariantViolation, StepObservation, violation};

pub(super) fn check(step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
    for manager in step.managers {
        let state = &manager.view.state;
        for node in state.nodes() {
            let reserved: u64 = state
                .tasks_of_node(node.id)
                .filter(|task| task.holds_resources())
                .filter_map(|task| state.service(task.service)?.task_spec(task.revision))
                .map(|spec| spec.reservations.memory_bytes)
                .sum();
            let capacity = node.description.capacity.memory_bytes;
            if reserved > capacity {
                let text = format!(
                    "tasks hold {reserved} bytes of memory on node {} with {capacity}, index {}",
                    node.name, manager.view.applied_index
                );
                return violation("nodes are not overcommitted", text);
            }
        }
    }
    Ok(())
}
