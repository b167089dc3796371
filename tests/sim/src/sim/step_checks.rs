//! Checks the invariants after each step, and counts the notable states that the run has reached.

use super::{DISK_POLL_INTERVAL, Simulation, VOLUME_WRITE_INTERVAL};
use crate::invariants::{InvariantViolation, ManagerObservation, StepObservation};

impl Simulation {
    /// Checks the invariants against everything that has changed since the last call.
    pub(super) fn check_invariants(&mut self) -> Result<(), InvariantViolation> {
        let mut managers = Vec::new();
        for (host, manager) in self.managers.iter().enumerate() {
            let Some(context) = manager.context() else { continue };
            let leadership = context.raft.leadership().borrow().clone();
            let is_leader = leadership.this_node_leads_and_caught_up;
            let index = *context.raft.subscribe_applied().borrow();
            let position = (index, leadership.term, is_leader);
            if std::mem::replace(&mut self.raft_positions[host], position) != position {
                let view = context.raft.view();
                managers.push(ManagerObservation { host, view, leadership, id: context.node_id });
            }
        }
        // The workers' files are not read in every step, because persisted assignments stay for a while.
        let stamps =
            self.workers.iter_mut().map(|worker| (worker.number, worker.assignments_stamp()));
        let workers: Vec<_> = match self.now % DISK_POLL_INTERVAL {
            0 => stamps.filter_map(|(number, stamp)| Some((number, stamp?))).collect(),
            _ => Vec::new(),
        };
        let is_write_due = self.now.is_multiple_of(VOLUME_WRITE_INTERVAL);
        let changes = self.workers.iter().map(|worker| worker.runtime.event_count()).sum();
        if is_write_due
            || (self.now.is_multiple_of(DISK_POLL_INTERVAL) && changes != self.container_changes)
        {
            self.container_changes = changes;
            let workers = self.workers.iter();
            let workers: Vec<_> =
                workers.map(|worker| (worker.dir.as_path(), worker.containers())).collect();
            self.writers.check_and_write(&workers, is_write_due && !self.options.data)?;
        }
        if self.options.data {
            self.check_data_invariants(&managers)?;
        }
        let (invariants, from) = (&mut self.invariants, self.checked_requests);
        let (count, result) = self.history.with_entries_since(from, |requests| {
            let step = StepObservation { managers: &managers, workers: &workers, requests };
            (requests.len(), invariants.check(&step))
        });
        self.checked_requests += count;
        result?;
        for observation in &managers {
            self.count_reached_states(observation);
        }
        Ok(())
    }

    /// Counts notable states, so that the summary shows when runs never reach one.
    fn count_reached_states(&mut self, observation: &ManagerObservation) {
        use cluster_model::{DesiredState, NodeState, ObservedState};
        if observation.leadership.this_node_leads_and_caught_up {
            self.count_state("views-of-a-leader");
        }
        let state = &observation.view.state;
        if state.nodes().any(|node| node.state == NodeState::Down) {
            self.count_state("views-with-a-node-down");
        }
        if state.services().any(|service| service.removed) {
            self.count_state("views-with-a-removal-under-way");
        }
        let is_rolling_out = |service: &cluster_model::Service| {
            service.rollout.as_ref().is_some_and(|rollout| !rollout.state.is_over())
        };
        if state.services().any(is_rolling_out) {
            self.count_state("views-with-a-rollout-under-way");
        }
        let has_task_in =
            |observed: ObservedState| state.tasks().any(|task| task.status.state == observed);
        for (observed, name) in [
            (ObservedState::Lost, "views-with-a-lost-task"),
            (ObservedState::Failed, "views-with-a-failed-task"),
            (ObservedState::Rejected, "views-with-a-rejected-task"),
            (ObservedState::Pending, "views-with-a-pending-task"),
        ] {
            if has_task_in(observed) {
                self.count_state(name);
            }
        }
        if state.transfers().next().is_some() {
            self.count_state("views-with-data-on-its-way");
        }
        if state.tasks().any(|task| task.desired == DesiredState::Ready) {
            self.count_state("views-with-a-successor-waiting");
        }
    }
}
