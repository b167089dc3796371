//! Counts failed tasks as they end, because the state keeps only the last few tasks of each slot.
//!
//! A manager counts only while it leads. Each failure is thus in the series of one manager at most, and replaying the
//! log after a restart counts nothing.

use std::collections::BTreeMap;
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_daemon::metrics::Exposition;
use cluster_model::{Changes, ServiceId, State};

use crate::usage::failures::{Cause, has_failed};
use crate::usage::sums::listed;

#[derive(Default)]
pub struct FailureCounters(Mutex<BTreeMap<ServiceId, BTreeMap<Cause, u64>>>);

impl FailureCounters {
    /// Counts the tasks that failed between two views, and forgets removed services.
    pub fn follow(&self, old: &State, new: &State, changes: &Changes, is_leader: bool) {
        let mut counters = lock(&self.0);
        for id in changes.services.iter().filter(|id| new.service(**id).is_none()) {
            counters.remove(id);
        }
        if !is_leader {
            return;
        }
        let tasks = changes.tasks.iter().filter_map(|change| new.task(change.task));
        for task in tasks.filter(|task| task.status.state.is_terminal()) {
            let Some(service) = new.service(task.service) else { continue };
            let owner = service.parent.unwrap_or(service.id);
            // The first view is compared with an empty state, and its failures are history.
            let is_followed = old.service(owner).is_some() && new.service(owner).is_some();
            let had_ended = old.task(task.id).is_some_and(|it| it.status.state.is_terminal());
            if is_followed && !had_ended && has_failed(service, task) {
                *counters.entry(owner).or_default().entry(Cause::from_task(task)).or_default() += 1;
            }
        }
    }

    /// Writes zeros too, because `increase()` misses the first failure of a series that starts at 1.
    pub(super) fn write(&self, text: &mut Exposition, state: &State) {
        for service in listed(state) {
            let counts = lock(&self.0).get(&service.id).cloned().unwrap_or_default();
            for cause in Cause::ALL {
                let count = counts.get(&cause).copied().unwrap_or(0);
                text.add(super::TASK_FAILURES, &[&service.spec.name, cause.label()], count as f64);
            }
        }
    }
}
