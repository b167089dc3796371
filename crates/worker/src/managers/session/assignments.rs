//! Handles the assignments that a session receives: persists them first, then acts on them.
//!
//! The write runs in the background and outlasts the session, because heartbeats must not wait for the disk. Of the tables
//! that arrive meanwhile, only the newest is written next.

use std::time::Duration;

use cluster_daemon::{error_chain, unix_time_ms};
use cluster_model::{ObservedState, StatusReport, TaskId};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::WorkerAgent;
use crate::assignments::{AssignmentTable, store};
use crate::node::disk_pressure;
use crate::report::ReportUrgency;

/// Delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A write that takes longer makes the node unhealthy until it ends.
const SLOW_WRITE: Duration = Duration::from_secs(10);

/// The tables that were accepted, but not applied yet.
#[derive(Default)]
pub struct AssignmentWriter {
    running: Option<RunningWrite>,
    next: Option<AssignmentTable>,
    retry_at: Option<Instant>,
    /// Whether the open session has sent the newest table.
    is_from_open_session: bool,
}

struct RunningWrite {
    table: AssignmentTable,
    task: AbortOnDropHandle<Result<(), String>>,
    slow_at: Option<Instant>,
    is_from_open_session: bool,
}

pub(super) enum WriteEvent {
    Ended(Result<(), String>),
    Slow,
    RetryDue,
}

impl AssignmentWriter {
    /// The tables of an ended session are still applied, but do not show that the worker is up to date.
    pub(super) fn end_session(&mut self) {
        self.is_from_open_session = false;
        self.running.iter_mut().for_each(|write| write.is_from_open_session = false);
    }

    /// Waits for the next event. This method is cancel safe.
    pub(super) async fn next_event(&mut self) -> WriteEvent {
        match (&mut self.running, self.retry_at) {
            (Some(RunningWrite { task, slow_at, .. }), _) => tokio::select! {
                biased;
                result = task => WriteEvent::Ended(result.unwrap_or_else(|error| Err(error.to_string()))),
                () = sleep_until(slow_at.unwrap_or_else(Instant::now)), if slow_at.is_some() => {
                    *slow_at = None;
                    WriteEvent::Slow
                }
            },
            (None, Some(at)) => {
                sleep_until(at).await;
                WriteEvent::RetryDue
            }
            (None, None) => std::future::pending().await,
        }
    }
}

impl WorkerAgent {
    /// Returns the table to which the managers' next changes refer.
    pub(super) fn newest_assignments(&self) -> &AssignmentTable {
        let running = self.writer.running.as_ref().map(|write| &write.table);
        self.writer.next.as_ref().or(running).unwrap_or(&self.assignments)
    }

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

    pub(super) fn accept_assignments(&mut self, table: AssignmentTable) {
        tracing::debug!(
            term = table.stamp.term,
            version = table.stamp.version,
            tasks = table.tasks.len(),
            "assignments accepted"
        );
        // This follows the order of the manager's messages, in which secrets precede their tasks.
        self.supervision.secrets.retain_assigned(&table);
        (self.writer.next, self.writer.is_from_open_session) = (Some(table), true);
        self.write_next();
    }

    /// Returns whether the node's health has changed.
    ///
    /// Until a write succeeds, the node refuses new tasks, which it would forget in a restart. They start on other nodes
    /// instead. Changes of known tasks are applied, because stopping one may be the only way to free the disk. A restarted
    /// worker does not undo them, since it starts nothing before a manager has sent its assignments.
    pub(super) fn handle_write_event(&mut self, event: WriteEvent) -> bool {
        let result = match event {
            WriteEvent::Ended(result) => result,
            WriteEvent::Slow => {
                let reason = format!("its disk takes over {} s for a write", SLOW_WRITE.as_secs());
                return self.node.health.set_save_error(&reason);
            }
            WriteEvent::RetryDue => {
                self.write_next();
                return false;
            }
        };
        let Some(RunningWrite { table, is_from_open_session, .. }) = self.writer.running.take()
        else {
            return false;
        };
        if let Err(error) = result {
            let reason = format!("its assignments cannot be written down: {error}");
            if self.node.health.set_save_error(&reason) {
                tracing::warn!(reason, "not accepting new tasks until a retry succeeds");
            }
            let newest = self.writer.next.take().unwrap_or(table);
            let known_tasks = self.drop_new_tasks(newest, &reason);
            self.writer.next = Some(known_tasks.clone());
            self.apply_assignments(known_tasks, self.writer.is_from_open_session);
            return self.writer.retry_at.replace(Instant::now() + RETRY_DELAY).is_none();
        }
        self.writer.retry_at = None;
        let has_recovered = self.node.health.clear_save_error();
        if has_recovered {
            tracing::info!("assignments can be saved again");
        }
        self.apply_assignments(table, is_from_open_session);
        self.write_next();
        has_recovered
    }

    fn write_next(&mut self) {
        let Some(table) = self.writer.next.take_if(|_| self.writer.running.is_none()) else {
            return;
        };
        if table.tasks == self.assignments.tasks && self.writer.retry_at.is_none() {
            return self.apply_assignments(table, self.writer.is_from_open_session);
        }
        let (data, to_save) = (self.node.data.clone(), table.clone());
        let save = move || {
            disk_pressure::release_reserve_if_full(&data);
            store::save(&data.assignments_file(), &to_save)
        };
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let saved = cluster_daemon::run_blocking(save).await;
            saved.map_err(|error| error.to_string())?.map_err(|error| error_chain(&error))
        }));
        self.writer.running = Some(RunningWrite {
            table,
            task,
            slow_at: Some(Instant::now() + SLOW_WRITE),
            is_from_open_session: self.writer.is_from_open_session,
        });
    }

    fn apply_assignments(&mut self, table: AssignmentTable, is_synced: bool) {
        let follows_recovery = table.stamp.follows_recovery(self.assignments.stamp);
        self.assignments = table;
        self.supervision.outbox.retain_committed(|task| self.assignments.tasks.contains_key(&task));
        if follows_recovery {
            tracing::info!("the managers were recovered; reporting all tasks again");
            self.supervision.outbox.requeue_committed();
        }
        self.supervision.log_forwarder.set_assignments(&self.assignments);
        // Set `connected` before the supervisors get the assignments. A supervisor that must now stop its task then
        // waits until the load balancers have stopped sending traffic to it.
        self.supervision.session.send_if_modified(|session| {
            is_synced && !std::mem::replace(&mut session.connected, true)
        });
        self.tasks.apply_assignments(&self.assignments);
        if !is_synced {
            return;
        }
        // Set these flags last, so that no supervisor starts anything before it has its new assignment.
        self.supervision.session.send_if_modified(|session| {
            let changed = !session.was_ever_synced || !session.assignments_applied;
            session.was_ever_synced = true;
            session.assignments_applied = true;
            changed
        });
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
