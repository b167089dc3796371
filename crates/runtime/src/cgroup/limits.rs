//! Sets the resource limits of a cgroup.

use std::path::Path;
use std::{fs, io};

use super::{Cgroup, missing_controller, read_number, write_file};
use crate::spec::ContainerLimits;

/// CFS period in microseconds, the kernel's default.
pub const CPU_PERIOD_US: u64 = 100_000;

impl Cgroup {
    /// Sets each limit that is `Some`, and leaves the others unchanged.
    pub fn set_limits(&self, limits: &ContainerLimits) -> io::Result<()> {
        if let Some(nanos) = limits.cpu_nanos {
            let quota = cpu_quota_us(nanos);
            match (self.v1_dir("cpu"), self.v2_dir()) {
                (Some(dir), _) => write_file(&dir.join("cpu.cfs_quota_us"), &quota.to_string())?,
                (None, Some(dir)) => {
                    write_file(&dir.join("cpu.max"), &format!("{quota} {CPU_PERIOD_US}"))?
                }
                (None, None) => return Err(missing_controller("cpu")),
            }
        }
        if let Some(bytes) = limits.memory_bytes {
            match (self.v1_dir("memory"), self.v2_dir()) {
                (Some(dir), _) => self.set_memory_v1(&dir, bytes)?,
                (None, Some(dir)) => write_file(&dir.join("memory.max"), &bytes.to_string())?,
                (None, None) => return Err(missing_controller("memory")),
            }
        }
        if let Some(pids) = limits.pids {
            let dir = self
                .v1_dir("pids")
                .or_else(|| self.v2_dir())
                .ok_or_else(|| missing_controller("pids"))?;
            write_file(&dir.join("pids.max"), &pids.to_string())?;
        }
        Ok(())
    }

    /// Enables the memory and pids controllers in all ancestors, which is needed if no container has run on this host
    /// yet. Errors are ignored: a missing controller is reported when the limits are set.
    pub(super) fn delegate_controllers(&self) {
        let ancestors: Vec<&Path> = self.path.ancestors().skip(1).collect();
        for dir in
            ancestors.into_iter().rev().filter_map(|path| self.hierarchies.cgroup(path).v2_dir())
        {
            // In a cgroup that has processes, the kernel would reject `memory` but accept `pids`. That makes the cgroup
            // the root of a threaded subtree, where no container can start. Only the host's root cgroup, which has no
            // `cgroup.type`, may both have processes and delegate controllers.
            let has_processes =
                fs::read(dir.join("cgroup.procs")).is_ok_and(|procs| !procs.is_empty());
            if has_processes && dir.join("cgroup.type").exists() {
                continue;
            }
            for controller in ["+memory", "+pids"] {
                let _ = fs::write(dir.join("cgroup.subtree_control"), controller);
            }
        }
    }

    /// Sets both the memory limit and the memory+swap limit. The latter must never be below the former, so the order of
    /// the writes depends on whether the limit grows or shrinks.
    fn set_memory_v1(&self, dir: &Path, bytes: u64) -> io::Result<()> {
        let text = bytes.to_string();
        let (limit_file, memsw_file) =
            (dir.join("memory.limit_in_bytes"), dir.join("memory.memsw.limit_in_bytes"));
        if !memsw_file.exists() {
            return write_file(&limit_file, &text);
        }
        let grows = read_number(&memsw_file).is_some_and(|current| bytes > current);
        let (first, second) =
            if grows { (&memsw_file, &limit_file) } else { (&limit_file, &memsw_file) };
        write_file(first, &text)?;
        write_file(second, &text)
    }

    /// Disables swap on cgroup v2, which has a separate swap limit. This is done here because runc does not write
    /// a swap limit of 0, and ingress has no OCI backend.
    pub fn disable_swap_v2(&self) -> io::Result<()> {
        if !self.hierarchies.is_unified() {
            return Ok(());
        }
        match self.v2_dir().map(|dir| dir.join("memory.swap.max")) {
            Some(file) if file.exists() => write_file(&file, "0"),
            _ => Ok(()),
        }
    }
}

/// Converts a limit in billionths of a CPU to a quota in microseconds per period. The kernel's minimum is 1 ms.
pub fn cpu_quota_us(cpu_nanos: u64) -> u64 {
    (cpu_nanos.saturating_mul(CPU_PERIOD_US) / 1_000_000_000).max(1000)
}
