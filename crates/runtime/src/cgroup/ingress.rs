//! The `ingress` cgroup, a sibling of the containers' cgroups. It holds the ingress process (the HTTP proxy), which is
//! not a container. The runtime therefore does not manage that process: the user of this crate starts and stops it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Cgroup, CgroupHierarchies, missing_controller, write_file};
use crate::spec::ContainerLimits;

/// Name of the cgroup. It is deliberately a valid container ID: after a downgrade, an earlier release takes the cgroup
/// for a leftover container and kills its process.
pub(crate) const CGROUP_NAME: &str = "ingress";
/// The cgroup v1 controllers that limit or measure usage. In the others, the process stays in its parent's cgroup.
const CONTROLLERS: [&str; 4] = ["memory", "pids", "cpu", "cpuacct"];
/// Maximum time for killed processes to leave the cgroup.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Handle to the `ingress` cgroup. All methods block.
#[derive(Clone, Debug)]
pub struct IngressCgroup(Cgroup);

impl IngressCgroup {
    pub fn from_parent(parent: &Path) -> io::Result<Self> {
        Ok(Self(CgroupHierarchies::detect()?.cgroup(parent.join(CGROUP_NAME))))
    }

    /// Creates the cgroup, sets its limits and moves this process into it. Returns the memory controller's directory.
    /// If a limit cannot be set, the remaining steps still run before the error is returned.
    pub fn enter(&self, memory_bytes: u64, max_pids: u64) -> io::Result<PathBuf> {
        let cgroup = &self.0;
        let dirs: Vec<_> = if cgroup.hierarchies.is_unified() {
            cgroup.v2_dir().into_iter().collect()
        } else {
            CONTROLLERS.iter().filter_map(|name| cgroup.v1_dir(name)).collect()
        };
        dirs.iter().try_for_each(fs::create_dir_all)?;
        if cgroup.hierarchies.is_unified() {
            cgroup.delegate_controllers();
        }
        let memory_result = cgroup.set_limits(&ContainerLimits {
            memory_bytes: Some(memory_bytes),
            ..ContainerLimits::default()
        });
        let pids_result = cgroup
            .set_limits(&ContainerLimits { pids: Some(max_pids), ..ContainerLimits::default() });
        let limits_result = memory_result.and(pids_result).and(cgroup.disable_swap_v2());
        dirs.iter().try_for_each(|dir| write_file(&dir.join("cgroup.procs"), "0"))?;
        limits_result?;
        cgroup
            .v1_dir("memory")
            .or_else(|| cgroup.v2_dir())
            .ok_or_else(|| missing_controller("memory"))
    }

    /// Kills all processes in the cgroup and removes it. Succeeds if the cgroup does not exist.
    pub fn kill_and_remove(&self) -> io::Result<()> {
        // Processes of other PID namespaces are listed as 0.
        let pids = self.0.processes().into_iter().filter_map(|pid| i32::try_from(pid).ok());
        for pid in pids.filter(|pid| *pid > 0) {
            // The process may have just exited.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        self.0.remove(REMOVE_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2_cgroup(mount: &Path) -> IngressCgroup {
        let unified =
            CgroupHierarchies { v2: Some(mount.to_owned()), ..CgroupHierarchies::default() };
        IngressCgroup(unified.cgroup("/a/b/ingress"))
    }

    #[test]
    fn process_enters_cgroup_even_if_memory_limit_fails() {
        let mount = tempfile::tempdir().unwrap();
        let dir = mount.path().join("a/b/ingress");
        // A directory in place of the file makes the write fail.
        fs::create_dir_all(dir.join("memory.max")).unwrap();
        let error = v2_cgroup(mount.path()).enter(1 << 20, 7).unwrap_err();
        assert!(error.to_string().contains("memory.max"), "{error}");
        let read = |name| fs::read_to_string(dir.join(name)).unwrap();
        assert_eq!([read("pids.max"), read("cgroup.procs")], ["7", "0"]);
    }

    #[test]
    fn delegation_skips_non_root_cgroups_with_processes() {
        let mount = tempfile::tempdir().unwrap();
        let in_mount = |path: &str| mount.path().join(path);
        fs::create_dir_all(in_mount("a/b")).unwrap();
        for file in ["cgroup.procs", "a/cgroup.type", "a/b/cgroup.type", "a/b/cgroup.procs"] {
            fs::write(in_mount(file), "1\n").unwrap();
        }
        v2_cgroup(mount.path()).enter(1 << 20, 7).unwrap();
        let delegates = |path| in_mount(path).join("cgroup.subtree_control").exists();
        assert_eq!(["", "a", "a/b", "a/b/ingress"].map(delegates), [true, true, false, false]);
    }
}
