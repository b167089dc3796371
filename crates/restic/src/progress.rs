//! Stall detection from the I/O and CPU counters in `/proc`. Few restic commands report progress, and the format
//! differs between releases.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// Minimum I/O that counts as progress. Lock refreshes and request retries transfer less.
const MIN_PROGRESS_BYTES: u64 = 256 << 10;
/// Minimum CPU time that counts as progress, in hundredths of a second. A waiting process uses less.
const MIN_PROGRESS_TICKS: u64 = 500;
const POLLS_PER_TIMEOUT: u32 = 10;

/// A flag that suspends stall detection while restic waits for the producer or consumer of a stream. The stream's owner
/// is responsible for that timeout.
#[derive(Default)]
pub struct StallSuspension(AtomicBool);

impl StallSuspension {
    pub async fn suspend_during<T>(&self, stream_io: impl Future<Output = T>) -> T {
        self.0.store(true, Ordering::Relaxed);
        let result = stream_io.await;
        self.0.store(false, Ordering::Relaxed);
        result
    }
}

/// Completes once the process has made no I/O or CPU progress for `timeout`.
pub async fn wait_for_stall(pid: u32, timeout: Duration, suspension: &StallSuspension) {
    let (mut bytes, mut ticks, mut last_progress) = (0, 0, Instant::now());
    while last_progress.elapsed() < timeout {
        tokio::time::sleep(timeout / POLLS_PER_TIMEOUT).await;
        let current = (io_bytes(pid).unwrap_or(bytes), cpu_ticks(pid).unwrap_or(ticks));
        if current.0 >= bytes + MIN_PROGRESS_BYTES
            || current.1 >= ticks + MIN_PROGRESS_TICKS
            || suspension.0.load(Ordering::Relaxed)
        {
            (bytes, ticks, last_progress) = (current.0, current.1, Instant::now());
        }
    }
}

fn io_bytes(pid: u32) -> Option<u64> {
    let counts = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    let count = |name| counts.lines().find_map(|line| line.strip_prefix(name))?.parse::<u64>().ok();
    Some(count("rchar: ")? + count("wchar: ")?)
}

fn cpu_ticks(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // utime and stime are the 12th and 13th fields after the command name.
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    times.map(|time| time.parse::<u64>().ok()).sum()
}
