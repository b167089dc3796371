//! Delays the acknowledgements of a worker's committed reports, so that they can be sent along with other messages.
//!
//! The delay is harmless: the worker merely keeps its reports until they are acknowledged. On a manager with thousands
//! of workers, each separate acknowledgement would cost as much as an assignment.

use std::time::Duration;

use tokio::time::Instant;

/// Time that an acknowledgement waits for another message, per session of this manager. It is negligible with a few
/// workers.
const DELAY_PER_SESSION: Duration = Duration::from_micros(300);
const MAX_DELAY: Duration = Duration::from_millis(500);
/// Number of unacknowledged reports at which the acknowledgement is sent immediately. A worker has at most four reports
/// in flight.
const MAX_UNACKED_REPORTS: u64 = 2;

pub(super) struct ReportAcks {
    /// Sequence number of the last committed report.
    committed: u64,
    /// Sequence number of the last report that was acknowledged to the worker.
    acked: u64,
    deadline: Instant,
}

impl ReportAcks {
    pub fn new() -> Self {
        Self { committed: 0, acked: 0, deadline: Instant::now() }
    }

    /// Records that the reports up to `sequence` are committed, and returns whether to acknowledge them now. The caller
    /// repeats the last number to signal that another message has just been sent, which a pending acknowledgement can
    /// accompany. `sequence` comes from the worker, so it may have any value.
    pub fn on_commit(&mut self, sequence: u64, now: Instant, sessions: usize) -> bool {
        let can_piggyback = sequence <= self.committed;
        if !self.is_pending() {
            let sessions = u32::try_from(sessions).unwrap_or(u32::MAX);
            self.deadline = now + DELAY_PER_SESSION.saturating_mul(sessions).min(MAX_DELAY);
        }
        self.committed = self.committed.max(sequence);
        let unacked = self.committed - self.acked;
        unacked >= MAX_UNACKED_REPORTS || (can_piggyback && unacked > 0)
    }

    pub fn is_pending(&self) -> bool {
        self.committed > self.acked
    }

    /// Returns the latest time at which a pending acknowledgement is sent.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Marks all committed reports as acknowledged, and returns the sequence number to send.
    pub fn mark_acked(&mut self) -> u64 {
        self.acked = self.committed;
        self.acked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_is_piggybacked_or_sent_after_bounded_delay() {
        let now = Instant::now();
        let mut acks = ReportAcks::new();
        assert!(!acks.on_commit(0, now, 3), "there is nothing to acknowledge");
        assert!(!acks.on_commit(1, now, 3) && acks.is_pending());
        assert_eq!(acks.deadline(), now + DELAY_PER_SESSION * 3);
        // A heartbeat is acknowledged in the meantime.
        assert!(acks.on_commit(1, now, 3));
        assert_eq!(acks.mark_acked(), 1);
        assert!(!acks.is_pending());
        // With thousands of sessions the delay is longer, but it is capped, and later reports do not extend it.
        assert!(!acks.on_commit(2, now, 5_000));
        assert_eq!(acks.deadline(), now + MAX_DELAY);
        assert!(
            acks.on_commit(3, now + MAX_DELAY / 2, 5_000),
            "two pending reports are acknowledged immediately"
        );
        assert_eq!((acks.deadline(), acks.mark_acked()), (now + MAX_DELAY, 3));
        assert!(!acks.on_commit(1, now, 3), "a lower sequence number is ignored");
    }
}
