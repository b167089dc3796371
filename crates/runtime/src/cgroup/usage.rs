//! Reads the resource usage of a cgroup's processes.

use std::fs;
use std::path::{Path, PathBuf};

use super::{Cgroup, read_keyed_value, read_number, subdirs};

/// Current resource usage of a cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CgroupUsage {
    /// Cumulative CPU time.
    pub cpu_nanos: u64,
    /// Memory charged to the cgroup.
    pub memory_bytes: u64,
    /// Memory limit, if one is set.
    pub memory_limit_bytes: Option<u64>,
    /// Number of processes and threads.
    pub pids: u64,
    /// Number of exited processes that have not been reaped. They are included in `pids`.
    pub zombies: u64,
}

impl Cgroup {
    /// Returns the number of processes in the cgroup that the OOM killer has killed.
    pub fn oom_kills(&self) -> u64 {
        let v1 = self
            .v1_dir("memory")
            .and_then(|dir| read_keyed_value(&dir.join("memory.oom_control"), "oom_kill"));
        let v2 = || {
            self.v2_dir().and_then(|dir| read_keyed_value(&dir.join("memory.events"), "oom_kill"))
        };
        v1.or_else(v2).unwrap_or(0)
    }

    /// Returns the current usage. Fields whose controller is missing are 0.
    pub fn usage(&self) -> CgroupUsage {
        let v2 = self.v2_dir();
        let v2_file = |name: &str| v2.as_ref().map(|dir| dir.join(name));
        let read = |v1: Option<PathBuf>, v2: Option<PathBuf>| {
            v1.and_then(|path| read_number(&path))
                .or_else(|| v2.and_then(|path| read_number(&path)))
        };
        let v1_file =
            |controller: &str, name: &str| self.v1_dir(controller).map(|dir| dir.join(name));
        let cpu_v2 = || {
            v2_file("cpu.stat")
                .and_then(|path| read_keyed_value(&path, "usage_usec"))
                .map(|us| us.saturating_mul(1000))
        };
        let cpu =
            v1_file("cpuacct", "cpuacct.usage").and_then(|path| read_number(&path)).or_else(cpu_v2);
        let limit = read(v1_file("memory", "memory.limit_in_bytes"), v2_file("memory.max"));
        let pids = read(v1_file("pids", "pids.current"), v2_file("pids.current")).unwrap_or(0);
        let live_threads = self.v1_dir("pids").and_then(|dir| count_live_threads(&dir, "tasks"));
        let live_threads = live_threads.or_else(|| {
            v2.as_ref().and_then(|dir| self::count_live_threads(dir, "cgroup.threads"))
        });
        CgroupUsage {
            cpu_nanos: cpu.unwrap_or(0),
            memory_bytes: read(
                v1_file("memory", "memory.usage_in_bytes"),
                v2_file("memory.current"),
            )
            .unwrap_or(0),
            // cgroup v1 represents "no limit" as a huge number.
            memory_limit_bytes: limit.filter(|bytes| *bytes < 1 << 60),
            pids,
            zombies: live_threads.map_or(0, |live_threads| pids.saturating_sub(live_threads)),
        }
    }
}

/// Counts the threads that are listed in `file_name`. Unlike `pids.current`, the list excludes zombies, so the
/// difference is the number of zombies. Returns `None` if the container has nested cgroups, whose threads count only in
/// `pids.current` and would be mistaken for zombies.
fn count_live_threads(dir: &Path, file_name: &str) -> Option<u64> {
    if !subdirs(dir).is_empty() {
        return None;
    }
    let text = fs::read_to_string(dir.join(file_name)).ok()?;
    u64::try_from(text.lines().count()).ok()
}
