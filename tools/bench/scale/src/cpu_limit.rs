//! Limits the CPU time of a process with a cgroup of its own, under cgroup v1 or v2. This needs root.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The period is shorter than the kernel's default, so that the process is slow instead of paused.
const PERIOD_US: u32 = 20_000;

/// A limit that ends when this value is dropped.
pub struct CpuLimit {
    pid: u32,
    dir: PathBuf,
}

impl CpuLimit {
    pub fn apply(pid: u32, cores: f64) -> Result<Self> {
        let root = Path::new(CGROUP_ROOT);
        let is_v2 = root.join("cgroup.controllers").exists();
        let parent = if is_v2 { root.to_owned() } else { root.join("cpu") };
        let limit = Self { pid, dir: parent.join(format!("cluster-scale-{pid}")) };
        fs::create_dir(&limit.dir).with_context(|| {
            format!("field `--manager-cores` needs root: creating {}", limit.dir.display())
        })?;
        let quota_us = (cores * f64::from(PERIOD_US)) as u64;
        if is_v2 {
            write(&parent.join("cgroup.subtree_control"), "+cpu")?;
            write(&limit.dir.join("cpu.max"), &format!("{quota_us} {PERIOD_US}"))?;
        } else {
            write(&limit.dir.join("cpu.cfs_period_us"), &PERIOD_US.to_string())?;
            write(&limit.dir.join("cpu.cfs_quota_us"), &quota_us.to_string())?;
        }
        write(&limit.dir.join("cgroup.procs"), &pid.to_string())?;
        Ok(limit)
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = fs::write(self.dir.with_file_name("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.dir);
    }
}

fn write(path: &Path, value: &str) -> Result<()> {
    fs::write(path, value).with_context(|| format!("writing {value} to {}", path.display()))
}
