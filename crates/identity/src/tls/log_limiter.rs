//! Rate limiting for log lines that unauthenticated clients can trigger.

use std::time::{Duration, Instant};

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Allows one log line per interval and counts the suppressed lines.
#[derive(Debug, Default)]
pub struct LogRateLimiter {
    last_logged: Option<Instant>,
    suppressed: u64,
}

impl LogRateLimiter {
    /// Returns `None` if this line must be suppressed. Otherwise returns the number of lines suppressed since the last
    /// logged line.
    pub fn try_acquire(&mut self, now: Instant) -> Option<u64> {
        if self
            .last_logged
            .is_some_and(|last_logged| now.duration_since(last_logged) < LOG_INTERVAL)
        {
            self.suppressed += 1;
            return None;
        }
        self.last_logged = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_one_line_per_interval_and_counts_suppressed() {
        let mut limiter = LogRateLimiter::default();
        let start = Instant::now();
        assert_eq!(limiter.try_acquire(start), Some(0));
        assert_eq!(limiter.try_acquire(start + Duration::from_secs(1)), None);
        assert_eq!(limiter.try_acquire(start + Duration::from_secs(9)), None);
        assert_eq!(limiter.try_acquire(start + LOG_INTERVAL), Some(2));
        assert_eq!(limiter.try_acquire(start + LOG_INTERVAL * 2), Some(0));
    }
}
