//! Cgroups of a lab: `clusterlab/<lab>/<node>/{agent,ctr}`. `agent` holds the node's manager or worker daemon, and
//! `ctr` holds its containers.
//!
//! These cgroups are used to freeze a node, list its processes and kill leftover processes. Container limits are set by
//! the runtime. With cgroup v1, processes join only the freezer hierarchy; with v2 they join the unified hierarchy. The
//! agent runs in a leaf cgroup, because v2 allows processes only in leaves.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{LabError, Result};
use crate::process::{NodeProcess, ProcessHandle, ignore_missing, wait_for};

/// The parent cgroup of all labs. It is never removed, because another lab may be creating its cgroups in it at any
/// moment.
const ROOT_CGROUP: &str = "clusterlab";
const MOUNTINFO_PATH: &str = "/proc/self/mountinfo";
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
const DESTROY_TIMEOUT: Duration = Duration::from_secs(10);

/// The cgroup mounts of the host.
#[derive(Clone, Debug)]
pub struct CgroupHierarchy {
    /// Mount point of the hierarchy in which the lab places, lists and freezes processes.
    main_mount: PathBuf,
    is_v2: bool,
    /// All cgroup mount points. The runtime may have created cgroups in any of them.
    all_mounts: Vec<PathBuf>,
}

impl CgroupHierarchy {
    /// Detects the cgroup mounts. On hybrid hosts v1 is used, because v2 has no controllers there.
    pub fn detect() -> Result<Self> {
        let text = fs::read_to_string(MOUNTINFO_PATH)
            .map_err(|source| LabError::file("reading", MOUNTINFO_PATH, source))?;
        Self::parse(&text).ok_or(LabError::NoCgroup)
    }

    fn parse(mountinfo: &str) -> Option<Self> {
        let (mut freezer, mut unified, mut all_mounts) = (None, None, Vec::new());
        for line in mountinfo.lines() {
            let Some((mount_fields, fs_fields)) = line.split_once(" - ") else { continue };
            let Some(mount_point) = mount_fields.split(' ').nth(4).map(PathBuf::from) else {
                continue;
            };
            let mut fs_fields = fs_fields.split(' ');
            let (fs_type, options) =
                (fs_fields.next().unwrap_or(""), fs_fields.nth(1).unwrap_or(""));
            match fs_type {
                "cgroup" if options.split(',').any(|option| option == "freezer") => {
                    freezer = Some(mount_point.clone())
                }
                "cgroup" => {}
                "cgroup2" => unified = Some(mount_point.clone()),
                _ => continue,
            }
            if !all_mounts.contains(&mount_point) {
                all_mounts.push(mount_point);
            }
        }
        let is_v2 = freezer.is_none();
        Some(Self { main_mount: freezer.or(unified)?, is_v2, all_mounts })
    }

    fn cgroup_dir(&self, relative: &str) -> PathBuf {
        self.main_mount.join(relative)
    }

    /// Creates the leaf cgroup `clusterlab/<lab>/<node>/<leaf>` and returns its directory.
    pub(crate) fn create(&self, lab: &str, node: &str, leaf: &str) -> Result<PathBuf> {
        let dir = self.cgroup_dir(&node_path(lab, node)).join(leaf);
        fs::create_dir_all(&dir).map_err(|source| LabError::file("creating", &dir, source))?;
        if self.is_v2 {
            self.enable_controllers(&node_path(lab, node));
        }
        Ok(dir)
    }

    /// Enables the controllers along `path`, so that containers below it can have limits. This is best effort: the
    /// available controllers depend on the host, and the runtime reports missing controllers.
    fn enable_controllers(&self, path: &str) {
        let mut dir = self.main_mount.clone();
        for component in std::iter::once("").chain(path.split('/')) {
            dir.push(component);
            for controller in ["+cpu", "+memory", "+pids", "+io"] {
                let _ = fs::write(dir.join("cgroup.subtree_control"), controller);
            }
        }
    }

    /// Freezes or thaws all processes of the node, and waits until the change has taken effect.
    pub(crate) fn set_frozen(&self, lab: &str, node: &str, frozen: bool) -> Result<()> {
        let dir = self.cgroup_dir(&node_path(lab, node));
        let (file, value) = match (self.is_v2, frozen) {
            (true, true) => ("cgroup.freeze", "1"),
            (true, false) => ("cgroup.freeze", "0"),
            (false, true) => ("freezer.state", "FROZEN"),
            (false, false) => ("freezer.state", "THAWED"),
        };
        let path = dir.join(file);
        let write =
            || fs::write(&path, value).map_err(|source| LabError::file("writing", &path, source));
        write()?;
        let result = wait_for(FREEZE_TIMEOUT, || {
            if self.is_frozen(lab, node) == frozen {
                return Some(Ok(()));
            }
            // With v1, a concurrent fork can leave the cgroup in FREEZING forever. Writing the state again resolves
            // that.
            if self.is_v2 { None } else { write().err().map(Err) }
        });
        result.unwrap_or_else(|| {
            let operation = format!("{} of {node}", if frozen { "freezing" } else { "thawing" });
            Err(LabError::TimedOut {
                operation,
                timeout: FREEZE_TIMEOUT,
                detail: path.display().to_string(),
            })
        })
    }

    /// Returns whether the whole node is frozen, or false if its cgroup does not exist.
    pub(crate) fn is_frozen(&self, lab: &str, node: &str) -> bool {
        let dir = self.cgroup_dir(&node_path(lab, node));
        if self.is_v2 {
            let events = fs::read_to_string(dir.join("cgroup.events")).unwrap_or_default();
            events.lines().any(|line| line == "frozen 1")
        } else {
            fs::read_to_string(dir.join("freezer.state"))
                .is_ok_and(|state| state.trim() == "FROZEN")
        }
    }

    /// Lists all processes of the node, including its containers.
    pub(crate) fn processes(&self, lab: &str, node: &str) -> Result<Vec<NodeProcess>> {
        let root = self.cgroup_dir(&node_path(lab, node));
        let mut processes = Vec::new();
        for dir in walk_dirs(&root).map_err(|source| LabError::file("listing", &root, source))? {
            let relative = dir.strip_prefix(&root).unwrap_or(&dir).to_string_lossy().into_owned();
            let pids = read_pids(&dir).map_err(|source| LabError::file("reading", &dir, source))?;
            processes.extend(pids.into_iter().filter_map(|pid| NodeProcess::read(pid, &relative)));
        }
        Ok(processes)
    }

    /// Kills all processes below `clusterlab/<lab>[/<node>]`, and removes that cgroup from every hierarchy.
    pub(crate) fn destroy(&self, lab: &str, node: Option<&str>) -> Result<()> {
        let relative =
            node.map_or_else(|| format!("{ROOT_CGROUP}/{lab}"), |node| node_path(lab, node));
        let root = self.cgroup_dir(&relative);
        let emptied = wait_for(DESTROY_TIMEOUT, || match kill_all(&root) {
            Ok(0) => Some(Ok(())),
            Ok(_) => None,
            Err(source) => Some(Err(LabError::file("emptying", &root, source))),
        });
        emptied.unwrap_or_else(|| Err(self.timeout_error("its processes to end", &root)))?;
        for mount in &self.all_mounts {
            let dir = mount.join(&relative);
            let removed = wait_for(DESTROY_TIMEOUT, || match remove_tree(&dir) {
                Ok(()) => Some(Ok(())),
                // The cgroup can stay busy briefly after its last process has exited.
                Err(error) if error.raw_os_error() == Some(libc::EBUSY) => None,
                Err(source) => Some(Err(LabError::file("removing", &dir, source))),
            });
            removed.unwrap_or_else(|| Err(self.timeout_error("its removal", &dir)))?;
        }
        Ok(())
    }

    fn timeout_error(&self, waiting_for: &str, dir: &Path) -> LabError {
        let operation = format!("waiting for cgroup {}: {waiting_for}", dir.display());
        LabError::TimedOut {
            operation,
            timeout: DESTROY_TIMEOUT,
            detail: "see its cgroup.procs".to_owned(),
        }
    }

    /// Returns the lab's cgroup directories that still exist in any hierarchy.
    pub(crate) fn leftover_dirs(&self, lab: &str) -> Vec<PathBuf> {
        let dirs = self.all_mounts.iter().map(|mount| mount.join(ROOT_CGROUP).join(lab));
        dirs.filter(|dir| dir.exists()).collect()
    }
}

pub(crate) fn node_path(lab: &str, node: &str) -> String {
    format!("{ROOT_CGROUP}/{lab}/{node}")
}

/// Lists `root` and all directories below it, parents first. The list is empty if `root` does not exist.
fn walk_dirs(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut dirs = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(dir) = pending.pop() {
        let Some(entries) = ignore_missing(fs::read_dir(&dir))? else { continue };
        for entry in entries {
            let Some(entry) = ignore_missing(entry)? else { continue };
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending.push(entry.path());
            }
        }
        dirs.push(dir);
    }
    Ok(dirs)
}

fn read_pids(dir: &Path) -> io::Result<Vec<i32>> {
    let text = ignore_missing(fs::read_to_string(dir.join("cgroup.procs")))?.unwrap_or_default();
    Ok(text.lines().filter_map(|line| line.parse().ok()).collect())
}

/// Sends SIGKILL to every process at or below `root`, and returns their number.
fn kill_all(root: &Path) -> io::Result<usize> {
    let mut count = 0;
    for dir in walk_dirs(root)? {
        for pid in read_pids(&dir)? {
            // Zombies stay listed until their parent reaps them, but hold no resources.
            if let Some(process) = ProcessHandle::from_pid(pid) {
                process.kill().map_err(io::Error::other)?;
                count += 1;
            }
        }
        // A frozen v1 cgroup keeps even SIGKILL pending.
        let state_file = dir.join("freezer.state");
        if state_file.exists() {
            ignore_missing(fs::write(state_file, "THAWED"))?;
        }
    }
    Ok(count)
}

fn remove_tree(root: &Path) -> io::Result<()> {
    for dir in walk_dirs(root)?.into_iter().rev() {
        ignore_missing(fs::remove_dir(dir))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "30 27 0:25 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755\n\
        31 30 0:26 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n\
        36 30 0:31 / /sys/fs/cgroup/freezer rw,relatime shared:9 - cgroup cgroup rw,freezer\n\
        41 30 0:36 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n";
    const V2: &str =
        "29 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    #[test]
    fn freezer_is_used_on_v1_and_hybrid_hosts() {
        let hierarchy = CgroupHierarchy::parse(V1).unwrap();
        assert_eq!(hierarchy.main_mount, Path::new("/sys/fs/cgroup/freezer"));
        assert!(!hierarchy.is_v2);
        assert_eq!(hierarchy.all_mounts.len(), 3);
    }

    #[test]
    fn unified_hierarchy_is_used_on_v2_hosts() {
        let hierarchy = CgroupHierarchy::parse(V2).unwrap();
        assert_eq!(hierarchy.main_mount, Path::new("/sys/fs/cgroup"));
        assert!(hierarchy.is_v2);
        assert!(CgroupHierarchy::parse("22 27 0:21 / /proc rw - proc proc rw\n").is_none());
    }
}
