//! Handles the assignments that a session receives: persists them first, then acts on them.

use cluster_daemon::{error_chain, unix_time_ms};
use cluster_model::{ObservedState, StatusReport, TaskId};

use super::{SessionEnd, WorkerAgent};
use crate::assignments::{AssignmentTable, store};
use crate::report::ReportUrgency;

impl WorkerAgent {
    /// Reports tasks whose spec cannot be decoded as rejected.
    pub(super) fn reject_unreadable_tasks(&self, unreadable: Vec<(TaskId, String)>) {
        for (task, error) in unreadable {
            tracing::warn!(task_id = %task, error, "a task was rejected: its spec cannot be read");
            let report = StatusReport::new(task, ObservedState::Rejected, unix_time_ms());
            self.supervision.outbox.put(
                StatusReport { error: Some(error.into()), ..report },
                ReportUrgency::Immediate,
            );
        }
    }

    /// Persists the assignments, applies them and returns `None`. If the write fails, returns them unapplied for a
    /// retry, so that the worker does nothing that it would forget in a restart. Until a write succeeds, the node
    /// refuses new tasks, which start on other nodes instead.
    pub(super) async fn apply_assignments(
        &mut self,
        table: AssignmentTable,
    ) -> Result<Option<AssignmentTable>, SessionEnd> {
        tracing::debug!(
            term = table.stamp.term,
            version = table.stamp.version,
            tasks = table.tasks.len(),
            "assignments accepted"
        );
        if table.tasks != self.assignments.tasks || self.node.health.has_save_error() {
            let path = self.node.data.assignments_file();
            let to_save = table.clone();
            let saved = cluster_daemon::run_blocking(move || store::save(&path, &to_save));
            if let Err(error) = saved.await.map_err(|_| SessionEnd::Interrupted)? {
                let reason =
                    format!("its assignments cannot be written down: {}", error_chain(&error));
                if self.node.health.set_save_error(&reason) {
                    tracing::warn!(reason, "not starting or stopping tasks until a retry succeeds");
                }
                return Ok(Some(self.drop_new_tasks(table, &reason)));
            }
        }
        if self.node.health.clear_save_error() {
            tracing::info!("assignments can be saved again");
        }
        let follows_recovery = table.stamp.follows_recovery(self.assignments.stamp);
        self.assignments = table;
        self.supervision.outbox.retain_committed(|task| self.assignments.tasks.contains_key(&task));
        if follows_recovery {
            tracing::info!("the managers were recovered; reporting all tasks again");
            self.supervision.outbox.requeue_committed();
        }
        self.supervision.secrets.retain_assigned(&self.assignments);
        self.supervision.log_forwarder.set_assignments(&self.assignments);
        // Set `connected` before the supervisors get the assignments. A supervisor that must now stop its task then
        // waits until the load balancers have stopped sending traffic to it.
        self.supervision
            .session
            .send_if_modified(|session| !std::mem::replace(&mut session.connected, true));
        self.tasks.apply_assignments(&self.assignments).await;
        // Set these flags last, so that no supervisor starts anything before it has its new assignment.
        self.supervision.session.send_if_modified(|session| {
            let changed = !session.was_ever_synced || !session.assignments_applied;
            session.was_ever_synced = true;
            session.assignments_applied = true;
            changed
        });
        Ok(None)
    }

    /// Reports new tasks as lost and removes them from the table. A lost task counts as a failure of the node, not of
    /// the task, so it uses up none of the restart policy's attempts.
    fn drop_new_tasks(&self, mut table: AssignmentTable, reason: &str) -> AssignmentTable {
        table.tasks.retain(|task, _| {
            // Check the supervisors too: a failing disk may have lost saved assignments whose containers are still
            // running.
            let is_known = self.assignments.tasks.contains_key(task) || self.tasks.contains(*task);
            if !is_known {
                let report = StatusReport::new(*task, ObservedState::Lost, unix_time_ms());
                let error = Some(reason.into());
                self.supervision
                    .outbox
                    .put(StatusReport { error, ..report }, ReportUrgency::Immediate);
            }
            is_known
        });
        table
    }
}
