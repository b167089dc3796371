//! Delays placement after a recovery until the new workers have joined. Otherwise the first of them would get all volumes
//! and tasks, which never move by themselves.
//!
//! The wait is kept in the memory of the recovered manager. A restart or another leader ends it, which costs only the spreading.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_model::{NodeState, State};

/// Maximum wait from the time when the first worker is ready.
const TIMEOUT: Duration = Duration::from_secs(5 * 60);

#[derive(Default)]
pub struct WorkerWait(Mutex<Progress>);

#[derive(Default)]
struct Progress {
    /// The number of workers to wait for, or 0 once the wait is over.
    expected: usize,
    first_ready_at: Option<Instant>,
}

impl WorkerWait {
    pub fn begin(&self, expected: usize) {
        *lock(&self.0) = Progress { expected, first_ready_at: None };
    }

    pub fn is_waiting(&self, state: &State) -> bool {
        let mut progress = lock(&self.0);
        if progress.expected == 0 {
            return false;
        }
        let ready = state.nodes().filter(|node| node.state == NodeState::Ready).count();
        let has_timed_out = ready > 0
            && progress.first_ready_at.get_or_insert_with(Instant::now).elapsed() >= TIMEOUT;
        if ready >= progress.expected || has_timed_out {
            let expected = std::mem::take(&mut progress.expected);
            tracing::info!(
                ready,
                expected,
                "placing the tasks and volumes of the recovered cluster"
            );
        }
        progress.expected > 0
    }
}
