//! Copies files between the container and the streams of an exec: a fork of the shim that has gone into the
//! container's mounts and root, so that no path and no link leads out of them, and that has kept no right but
//! those over files.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use cluster_copy::{Kind, end_of_links, left_out, pack, unpack};
use libcontainer::capabilities::drop_privileges;
use libcontainer::oci_spec::runtime::LinuxCapabilities;
use libcontainer::syscall::syscall::create_syscall;
use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::Mode;
use nix::unistd::{chroot, dup2_stderr, dup2_stdin, dup2_stdout, fchdir};
use serde_json::json;

use super::error::{Context as _, ShimError};
use crate::exec::CopyFiles;
use crate::process::ProcessId;
use crate::shim::group::Group;
use crate::shim::youki::Stdio;
use crate::sys;

/// Whatever the container itself may do: its root owns its files.
const KEPT: [&str; 4] = ["CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_FSETID"];

const BUFFER: usize = 64 << 10;

/// The mounts, root folder and cgroup of the container that the copier enters.
struct ContainerRoot {
    mounts: File,
    root: OwnedFd,
    cgroup: File,
}

/// Starts copying in the container of `init`; returns the pid of a child of ours, which ends with code 0, or
/// writes the reason to its stderr.
pub fn start(
    init: &ProcessId,
    copy: &CopyFiles,
    stdio: &Stdio,
    group: &Group,
) -> Result<u32, ShimError> {
    let container = ContainerRoot::open(init, group).context("find the container's files")?;
    let child = sys::fork_and_run(|| {
        sys::reset_signals();
        let streams = dup2_stdin(&stdio.stdin)
            .and_then(|()| dup2_stdout(&stdio.stdout))
            .and_then(|()| dup2_stderr(&stdio.stderr));
        if streams.is_err() {
            return 1;
        }
        sys::close_all_except(&[
            container.mounts.as_raw_fd(),
            container.root.as_raw_fd(),
            container.cgroup.as_raw_fd(),
        ]);
        match container.enter().and_then(|()| act(copy)) {
            Ok(()) => 0,
            Err(reason) => {
                let _ = writeln!(io::stderr(), "{reason}");
                1
            }
        }
    });
    child.map(i32::unsigned_abs).context("fork")
}

impl ContainerRoot {
    fn open(init: &ProcessId, group: &Group) -> io::Result<Self> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let pid = init.pid;
        let container = Self {
            mounts: File::open(format!("/proc/{pid}/ns/mnt"))?,
            root: open(Path::new(&format!("/proc/{pid}/root")), flags, Mode::empty())?,
            cgroup: group.door()?,
        };
        // After that: its pid may be another process's by now.
        match init.is_alive() {
            true => Ok(container),
            false => Err(io::Error::new(io::ErrorKind::NotFound, "the container has ended")),
        }
    }

    fn enter(&self) -> Result<(), ShimError> {
        (&self.cgroup).write_all(b"0").context("enter the cgroup")?;
        setns(&self.mounts, CloneFlags::CLONE_NEWNS)
            .and_then(|()| fchdir(&self.root))
            .and_then(|()| chroot("."))
            .context("enter the container")?;
        let capabilities: LinuxCapabilities = serde_json::from_value(json!({
            "bounding": KEPT, "effective": KEPT, "permitted": KEPT, "inheritable": [], "ambient": [],
        }))
        .context("name the capabilities")?;
        drop_privileges(&capabilities, create_syscall().as_ref()).context("give up capabilities")
    }
}

fn act(copy: &CopyFiles) -> Result<(), ShimError> {
    // Not those of the standard library: they hold back what this process never gets to write.
    let file = |stream: BorrowedFd<'_>| stream.try_clone_to_owned().map(File::from);
    let (input, mut output) = file(io::stdin().as_fd())
        .and_then(|input| Ok((input, file(io::stdout().as_fd())?)))
        .context("open the streams")?;
    let result = match copy {
        CopyFiles::Look { path } => end_of_links(path).map(|end| {
            let kind = match Kind::of(path) {
                Kind::Folder => "folder",
                Kind::File => "file",
                Kind::Nothing => "nothing",
            };
            // On stderr: releases that know only the kind do not read it.
            if kind != "folder" && end != *path {
                let _ = io::stderr().write_all(end.as_os_str().as_bytes());
            }
            // A caller that has left needs no reply.
            let _ = output.write_all(kind.as_bytes());
            0
        }),
        CopyFiles::Pack { path, name, follow } => {
            let out = io::BufWriter::with_capacity(BUFFER, output);
            pack(path, name, *follow, out)
        }
        CopyFiles::Unpack { folder, owners } => {
            unpack(io::BufReader::with_capacity(BUFFER, input), folder, *owners)
        }
    };
    let count = result.map_err(|error| match std::error::Error::source(&error) {
        Some(cause) => ShimError::Reported(format!("{error}: {cause}")),
        None => ShimError::reported(&error),
    })?;
    if count > 0 {
        let _ = writeln!(io::stderr(), "{}", left_out(count));
    }
    Ok(())
}
