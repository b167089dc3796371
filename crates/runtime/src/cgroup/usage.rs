//! What the processes of a cgroup use.

use std::fs;
use std::path::{Path, PathBuf};

use super::{Cgroup, keyed, number, subfolders};

/// Usage of a cgroup now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time so far.
    pub cpu_nanos: u64,
    /// Bytes charged.
    pub memory_bytes: u64,
    /// Limit, if set.
    pub memory_limit_bytes: Option<u64>,
    /// Tasks.
    pub pids: u64,
    /// Processes among them that ended and that nobody collected.
    pub zombies: u64,
}

impl Cgroup {
    /// How often the kernel killed something in it for lack of memory.
    pub fn oom_kills(&self) -> u64 {
        let v1 =
            self.v1("memory").and_then(|dir| keyed(&dir.join("memory.oom_control"), "oom_kill"));
        let v2 = || self.v2().and_then(|dir| keyed(&dir.join("memory.events"), "oom_kill"));
        v1.or_else(v2).unwrap_or(0)
    }

    /// Usage now; fields whose controller is absent are 0.
    pub fn usage(&self) -> Usage {
        let v2 = self.v2();
        let v2_file = |name: &str| v2.as_ref().map(|dir| dir.join(name));
        let read = |v1: Option<PathBuf>, v2: Option<PathBuf>| {
            v1.and_then(|path| number(&path)).or_else(|| v2.and_then(|path| number(&path)))
        };
        let v1_file = |controller: &str, name: &str| self.v1(controller).map(|dir| dir.join(name));
        let cpu_v2 = || {
            v2_file("cpu.stat")
                .and_then(|path| keyed(&path, "usage_usec"))
                .map(|us| us.saturating_mul(1000))
        };
        let cpu =
            v1_file("cpuacct", "cpuacct.usage").and_then(|path| number(&path)).or_else(cpu_v2);
        let limit = read(v1_file("memory", "memory.limit_in_bytes"), v2_file("memory.max"));
        let pids = read(v1_file("pids", "pids.current"), v2_file("pids.current")).unwrap_or(0);
        let threads = self.v1("pids").and_then(|dir| threads(&dir, "tasks"));
        let threads =
            threads.or_else(|| v2.as_ref().and_then(|dir| self::threads(dir, "cgroup.threads")));
        Usage {
            cpu_nanos: cpu.unwrap_or(0),
            memory_bytes: read(
                v1_file("memory", "memory.usage_in_bytes"),
                v2_file("memory.current"),
            )
            .unwrap_or(0),
            // Version 1 says "no limit" with a huge number.
            memory_limit_bytes: limit.filter(|bytes| *bytes < 1 << 60),
            pids,
            zombies: threads.map_or(0, |threads| pids.saturating_sub(threads)),
        }
    }
}

/// Threads that live. Zombies are counted with them, but not listed. Unknown where a container has
/// cgroups of its own, which are counted, too.
fn threads(dir: &Path, list: &str) -> Option<u64> {
    if !subfolders(dir).is_empty() {
        return None;
    }
    let text = fs::read_to_string(dir.join(list)).ok()?;
    u64::try_from(text.lines().count()).ok()
}
