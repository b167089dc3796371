//! A dedicated cgroup for one exec and its descendants, so that they can be killed together even if they change their
//! session, process group or parent.
//!
//! The cgroup is a child of the container's cgroup, in one hierarchy only. It sets no limits and only tracks
//! membership. The process joins it before executing its command, so no descendant can escape.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, poll};

use crate::cgroup::Cgroup;
use crate::sys;

/// Prefix of the names of exec cgroups.
pub const NAME_PREFIX: &str = "exec-";
/// Maximum number of kill attempts. With `KILL_INTERVAL`, it bounds how long the shim blocks. Killed processes normally
/// exit within microseconds.
const MAX_KILL_ROUNDS: u32 = 100;
const KILL_INTERVAL: Duration = Duration::from_millis(1);
const KILL_INTERVAL_MS: u8 = 1;

/// The cgroup of one exec. Dropping it kills all member processes and removes the cgroup.
pub struct ExecCgroup {
    dir: PathBuf,
    /// The controller of the cgroup v1 hierarchy, or `None` on cgroup v2.
    controller: Option<&'static str>,
}

impl ExecCgroup {
    /// Creates an empty cgroup below the container's cgroup.
    pub fn create(container: &Cgroup, number: u64) -> io::Result<Self> {
        let (controller, parent) = container.membership_dir().ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, "the container's cgroup does not exist")
        })?;
        let dir = parent.join(format!("{NAME_PREFIX}{number}"));
        match fs::create_dir(&dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(Self { dir, controller }),
        }
    }

    /// Returns the exec cgroups that an earlier shim of this container left behind.
    pub fn find_stale(container: &Cgroup) -> Vec<Self> {
        let Some((controller, parent)) = container.membership_dir() else { return Vec::new() };
        let entries = fs::read_dir(parent).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.file_name().to_string_lossy().starts_with(NAME_PREFIX))
            .map(|entry| Self { dir: entry.path(), controller })
            .collect()
    }

    /// Returns the argument for `runc exec --cgroup`: the name relative to the container's cgroup, prefixed with the
    /// controller on cgroup v1.
    pub fn runc_cgroup_arg(&self) -> String {
        let name = self.dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        match &self.controller {
            Some(controller) => format!("{controller}:{name}"),
            None => name,
        }
    }

    /// Opens `cgroup.procs`. A process joins the cgroup by writing `0` to this file.
    pub fn open_procs_file(&self) -> io::Result<File> {
        OpenOptions::new().write(true).open(self.dir.join("cgroup.procs"))
    }

    fn member_pids(&self) -> Vec<u32> {
        let text = fs::read_to_string(self.dir.join("cgroup.procs")).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }
}

impl ExecCgroup {
    /// Kills all members except the reaper, the exec's supervising process, which reaps them and then exits by itself.
    pub fn kill_all_except(&self, reaper_pid: u32, reaper_pidfd: BorrowedFd<'_>) {
        for _ in 0..MAX_KILL_ROUNDS {
            kill(self.member_pids().into_iter().filter(|pid| *pid != reaper_pid));
            let mut poll_fds = [PollFd::new(reaper_pidfd, PollFlags::POLLIN)];
            if !matches!(poll(&mut poll_fds, KILL_INTERVAL_MS), Ok(0)) {
                return;
            }
        }
    }
}

fn kill(members: impl Iterator<Item = u32>) {
    for pid in members {
        // A process may fork after the member list was read. The next round kills its child.
        if let Ok(pidfd) = sys::pidfd_open(pid) {
            let _ = sys::pidfd_send_signal(pidfd.as_fd(), 9);
        }
    }
}

impl Drop for ExecCgroup {
    fn drop(&mut self) {
        for _ in 0..MAX_KILL_ROUNDS {
            let members = self.member_pids();
            kill(members.iter().copied());
            // A cgroup that stays busy is removed later, together with the container's cgroup.
            if members.is_empty() && fs::remove_dir(&self.dir).is_ok() {
                return;
            }
            thread::sleep(KILL_INTERVAL);
        }
    }
}
