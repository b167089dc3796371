//! Schedules state backups: every hour, and soon after a change by a user or a backup of a volume.

const HOUR_MS: u64 = 60 * 60 * 1000;
/// Minimum average interval between two backups.
const MIN_INTERVAL_MS: u64 = 60_000;
/// Number of backups that may run back to back after an idle period.
const MAX_BURST: u64 = 3;
/// Maximum number of times that the retry delay doubles after failures.
const MAX_DOUBLINGS: u32 = 4;

/// Hashes of the parts of the state whose change triggers a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateFingerprint {
    /// The target and its credentials.
    pub target_access: u64,
    /// The newest backups of volume data.
    pub backups: u64,
    /// The changes by users, and the revisions of services.
    pub specs: u64,
}

#[derive(Default)]
pub struct BackupSchedule {
    /// The fingerprint of the last attempt. It is `None` on a new leader, which does not know its predecessor's last
    /// backup.
    last_fingerprint: Option<StateFingerprint>,
    /// When the last attempt started, or when it failed.
    attempted_at_ms: u64,
    /// Number of consecutive failed attempts.
    failures: u32,
    /// State of the rate limiter: the time at which the attempts so far would have ended if each had taken the minimum
    /// interval.
    throttled_until_ms: u64,
}

impl BackupSchedule {
    /// Returns whether a backup is due, and if so records it as started.
    pub fn start_if_due(&mut self, fingerprint: StateFingerprint, now_ms: u64) -> bool {
        let waited_ms = now_ms.saturating_sub(self.attempted_at_ms);
        let is_due = match self.last_fingerprint {
            Some(attempted) if attempted.target_access == fingerprint.target_access => {
                match self.failures {
                    0 if attempted.backups != fingerprint.backups => {
                        self.throttled_until_ms <= now_ms + (MAX_BURST - 1) * MIN_INTERVAL_MS
                    }
                    0 if attempted.specs != fingerprint.specs => self.throttled_until_ms <= now_ms,
                    0 => waited_ms >= HOUR_MS,
                    failures => waited_ms >= MIN_INTERVAL_MS << (failures - 1).min(MAX_DOUBLINGS),
                }
            }
            _ => {
                *self = Self::default();
                true
            }
        };
        if is_due {
            (self.last_fingerprint, self.attempted_at_ms) = (Some(fingerprint), now_ms);
            self.throttled_until_ms = self.throttled_until_ms.max(now_ms) + MIN_INTERVAL_MS;
        }
        is_due
    }

    pub fn record_result(&mut self, succeeded: bool, now_ms: u64) {
        if succeeded {
            self.failures = 0
        } else {
            (self.failures, self.attempted_at_ms) = (self.failures.saturating_add(1), now_ms)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates the schedule, and returns the seconds at which a backup starts.
    fn start_times(
        seconds: u64,
        succeeded: bool,
        fingerprint: impl Fn(u64) -> StateFingerprint,
    ) -> Vec<u64> {
        let mut schedule = BackupSchedule::default();
        let starts_backup = |second: &u64| {
            let is_due = schedule.start_if_due(fingerprint(*second), second * 1000);
            if is_due {
                schedule.record_result(succeeded, second * 1000);
            }
            is_due
        };
        (0..seconds).filter(starts_backup).collect()
    }

    #[test]
    fn backup_runs_hourly_and_rate_limited_after_changes() {
        let unchanged = StateFingerprint::default();
        assert_eq!(start_times(7201, true, |_| unchanged), [0, 3600, 7200]);
        assert_eq!(
            start_times(200, true, |backups| StateFingerprint { backups, ..unchanged }),
            [0, 1, 2, 60, 120, 180]
        );
        assert_eq!(
            start_times(200, true, |specs| StateFingerprint { specs, ..unchanged }),
            [0, 60, 120, 180]
        );
        assert_eq!(
            start_times(200, true, |second| StateFingerprint {
                backups: second / 110,
                ..unchanged
            }),
            [0, 110]
        );
    }

    #[test]
    fn failures_back_off_until_credentials_change() {
        let fingerprint =
            |second| StateFingerprint { target_access: second / 3000, backups: second, specs: 0 };
        assert_eq!(
            start_times(3100, false, fingerprint),
            [0, 60, 180, 420, 900, 1860, 2820, 3000, 3060]
        );
    }
}
