//! Telling processes apart for good: a pid alone may be reused, so it goes with its start time and
//! with the boot and pid namespace in which both mean something. Also what `ps` would say of them.

use std::fs;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;

use serde::{Deserialize, Serialize};

use crate::sys;

/// In `/proc`, whatever the kernel's own clock is.
const MS_PER_TICK: u64 = 10;
/// Processes that are described, and bytes of each command: together they fit into one message.
const DESCRIBED_MAX: usize = 1000;
const COMMAND_BYTES_MAX: u64 = 1024;

/// One process, never mistaken for another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// Number in our pid namespace.
    pub pid: u32,
    /// Start time in clock ticks since boot.
    pub starttime: u64,
    /// Boot and pid namespace, see [`boot_id`].
    pub boot_id: String,
}

impl ProcessId {
    /// Names a process that is alive now.
    pub fn of(pid: u32) -> io::Result<Self> {
        Ok(Self { pid, starttime: stat(pid)?.starttime, boot_id: boot_id()? })
    }

    /// It runs (a zombie does not).
    pub fn is_alive(&self) -> bool {
        boot_id().is_ok_and(|boot| boot == self.boot_id)
            && stat(self.pid).is_ok_and(|stat| {
                stat.starttime == self.starttime && !matches!(stat.state, b'Z' | b'X')
            })
    }

    /// A descriptor for it, `None` if it is gone. The check comes after the open, so a number
    /// reused in between is noticed.
    pub fn open(&self) -> Option<OwnedFd> {
        let pidfd = sys::pidfd_open(self.pid).ok()?;
        self.is_alive().then_some(pidfd)
    }
}

/// A process of a container, with ids as the node has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// Its number.
    pub pid: u32,
    /// That of its parent.
    pub parent_pid: u32,
    /// The effective user.
    pub uid: u32,
    /// When it was started, milliseconds since the epoch.
    pub started_unix_ms: u64,
    /// CPU time so far.
    pub cpu_ms: u64,
    /// Its first arguments, or its name in brackets.
    pub command: String,
}

/// Those that have ended meanwhile are left out.
pub fn describe(pids: &[u32]) -> Vec<Process> {
    let machine = fs::read_to_string("/proc/stat").unwrap_or_default();
    let booted = machine.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<u64>().ok());
    let describe = |&pid: &u32| {
        let stat = stat(pid).ok()?;
        let status = fs::read(format!("/proc/{pid}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
        let mut line = Vec::new();
        let file = fs::File::open(format!("/proc/{pid}/cmdline")).ok()?;
        file.take(COMMAND_BYTES_MAX).read_to_end(&mut line).ok()?;
        // Arguments end with NUL, and a process must not write to its viewer's terminal.
        let command = match String::from_utf8_lossy(&line).trim_end_matches('\0') {
            "" => format!("[{}]", field("Name:")?.trim()),
            line => line.to_owned(),
        };
        Some(Process {
            pid,
            parent_pid: field("PPid:")?.trim().parse().ok()?,
            uid: field("Uid:")?.split_whitespace().nth(1)?.parse().ok()?,
            started_unix_ms: booted? * 1000 + stat.starttime * MS_PER_TICK,
            cpu_ms: stat.cpu_ticks * MS_PER_TICK,
            command: command.replace(char::is_control, " "),
        })
    };
    pids.iter().filter_map(describe).take(DESCRIBED_MAX).collect()
}

struct Stat {
    state: u8,
    cpu_ticks: u64,
    starttime: u64,
}

fn stat(pid: u32) -> io::Result<Stat> {
    let text = fs::read(format!("/proc/{pid}/stat"))?;
    // The second field is the name in parentheses and may hold anything, so count from its end.
    let bad = || io::Error::new(io::ErrorKind::InvalidData, "unexpected /proc/<pid>/stat");
    let after = text.iter().rposition(|byte| *byte == b')').ok_or_else(bad)?;
    let rest = std::str::from_utf8(&text[after + 1..]).map_err(|_| bad())?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next().and_then(|field| field.bytes().next()).ok_or_else(bad)?;
    let mut after =
        |skipped| fields.nth(skipped).and_then(|it| it.parse::<u64>().ok()).ok_or_else(bad);
    let (user, system, starttime) = (after(10)?, after(0)?, after(6)?);
    Ok(Stat { state, cpu_ticks: user + system, starttime })
}

/// Names this boot of the machine and the pid namespace we are in; when either changed, no
/// process we knew is left.
pub fn boot_id() -> io::Result<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let namespace = fs::read_link("/proc/self/ns/pid")?;
    Ok(format!("{} {}", boot.trim(), namespace.display()))
}

/// Nanoseconds since the epoch.
pub fn unix_nanos() -> u64 {
    u64::try_from(cluster_daemon::since_epoch().as_nanos()).unwrap_or(u64::MAX)
}
