//! The runc backend: creates, starts and execs into containers by running the `runc` binary.
//!
//! The processes that `runc create` and `runc exec` start are reparented to the nearest subreaper, which is the shim.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio as ProcessStdio};

use serde::Deserialize;

use super::error::{ErrorContext as _, ShimError};
use crate::shim::exec_cgroup::ExecCgroup;
use crate::shim::files::ContainerDir;
use crate::shim::terminal::ConsoleSocket;
use crate::shim::youki::{ExecStreams, StdioFds};

/// Creates the container without starting its command. Returns the PID of the init process.
pub fn create(
    dir: &ContainerDir,
    oci_container_id: &str,
    stdio: StdioFds,
    console: Option<&ConsoleSocket>,
) -> Result<u32, ShimError> {
    let pid_file = dir.join("init.pid");
    let mut command = runc_command(dir);
    command.arg("create").arg("--bundle").arg(dir.path()).arg("--pid-file").arg(&pid_file);
    if let Some(console) = console {
        command.arg("--console-socket").arg(console.path());
    }
    command.arg(oci_container_id);
    run(dir, command, Some(stdio))?;
    read_pid(&pid_file)
}

/// Starts the command of the created container.
pub fn start(dir: &ContainerDir, oci_container_id: &str) -> Result<(), ShimError> {
    let mut command = runc_command(dir);
    command.arg("start").arg(oci_container_id);
    run(dir, command, None)
}

/// Starts the process that `process_file` describes and returns its PID.
pub fn exec(
    dir: &ContainerDir,
    oci_container_id: &str,
    process_file: &Path,
    streams: ExecStreams<'_>,
    exec_cgroup: Option<&ExecCgroup>,
) -> Result<u32, ShimError> {
    let pid_file = process_file.with_extension("pid");
    let mut command = runc_command(dir);
    command
        .arg("exec")
        .arg("--detach")
        .arg("--pid-file")
        .arg(&pid_file)
        .arg("--process")
        .arg(process_file);
    if let Some(exec_cgroup) = exec_cgroup {
        command.arg("--cgroup").arg(exec_cgroup.runc_cgroup_arg());
    }
    if let Some(console) = streams.console_socket {
        command.arg("--console-socket").arg(console);
    }
    command.arg(oci_container_id);
    let result = run(dir, command, Some(streams.stdio)).and_then(|()| read_pid(&pid_file));
    let _ = fs::remove_file(&pid_file);
    result
}

fn runc_command(dir: &ContainerDir) -> Command {
    let mut command = Command::new("runc");
    command
        .arg("--root")
        .arg(dir.join("rt"))
        .arg("--log")
        .arg(dir.join("runc.log"))
        .arg("--log-format")
        .arg("json");
    command
}

fn run(dir: &ContainerDir, mut command: Command, stdio: Option<StdioFds>) -> Result<(), ShimError> {
    let log = dir.join("runc.log");
    let _ = fs::remove_file(&log);
    match stdio {
        Some(StdioFds { stdin, stdout, stderr }) => {
            command.stdin(stdin).stdout(stdout).stderr(stderr)
        }
        None => command
            .stdin(ProcessStdio::null())
            .stdout(ProcessStdio::null())
            .stderr(ProcessStdio::null()),
    };
    let status = command.status().context("run runc")?;
    if status.success() {
        return Ok(());
    }
    Err(ShimError::Forwarded(
        last_logged_error(&log).unwrap_or_else(|| format!("runc exited with {status}")),
    ))
}

#[derive(Deserialize)]
struct LogEntry {
    level: String,
    msg: String,
}

fn last_logged_error(log: &Path) -> Option<String> {
    let text = fs::read_to_string(log).ok()?;
    text.lines()
        .rev()
        .filter_map(|line| serde_json::from_str::<LogEntry>(line).ok())
        .find(|entry| entry.level == "error")
        .map(|entry| entry.msg)
}

fn read_pid(path: &Path) -> Result<u32, ShimError> {
    let text = fs::read_to_string(path).context("read runc's pid file")?;
    text.trim().parse().context("read runc's pid file")
}
