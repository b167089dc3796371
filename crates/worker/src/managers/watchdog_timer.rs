//! Tracks when the worker's main loop last ran, so that the watchdog can detect a hang.

use std::sync::Mutex;
use std::time::Duration;

use cluster_daemon::lock;
use tokio::time::Instant;

/// The session loop resets this timer every few seconds, even when idle, and the watchdog reads it.
#[derive(Debug)]
pub struct WatchdogTimer(Mutex<Instant>);

/// Maximum time between two resets while the loop is idle.
pub const RESET_INTERVAL: Duration = Duration::from_secs(5);

impl Default for WatchdogTimer {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

impl WatchdogTimer {
    pub fn reset(&self) {
        *lock(&self.0) = Instant::now();
    }

    /// Returns the time since the last reset.
    pub fn elapsed(&self) -> Duration {
        lock(&self.0).elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reset_clears_elapsed_time() {
        let timer = WatchdogTimer::default();
        tokio::time::advance(RESET_INTERVAL).await;
        assert_eq!(timer.elapsed(), RESET_INTERVAL);
        timer.reset();
        assert_eq!(timer.elapsed(), Duration::ZERO);
    }
}
