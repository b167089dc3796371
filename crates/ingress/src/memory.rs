//! Stops new connections before the kernel would kill the process with all those that it has.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::Instant;

/// How long one look at the cgroup's files holds.
pub const PERIOD: Duration = Duration::from_millis(100);
const UPLOAD_BUDGET_MAX: u64 = 256 << 20;

/// The cgroup whose limit the process must stay below.
#[derive(Clone, Debug)]
pub struct MemoryLimit {
    limit: Arc<File>,
    usage: Arc<File>,
    stat: Arc<File>,
}

impl MemoryLimit {
    /// Takes the cgroup's folder, of version 2 or in the memory hierarchy of version 1. Its files stay open, so the
    /// process may lose sight of it afterwards.
    pub fn open(cgroup: &Path) -> io::Result<Self> {
        let open = |name: &str| File::open(cgroup.join(name)).map(Arc::new);
        Ok(Self {
            limit: open("memory.max").or_else(|_| open("memory.limit_in_bytes"))?,
            usage: open("memory.current").or_else(|_| open("memory.usage_in_bytes"))?,
            stat: open("memory.stat")?,
        })
    }

    /// None without a limit.
    fn is_nearly_reached(&self) -> Option<bool> {
        let threshold = number(&self.limit)? / 5 * 4;
        let used = number(&self.usage)?;
        if used <= threshold {
            return Some(false);
        }
        // The kernel drops these pages, the access log's for example, before it kills.
        let cache: u64 = read(&self.stat)?
            .lines()
            .filter_map(|line| line.split_once(' '))
            .filter(|(name, _)| matches!(*name, "active_file" | "inactive_file"))
            .filter_map(|(_, bytes)| bytes.parse::<u64>().ok())
            .sum();
        Some(used.saturating_sub(cache) > threshold)
    }
}

/// The bytes by which the windows of all HTTP/2 clients together may exceed their default size.
pub struct UploadBudget {
    free: AtomicU32,
    reserve: u32,
}

impl UploadBudget {
    pub fn new(limit: Option<&MemoryLimit>) -> Self {
        let limit = limit.and_then(|limit| number(&limit.limit)).unwrap_or(u64::MAX);
        let total = (limit / 4).min(UPLOAD_BUDGET_MAX) as u32;
        Self { free: total.into(), reserve: total / 2 }
    }

    /// Takes up to `wanted` bytes and returns their number. The reserve tops that number up to `essential`.
    pub fn take(&self, wanted: u32, essential: u32) -> u32 {
        let grant =
            |free: u32| free.saturating_sub(self.reserve).max(essential).min(wanted).min(free);
        self.free.fetch_update(Relaxed, Relaxed, |free| Some(free - grant(free))).map_or(0, grant)
    }

    pub fn release(&self, bytes: u32) {
        self.free.fetch_add(bytes, Relaxed);
    }
}

fn read(file: &File) -> Option<String> {
    let mut text = [0; 4096];
    let length = file.read_at(&mut text, 0).ok()?;
    String::from_utf8(text[..length].to_vec()).ok()
}

fn number(file: &File) -> Option<u64> {
    read(file)?.trim().parse().ok()
}

pub struct Admission {
    limit: MemoryLimit,
    looked_at: Option<Instant>,
    /// The number of connections when memory became short.
    full_at: Option<usize>,
}

impl Admission {
    pub fn new(limit: MemoryLimit) -> Self {
        Self { limit, looked_at: None, full_at: None }
    }

    pub fn has_room(&mut self, connections: usize) -> bool {
        if self.looked_at.is_none_or(|at| at.elapsed() >= PERIOD) {
            self.looked_at = Some(Instant::now());
            if self.limit.is_nearly_reached() != Some(true) {
                self.full_at = None;
            } else if self.full_at.is_none() {
                tracing::warn!(connections, "above 80 % of the memory limit: new connections wait");
                self.full_at = Some(connections);
            }
        }
        // The allocator may keep what closed connections have freed. New ones use that, and must not wait for ever.
        self.full_at.is_none_or(|full_at| connections < full_at / 2 || connections == 0)
    }
}
