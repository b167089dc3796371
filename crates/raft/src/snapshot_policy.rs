//! Snapshot triggers in addition to openraft's trigger by entry count.
//!
//! A snapshot only saves restart time and disk space, so a failed snapshot does not stop the manager; see
//! `state_machine`. Managers stagger their snapshots, because a snapshot costs CPU time and disk space: managers with
//! identical disks could otherwise all run out of space at once.

use std::time::Duration;

use tokio::sync::watch;

use super::config::RaftConfig;
use super::log::RaftLog;
use super::types::Raft;

/// Time after which a triggered snapshot has certainly started.
const SNAPSHOT_START_DELAY: Duration = Duration::from_secs(1);
/// An idle manager writes a snapshot early, once the command bytes since its last snapshot reach
/// `RaftConfig::snapshot_bytes` (plus jitter) divided by this value.
const IDLE_THRESHOLD_DIVISOR: u64 = 16;
/// Time with few writes after which a manager counts as idle.
const IDLE_PERIOD: Duration = Duration::from_secs(3);
/// Maximum jitter that each manager adds to `IDLE_PERIOD`.
const IDLE_JITTER_MS: u64 = 3_000;
/// A manager is idle if, during `IDLE_PERIOD`, the command bytes since the last snapshot grow by at most 1% (one over
/// this value). A cluster with a steady trickle of writes thus gets an idle snapshot at most every 300 s.
const IDLE_GROWTH_DIVISOR: u64 = 100;

impl RaftConfig {
    /// Returns a value below `span` that is derived from the manager's id, and so differs between managers.
    fn jitter(&self, span: u64) -> u64 {
        // Fibonacci hashing spreads all ids evenly, including small consecutive ids.
        let hash = self.node_id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        ((u128::from(span) * u128::from(hash)) >> 32) as u64
    }

    /// Returns the number of entries after which this manager writes a snapshot.
    pub(super) fn jittered_snapshot_entries(&self) -> u64 {
        self.snapshot_entries + self.jitter(self.snapshot_entries / 4)
    }
}

/// Triggers a snapshot whenever a restart would have to replay many commands: at the byte limit, or at a fraction of
/// the limit once the manager is idle. The idle snapshot pays off because the log of a burst of writes can be larger,
/// and slower to load, than the resulting state.
///
/// After an idle snapshot, the memory used by the burst and the snapshot is returned to the kernel. That includes the
/// log cache, because the other managers have replicated the cached entries by then.
pub(super) async fn trigger_snapshots_by_size(
    raft: Raft,
    log: RaftLog,
    mut bytes_since_snapshot: watch::Receiver<u64>,
    config: RaftConfig,
) {
    let limit = config.snapshot_bytes + config.jitter(config.snapshot_bytes / 4);
    let idle_period = IDLE_PERIOD + Duration::from_millis(config.jitter(IDLE_JITTER_MS));
    let idle_threshold = limit / IDLE_THRESHOLD_DIVISOR;
    loop {
        let bytes = match bytes_since_snapshot.wait_for(|bytes| *bytes >= idle_threshold).await {
            Ok(bytes) => *bytes,
            Err(_) => return,
        };
        let is_idle_snapshot = bytes < limit;
        if is_idle_snapshot {
            let growth = bytes_since_snapshot
                .wait_for(|current| current.abs_diff(bytes) > bytes / IDLE_GROWTH_DIVISOR);
            match tokio::time::timeout(idle_period, growth).await {
                Ok(Ok(_)) => continue,
                Ok(Err(_)) => return,
                Err(_) => {}
            }
        }
        // The trigger fails only if Raft has stopped.
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
        tokio::time::sleep(SNAPSHOT_START_DELAY).await;
        if is_idle_snapshot {
            log.clear_cache();
            // This fails only if the runtime is shutting down.
            let _ = cluster_daemon::run_blocking(cluster_daemon::memory::trim_heap).await;
        }
    }
}

/// Triggers another snapshot `delay` after each failed snapshot.
pub(super) async fn retry_failed_snapshots(
    raft: Raft,
    mut failure: watch::Receiver<Option<String>>,
    delay: Duration,
) {
    while failure.wait_for(Option::is_some).await.is_ok() {
        tokio::time::sleep(delay).await;
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::{ClusterId, NodeId};

    use super::*;

    #[test]
    fn managers_write_snapshots_at_different_entries() {
        let threshold_for = |id| {
            let config = RaftConfig::new("/r".into(), ClusterId(1), NodeId(id), "a:1".into());
            config.jittered_snapshot_entries()
        };
        let mut thresholds = [1, 2, 3, 4, 5, u64::MAX].map(threshold_for);
        thresholds.sort_unstable();
        assert!(thresholds.windows(2).all(|pair| pair[1] - pair[0] > 50), "{thresholds:?}");
        assert!(thresholds[0] >= 8_000 && thresholds[5] <= 10_000, "{thresholds:?}");
    }
}
