//! Whether restic gets anywhere. Few of its commands say so, and each release in another way; the kernel knows of all.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// More than renewing a lock and trying a request again take.
const BYTES: u64 = 256 << 10;
/// Processor time in hundredths of a second; more than waiting takes.
const TICKS: u64 = 500;
const LOOKS: u32 = 10;

/// Set while restic waits for the other end of a stream, whose owner bounds that time.
#[derive(Default)]
pub struct Waiting(AtomicBool);

impl Waiting {
    pub async fn during<T>(&self, other_end: impl Future<Output = T>) -> T {
        self.0.store(true, Ordering::Relaxed);
        let done = other_end.await;
        self.0.store(false, Ordering::Relaxed);
        done
    }
}

/// Returns once the process has neither moved data nor computed for so long.
pub async fn stalls(process: u32, patience: Duration, waiting: &Waiting) {
    let (mut bytes, mut ticks, mut since) = (0, 0, Instant::now());
    while since.elapsed() < patience {
        tokio::time::sleep(patience / LOOKS).await;
        let now = (moved(process).unwrap_or(bytes), computed(process).unwrap_or(ticks));
        if now.0 >= bytes + BYTES || now.1 >= ticks + TICKS || waiting.0.load(Ordering::Relaxed) {
            (bytes, ticks, since) = (now.0, now.1, Instant::now());
        }
    }
}

fn moved(process: u32) -> Option<u64> {
    let counts = fs::read_to_string(format!("/proc/{process}/io")).ok()?;
    let count = |name| counts.lines().find_map(|line| line.strip_prefix(name))?.parse::<u64>().ok();
    Some(count("rchar: ")? + count("wchar: ")?)
}

fn computed(process: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // After the name: utime and stime.
    let times = status.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    times.map(|time| time.parse::<u64>().ok()).sum()
}
