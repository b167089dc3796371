//! Stall detection for snapshot transfers. The duration of a transfer depends on its size and on the network, so the
//! timeout applies to a lack of progress and not to the whole transfer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The rate at which even a slow disk reads, verifies and writes a snapshot. The receiver sends nothing while it
/// installs a snapshot, so the sender estimates the installation time from this rate.
const INSTALL_BYTES_PER_SECOND: u64 = 16 << 20;

/// Returns when no bytes were sent for `timeout`. After the last byte, the timeout is extended by the receiver's
/// installation time.
pub(crate) async fn wait_for_stall(sent_bytes: &AtomicU64, total_bytes: u64, timeout: Duration) {
    loop {
        let before = sent_bytes.load(Ordering::Relaxed);
        let install_secs =
            if before < total_bytes { 0 } else { total_bytes / INSTALL_BYTES_PER_SECOND };
        tokio::time::sleep(timeout + Duration::from_secs(install_secs)).await;
        if sent_bytes.load(Ordering::Relaxed) == before {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::{Instant, sleep};

    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_secs(45);

    /// Simulates a transfer of `rate` bytes per second that stops after `stop_at` bytes. Returns the seconds until the
    /// stall is detected.
    async fn seconds_until_stall(rate: u64, stop_at: u64, total_bytes: u64) -> u64 {
        let sent_bytes = Arc::new(AtomicU64::new(0));
        let start = Instant::now();
        let counter = sent_bytes.clone();
        let sending = async move {
            while counter.load(Ordering::Relaxed) < stop_at {
                sleep(Duration::from_secs(1)).await;
                counter.fetch_add(rate, Ordering::Relaxed);
            }
        };
        tokio::join!(sending, wait_for_stall(&sent_bytes, total_bytes, STALL_TIMEOUT));
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_times_out_only_without_progress() {
        const MIB: u64 = 1 << 20;
        // At 50 Mbit/s, 300 MiB take 50 s, and 16 GiB take 45 minutes.
        let (total, speed) = (16 << 30, 6 * MIB);
        let send_secs = total / speed;
        let elapsed = seconds_until_stall(speed, total, total).await;
        assert!(
            elapsed > send_secs + 1024,
            "{elapsed} s: no time was allowed for the installation"
        );
        assert!(elapsed < send_secs + 1024 + 3 * 45, "{elapsed} s");

        let elapsed = seconds_until_stall(speed, 100 * speed, total).await;
        assert!((145..=190).contains(&elapsed), "{elapsed} s: the transfer stalled after 100 s");
    }
}
