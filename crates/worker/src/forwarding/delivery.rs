//! Delivers a batch to a target. A rejected batch is bisected until the offending lines are found.
//!
//! A line is dropped only if the target accepts the notice of its loss. A target that rejects everything, for example
//! because its address is wrong, therefore counts as failing and loses no lines.
//!
//! When Loki rejects a batch, it still stores the valid lines. Bisecting sends these lines again, and Loki deduplicates
//! them.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::batch::{BatchEntry, LogBatch};
use super::checkpoint::{GapCause, LogGap};
use super::client::TargetClient;
use super::outcome::{SendError, SendOutcome};
use super::source::SourceLabels;

/// Time limit for one delivery. After it, the progress is saved and the remaining entries are read again.
const DELIVERY_TIME_LIMIT: Duration = Duration::from_secs(10);

/// The progress and the result of delivering one batch.
#[derive(Default)]
pub struct BatchDelivery {
    /// Number of entries, from the start of the batch, that were accepted or dropped.
    pub completed_entries: usize,
    /// Counts of dropped lines, by source, for which the target has not received a loss notice yet.
    pub dropped_lines: Vec<(Arc<SourceLabels>, u64)>,
    /// Whether a line was dropped whose loss notice the target has already accepted. That line is not in
    /// `dropped_lines`.
    pub sent_loss_notice: bool,
    /// The target's error message for the last dropped line.
    pub last_rejection: Option<String>,
    /// Number of entries in the smallest request that was too large for the target.
    pub oversized_entry_count: Option<usize>,
    pub failure: Option<SendError>,
}

impl BatchDelivery {
    /// Sends the batch. Cancel-safe: `self` always reflects the progress so far.
    pub async fn run(&mut self, client: &TargetClient, batch: &Arc<LogBatch>) {
        let started = Instant::now();
        let mut ranges = Vec::from_iter(Some(0..batch.entries.len()).filter(|all| !all.is_empty()));
        while let Some(range) = ranges.pop() {
            let end = range.end;
            let result = match client.send(batch, range.clone()).await {
                Ok(SendOutcome::Accepted) => Ok(()),
                Ok(SendOutcome::PartlyAccepted { dropped, reason }) => {
                    self.record_dropped(&batch.entries[range], dropped, reason);
                    Ok(())
                }
                Ok(SendOutcome::Rejected { is_too_large, .. }) if range.len() > 1 => {
                    self.oversized_entry_count =
                        is_too_large.then_some(range.len()).or(self.oversized_entry_count);
                    ranges.extend(bisect(range));
                    continue;
                }
                Ok(SendOutcome::Rejected { reason, .. }) => {
                    self.drop_entry(client, &batch.entries[range.start], reason).await
                }
                Err(failure) => {
                    self.oversized_entry_count = failure
                        .may_be_too_large
                        .then_some(range.len())
                        .or(self.oversized_entry_count);
                    Err(failure)
                }
            };
            if let Err(failure) = result {
                self.failure = Some(failure);
                return;
            }
            self.completed_entries = end;
            if started.elapsed() > DELIVERY_TIME_LIMIT {
                return;
            }
        }
    }

    async fn drop_entry(
        &mut self,
        client: &TargetClient,
        entry: &BatchEntry,
        reason: String,
    ) -> Result<(), SendError> {
        // An entry without a position is itself a loss notice, which is never dropped.
        if entry.end_position.is_none() {
            return Err(SendError::new(reason));
        }
        let source = entry.source.clone();
        if self.sent_loss_notice {
            self.dropped_lines.push((source, 1));
        } else {
            let notice = BatchEntry::loss_notice(&LogGap {
                source,
                cause: GapCause::Refused,
                lines: Some(1),
            });
            let notice = Arc::new(LogBatch { entries: vec![notice], ..LogBatch::default() });
            match client.send(&notice, 0..1).await? {
                SendOutcome::Accepted => self.sent_loss_notice = true,
                SendOutcome::PartlyAccepted { reason: notice_error, .. }
                | SendOutcome::Rejected { reason: notice_error, .. } => {
                    return Err(SendError::new(notice_error));
                }
            }
        }
        self.last_rejection = Some(reason);
        Ok(())
    }

    /// Records the lines that a target dropped from a partly accepted request. The target does not report which lines
    /// they were.
    fn record_dropped(&mut self, entries: &[BatchEntry], dropped: u64, reason: String) {
        // Do not count dropped notices, or each one would cause another notice.
        let lines =
            &entries[entries.iter().take_while(|entry| entry.end_position.is_none()).count()..];
        let (Some(first), Some(last)) = (lines.first(), lines.last()) else { return };
        let source = if first.source == last.source {
            first.source.clone()
        } else {
            Arc::new(SourceLabels::for_node(&first.source.node))
        };
        self.dropped_lines.push((source, dropped.min(lines.len() as u64)));
        self.last_rejection = Some(reason);
    }
}

/// Splits a range in two. The second half comes first, so that a stack pops the halves in order.
fn bisect(range: Range<usize>) -> [Range<usize>; 2] {
    let middle = range.start + range.len() / 2;
    [middle..range.end, range.start..middle]
}
