//! Proposes the task status reports of all sessions in batches. A report is proposed immediately when the loop is idle,
//! and reports accumulate while a proposal is in flight. Only one proposal is in flight at a time, so that the reports
//! of a task stay in order.
//!
//! Recording is idempotent, because `apply` only moves a status forward. A batch with an unknown outcome is therefore
//! proposed again, and a leader change ends no session.

use std::sync::Arc;
use std::time::Duration;

use cluster_model::{Command, NodeId, StatusReport};
use cluster_raft::RaftNode;
use cluster_wire::{ApiError, Code};
use tokio::sync::{mpsc, oneshot};

use crate::store;

/// Maximum number of queued batches, each of which comes from one session.
pub const QUEUE_CAPACITY: usize = 1024;
/// Number of reports at which a proposal takes no further batches.
const MAX_REPORTS_PER_PROPOSAL: usize = 4096;
/// Total size of the reports' message texts at which a proposal takes no further batches. The last batch can exceed
/// this limit by at most one gRPC message, and the sum still stays below the maximum command size.
const MAX_TEXT_BYTES: usize = 2 * 1024 * 1024;
/// Maximum number of attempts per proposal. Each attempt waits for a leader.
const MAX_ATTEMPTS: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Reports from one session. `done` is signalled when they are committed, and dropped if the proposal fails.
pub struct ReportBatch {
    pub node: NodeId,
    pub reports: Vec<StatusReport>,
    pub done: oneshot::Sender<()>,
}

impl ReportBatch {
    fn text_bytes(&self) -> usize {
        let length = |text: &Option<Arc<str>>| text.as_deref().map_or(0, str::len);
        self.reports.iter().map(|report| length(&report.message) + length(&report.error)).sum()
    }
}

/// Queues a worker's reports for the next proposal, and waits until they are committed.
pub async fn record(
    queue: &mpsc::Sender<ReportBatch>,
    node: NodeId,
    reports: Vec<StatusReport>,
) -> Result<(), ApiError> {
    let (done, recorded) = oneshot::channel();
    let stopping = |_| ApiError::new(Code::Stopping, "this manager is stopping");
    queue.send(ReportBatch { node, reports, done }).await.map_err(stopping)?;
    let not_recorded = |_| ApiError::new(Code::NoLeader, "reports could not be recorded");
    recorded.await.map_err(not_recorded)
}

pub async fn run(raft: RaftNode, mut queue: mpsc::Receiver<ReportBatch>) {
    while let Some(first) = queue.recv().await {
        let mut text_bytes = first.text_bytes();
        let mut waiters = vec![first.done];
        let mut reports: Vec<(NodeId, StatusReport)> =
            first.reports.into_iter().map(|report| (first.node, report)).collect();
        while reports.len() < MAX_REPORTS_PER_PROPOSAL && text_bytes < MAX_TEXT_BYTES {
            let Ok(batch) = queue.try_recv() else { break };
            text_bytes += batch.text_bytes();
            reports.extend(batch.reports.into_iter().map(|report| (batch.node, report)));
            waiters.push(batch.done);
        }
        let count = reports.len();
        match propose(&raft, reports).await {
            Ok(index) => {
                tracing::debug!(count, index, "recorded reports");
                for done in waiters {
                    // A session that has ended needs no response: its worker resends the report.
                    let _ = done.send(());
                }
            }
            // Dropping the senders ends the sessions, and the workers resend their reports.
            Err(failure) => {
                tracing::warn!(count, reason = %failure, "failed to record status reports")
            }
        }
    }
}

async fn propose(raft: &RaftNode, reports: Vec<(NodeId, StatusReport)>) -> Result<u64, ApiError> {
    let command = Command::RecordStatus { reports };
    let mut attempt = 1;
    loop {
        let failure = match store::propose(raft, command.clone()).await {
            Ok((index, _)) => return Ok(index),
            Err(failure) => failure,
        };
        if !matches!(failure.code, Code::NoLeader | Code::UnknownOutcome) || attempt == MAX_ATTEMPTS
        {
            return Err(failure);
        }
        tracing::debug!(attempt, reason = %failure, "retrying a proposal of status reports");
        attempt += 1;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
