//! Runs a container through an *external runtime*: a program with the OCI command line, such as runc, crun or runsc.
//!
//! The processes that `create` and `exec` start are reparented to the nearest subreaper, which is the shim.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::{Deserialize, Serialize};

use super::error::{ErrorContext as _, ShimError};
use crate::shim::SEARCH_PATH;
use crate::shim::exec_cgroup::ExecCgroup;
use crate::shim::terminal::ConsoleSocket;
use crate::shim::youki::{ExecStreams, StdioFds};
use crate::sys;

/// Maximum time for one call of the runtime. It is shorter than the timeout of the helper process that makes the call,
/// so that a stuck runtime is killed and named in the error.
const CALL_TIMEOUT: Duration = Duration::from_secs(28);
/// Maximum size of the output that is read from the runtime.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// An external runtime as the node's operator configured it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OciCommand {
    /// The name by which services request the runtime.
    pub name: String,
    /// An absolute path, or a file name in the system's program directories.
    pub program: PathBuf,
    /// Arguments that precede the subcommand.
    pub args: Vec<String>,
    /// Whether the runtime is gVisor, whose processes run on a kernel of their own.
    pub is_sandbox: bool,
}

impl OciCommand {
    /// Returns the program's file, if it exists.
    pub fn find_program(&self) -> Option<PathBuf> {
        // `join` returns an absolute path unchanged.
        let mut candidates = std::env::split_paths(SEARCH_PATH).map(|dir| dir.join(&self.program));
        candidates.find(|path| path.is_file())
    }

    /// Returns the runtime's version. Fails if the program is not of the configured kind, because the container would
    /// then run with another isolation than its service requested.
    pub(crate) fn checked_version(&self) -> Result<String, ShimError> {
        let output = self.output(self.to_command().arg("--version"))?;
        let first_line = output.lines().next().unwrap_or_default().trim();
        let (name, program) = (&self.name, self.program.display());
        match (self.is_sandbox, first_line.starts_with("runsc ")) {
            (true, false) => Err(ShimError::Refused(format!(
                "the name {name} is reserved for gVisor, but {program} reports `{first_line}`"
            ))),
            (false, true) => Err(ShimError::Refused(format!(
                "{program} is gVisor, so its name must be runsc or begin with `runsc-`, and not be {name}"
            ))),
            _ => Ok(first_line
                .split_once(" version ")
                .map_or(first_line, |parts| parts.1)
                .to_owned()),
        }
    }

    fn to_command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.args).env_clear().env("PATH", SEARCH_PATH).stdin(Stdio::null());
        command
    }

    /// Runs `command`, and returns its stdout and stderr.
    pub(super) fn output(&self, command: &mut Command) -> Result<String, ShimError> {
        // Unlike a pipe, a file never blocks the program, and does not wait for the processes that inherit it.
        let file = memfd_create(c"output", MFdFlags::MFD_CLOEXEC).context("create a buffer")?;
        let mut file = File::from(file);
        let duplicate = || file.try_clone().context("create a buffer");
        let status = self.run(command.stdout(duplicate()?).stderr(duplicate()?))?;
        let mut bytes = Vec::new();
        let read = file.rewind().and_then(|()| file.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes));
        read.context("read the runtime's output")?;
        let text = String::from_utf8_lossy(&bytes).into_owned();
        if status.success() { Ok(text) } else { Err(self.failure(text.lines().last(), status)) }
    }

    fn run(&self, command: &mut Command) -> Result<ExitStatus, ShimError> {
        let action = format!("run {}", self.program.display());
        let mut child = command.spawn().context(&action)?;
        let has_exited = sys::pidfd_open(child.id()).and_then(|pidfd| {
            let timeout = PollTimeout::try_from(CALL_TIMEOUT).unwrap_or(PollTimeout::MAX);
            loop {
                match poll(&mut [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)], timeout) {
                    Err(Errno::EINTR) => {}
                    ready => return Ok(ready? > 0),
                }
            }
        });
        if !matches!(has_exited, Ok(true)) {
            let _ = child.kill();
        }
        let status = child.wait().context(&action)?;
        if has_exited.context(&action)? {
            Ok(status)
        } else {
            Err(ShimError::Forwarded(format!(
                "{} did not respond within {CALL_TIMEOUT:?}",
                self.name
            )))
        }
    }

    fn failure(&self, message: Option<&str>, status: ExitStatus) -> ShimError {
        ShimError::Forwarded(match message {
            Some(message) => format!("{}: {}", self.name, message.trim()),
            None => format!("{} failed without a message ({status})", self.name),
        })
    }
}

/// One container of an external runtime.
#[derive(Clone, Debug)]
pub struct ExternalContainer {
    /// The runtime.
    pub command: OciCommand,
    /// The OCI bundle, which also holds the runtime's state; see [`bundle_dir`].
    pub bundle: PathBuf,
    /// The ID under which the runtime knows the container.
    pub id: String,
}

/// Returns the bundle of the container whose shim listens on `socket`. It is in the in-memory run directory, because
/// the OCI spec and the runtime's state contain the values of secret environment variables.
pub fn bundle_dir(socket: &Path) -> PathBuf {
    socket.with_extension("b")
}

/// The PIDs of an exec.
#[derive(Serialize, Deserialize)]
pub struct ExecPids {
    /// The process on the host. For a sandbox, it only waits for the sandboxed process.
    pub host: u32,
    /// The process inside a sandbox.
    pub sandboxed: Option<u32>,
}

impl ExternalContainer {
    /// Creates the container without starting its command. Returns the PID of its init process, or of its sandbox.
    pub fn create(
        &self,
        stdio: StdioFds,
        console: Option<&ConsoleSocket>,
    ) -> Result<u32, ShimError> {
        let pid_file = self.bundle.join("init.pid");
        let mut command = self.logging_command("create");
        command.arg("--bundle").arg(&self.bundle).arg("--pid-file").arg(&pid_file);
        if let Some(console) = console {
            command.arg("--console-socket").arg(console.path());
        }
        self.run_logged(with_stdio(command.arg(&self.id), stdio))?;
        take_pid(&pid_file)
    }

    /// Starts the command of the created container.
    pub fn start(&self) -> Result<(), ShimError> {
        let mut command = self.logging_command("start");
        self.run_logged(command.arg(&self.id).stdout(Stdio::null()).stderr(Stdio::null()))
    }

    /// Starts the process that `process_file` describes.
    pub fn exec(
        &self,
        process_file: &Path,
        streams: ExecStreams<'_>,
        exec_cgroup: Option<&ExecCgroup>,
    ) -> Result<ExecPids, ShimError> {
        let pid_file = self.bundle.join("exec.pid");
        let sandbox_pid_file = self.command.is_sandbox.then(|| self.bundle.join("sandboxed.pid"));
        let mut command = self.logging_command("exec");
        command.arg("--detach").arg("--pid-file").arg(&pid_file).arg("--process").arg(process_file);
        if let Some(file) = &sandbox_pid_file {
            command.arg("--internal-pid-file").arg(file);
        }
        if let Some(exec_cgroup) = exec_cgroup {
            command.arg("--cgroup").arg(exec_cgroup.runc_cgroup_arg());
        }
        if let Some(console) = streams.console_socket {
            command.arg("--console-socket").arg(console);
        }
        // runsc takes an existing PID file as the sign that the process has started.
        let _ = fs::remove_file(&pid_file);
        self.run_logged(with_stdio(command.arg(&self.id), streams.stdio))?;
        let sandboxed = sandbox_pid_file.as_deref().map(take_pid).transpose()?;
        Ok(ExecPids { host: take_pid(&pid_file)?, sandboxed })
    }

    /// Lets the runtime release the resources of the exited container, and run its hooks.
    pub fn delete(&self) -> Result<(), ShimError> {
        self.command.output(self.subcommand("delete").arg("--force").arg(&self.id)).map(drop)
    }

    pub(super) fn subcommand(&self, name: &str) -> Command {
        let mut command = self.base_command();
        command.arg(name);
        command
    }

    fn base_command(&self) -> Command {
        let mut command = self.command.to_command();
        command.arg("--root").arg(self.bundle.join("rt"));
        command
    }

    /// Returns a command that writes its errors to a file, because its stderr belongs to a process of the container.
    fn logging_command(&self, name: &str) -> Command {
        let mut command = self.base_command();
        command.arg("--log").arg(self.log_path()).args(["--log-format", "json", name]);
        command
    }

    fn log_path(&self) -> PathBuf {
        self.bundle.join("errors.log")
    }

    fn run_logged(&self, command: &mut Command) -> Result<(), ShimError> {
        let _ = fs::remove_file(self.log_path());
        let status = self.command.run(command)?;
        if status.success() {
            return Ok(());
        }
        let log = fs::read_to_string(self.log_path()).unwrap_or_default();
        Err(self.command.failure(last_logged_error(&log).as_deref(), status))
    }
}

fn with_stdio(command: &mut Command, stdio: StdioFds) -> &mut Command {
    command.stdin(stdio.stdin).stdout(stdio.stdout).stderr(stdio.stderr)
}

#[derive(Deserialize)]
struct LogEntry {
    level: String,
    msg: String,
}

/// Returns the last error in a JSON log. runsc does not end its entries with a newline.
fn last_logged_error(log: &str) -> Option<String> {
    let entries =
        serde_json::Deserializer::from_str(log).into_iter::<LogEntry>().map_while(Result::ok);
    entries.filter(|entry| entry.level == "error").last().map(|entry| entry.msg)
}

/// Reads a PID file and removes it.
fn take_pid(path: &Path) -> Result<u32, ShimError> {
    let action = "read the runtime's PID file";
    let text = fs::read_to_string(path).context(action)?;
    let _ = fs::remove_file(path);
    text.trim().parse().context(action)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a runtime that prints `banner` for any arguments.
    fn printing(banner: &str, is_sandbox: bool) -> OciCommand {
        let args = vec!["-c".to_owned(), format!("echo '{banner}'; echo spec: 1.0.2")];
        OciCommand { name: "mine".to_owned(), program: "sh".into(), args, is_sandbox }
    }

    #[test]
    fn version_must_match_the_kind_of_the_name() {
        let version = |banner, is_sandbox| printing(banner, is_sandbox).checked_version();
        assert_eq!(version("crun version 1.8.1", false).expect("native"), "1.8.1");
        assert_eq!(version("runsc version release-1", true).expect("sandbox"), "release-1");
        let error = version("runc version 1.1.5", true).expect_err("no sandbox").to_string();
        assert!(error.contains("reserved for gVisor") && error.contains("runc version"), "{error}");
        let error = version("runsc version release-1", false).expect_err("a sandbox").to_string();
        assert!(error.contains("must be runsc"), "{error}");
    }

    #[test]
    fn last_error_is_found_with_and_without_newlines() {
        let entries = [("error", "first"), ("error", "last"), ("warning", "later")]
            .map(|(level, text)| format!(r#"{{"msg":"{text}","level":"{level}"}}"#));
        for separator in ["", "\n"] {
            assert_eq!(last_logged_error(&entries.join(separator)).as_deref(), Some("last"));
        }
    }
}
