//! One more process in a running container.
//!
//! Whoever is in the container sees it the moment that it is there, and may trace it, if the container has that
//! capability. So a fork of the shim, which nobody there sees, goes everywhere first and gives up every right that the
//! container does not have; only then it starts the process, which is born into the container's processes.
//! libcontainer and runc start it before that.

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

use super::error::{Context as _, ShimError};
use crate::cgroup::Cgroup;
use crate::process::ProcessId;
use crate::shim::executor::GuardedExecutor;
use crate::shim::refusal;
use crate::shim::youki::{Stdio, Streams};
use crate::spec::Ulimit;
use crate::sys::{self, Alone};

/// All but those of mounts, after which nothing of the machine is found any more.
const NAMESPACES: [&str; 6] = ["ipc", "uts", "net", "pid", "cgroup", "mnt"];

/// Where the process goes, and what holds for it there.
pub struct Entry<'a> {
    /// The container's first process.
    pub init: &'a ProcessId,
    /// The container's cgroups.
    pub cgroup: &'a Cgroup,
    /// The process list of a cgroup below, for this process and its descendants.
    pub door: Option<File>,
    /// Limits of each of the container's processes.
    pub ulimits: &'a [Ulimit],
}

impl Entry<'_> {
    /// Starts the process that `spec` describes; gives its pid, which the nearest subreaper takes over. Its caller,
    /// who is as confined as the container then, can only tell and end.
    pub fn start(
        self,
        spec: &Spec,
        streams: Streams<'_>,
        executor: &GuardedExecutor,
    ) -> Result<u32, ShimError> {
        let alone = Alone::check().context("count threads")?;
        let process =
            spec.process().as_ref().ok_or_else(|| ShimError::refused("there is no process"))?;
        let has_terminal = streams.console.is_some();
        self.enter(process, streams)?;
        become_user(process)?;
        executor.validate(spec).map_err(ShimError::reported)?;
        let env = process.env().iter().flatten().filter_map(|entry| entry.split_once('='));
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned()));
        executor.setup_envs(env.collect()).map_err(ShimError::reported)?;
        let (reader, writer) = pipe2(OFlag::O_CLOEXEC).context("make a pipe")?;
        let child = alone.fork(|| {
            sys::close_all_except(&[writer.as_raw_fd()]);
            let begun = setsid().map_err(io::Error::from);
            let begun =
                begun.and_then(|_| if has_terminal { sys::take_terminal() } else { Ok(()) });
            let reason = match begun {
                Ok(()) => {
                    executor.exec(spec).map_or_else(|error| error.to_string(), |()| String::new())
                }
                Err(error) => format!("begin a session: {error}"),
            };
            // Closed by the execution, so there was none.
            let _ = File::from(writer).write_all(reason.as_bytes());
            1
        });
        let child = child.context("fork")?;
        let mut reason = String::new();
        let told = File::from(reader).read_to_string(&mut reason);
        told.context("wait for the execution")?;
        if reason.is_empty() {
            return Ok(child.unsigned_abs());
        }
        let _ = waitpid(Pid::from_raw(child), None);
        Err(ShimError::Reported(reason))
    }

    /// As root of the machine, up to the container's files.
    fn enter(self, process: &Process, streams: Streams<'_>) -> Result<(), ShimError> {
        let pid = self.init.pid;
        let open = |name: &&str| File::open(format!("/proc/{pid}/ns/{name}"));
        let namespaces: Vec<File> = NAMESPACES
            .iter()
            .map(open)
            .collect::<io::Result<_>>()
            .context("find the container's namespaces")?;
        // After that: its number may be another's by now.
        if !self.init.is_alive() {
            return Err(ShimError::refused("the container has ended"));
        }
        let console = streams.console.map(UnixStream::connect).transpose();
        let console = console.context("hand over the terminal")?;
        if let Some(score) = process.oom_score_adj() {
            fs::write("/proc/self/oom_score_adj", score.to_string())
                .context("set the score for the OOM killer")?;
        }
        self.ulimits.iter().try_for_each(refusal::set_limit)?;
        if let Some(profile) = process.apparmor_profile() {
            // Holds for the next program that is executed, by us or by a child.
            apply_profile(profile)
                .context(format_args!("take on the AppArmor profile {profile}"))?;
        }
        self.cgroup.enter(pid).context("enter the cgroup")?;
        if let Some(mut door) = self.door {
            door.write_all(b"0").context("enter the cgroup of the exec")?;
        }
        for namespace in &namespaces {
            setns(namespace, CloneFlags::empty()).context("enter the container")?;
        }
        match console {
            // Closes the socket.
            Some(console) => tty::setup_console(&*create_syscall(), console.into_raw_fd(), false)
                .context("make a terminal"),
            None => take_streams(&streams.stdio).context("take over the streams"),
        }
    }
}

fn take_streams(stdio: &Stdio) -> nix::Result<()> {
    dup2_stdin(&stdio.stdin)?;
    dup2_stdout(&stdio.stdout)?;
    dup2_stderr(&stdio.stderr)
}

/// Keeps all capabilities, with which the executor makes the filter before it gives them up.
fn become_user(process: &Process) -> Result<(), ShimError> {
    // Others in the container may not look at what it has open.
    prctl::set_dumpable(false).context("close this process's memory")?;
    if process.no_new_privileges() == Some(true) {
        prctl::set_no_new_privs().context("renounce new privileges")?;
    }
    let user = process.user();
    umask(Mode::from_bits_truncate(user.umask().unwrap_or(0o022)));
    let folder = process.cwd();
    // Root may go where the user may not, and the other way round where root is nobody, as on NFS.
    let entered = std::env::set_current_dir(folder);
    let groups: Vec<Gid> =
        user.additional_gids().iter().flatten().map(|gid| Gid::from_raw(*gid)).collect();
    setgroups(&groups).context("take on the user's groups")?;
    let (uid, gid) = (Uid::from_raw(user.uid()), Gid::from_raw(user.gid()));
    prctl::set_keepcaps(true)
        .and_then(|()| setresgid(gid, gid, gid))
        .and_then(|()| setresuid(uid, uid, uid))
        .context("become the user")?;
    // A plain user has them, but not in effect.
    reset_effective(&*create_syscall()).context("keep capabilities for the filter")?;
    entered
        .or_else(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => std::env::set_current_dir(folder),
            _ => Err(error),
        })
        // None is outside of the root.
        .and_then(|()| std::env::current_dir())
        .map(drop)
        .context(format_args!("enter the folder {}", folder.display()))
}
