//! Identifies processes reliably, and describes them like `ps`. A PID alone may be reused, so an identity also includes
//! the process's start time, the boot ID and the PID namespace.

use std::fs;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;

use serde::{Deserialize, Serialize};

use crate::sys;

/// Length of the clock tick (`USER_HZ`) in which `/proc` reports times. It does not depend on the kernel's internal
/// tick rate.
const MS_PER_TICK: u64 = 10;
/// Limits on the number of listed processes and on the length of each command, so that a list fits into one message.
pub(crate) const MAX_LISTED_PROCESSES: usize = 1000;
const MAX_COMMAND_BYTES: u64 = 1024;

/// A process identity that remains unique even if the PID is reused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// PID in the current PID namespace.
    pub pid: u32,
    /// Start time in clock ticks since boot.
    pub starttime: u64,
    /// Identifies the boot and the PID namespace; see [`boot_id`].
    pub boot_id: String,
}

impl ProcessId {
    /// Returns the identity of the process that currently has this PID.
    pub fn from_pid(pid: u32) -> io::Result<Self> {
        Ok(Self { pid, starttime: read_stat(pid)?.starttime, boot_id: boot_id()? })
    }

    /// Returns whether the process is still running. A zombie does not count as running.
    pub fn is_alive(&self) -> bool {
        boot_id().is_ok_and(|boot| boot == self.boot_id)
            && read_stat(self.pid).is_ok_and(|stat| {
                stat.starttime == self.starttime && !matches!(stat.state, b'Z' | b'X')
            })
    }

    /// Opens a pidfd for the process, or returns `None` if it has exited. The identity is checked after opening, which
    /// detects a PID that was reused in between.
    pub fn open_pidfd(&self) -> Option<OwnedFd> {
        let pidfd = sys::pidfd_open(self.pid).ok()?;
        self.is_alive().then_some(pidfd)
    }
}

/// A process of a container. All IDs are as seen from the host, except in a sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessInfo {
    /// Process ID.
    pub pid: u32,
    /// PID of the parent process.
    pub parent_pid: u32,
    /// Effective user ID.
    pub uid: u32,
    /// Start time, in milliseconds since the epoch.
    pub started_unix_ms: u64,
    /// Cumulative CPU time.
    pub cpu_ms: u64,
    /// The command line, possibly truncated, or the process name in brackets if the command line is empty.
    pub command: String,
}

/// Reads the details of the given processes from `/proc`. Processes that have exited are skipped.
pub fn describe_processes(pids: &[u32]) -> Vec<ProcessInfo> {
    let host_stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let boot_time =
        host_stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<u64>().ok());
    let describe = |&pid: &u32| {
        let stat = read_stat(pid).ok()?;
        let status = fs::read(format!("/proc/{pid}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
        let mut cmdline = Vec::new();
        let file = fs::File::open(format!("/proc/{pid}/cmdline")).ok()?;
        file.take(MAX_COMMAND_BYTES).read_to_end(&mut cmdline).ok()?;
        // Control characters become spaces below: arguments end with NUL, and a process must not be able to send escape
        // sequences to the viewer's terminal.
        let command = match String::from_utf8_lossy(&cmdline).trim_end_matches('\0') {
            "" => format!("[{}]", field("Name:")?.trim()),
            cmdline => cmdline.to_owned(),
        };
        Some(ProcessInfo {
            pid,
            parent_pid: field("PPid:")?.trim().parse().ok()?,
            uid: field("Uid:")?.split_whitespace().nth(1)?.parse().ok()?,
            started_unix_ms: boot_time? * 1000 + stat.starttime * MS_PER_TICK,
            cpu_ms: stat.cpu_ticks * MS_PER_TICK,
            command: command.replace(char::is_control, " "),
        })
    };
    pids.iter().filter_map(describe).take(MAX_LISTED_PROCESSES).collect()
}

struct ProcStat {
    state: u8,
    cpu_ticks: u64,
    starttime: u64,
}

fn read_stat(pid: u32) -> io::Result<ProcStat> {
    let text = fs::read(format!("/proc/{pid}/stat"))?;
    // The second field is the name in parentheses and may contain any character, so parse from the last `)`.
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "unexpected /proc/<pid>/stat");
    let name_end = text.iter().rposition(|byte| *byte == b')').ok_or_else(invalid)?;
    let rest = std::str::from_utf8(&text[name_end + 1..]).map_err(|_| invalid())?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next().and_then(|field| field.bytes().next()).ok_or_else(invalid)?;
    let mut next_number = |fields_to_skip| {
        fields.nth(fields_to_skip).and_then(|field| field.parse::<u64>().ok()).ok_or_else(invalid)
    };
    let (user, system, starttime) = (next_number(10)?, next_number(0)?, next_number(6)?);
    Ok(ProcStat { state, cpu_ticks: user + system, starttime })
}

/// Returns a string that identifies the host's current boot and this process's PID namespace. If either has changed, no
/// previously known process still exists.
pub fn boot_id() -> io::Result<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let namespace = fs::read_link("/proc/self/ns/pid")?;
    Ok(format!("{} {}", boot.trim(), namespace.display()))
}

/// Returns the current time in nanoseconds since the epoch.
pub fn unix_nanos() -> u64 {
    u64::try_from(cluster_daemon::since_epoch().as_nanos()).unwrap_or(u64::MAX)
}
