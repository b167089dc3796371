//! Removes the locks of dead restic processes without harming other processes.
//!
//! `restic unlock` sends SIGHUP to the owner of a recent lock from this host, to check whether it is alive. After a
//! kill or a power failure, the pid may have been reused, for example by a database or by the worker, and SIGHUP
//! terminates most processes. Such a lock is therefore left in place until it is stale by age.

use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use jiff::Timestamp;
use serde::Deserialize;

use crate::error::ResticError;
use crate::process::CommandSpec;
use crate::repository::ResticRepository;

/// restic treats a lock that is older than this as stale, without signaling its owner.
const STALE_LOCK_AGE: Duration = Duration::from_secs(30 * 60);

#[derive(Deserialize)]
struct LockFile {
    time: String,
    hostname: String,
    pid: u32,
}

impl ResticRepository {
    pub(crate) async fn remove_stale_locks(&self) -> Result<(), ResticError> {
        let ids = self.run(&CommandSpec::new(&["list", "locks", "--quiet", "--no-lock"])).await?;
        let mut has_locks = false;
        for id in ids.split_whitespace() {
            // The lock's owner may have refreshed or removed it since it was listed.
            let Ok(lock) =
                self.run(&CommandSpec::new(&["cat", "lock", "--quiet", "--no-lock", id])).await
            else {
                continue;
            };
            if serde_json::from_str(&lock).is_ok_and(|lock: LockFile| lock.has_reused_pid()) {
                return Ok(());
            }
            has_locks = true;
        }
        if has_locks {
            self.run(&CommandSpec::new(&["unlock"])).await?;
        }
        Ok(())
    }
}

impl LockFile {
    /// Returns whether `restic unlock` would send SIGHUP to an unrelated process that has reused the lock's pid.
    fn has_reused_pid(&self) -> bool {
        let is_stale = |time: Timestamp| {
            let created = UNIX_EPOCH + time.as_duration().unsigned_abs();
            created.elapsed().is_ok_and(|age| age > STALE_LOCK_AGE)
        };
        // A restic process ignores SIGHUP, so only processes with other names are at risk.
        let is_unrelated = |name: String| !name.starts_with("restic");
        nix::unistd::gethostname().is_ok_and(|hostname| hostname == *self.hostname)
            && !self.time.parse().is_ok_and(is_stale)
            && fs::read_to_string(format!("/proc/{}/comm", self.pid)).is_ok_and(is_unrelated)
    }
}
