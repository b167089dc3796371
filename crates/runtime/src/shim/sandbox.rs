//! Handles the differences of a gVisor sandbox. The host's kernel does not know its processes, so listing and signalling
//! them are calls of runsc.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::error::ShimError;
use crate::process::{MAX_LISTED_PROCESSES, ProcessInfo};
use crate::shim::external::ExternalContainer;
use crate::spec::{Mount, Signal};
use crate::sys;

/// Maximum number of processes that are killed with an exec. Each costs one call of runsc.
const MAX_KILLED_PROCESSES: usize = 256;
const MS_PER_MINUTE: u64 = 60_000;
const MS_PER_DAY: u64 = 24 * 60 * MS_PER_MINUTE;

/// Mounts the image's `/tmp` on itself. gVisor would otherwise cover it with a tmpfs, which hides its files, counts as
/// memory, and is writable in a read-only container.
pub fn keep_image_tmp(root: &Path, is_read_only: bool, mounts: &mut Vec<Mount>) -> io::Result<()> {
    let (source, target) = (root.join("tmp"), Path::new("/tmp"));
    if mounts.iter().any(|mount| mount.target() == target) {
        return Ok(());
    }
    if fs::create_dir(&source).is_ok() {
        fs::set_permissions(&source, fs::Permissions::from_mode(0o1777))?;
    }
    // A symlink must not be followed on the host.
    if fs::symlink_metadata(&source)?.is_dir() {
        mounts.push(Mount::Bind { source, target: target.into(), ro: is_read_only });
    }
    Ok(())
}

/// Returns the sandbox's processes, with the IDs that they have inside it.
pub fn list_processes(
    container: &ExternalContainer,
    now_ms: u64,
) -> Result<Vec<ProcessInfo>, ShimError> {
    let table = container.command.output(container.subcommand("ps").arg(&container.id))?;
    Ok(table
        .lines()
        .filter_map(|line| parse_row(line, now_ms))
        .take(MAX_LISTED_PROCESSES)
        .collect())
}

/// Parses a row with the columns UID, PID, PPID, C, TTY, STIME, TIME and CMD.
fn parse_row(line: &str, now_ms: u64) -> Option<ProcessInfo> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [uid, pid, parent_pid, _, _, started, cpu_time, command @ ..] = columns.as_slice() else {
        return None;
    };
    // runsc prints a time of day only for processes that started today. For older ones the start is unknown.
    let minute_of_day = started.split_once(':').and_then(|(hour, minute)| {
        Some(hour.parse::<u64>().ok()? * 60 + minute.parse::<u64>().ok()?)
    });
    let cpu_time = humantime::parse_duration(cpu_time).unwrap_or_default();
    Some(ProcessInfo {
        pid: pid.parse().ok()?,
        parent_pid: parent_pid.parse().ok()?,
        uid: uid.parse().ok()?,
        started_unix_ms: minute_of_day
            .map_or(0, |minute| now_ms - now_ms % MS_PER_DAY + minute * MS_PER_MINUTE),
        cpu_ms: u64::try_from(cpu_time.as_millis()).unwrap_or(u64::MAX),
        command: command.join(" ").replace(char::is_control, " "),
    })
}

/// Returns `root` and its descendants, parents first.
fn process_tree(processes: &[ProcessInfo], root: u32) -> Vec<u32> {
    let (mut tree, mut next) = (vec![root], 0);
    while let Some(&parent) = tree.get(next).filter(|_| tree.len() < MAX_KILLED_PROCESSES) {
        tree.extend(
            processes.iter().filter(|child| child.parent_pid == parent).map(|child| child.pid),
        );
        next += 1;
    }
    tree.truncate(MAX_KILLED_PROCESSES);
    tree
}

/// The process of an exec inside a sandbox. Its methods return at once, so that the shim's loop does not wait for runsc.
pub struct SandboxedExec {
    /// The sandbox.
    pub container: ExternalContainer,
    /// The PID inside the sandbox.
    pub pid: u32,
    /// Whether [`Self::kill`] also kills descendants. It cannot find a descendant whose parent has already exited.
    pub kills_descendants: bool,
}

impl SandboxedExec {
    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        in_background(|| self.send(self.pid, signal));
    }

    /// Kills the process.
    pub fn kill(&self) {
        in_background(|| {
            let processes = self.kills_descendants.then(|| list_processes(&self.container, 0).ok());
            let tree = process_tree(&processes.flatten().unwrap_or_default(), self.pid);
            tree.into_iter().for_each(|pid| self.send(pid, Signal::KILL));
        });
    }

    fn send(&self, pid: u32, signal: Signal) {
        let mut command = self.container.subcommand("kill");
        command.args(["--pid", &pid.to_string(), &self.container.id, &signal.number().to_string()]);
        // The call fails if the process has exited in the meantime.
        let _ = self.container.command.output(&mut command);
    }
}

/// Runs `work` in a fork, which the shim's loop reaps.
fn in_background(work: impl FnOnce()) {
    let forked = sys::fork_and_run(|| {
        sys::reset_signals();
        sys::close_all_except(&[]);
        work();
        0
    });
    if let Err(error) = forked {
        let _ = writeln!(io::stderr(), "failed to signal a sandboxed process: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\
UID       PID       PPID      C         TTY       STIME     TIME      CMD
0         1         0         5         ?         Dec30     1m2.5s    web server
33        2         0         21        pts/0     01:36     10ms      sh
33        3         2         24        pts/0     01:36     0s        sleep
33        7         3         24        pts/0     01:36     0s        cat
";

    fn processes() -> Vec<ProcessInfo> {
        TABLE.lines().filter_map(|line| parse_row(line, 2 * MS_PER_DAY - 1)).collect()
    }

    #[test]
    fn table_of_runsc_is_parsed() {
        let processes = processes();
        assert_eq!((processes[0].cpu_ms, processes[0].command.as_str()), (62_500, "web server"));
        let started_unix_ms = MS_PER_DAY + 96 * MS_PER_MINUTE;
        let command = "sh".to_owned();
        assert_eq!(
            processes[1],
            ProcessInfo { pid: 2, parent_pid: 0, uid: 33, started_unix_ms, cpu_ms: 10, command }
        );
    }

    #[test]
    fn tree_has_only_descendants() {
        assert_eq!(process_tree(&processes(), 2), [2, 3, 7]);
        assert_eq!(process_tree(&[], 9), [9]);
    }
}
