//! Disruption budgets: how many tasks of a service the cluster may stop voluntarily.
//!
//! A service's `max_unavailable` limits the number of slots that voluntary disruptions may leave without a healthy
//! task. Slots that lack one for any other reason count against the budget too.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::{Service, ServiceId, State, Task};

/// Returns whether the task is serving on a node that is not known to be down.
pub(crate) fn is_healthy(state: &State, task: &Task) -> bool {
    task.is_serving() && task.node.is_some_and(|node| !state.is_node_down(node))
}

/// Returns the number of slots that a service should have filled, given that `filled` are filled now. The slots of a
/// job no longer count once they have completed.
pub(crate) fn desired_slots(service: &Service, filled: u32) -> u32 {
    if service.spec.mode.is_job() { filled } else { filled.max(service.replicas()) }
}

/// Returns the number of slots that may still be disrupted.
fn remaining_budget(state: &State, service_id: ServiceId) -> u32 {
    let Some(service) = state.service(service_id) else { return u32::MAX };
    let mut slots = BTreeSet::new();
    let mut healthy = BTreeSet::new();
    for task in state.tasks_of_service(service_id).filter(|task| task.fills_slot()) {
        slots.insert(task.slot);
        if is_healthy(state, task) {
            healthy.insert(task.slot);
        }
    }
    let count = |slots: &BTreeSet<u32>| u32::try_from(slots.len()).unwrap_or(u32::MAX);
    let total = desired_slots(service, count(&slots));
    service.spec.max_unavailable.resolve(total).saturating_sub(total - count(&healthy))
}

/// Caches each service's remaining budget until one of its tasks is stopped.
#[derive(Default)]
pub(crate) struct DisruptionBudgets(BTreeMap<ServiceId, u32>);

impl DisruptionBudgets {
    pub fn remaining(&mut self, state: &State, service: ServiceId) -> u32 {
        *self.0.entry(service).or_insert_with(|| remaining_budget(state, service))
    }

    pub fn invalidate(&mut self, service: ServiceId) {
        self.0.remove(&service);
    }
}
