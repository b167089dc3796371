//! Process handles that are safe against pid reuse.

use std::fs;
use std::io;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::error::{LabError, Result};

/// Identifies a process by its pid and its start time (in clock ticks since boot). The pair is unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessHandle {
    pub pid: i32,
    #[serde(rename = "started")]
    pub start_ticks: u64,
}

impl ProcessHandle {
    /// A placeholder that matches no process.
    pub const NONE: Self = Self { pid: 0, start_ticks: 0 };

    /// Returns the process that currently has `pid`, or `None` if there is none or it is a zombie.
    pub fn from_pid(pid: i32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The command name is in parentheses and may contain any character, so count fields from the last ')'.
        let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
        let state = fields.next()?;
        let start_ticks = fields.nth(18)?.parse().ok()?;
        (state != "Z" && state != "X").then_some(Self { pid, start_ticks })
    }

    pub fn is_alive(self) -> bool {
        Self::from_pid(self.pid) == Some(self)
    }

    /// Sends SIGKILL. Succeeds if the process has already exited.
    pub fn kill(self) -> Result<()> {
        self.signal(Signal::SIGKILL)
    }

    /// Sends a signal. Succeeds if the process has already exited.
    pub fn signal(self, signal: Signal) -> Result<()> {
        if !self.is_alive() {
            return Ok(());
        }
        match kill(Pid::from_raw(self.pid), signal) {
            Ok(()) | Err(nix::Error::ESRCH) => Ok(()),
            Err(errno) => {
                Err(LabError::system("signalling", format!("process {}", self.pid), errno))
            }
        }
    }
}

/// A process of a node, as seen from the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeProcess {
    pub pid: i32,
    /// The command name (`comm`), at most 15 characters.
    pub name: String,
    pub argv: Vec<String>,
    /// The process's cgroup, relative to the node's cgroup: `agent`, or a container's cgroup.
    pub cgroup: String,
}

impl NodeProcess {
    pub(crate) fn read(pid: i32, cgroup: &str) -> Option<Self> {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
        let argv = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        Some(Self {
            pid,
            name: name.trim_end().to_owned(),
            argv: argv
                .split(|byte| *byte == 0)
                .filter(|arg| !arg.is_empty())
                .map(|arg| String::from_utf8_lossy(arg).into_owned())
                .collect(),
            cgroup: cgroup.to_owned(),
        })
    }
}

/// Translates a host pid to the pid in the process's innermost PID namespace.
pub(crate) fn innermost_pid(pid: i32) -> Option<i32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    line.split_ascii_whitespace().last()?.parse().ok()
}

/// Polls `condition` every few milliseconds until it returns a value. Returns `None` on timeout.
pub(crate) fn wait_for<T>(
    timeout: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(value) = condition() {
            return Some(value);
        }
        if Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Maps "not found" and ENODEV errors to `None`, because processes and cgroups can disappear at any time.
pub(crate) fn ignore_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn killing_a_dead_process_succeeds() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let handle = ProcessHandle::from_pid(i32::try_from(child.id()).unwrap()).unwrap();
        assert!(handle.is_alive());
        handle.kill().unwrap();
        // Not reaped yet: a zombie does not count as alive.
        assert!(wait_for(Duration::from_secs(5), || (!handle.is_alive()).then_some(())).is_some());
        child.wait().unwrap();
        handle.kill().unwrap();
    }

    #[test]
    fn reused_pid_does_not_match_old_handle() {
        let current = ProcessHandle::from_pid(i32::try_from(std::process::id()).unwrap()).unwrap();
        let earlier = ProcessHandle { start_ticks: current.start_ticks - 1, ..current };
        assert!(current.is_alive());
        assert!(!earlier.is_alive());
        earlier.kill().unwrap();
    }
}
