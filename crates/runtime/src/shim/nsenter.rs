//! Starts an additional process in a running container.
//!
//! Processes in the container can see a new process as soon as it exists, and can trace it if the container has
//! `CAP_SYS_PTRACE`. Therefore a fork of the shim, which is invisible in the container, first joins the namespaces and
//! drops every privilege that the container lacks. Only then does it fork the new process into the container's PID
//! namespace. The exec of libcontainer and runc lacks this protection, because they fork before they drop privileges.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::net::UnixStream;

use libcontainer::capabilities::reset_effective;
use libcontainer::oci_spec::runtime::{Process, Spec};
use libcontainer::syscall::syscall::create_syscall;
use libcontainer::workload::Executor;
use libcontainer::{apparmor::apply_profile, tty};
use nix::fcntl::OFlag;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::stat::{Mode, umask};
use nix::sys::wait::waitpid;
use nix::unistd::{
    Gid, Pid, Uid, dup2_stderr, dup2_stdin, dup2_stdout, pipe2, setgroups, setresgid, setresuid,
    setsid,
};

use super::error::{ErrorContext as _, ShimError};
use crate::cgroup::Cgroup;
use crate::process::ProcessId;
use crate::shim::executor::ConfiningExecutor;
use crate::shim::youki::{ExecStreams, StdioFds};
use crate::shim::{preflight, userns};
use crate::spec::Ulimit;
use crate::sys::{self, SingleThreadToken};

/// Namespaces to join, in order. The mount namespace is last, because host paths are unreachable after joining it.
const NAMESPACES: [&str; 6] = ["ipc", "uts", "net", "pid", "cgroup", "mnt"];

/// Launches an exec process with the namespaces, cgroups and resource limits of a container.
pub struct ExecLauncher<'a> {
    /// The container's init process.
    pub init: &'a ProcessId,
    /// The container's cgroups.
    pub cgroup: &'a Cgroup,
    /// The `cgroup.procs` file of a child cgroup for the new process and its descendants.
    pub procs_file: Option<File>,
    /// Resource limits that apply to every process of the container.
    pub ulimits: &'a [Ulimit],
    /// Whether the container has its own user namespace.
    pub has_user_namespace: bool,
}

impl ExecLauncher<'_> {
    /// Starts the process that `spec` describes and returns its PID. When the caller exits, the process is reparented
    /// to the nearest subreaper, which is the shim.
    ///
    /// The calling process is afterwards as confined as the container, so it can only report the result and exit.
    pub fn start(
        self,
        spec: &Spec,
        streams: ExecStreams<'_>,
        executor: &ConfiningExecutor,
    ) -> Result<u32, ShimError> {
        let single_threaded = SingleThreadToken::check().context("count threads")?;
        let process =
            spec.process().as_ref().ok_or_else(|| ShimError::refused("there is no process"))?;
        let has_terminal = streams.console_socket.is_some();
        self.enter_container(process, streams)?;
        switch_user(process)?;
        executor.validate(spec).map_err(ShimError::forwarded)?;
        let env = process.env().iter().flatten().filter_map(|entry| entry.split_once('='));
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned()));
        executor.setup_envs(env.collect()).map_err(ShimError::forwarded)?;
        let (reader, writer) = pipe2(OFlag::O_CLOEXEC).context("create a pipe")?;
        let child = single_threaded.fork(|| {
            sys::close_all_except(&[writer.as_raw_fd()]);
            let session_result = setsid().map_err(io::Error::from);
            let session_result = session_result
                .and_then(|_| if has_terminal { sys::set_controlling_terminal() } else { Ok(()) });
            let reason = match session_result {
                Ok(()) => {
                    executor.exec(spec).map_or_else(|error| error.to_string(), |()| String::new())
                }
                Err(error) => format!("create a session: {error}"),
            };
            // Only reached on failure: a successful `execve` closes the pipe without writing to it.
            let _ = File::from(writer).write_all(reason.as_bytes());
            1
        });
        let child = child.context("fork")?;
        let mut reason = String::new();
        let read_result = File::from(reader).read_to_string(&mut reason);
        read_result.context("wait for execve")?;
        if reason.is_empty() {
            return Ok(child.unsigned_abs());
        }
        let _ = waitpid(Pid::from_raw(child), None);
        Err(ShimError::Forwarded(reason))
    }

    /// Applies the limits, joins the container's cgroups and namespaces, and sets up the standard streams. Runs as host
    /// root.
    fn enter_container(self, process: &Process, streams: ExecStreams<'_>) -> Result<(), ShimError> {
        let pid = self.init.pid;
        let open = |name: &&str| File::open(format!("/proc/{pid}/ns/{name}"));
        let namespaces: Vec<File> = NAMESPACES
            .iter()
            .map(open)
            .collect::<io::Result<_>>()
            .context("find the container's namespaces")?;
        let user_namespace = self.has_user_namespace.then(|| open(&"user")).transpose();
        let user_namespace = user_namespace.context("find the container's user namespace")?;
        // Check liveness after opening the namespaces, because the PID may have been reused by another process.
        if !self.init.is_alive() {
            return Err(ShimError::refused("the container has ended"));
        }
        let console = streams.console_socket.map(UnixStream::connect).transpose();
        let console = console.context("connect to the console socket")?;
        if let Some(score) = process.oom_score_adj() {
            fs::write("/proc/self/oom_score_adj", score.to_string())
                .context("set the score for the OOM killer")?;
        }
        self.ulimits.iter().try_for_each(preflight::apply_ulimit)?;
        if let Some(profile) = process.apparmor_profile() {
            // The profile takes effect at the next `execve` of this process or of a child.
            apply_profile(profile).context(format_args!("apply the AppArmor profile {profile}"))?;
        }
        self.cgroup.enter(pid).context("enter the cgroup")?;
        if let Some(mut procs_file) = self.procs_file {
            procs_file.write_all(b"0").context("enter the cgroup of the exec")?;
        }
        for namespace in &namespaces {
            setns(namespace, CloneFlags::empty()).context("enter the container")?;
        }
        // This comes last, because only the host's root may join the network namespace.
        user_namespace
            .iter()
            .try_for_each(userns::enter_as_root)
            .context("enter the user namespace")?;
        match console {
            // This call also closes the socket.
            Some(console) => {
                tty::setup_console(&*create_syscall(), Some(console.into_raw_fd()), false, None)
                    .map(drop)
                    .context("create a terminal")
            }
            None => redirect_stdio(&streams.stdio).context("redirect the standard streams"),
        }
    }
}

fn redirect_stdio(stdio: &StdioFds) -> nix::Result<()> {
    dup2_stdin(&stdio.stdin)?;
    dup2_stdout(&stdio.stdout)?;
    dup2_stderr(&stdio.stderr)
}

/// Switches to the container's user but keeps all capabilities. The executor needs them to install the seccomp filter,
/// and drops them afterwards.
fn switch_user(process: &Process) -> Result<(), ShimError> {
    // Prevent other processes in the container from inspecting this process's open files.
    prctl::set_dumpable(false).context("make the process non-dumpable")?;
    if process.no_new_privileges() == Some(true) {
        prctl::set_no_new_privs().context("set no_new_privs")?;
    }
    let user = process.user();
    umask(Mode::from_bits_truncate(user.umask().unwrap_or(0o022)));
    let cwd = process.cwd();
    // Try as root first, then as the user: root can enter directories that the user cannot, and the reverse is true on
    // NFS with root squashing.
    let chdir_as_root = std::env::set_current_dir(cwd);
    let groups: Vec<Gid> =
        user.additional_gids().iter().flatten().map(|gid| Gid::from_raw(*gid)).collect();
    setgroups(&groups).context("set the user's groups")?;
    let (uid, gid) = (Uid::from_raw(user.uid()), Gid::from_raw(user.gid()));
    prctl::set_keepcaps(true)
        .and_then(|()| setresgid(gid, gid, gid))
        .and_then(|()| setresuid(uid, uid, uid))
        .context("switch to the user")?;
    // After switching to a non-root user, the capabilities are permitted but not effective.
    reset_effective(&*create_syscall()).context("keep capabilities for the filter")?;
    chdir_as_root
        .or_else(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => std::env::set_current_dir(cwd),
            _ => Err(error),
        })
        // `getcwd` fails if the directory is outside the container's root.
        .and_then(|()| std::env::current_dir())
        .map(drop)
        .context(format_args!("enter the directory {}", cwd.display()))
}
