//! Removing the locks of restics that died, without harm to other processes.
//!
//! To learn whether the owner of a young lock of this machine lives, `restic unlock` sends it SIGHUP. After a kill or a
//! power cut that number may be another process's, such as a database's or the worker's own, and most end at that
//! signal. Such a lock stays until its age alone makes it stale.

use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use jiff::Timestamp;
use serde::Deserialize;

use crate::error::Error;
use crate::program::Call;
use crate::repository::Repository;

/// restic asks no process about an older lock.
const STALE: Duration = Duration::from_secs(30 * 60);

#[derive(Deserialize)]
struct Lock {
    time: String,
    hostname: String,
    pid: u32,
}

impl Repository {
    pub(crate) async fn unlock(&self) -> Result<(), Error> {
        let listed = self.run(&Call::of(&["list", "locks", "--quiet", "--no-lock"])).await?;
        let mut has_any = false;
        for id in listed.split_whitespace() {
            // Its owner may have renewed or removed it since.
            let Ok(lock) = self.run(&Call::of(&["cat", "lock", "--quiet", "--no-lock", id])).await
            else {
                continue;
            };
            if serde_json::from_str(&lock).is_ok_and(|lock: Lock| lock.names_a_bystander()) {
                return Ok(());
            }
            has_any = true;
        }
        if has_any {
            self.run(&Call::of(&["unlock"])).await?;
        }
        Ok(())
    }
}

impl Lock {
    fn names_a_bystander(&self) -> bool {
        let is_stale = |time: Timestamp| {
            let made = UNIX_EPOCH + time.as_duration().unsigned_abs();
            made.elapsed().is_ok_and(|age| age > STALE)
        };
        // restic itself ignores the signal.
        let is_other = |name: String| !name.starts_with("restic");
        nix::unistd::gethostname().is_ok_and(|own| own == *self.hostname)
            && !self.time.parse().is_ok_and(is_stale)
            && fs::read_to_string(format!("/proc/{}/comm", self.pid)).is_ok_and(is_other)
    }
}
