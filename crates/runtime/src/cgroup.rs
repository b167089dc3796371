//! Locates a container's cgroups (v1, v2 or hybrid), lists their processes and removes them.
//!
//! The backend (libcontainer or runc) creates the cgroups and moves processes into them. Both backends take the same
//! absolute path, so this module can find the cgroups in every mounted hierarchy. This module also speeds up the
//! backend's moves; see `CgroupHierarchies::warm_up_migration`.

pub(crate) mod counters;
mod freezer;
pub(crate) mod ingress;
mod limits;
pub(crate) mod parent;
mod usage;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

pub use limits::{CPU_PERIOD_US, cpu_quota_us};

/// Standard mount point of the cgroup hierarchies.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The cgroup hierarchies that are mounted on this host. They are detected once.
#[derive(Clone, Debug, Default)]
pub struct CgroupHierarchies {
    /// Mount point of each cgroup v1 controller, by controller name.
    v1: BTreeMap<String, PathBuf>,
    /// Mount point of the cgroup v2 hierarchy.
    v2: Option<PathBuf>,
}

/// A container's cgroup, which has the same path in every hierarchy.
#[derive(Clone, Debug)]
pub struct Cgroup {
    hierarchies: CgroupHierarchies,
    path: PathBuf,
}

impl CgroupHierarchies {
    /// Reads this process's mount table.
    pub fn detect() -> io::Result<Self> {
        Ok(Self::parse(&fs::read_to_string("/proc/self/mountinfo")?))
    }

    fn parse(mountinfo: &str) -> Self {
        let mut hierarchies = Self::default();
        let mut root_fs_type = None;
        for line in mountinfo.lines() {
            let Some((mount, source)) = line.split_once(" - ") else { continue };
            let Some(mount_point) = mount.split(' ').nth(4) else { continue };
            let mut source = source.split(' ');
            let fs_type = source.next();
            if mount_point == CGROUP_ROOT {
                root_fs_type = fs_type;
            }
            match fs_type {
                Some("cgroup2") => {
                    hierarchies.v2.get_or_insert_with(|| PathBuf::from(mount_point));
                }
                Some("cgroup") => {
                    for option in source
                        .nth(1)
                        .unwrap_or_default()
                        .split(',')
                        .filter(|o| !matches!(*o, "rw" | "ro"))
                    {
                        hierarchies
                            .v1
                            .entry(option.to_owned())
                            .or_insert_with(|| PathBuf::from(mount_point));
                    }
                }
                _ => {}
            }
        }
        // Use the backends' rule: if `/sys/fs/cgroup` is a cgroup2 mount, containers use only v2. Other mounts, such as
        // a single v1 mount for old systemd images, are ignored.
        if root_fs_type == Some("cgroup2") {
            hierarchies.v1.clear();
            hierarchies.v2 = Some(PathBuf::from(CGROUP_ROOT));
        }
        hierarchies
    }

    /// Returns whether all controllers are in the v2 hierarchy.
    pub fn is_unified(&self) -> bool {
        self.v1.is_empty() && self.v2.is_some()
    }

    /// Returns whether a swap limit can be set. With cgroup v1, this requires swap accounting.
    pub fn can_limit_swap(&self) -> bool {
        self.is_unified()
            || self
                .v1
                .get("memory")
                .is_some_and(|root| root.join("memory.memsw.limit_in_bytes").exists())
    }

    /// Speeds up process migrations between cgroups for about the next 10 ms.
    ///
    /// A write to `cgroup.procs` briefly blocks all forks and exits on the host. The first writer waits for an RCU
    /// grace period (5 to 15 ms); writers that follow soon after do not.
    ///
    /// This method becomes that first writer by moving this process into the cgroup that it is already in. The wait
    /// then overlaps with other work, instead of delaying a container's start.
    ///
    /// *Assumes*: no thread of this process was moved to another cgroup, because the write would move that thread back.
    pub fn warm_up_migration(&self) -> io::Result<()> {
        let pid = std::process::id().to_string();
        let procs_file = self.find_procs_file(&fs::read_to_string("/proc/self/cgroup")?, &pid);
        procs_file.map_or(Ok(()), |file| fs::write(file, &pid))
    }

    /// Finds the `cgroup.procs` file of a process's cgroup in one hierarchy, given the content of `/proc/PID/cgroup`.
    /// Mounts and namespaces may expose a different cgroup at that path, so the file must list the process.
    fn find_procs_file(&self, proc_cgroup: &str, pid: &str) -> Option<PathBuf> {
        let dir = proc_cgroup.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let mount = match controllers {
                "" => self.v2.as_ref(),
                names => names.split(',').find_map(|name| self.v1.get(name)),
            };
            Some(mount?.join(path.trim_start_matches('/')))
        })?;
        let file = dir.join("cgroup.procs");
        let text = fs::read_to_string(&file).ok()?;
        text.lines().any(|line| line == pid).then_some(file)
    }

    /// Returns the cgroup at an absolute path such as `/cluster/<id>`.
    pub fn cgroup(&self, path: impl Into<PathBuf>) -> Cgroup {
        Cgroup { hierarchies: self.clone(), path: path.into() }
    }
}

impl Cgroup {
    /// Returns the cgroup's absolute path, which is the same in each hierarchy.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn path_in_mount(&self, mount: &Path) -> PathBuf {
        mount.join(self.path.strip_prefix("/").unwrap_or(&self.path))
    }

    /// Returns the cgroup's directory for a controller, if that controller is mounted as cgroup v1.
    fn v1_dir(&self, controller: &str) -> Option<PathBuf> {
        self.hierarchies.v1.get(controller).map(|mount| self.path_in_mount(mount))
    }

    fn v2_dir(&self) -> Option<PathBuf> {
        self.hierarchies.v2.as_deref().map(|mount| self.path_in_mount(mount))
    }

    /// Returns the cgroup's directory in the hierarchy that is best suited to track process membership. For a v1
    /// hierarchy, also returns the name of its controller.
    pub fn membership_dir(&self) -> Option<(Option<&'static str>, PathBuf)> {
        // With these controllers, a process can join a new child cgroup without any configuration.
        let controllers = ["pids", "freezer", "devices"].into_iter();
        let v1 = controllers.filter_map(|name| Some((Some(name), self.v1_dir(name)?)));
        v1.chain(self.v2_dir().map(|dir| (None, dir))).find(|(_, dir)| dir.is_dir())
    }

    /// Returns the cgroup's directory in every hierarchy, whether or not it exists.
    fn dirs(&self) -> Vec<PathBuf> {
        let mut dirs: Vec<PathBuf> = self
            .hierarchies
            .v1
            .values()
            .chain(&self.hierarchies.v2)
            .map(|mount| self.path_in_mount(mount))
            .collect();
        dirs.sort();
        dirs.dedup();
        dirs
    }

    /// Returns the names of the direct child cgroups in all hierarchies.
    pub fn children(&self) -> Vec<String> {
        let mut names: Vec<String> = self
            .dirs()
            .iter()
            .flat_map(|dir| subdirs(dir))
            .filter_map(|dir| Some(dir.file_name()?.to_str()?.to_owned()))
            .collect();
        names.sort();
        names.dedup();
        names
    }

    /// Returns a process's cgroup relative to this one, if the process is in a nested cgroup that the container
    /// created. With cgroup v2, a cgroup that delegates controllers to its children accepts no processes, so an exec
    /// must join the nested cgroup instead. Returns `None` with cgroup v1.
    pub fn nested_cgroup_path(&self, pid: u32) -> Option<String> {
        if !self.hierarchies.is_unified() {
            return None;
        }
        path_below(&self.path, &fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?)
    }

    /// Creates the cgroup and its ancestors with cgroup v2; with v1 this is left to the backend. Concurrent calls are
    /// safe.
    pub fn create_dirs(&self) -> io::Result<()> {
        match self.v2_dir().filter(|_| self.hierarchies.is_unified()) {
            Some(dir) => fs::create_dir_all(dir),
            None => Ok(()),
        }
    }

    /// Moves this process into the cgroup of the container's init process, in every hierarchy that has the container.
    pub fn enter(&self, init_pid: u32) -> io::Result<()> {
        let nested = self.nested_cgroup_path(init_pid).unwrap_or_default();
        let dirs = self.dirs().into_iter().filter(|dir| dir.is_dir());
        let procs_files: Vec<_> = dirs.map(|dir| dir.join(&nested).join("cgroup.procs")).collect();
        if procs_files.is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the cgroup does not exist"));
        }
        procs_files.iter().try_for_each(|file| write_file(file, "0"))
    }

    /// Returns the PIDs in this cgroup and in the nested cgroups that the container created.
    pub fn processes(&self) -> Vec<u32> {
        let (mut dirs, mut pids) = (self.dirs(), Vec::new());
        while let Some(dir) = dirs.pop() {
            let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            pids.extend(text.lines().filter_map(|line| line.parse::<u32>().ok()));
            dirs.extend(subdirs(&dir));
        }
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    /// Removes the cgroup from every hierarchy. Waits up to `timeout` for exiting processes to leave it.
    pub fn remove(&self, timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        for dir in self.dirs() {
            remove_recursively(&dir, deadline)?;
        }
        Ok(())
    }
}

/// Extracts the part of a process's v2 cgroup path below `path` from the content of `/proc/PID/cgroup`. A cgroup
/// namespace may add a prefix before `path`.
fn path_below(path: &Path, proc_cgroup: &str) -> Option<String> {
    let full_path = proc_cgroup.lines().find_map(|line| line.strip_prefix("0::"))?;
    let (_, relative) = full_path.split_once(path.to_str()?)?;
    relative.strip_prefix('/').filter(|relative| !relative.is_empty()).map(str::to_owned)
}

fn subdirs(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.map(|entry| entry.path()).collect()
}

fn remove_recursively(dir: &Path, deadline: Instant) -> io::Result<()> {
    // A container may have created nested cgroups.
    for child in subdirs(dir) {
        remove_recursively(&child, deadline)?;
    }
    loop {
        match fs::remove_dir(dir) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error)
                if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline =>
            {
                thread::sleep(Duration::from_millis(1));
            }
            Err(error) => return Err(error),
        }
    }
}

fn read_number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn read_keyed_value(path: &Path, key: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

fn write_file(path: &Path, text: &str) -> io::Result<()> {
    fs::write(path, text).map_err(|error| {
        io::Error::new(error.kind(), format!("write {text} to {}: {error}", path.display()))
    })
}

fn missing_controller(controller: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        format!("this machine has no {controller} cgroup controller"),
    )
}

#[cfg(test)]
mod tests;
