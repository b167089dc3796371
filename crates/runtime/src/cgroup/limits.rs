//! Changing the limits of a cgroup.

use std::io;
use std::path::Path;

use super::{Cgroup, missing, number, write};
use crate::spec::Limits;

/// CFS period in microseconds, the kernel's default.
pub const CPU_PERIOD_US: u64 = 100_000;

impl Cgroup {
    /// Sets the limits that are given.
    pub fn set(&self, limits: &Limits) -> io::Result<()> {
        if let Some(nanos) = limits.cpu_nanos {
            let quota = cpu_quota_us(nanos);
            match (self.v1("cpu"), self.v2()) {
                (Some(dir), _) => write(&dir.join("cpu.cfs_quota_us"), &quota.to_string())?,
                (None, Some(dir)) => {
                    write(&dir.join("cpu.max"), &format!("{quota} {CPU_PERIOD_US}"))?
                }
                (None, None) => return Err(missing("cpu")),
            }
        }
        if let Some(bytes) = limits.memory_bytes {
            match (self.v1("memory"), self.v2()) {
                (Some(dir), _) => self.set_memory_v1(&dir, bytes)?,
                (None, Some(dir)) => write(&dir.join("memory.max"), &bytes.to_string())?,
                (None, None) => return Err(missing("memory")),
            }
        }
        if let Some(pids) = limits.pids {
            let dir = self.v1("pids").or_else(|| self.v2()).ok_or_else(|| missing("pids"))?;
            write(&dir.join("pids.max"), &pids.to_string())?;
        }
        Ok(())
    }

    /// Memory plus swap may never be below memory, so the order depends on the direction.
    fn set_memory_v1(&self, dir: &Path, bytes: u64) -> io::Result<()> {
        let text = bytes.to_string();
        let (limit, with_swap) =
            (dir.join("memory.limit_in_bytes"), dir.join("memory.memsw.limit_in_bytes"));
        if !with_swap.exists() {
            return write(&limit, &text);
        }
        let grows = number(&with_swap).is_some_and(|now| bytes > now);
        let (first, second) = if grows { (&with_swap, &limit) } else { (&limit, &with_swap) };
        write(first, &text)?;
        write(second, &text)
    }

    /// Version 2 has a swap limit of its own, which neither backend sets when it should be none.
    pub fn forbid_swap_v2(&self) -> io::Result<()> {
        if !self.hierarchies.is_unified() {
            return Ok(());
        }
        match self.v2().map(|dir| dir.join("memory.swap.max")) {
            Some(file) if file.exists() => write(&file, "0"),
            _ => Ok(()),
        }
    }
}

/// Microseconds per period for a limit in billionths of a CPU; the kernel's minimum is 1 ms.
pub fn cpu_quota_us(cpu_nanos: u64) -> u64 {
    (cpu_nanos.saturating_mul(CPU_PERIOD_US) / 1_000_000_000).max(1000)
}
