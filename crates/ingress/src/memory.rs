//! Memory-based admission control: stops accepting connections before the OOM killer would terminate the process, which
//! would drop all its open connections.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::Instant;

/// Minimum interval between two reads of the cgroup's memory usage.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_UPLOAD_BUDGET: u64 = 256 << 20;

/// The memory files of the cgroup whose limit the process must stay below.
#[derive(Clone, Debug)]
pub struct MemoryLimit {
    limit: Arc<File>,
    usage: Arc<File>,
    stat: Arc<File>,
}

impl MemoryLimit {
    /// Opens the memory files in a cgroup directory (cgroup v2, or the v1 memory hierarchy). The files stay open, so
    /// the process does not need access to the directory afterwards.
    pub fn open(cgroup: &Path) -> io::Result<Self> {
        let open = |name: &str| File::open(cgroup.join(name)).map(Arc::new);
        Ok(Self {
            limit: open("memory.max").or_else(|_| open("memory.limit_in_bytes"))?,
            usage: open("memory.current").or_else(|_| open("memory.usage_in_bytes"))?,
            stat: open("memory.stat")?,
        })
    }

    /// Returns whether usage is above 80 % of the limit, or `None` if the cgroup has no limit.
    fn is_above_threshold(&self) -> Option<bool> {
        let threshold = read_number(&self.limit)? / 5 * 4;
        let used = read_number(&self.usage)?;
        if used <= threshold {
            return Some(false);
        }
        // Exclude the page cache (of the access log, for example), which the kernel reclaims before an OOM kill.
        let cache: u64 = read_text(&self.stat)?
            .lines()
            .filter_map(|line| line.split_once(' '))
            .filter(|(name, _)| matches!(*name, "active_file" | "inactive_file"))
            .filter_map(|(_, bytes)| bytes.parse::<u64>().ok())
            .sum();
        Some(used.saturating_sub(cache) > threshold)
    }
}

/// The total number of bytes by which the windows of all HTTP/2 clients may exceed their default size.
pub struct UploadBudget {
    free: AtomicU32,
    reserve: u32,
}

impl UploadBudget {
    pub fn new(limit: Option<&MemoryLimit>) -> Self {
        let limit = limit.and_then(|limit| read_number(&limit.limit)).unwrap_or(u64::MAX);
        let total = (limit / 4).min(MAX_UPLOAD_BUDGET) as u32;
        Self { free: total.into(), reserve: total / 2 }
    }

    /// Takes up to `requested` bytes and returns the number granted. Only the first `max_from_reserve` bytes may come
    /// from the reserve, which is the last half of the budget.
    pub fn take(&self, requested: u32, max_from_reserve: u32) -> u32 {
        let grant = |free: u32| {
            free.saturating_sub(self.reserve).max(max_from_reserve).min(requested).min(free)
        };
        self.free.try_update(Relaxed, Relaxed, |free| Some(free - grant(free))).map_or(0, grant)
    }

    pub fn release(&self, bytes: u32) {
        self.free.fetch_add(bytes, Relaxed);
    }
}

fn read_text(file: &File) -> Option<String> {
    let mut text = [0; 4096];
    let length = file.read_at(&mut text, 0).ok()?;
    String::from_utf8(text[..length].to_vec()).ok()
}

fn read_number(file: &File) -> Option<u64> {
    read_text(file)?.trim().parse().ok()
}

pub struct AdmissionControl {
    limit: MemoryLimit,
    checked_at: Option<Instant>,
    /// The number of open connections when memory pressure began. `None` without memory pressure.
    connections_at_limit: Option<usize>,
}

impl AdmissionControl {
    pub fn new(limit: MemoryLimit) -> Self {
        Self { limit, checked_at: None, connections_at_limit: None }
    }

    pub fn has_capacity(&mut self, connections: usize) -> bool {
        if self.checked_at.is_none_or(|at| at.elapsed() >= POLL_INTERVAL) {
            self.checked_at = Some(Instant::now());
            if self.limit.is_above_threshold() != Some(true) {
                self.connections_at_limit = None;
            } else if self.connections_at_limit.is_none() {
                tracing::warn!(
                    connections,
                    "memory usage above 80 % of the limit; pausing accepts"
                );
                self.connections_at_limit = Some(connections);
            }
        }
        // The allocator may retain the memory of closed connections, so usage may never drop. New connections reuse
        // that memory, so accept again once half of the connections have closed.
        self.connections_at_limit
            .is_none_or(|at_limit| connections < at_limit / 2 || connections == 0)
    }
}
