//! Tracks this node's last contact with a manager, for tasks that must stop if the node is partitioned for too long.
//!
//! *Guarantees*: the time of contact is the time at which the last acknowledged heartbeat was *sent*, and only a
//! manager in contact with the leader acknowledges heartbeats. This node therefore never detects a partition later than
//! the managers do. Times come from `CLOCK_BOOTTIME`, which keeps running while the host is suspended.
//!
//! *On failure*: a restarted worker resumes from the time on disk, which lags by at most one second. If there is no
//! file, it counts from its own start. If the file is unreadable, it considers itself partitioned until the next
//! acknowledgement. A worker that is not running stops no tasks: only containers with a lease stop without it
//! ([`cluster_volume::replication::lease`]).

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use cluster_runtime::lease::{BootInstant, now_ms};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::node::atomic_file;

/// Maximum lag of the time on disk.
const SAVE_INTERVAL_MS: u64 = 1000;
/// Maximum number of unacknowledged heartbeats whose send times are recorded.
const PENDING_MAX: usize = 64;

/// Returns the ID of the current boot, from which `now_ms` counts.
fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

/// The state of this worker process's sessions with managers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionState {
    /// A session is open and has received its full set of assignments.
    pub connected: bool,
    /// Whether any session of this process has received a full set of assignments. If so, the assignments do not just
    /// come from disk, and new containers may be created.
    pub was_ever_synced: bool,
    /// The newest version of the endpoint table that every live worker has applied. Tasks that were removed from load
    /// balancing up to this version get no new connections.
    pub withdrawn_version: u64,
    /// Whether the task supervisors have received the assignments of the open session.
    pub assignments_applied: bool,
}

/// The time of this node's last contact with a manager, which is persisted across worker restarts.
pub struct ManagerContact {
    /// Send time of the newest acknowledged heartbeat.
    last_contact_ms: AtomicU64,
    /// Whether this process has received an acknowledgement.
    was_acknowledged: AtomicBool,
    /// Notifies waiters of each acknowledgement.
    pub acknowledged: Notify,
    /// The time of contact that was last written to disk.
    saved_ms: AtomicU64,
    /// Whether a write is in progress. If a write hangs, no further writes may pile up behind it.
    is_saving: AtomicBool,
    /// Number of consecutive failed writes.
    failures: AtomicU32,
    path: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct StoredContact {
    boot_id: String,
    #[serde(rename = "heard_ms")]
    contact_ms: u64,
}

impl ManagerContact {
    /// Resumes from the time that an earlier process saved. Blocking.
    pub fn load(path: PathBuf) -> Self {
        let started_ms = now_ms();
        let contact_ms =
            read_stored(&path).map_or(started_ms, |stored_ms| stored_ms.min(started_ms));
        Self {
            last_contact_ms: AtomicU64::new(contact_ms),
            was_acknowledged: AtomicBool::new(false),
            acknowledged: Notify::new(),
            saved_ms: AtomicU64::new(0),
            is_saving: AtomicBool::new(false),
            failures: AtomicU32::new(0),
            path,
        }
    }

    /// Records that a manager acknowledged the heartbeat that was sent at `sent`.
    pub fn acknowledge(&self, sent: BootInstant) {
        self.last_contact_ms.fetch_max(sent.0, Ordering::AcqRel);
        self.was_acknowledged.store(true, Ordering::Release);
        self.acknowledged.notify_waiters();
    }

    /// Returns whether this process has received an acknowledgement. Until then, the elapsed time may count from the
    /// start of the process, and proves no contact.
    pub fn was_acknowledged(&self) -> bool {
        self.was_acknowledged.load(Ordering::Acquire)
    }

    /// Returns the time since the newest acknowledged heartbeat was sent.
    pub fn elapsed_ms(&self) -> u64 {
        now_ms().saturating_sub(self.last_contact_ms.load(Ordering::Acquire))
    }

    /// Saves the time of contact. There is no fsync, because a power failure also stops every task to which the time
    /// applies. Does nothing while another call is writing. Blocking.
    pub fn save(&self) {
        if self.is_saving.swap(true, Ordering::AcqRel) {
            return;
        }
        self.write();
        self.is_saving.store(false, Ordering::Release);
    }

    fn write(&self) {
        let contact_ms = self.last_contact_ms.load(Ordering::Acquire);
        let bytes = serde_json::to_vec(&StoredContact { boot_id: boot_id(), contact_ms })
            .unwrap_or_default();
        match atomic_file::replace_unsynced(&self.path, &bytes) {
            Ok(()) => {
                self.saved_ms.store(contact_ms, Ordering::Release);
                self.failures.store(0, Ordering::Release);
            }
            Err(error) => {
                let failures = self.failures.fetch_add(1, Ordering::AcqRel).saturating_add(1);
                // Limit the log rate: a full disk would otherwise cause a warning every second.
                if failures.is_power_of_two() {
                    tracing::warn!(
                        failures,
                        error = &error as &dyn std::error::Error,
                        "failed to save the time of the last contact with a manager"
                    );
                }
            }
        }
    }

    /// Returns whether the time on disk is outdated and no write is in progress.
    pub fn needs_saving(&self) -> bool {
        if self.is_saving.load(Ordering::Acquire) {
            return false;
        }
        let contact_ms = self.last_contact_ms.load(Ordering::Acquire);
        contact_ms.saturating_sub(self.saved_ms.load(Ordering::Acquire)) >= SAVE_INTERVAL_MS
    }
}

/// Reads the time that an earlier process saved during this boot. An unreadable file counts as no contact ever, because
/// stopping a task too early is better than running it twice.
fn read_stored(path: &Path) -> Option<u64> {
    let unreadable = |error: &(dyn std::error::Error + 'static)| {
        tracing::warn!(file = %path.display(), error, "last contact with a manager is unreadable");
        Some(0)
    };
    let bytes = match atomic_file::read(path) {
        Ok(bytes) => bytes?,
        Err(error) => return unreadable(&error),
    };
    match serde_json::from_slice::<StoredContact>(&bytes) {
        // Ignore a time from an earlier boot: no task of that boot is still running.
        Ok(stored) => (stored.boot_id == boot_id()).then_some(stored.contact_ms),
        Err(error) => unreadable(&error),
    }
}

/// The unacknowledged heartbeats of one session.
#[derive(Debug, Default)]
pub struct PendingHeartbeats {
    last_sequence: u64,
    sent: VecDeque<(u64, BootInstant)>,
}

impl PendingHeartbeats {
    /// Records a heartbeat that is sent at `now`, and returns its sequence number.
    pub fn record_sent(&mut self, now: BootInstant) -> u64 {
        self.last_sequence += 1;
        if self.sent.len() == PENDING_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((self.last_sequence, now));
        self.last_sequence
    }

    /// Removes the heartbeats up to `sequence`, which a manager acknowledged. Returns the send time of the newest of
    /// them.
    pub fn acknowledge(&mut self, sequence: u64) -> Option<BootInstant> {
        let mut newest = None;
        while let Some((_, sent)) = self.sent.front().filter(|(number, _)| *number <= sequence) {
            newest = Some(*sent);
            self.sent.pop_front();
        }
        newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgement_returns_newest_send_time() {
        let mut pending = PendingHeartbeats::default();
        for ms in [10, 20, 30] {
            pending.record_sent(BootInstant(ms));
        }
        assert_eq!(pending.acknowledge(0), None);
        assert_eq!(pending.acknowledge(2), Some(BootInstant(20)));
        assert_eq!(pending.acknowledge(2), None, "duplicate acknowledgement");
        assert_eq!(pending.acknowledge(9), Some(BootInstant(30)), "heartbeat 9 was never sent");
        for ms in 0..1000 {
            pending.record_sent(BootInstant(ms));
        }
        assert!(pending.sent.len() <= PENDING_MAX);
    }

    #[test]
    fn restarted_worker_resumes_from_saved_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contact");
        let contact = ManagerContact::load(path.clone());
        assert!(contact.elapsed_ms() < 1000, "counts from the start of the process");
        let long_ago = BootInstant(now_ms().saturating_sub(50_000));
        contact.last_contact_ms.store(long_ago.0, Ordering::Release);
        contact.save();
        let elapsed_ms = ManagerContact::load(path.clone()).elapsed_ms();
        let expected = now_ms().min(50_000);
        assert!((expected..expected + 5000).contains(&elapsed_ms), "{elapsed_ms}");
        contact.acknowledge(BootInstant::now());
        assert!(contact.needs_saving());
        contact.is_saving.store(true, Ordering::Release);
        assert!(!contact.needs_saving(), "one write at a time");
        contact.is_saving.store(false, Ordering::Release);
        assert!(contact.elapsed_ms() < 1000);
        contact.acknowledge(long_ago);
        assert!(contact.elapsed_ms() < 1000, "an older acknowledgement is ignored");
        // A file of another boot is ignored.
        let other = StoredContact { boot_id: "other".into(), contact_ms: 0 };
        std::fs::write(&path, serde_json::to_vec(&other).unwrap()).unwrap();
        assert!(ManagerContact::load(path.clone()).elapsed_ms() < 1000);
        std::fs::write(&path, "{").unwrap();
        let elapsed_ms = ManagerContact::load(path).elapsed_ms();
        assert!(elapsed_ms + 1000 > now_ms(), "an unreadable file means no contact");
    }
}
