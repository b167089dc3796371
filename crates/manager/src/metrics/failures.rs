//! Counts task failures as they happen, because the state keeps only the last few tasks of each slot.
//!
//! A manager counts only while it is the leader. Each failure therefore appears in the series of at most one manager,
//! and replaying the log after a restart counts nothing.

use std::collections::BTreeMap;
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_daemon::metrics::Exposition;
use cluster_model::{ServiceId, State, StateDiff};

use crate::usage::aggregate::top_level_services;
use crate::usage::failures::{FailureCause, has_failed};

#[derive(Default)]
pub struct FailureCounters(Mutex<BTreeMap<ServiceId, BTreeMap<FailureCause, u64>>>);

impl FailureCounters {
    /// Counts the tasks that failed between two states, and drops the counters of removed services.
    pub fn record_changes(&self, old: &State, new: &State, changes: &StateDiff, is_leader: bool) {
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
            let top_level_id = service.parent.unwrap_or(service.id);
            // For the first state that a manager sees, `old` is empty. The failures in that state happened earlier and
            // must not be counted.
            let is_tracked =
                old.service(top_level_id).is_some() && new.service(top_level_id).is_some();
            let was_terminal =
                old.task(task.id).is_some_and(|previous| previous.status.state.is_terminal());
            if is_tracked && !was_terminal && has_failed(service, task) {
                *counters
                    .entry(top_level_id)
                    .or_default()
                    .entry(FailureCause::from_task(task))
                    .or_default() += 1;
            }
        }
    }

    /// Writes the counters, including zeros: Prometheus' `increase()` would miss the first failure of a series that
    /// starts at 1.
    pub(super) fn write(&self, page: &mut Exposition, state: &State) {
        for service in top_level_services(state) {
            let counts = lock(&self.0).get(&service.id).cloned().unwrap_or_default();
            for cause in FailureCause::ALL {
                let count = counts.get(&cause).copied().unwrap_or(0);
                page.add(super::TASK_FAILURES, &[&service.spec.name, cause.label()], count as f64);
            }
        }
    }
}
