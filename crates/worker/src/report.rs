//! The outbox for task status reports. It keeps the latest status of each task until a manager acknowledges that the
//! status is committed.
//!
//! *Guarantees*: delivery is at least once, and a task's state only moves forward. A newer status replaces a report
//! that is in flight. Committed reports are kept while the task is assigned, because managers that were recovered from
//! an earlier state must receive them again. The outbox has one entry per task, which bounds its size. It is not
//! persisted: after a restart, the supervisors report every task again from the runtime's state and their own records.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use cluster_daemon::{lock, unix_time_ms};
use cluster_model::mutants::{Mutant, is};
use cluster_model::{StatusReport, TaskId};
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::dispatch::report_to_pb;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum number of task reports in one message.
const MAX_BATCH_SIZE: usize = 256;
/// Maximum number of unacknowledged messages per session. While the limit is reached, new reports accumulate into a
/// batch.
const MAX_IN_FLIGHT: usize = 4;
/// How long a transient state is held back, because the next state usually replaces it in that time.
const TRANSIENT_DELAY: Duration = Duration::from_millis(100);

/// Whether a report is sent immediately or may be delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportUrgency {
    Immediate,
    /// An intermediate state that another state will soon replace.
    Transient,
}

#[derive(Debug, Default)]
pub struct ReportOutbox {
    state: Mutex<OutboxState>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct OutboxState {
    pending: BTreeMap<TaskId, PendingReport>,
    /// The latest committed report of each task.
    committed: BTreeMap<TaskId, StatusReport>,
    /// The generation of the most recently queued report.
    generation: u64,
}

#[derive(Debug)]
struct PendingReport {
    report: StatusReport,
    /// Distinguishes this report from a later report that replaces it.
    generation: u64,
    due: Instant,
    /// Whether the report was sent in the current session.
    sent: bool,
}

impl ReportOutbox {
    /// Queues a report. A report that would move the task's state backwards is dropped.
    pub fn put(&self, report: StatusReport, urgency: ReportUrgency) {
        let mut state = lock(&self.state);
        let mut due = Instant::now();
        if urgency == ReportUrgency::Transient {
            due += TRANSIENT_DELAY;
        }
        if let Some(pending) = state.pending.get(&report.task) {
            let same_state = pending.report.state == report.state;
            if !same_state && !pending.report.state.can_advance_to(report.state) {
                return;
            }
            if !pending.sent {
                due = due.min(pending.due);
            }
        }
        state.generation += 1;
        let generation = state.generation;
        state.pending.insert(report.task, PendingReport { report, generation, due, sent: false });
        drop(state);
        self.changed.notify_one();
    }

    /// Drops the committed reports of tasks that are no longer assigned.
    pub fn retain_committed(&self, is_assigned: impl Fn(TaskId) -> bool) {
        lock(&self.state).committed.retain(|task, _| is_assigned(*task));
    }

    /// Queues all committed reports to be sent again.
    pub fn requeue_committed(&self) {
        let mut state = lock(&self.state);
        let due = Instant::now();
        for (task, report) in std::mem::take(&mut state.committed) {
            state.generation += 1;
            let entry = PendingReport { report, generation: state.generation, due, sent: false };
            // A pending report is newer, so it takes precedence.
            state.pending.entry(task).or_insert(entry);
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Returns whether no report is waiting to be sent or acknowledged.
    pub fn is_empty(&self) -> bool {
        lock(&self.state).pending.is_empty()
    }

    fn take_due(&self, now: Instant) -> Vec<(StatusReport, u64)> {
        let mut state = lock(&self.state);
        let due = state.pending.values_mut().filter(|entry| !entry.sent && entry.due <= now);
        let mut batch = Vec::new();
        for entry in due.take(MAX_BATCH_SIZE) {
            entry.sent = true;
            batch.push((entry.report.clone(), entry.generation));
        }
        batch
    }

    fn next_due(&self) -> Option<Instant> {
        lock(&self.state).pending.values().filter(|entry| !entry.sent).map(|entry| entry.due).min()
    }
}

/// Sends an outbox's reports during one session. An outbox must have only one sender at a time.
#[derive(Debug)]
pub struct ReportSender<'a> {
    outbox: &'a ReportOutbox,
    sequence: u64,
    /// The unacknowledged messages. Each entry has the message's sequence number, and the task and generation of each
    /// of its reports.
    in_flight: VecDeque<(u64, Vec<(TaskId, u64)>)>,
}

impl<'a> ReportSender<'a> {
    /// Creates the sender for a new session, and marks all unacknowledged reports to be sent again.
    pub fn new(outbox: &'a ReportOutbox) -> Self {
        for entry in lock(&outbox.state).pending.values_mut() {
            entry.sent = false;
        }
        Self { outbox, sequence: 0, in_flight: VecDeque::new() }
    }

    /// Waits for the next message to send. Cancel-safe.
    pub async fn next(&mut self) -> pb::Report {
        loop {
            let changed = self.outbox.changed.notified();
            if self.in_flight.len() >= MAX_IN_FLIGHT {
                std::future::pending::<()>().await;
            }
            match self.outbox.next_due() {
                Some(due) if due <= Instant::now() => return self.build_message(),
                Some(due) => tokio::select! {
                    () = changed => {}
                    () = tokio::time::sleep_until(due) => {}
                },
                None => changed.await,
            }
        }
    }

    /// Records that the manager has committed all messages up to `sequence`.
    pub fn acknowledge(&mut self, sequence: u64) {
        let mut state = lock(&self.outbox.state);
        while let Some((oldest_sequence, _)) = self.in_flight.front() {
            if *oldest_sequence > sequence {
                break;
            }
            let Some((_, tasks)) = self.in_flight.pop_front() else { break };
            for (task, generation) in tasks {
                let is_current = |entry: &PendingReport| entry.generation == generation;
                if state.pending.get(&task).is_some_and(is_current)
                    && let Some(entry) = state.pending.remove(&task)
                {
                    state.committed.insert(task, entry.report);
                }
            }
        }
    }

    fn build_message(&mut self) -> pb::Report {
        let batch = self.outbox.take_due(Instant::now());
        self.sequence += 1;
        let ids = batch.iter().map(|(report, generation)| (report.task, *generation)).collect();
        self.in_flight.push_back((self.sequence, ids));
        // Fault injection: tests enable this deliberate bug (a mutant) to verify that they detect a lost report.
        if is(Mutant::ForgottenReport) {
            for (report, _) in &batch {
                lock(&self.outbox.state).pending.remove(&report.task);
            }
        }
        pb::Report {
            sequence: self.sequence,
            tasks: batch.iter().map(|(report, _)| report_to_pb(report)).collect(),
            now_ms: Some(unix_time_ms()),
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::ObservedState;

    use super::*;

    fn report(task: u64, state: ObservedState) -> StatusReport {
        StatusReport::new(TaskId(task), state, 1)
    }

    fn states(report: &pb::Report) -> Vec<&str> {
        report.tasks.iter().map(|task| task.state.as_str()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn latest_state_is_sent_and_kept_until_acknowledged() {
        let outbox = ReportOutbox::default();
        let mut sender = ReportSender::new(&outbox);
        outbox.put(report(1, ObservedState::Preparing), ReportUrgency::Transient);
        outbox.put(report(1, ObservedState::Running), ReportUrgency::Immediate);
        outbox.put(report(1, ObservedState::Starting), ReportUrgency::Immediate);
        let first = sender.next().await;
        assert_eq!((first.sequence, states(&first)), (1, vec!["running"]));

        // The task's state changes while the first report is in flight.
        outbox.put(report(1, ObservedState::Failed), ReportUrgency::Immediate);
        sender.acknowledge(1);
        let second = sender.next().await;
        assert_eq!((second.sequence, states(&second)), (2, vec!["failed"]));
        sender.acknowledge(2);
        assert!(outbox.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn new_session_resends_unacknowledged_reports() {
        let outbox = ReportOutbox::default();
        let mut sender = ReportSender::new(&outbox);
        outbox.put(report(1, ObservedState::Running), ReportUrgency::Immediate);
        sender.next().await;
        outbox.put(report(2, ObservedState::Running), ReportUrgency::Immediate);
        sender.next().await;
        sender.acknowledge(1);
        drop(sender);
        let mut sender = ReportSender::new(&outbox);
        let resent = sender.next().await;
        assert_eq!(resent.sequence, 1);
        assert_eq!(resent.tasks[0].task_id, TaskId(2).to_string());
    }

    #[tokio::test(start_paused = true)]
    async fn committed_reports_of_assigned_tasks_can_be_resent() {
        let outbox = ReportOutbox::default();
        let mut sender = ReportSender::new(&outbox);
        for task in 1..=3 {
            outbox.put(report(task, ObservedState::Running), ReportUrgency::Immediate);
        }
        sender.next().await;
        sender.acknowledge(1);
        outbox.put(report(2, ObservedState::Failed), ReportUrgency::Immediate);
        outbox.retain_committed(|task| task != TaskId(3));
        assert_eq!(states(&sender.next().await), ["failed"]);
        outbox.requeue_committed();
        assert_eq!(states(&sender.next().await), ["running"], "task 2 has not been acknowledged");
        sender.acknowledge(3);
        outbox.requeue_committed();
        assert_eq!(states(&sender.next().await), ["running", "failed"]);
    }

    #[tokio::test(start_paused = true)]
    async fn transient_states_are_delayed_and_backlog_is_batched() {
        let outbox = ReportOutbox::default();
        let mut sender = ReportSender::new(&outbox);
        let start = Instant::now();
        outbox.put(report(1, ObservedState::Preparing), ReportUrgency::Transient);
        sender.next().await;
        assert_eq!(start.elapsed(), TRANSIENT_DELAY);
        for task in 2..5 {
            outbox.put(report(task, ObservedState::Running), ReportUrgency::Immediate);
            sender.next().await;
        }
        for task in 5..9 {
            outbox.put(report(task, ObservedState::Running), ReportUrgency::Immediate);
        }
        let blocked = tokio::time::timeout(Duration::from_secs(5), sender.next()).await;
        assert!(blocked.is_err(), "no more than {MAX_IN_FLIGHT} messages may be in flight");
        sender.acknowledge(1);
        assert_eq!(sender.next().await.tasks.len(), 4);
    }
}
