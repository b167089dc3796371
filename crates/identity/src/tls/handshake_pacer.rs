//! Admission control: starts TLS handshakes only as fast as the server has CPU time for them.
//!
//! A new connection costs far more than an established one. If a server accepted thousands at once, it would miss the
//! pings of its established clients, which would then reconnect too and prolong the overload.
//!
//! Handshakes therefore start in rounds. A round ends when a probe has passed through the run queues of the handshake
//! threads and of the serving threads, so its duration is the delay that established connections have. The batch size
//! grows by one while that delay is short and connections are waiting, and is halved otherwise. A client's round trip
//! time has no effect on it.

use std::fmt::Debug;
use std::net::IpAddr;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Minimum duration of a round, in which the handshakes of its batch reach the run queues.
const MIN_ROUND: Duration = Duration::from_millis(3);
/// A longer round halves the batch size. It is far below the ping timeout of workers, which is 600 ms.
const TARGET_ROUND: Duration = Duration::from_millis(50);
const MAX_BATCH_SIZE: usize = 64;

/// Connects a server's admission control to the rest of its program.
pub trait AdmissionHooks: Debug + Send + Sync {
    /// Returns whether a client's connections are served before all others. A client's role is unknown before its
    /// handshake, so only its address can decide.
    fn has_priority(&self, client: IpAddr) -> bool;

    /// Is called after each change of the queue, with whether any connection still waits for its handshake.
    fn record_backlog(&self, has_backlog: bool);
}

pub struct HandshakePacer {
    batch_size: usize,
    /// Number of handshakes that have started in the current round.
    started: usize,
    /// The start of the current round, and its probe.
    round: Option<(Instant, JoinHandle<()>)>,
}

impl HandshakePacer {
    pub fn new() -> Self {
        Self { batch_size: 1, started: 0, round: None }
    }

    pub fn may_start(&self) -> bool {
        self.started < self.batch_size
    }

    /// Records that a handshake has started on `runtime`. The first handshake of a batch begins a round.
    pub fn record_start(&mut self, runtime: &Handle) {
        self.started += 1;
        let probe = async { sleep(MIN_ROUND).await };
        self.round.get_or_insert_with(|| (Instant::now(), runtime.spawn(probe)));
    }

    /// Waits for the end of the current round, or forever if there is none. This method is cancel safe.
    pub async fn finish_round(&mut self, has_backlog: bool) {
        let Some((started_at, probe)) = &mut self.round else {
            return std::future::pending().await;
        };
        // The probe fails only if its runtime shuts down.
        let _ = probe.await;
        let needs_more = has_backlog && self.started == self.batch_size;
        self.batch_size = if needs_more && started_at.elapsed() <= TARGET_ROUND {
            MAX_BATCH_SIZE.min(self.batch_size + 1)
        } else {
            self.batch_size.div_ceil(2)
        };
        (self.started, self.round) = (0, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts as many handshakes as the pacer allows, and returns their number. The round ends after `delay`.
    async fn run_round(pacer: &mut HandshakePacer, delay: Duration, has_backlog: bool) -> usize {
        let mut started = 0;
        while pacer.may_start() {
            pacer.record_start(&Handle::current());
            started += 1;
        }
        sleep(delay).await;
        pacer.finish_round(has_backlog).await;
        started
    }

    #[tokio::test(start_paused = true)]
    async fn batch_grows_while_the_server_keeps_up_and_shrinks_when_it_lags() {
        let mut pacer = HandshakePacer::new();
        for expected in (1..=MAX_BATCH_SIZE).chain([MAX_BATCH_SIZE]) {
            assert_eq!(run_round(&mut pacer, Duration::ZERO, true).await, expected);
        }
        for expected in [64, 32, 16, 8, 4, 2, 1, 1] {
            assert_eq!(run_round(&mut pacer, TARGET_ROUND * 2, true).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn batch_does_not_grow_without_a_backlog() {
        let mut pacer = HandshakePacer::new();
        for _ in 0..3 {
            assert_eq!(run_round(&mut pacer, Duration::ZERO, false).await, 1);
        }
    }
}
