//! When the state is stored: every hour, and soon after what a recovery would miss most.

const HOUR_MS: u64 = 60 * 60 * 1000;
/// Between two, on average.
const PAUSE_MS: u64 = 60_000;
/// So many may follow each other at once after a quiet time.
const BURST: u64 = 3;
/// After failures the pause doubles so often.
const DOUBLINGS_MAX: u32 = 4;

/// Each changes with what it stands for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// The target and its credentials.
    pub access: u64,
    /// The newest backups of parts.
    pub backups: u64,
    /// Services, volumes, secrets and configs.
    pub wishes: u64,
}

#[derive(Default)]
pub struct Schedule {
    /// Of the last try. A new leader does not know what the last one stored.
    tried: Option<Marks>,
    /// When that began, or failed.
    at_ms: u64,
    failures: u32,
    /// Until then the tries so far would have taken with a pause after each.
    spent_until_ms: u64,
}

impl Schedule {
    /// Whether one is due; it then counts as begun.
    pub fn begins(&mut self, marks: Marks, now_ms: u64) -> bool {
        let waited_ms = now_ms.saturating_sub(self.at_ms);
        let is_due = match self.tried {
            Some(tried) if tried.access == marks.access => match self.failures {
                0 if tried.backups != marks.backups => {
                    self.spent_until_ms <= now_ms + (BURST - 1) * PAUSE_MS
                }
                0 if tried.wishes != marks.wishes => self.spent_until_ms <= now_ms,
                0 => waited_ms >= HOUR_MS,
                failures => waited_ms >= PAUSE_MS << (failures - 1).min(DOUBLINGS_MAX),
            },
            _ => {
                *self = Self::default();
                true
            }
        };
        if is_due {
            (self.tried, self.at_ms) = (Some(marks), now_ms);
            self.spent_until_ms = self.spent_until_ms.max(now_ms) + PAUSE_MS;
        }
        is_due
    }

    pub fn ended(&mut self, went_well: bool, now_ms: u64) {
        match went_well {
            true => self.failures = 0,
            false => (self.failures, self.at_ms) = (self.failures.saturating_add(1), now_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which one begins.
    fn tries(seconds: u64, went_well: bool, marks: impl Fn(u64) -> Marks) -> Vec<u64> {
        let mut schedule = Schedule::default();
        let begins = |second: &u64| {
            let begins = schedule.begins(marks(*second), second * 1000);
            if begins {
                schedule.ended(went_well, second * 1000);
            }
            begins
        };
        (0..seconds).filter(begins).collect()
    }

    #[test]
    fn it_is_stored_hourly_and_after_changes_about_once_a_minute() {
        let same = Marks::default();
        assert_eq!(tries(7201, true, |_| same), [0, 3600, 7200]);
        assert_eq!(tries(200, true, |backups| Marks { backups, ..same }), [0, 1, 2, 60, 120, 180]);
        assert_eq!(tries(200, true, |wishes| Marks { wishes, ..same }), [0, 60, 120, 180]);
        assert_eq!(tries(200, true, |second| Marks { backups: second / 110, ..same }), [0, 110]);
    }

    #[test]
    fn failures_are_tried_ever_later_but_at_once_with_other_credentials() {
        let marks = |second| Marks { access: second / 3000, backups: second, wishes: 0 };
        assert_eq!(tries(3100, false, marks), [0, 60, 180, 420, 900, 1860, 2820, 3000, 3060]);
    }
}
