//! Copies files between the container and the streams of an exec.
//!
//! The copier is a fork of the shim. It enters the container's mount namespace and root, so no path or symlink can
//! escape them, and it keeps only file-related capabilities.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use cluster_copy::{PathKind, pack, resolve_symlinks, skipped_files_notice, unpack};
use libcontainer::capabilities::drop_privileges;
use libcontainer::oci_spec::runtime::LinuxCapabilities;
use libcontainer::syscall::syscall::create_syscall;
use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::Mode;
use nix::unistd::{chroot, dup2_stderr, dup2_stdin, dup2_stdout, fchdir};
use serde_json::json;

use super::error::{ErrorContext as _, ShimError};
use crate::exec::CopyFiles;
use crate::process::ProcessId;
use crate::shim::exec_cgroup::ExecCgroup;
use crate::shim::userns;
use crate::shim::youki::StdioFds;
use crate::sys;

/// Capabilities that the copier keeps, regardless of the container's own, so that it can access all files as root.
const COPIER_CAPABILITIES: [&str; 4] =
    ["CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_FSETID"];

const BUFFER_BYTES: usize = 64 << 10;

/// The mount namespace, root directory and cgroup that the copier enters.
struct ContainerRoot {
    mount_namespace: File,
    user_namespace: Option<File>,
    root: OwnedFd,
    cgroup_procs: File,
}

/// Forks a copier into the container of `init` and returns its PID. The child exits with code 0 on success, and
/// otherwise writes the error to its stderr.
pub fn start(
    init: &ProcessId,
    copy: &CopyFiles,
    stdio: &StdioFds,
    exec_cgroup: &ExecCgroup,
    has_user_namespace: bool,
) -> Result<u32, ShimError> {
    let container = ContainerRoot::open(init, exec_cgroup, has_user_namespace)
        .context("find the container's files")?;
    let child = sys::fork_and_run(|| {
        sys::reset_signals();
        let dup_result = dup2_stdin(&stdio.stdin)
            .and_then(|()| dup2_stdout(&stdio.stdout))
            .and_then(|()| dup2_stderr(&stdio.stderr));
        if dup_result.is_err() {
            return 1;
        }
        let mut keep_fds = vec![
            container.mount_namespace.as_raw_fd(),
            container.root.as_raw_fd(),
            container.cgroup_procs.as_raw_fd(),
        ];
        keep_fds.extend(container.user_namespace.as_ref().map(AsRawFd::as_raw_fd));
        sys::close_all_except(&keep_fds);
        match container.enter().and_then(|()| run_copy(copy)) {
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
    fn open(
        init: &ProcessId,
        exec_cgroup: &ExecCgroup,
        has_user_namespace: bool,
    ) -> io::Result<Self> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let pid = init.pid;
        let container = Self {
            mount_namespace: File::open(format!("/proc/{pid}/ns/mnt"))?,
            user_namespace: has_user_namespace
                .then(|| File::open(format!("/proc/{pid}/ns/user")))
                .transpose()?,
            root: open(Path::new(&format!("/proc/{pid}/root")), flags, Mode::empty())?,
            cgroup_procs: exec_cgroup.open_procs_file()?,
        };
        // Check liveness after opening the files, because the PID may have been reused by another process.
        if init.is_alive() {
            Ok(container)
        } else {
            Err(io::Error::new(io::ErrorKind::NotFound, "the container has ended"))
        }
    }

    fn enter(&self) -> Result<(), ShimError> {
        (&self.cgroup_procs).write_all(b"0").context("enter the cgroup")?;
        setns(&self.mount_namespace, CloneFlags::CLONE_NEWNS)
            .and_then(|()| fchdir(&self.root))
            .and_then(|()| chroot("."))
            .and_then(|()| self.user_namespace.iter().try_for_each(userns::enter_as_root))
            .context("enter the container")?;
        let capabilities: LinuxCapabilities = serde_json::from_value(json!({
            "bounding": COPIER_CAPABILITIES, "effective": COPIER_CAPABILITIES, "permitted": COPIER_CAPABILITIES, "inheritable": [], "ambient": [],
        }))
        .context("build the capability sets")?;
        drop_privileges(&capabilities, create_syscall().as_ref()).context("drop capabilities")
    }
}

fn run_copy(copy: &CopyFiles) -> Result<(), ShimError> {
    // Bypass the standard library's stream handles: they buffer output, and this process exits without flushing them.
    let to_file = |stream: BorrowedFd<'_>| stream.try_clone_to_owned().map(File::from);
    let (input, mut output) = to_file(io::stdin().as_fd())
        .and_then(|input| Ok((input, to_file(io::stdout().as_fd())?)))
        .context("open the streams")?;
    let result = match copy {
        CopyFiles::Stat { path, list } => resolve_symlinks(path).and_then(|link_target| {
            let kind = match PathKind::from_path(path) {
                PathKind::Directory => "folder",
                PathKind::File => "file",
                PathKind::Missing => "nothing",
            };
            // Print the symlink target on stderr, because older releases expect only the kind on stdout and ignore
            // stderr.
            if kind != "folder" && link_target != *path {
                let _ = io::stderr().write_all(link_target.as_os_str().as_bytes());
            }
            // Ignore write errors: a caller that has disconnected needs no reply.
            let _ = output.write_all(kind.as_bytes());
            if *list && kind == "folder" {
                cluster_copy::list(path, io::BufWriter::with_capacity(BUFFER_BYTES, output))?;
            }
            Ok(0)
        }),
        CopyFiles::Pack { path, name, follow } => {
            let out = io::BufWriter::with_capacity(BUFFER_BYTES, output);
            pack(path, name, *follow, out)
        }
        CopyFiles::Unpack { folder, owners } => {
            unpack(io::BufReader::with_capacity(BUFFER_BYTES, input), folder, *owners)
        }
    };
    let skipped = result.map_err(|error| match std::error::Error::source(&error) {
        Some(cause) => ShimError::Forwarded(format!("{error}: {cause}")),
        None => ShimError::forwarded(&error),
    })?;
    if skipped > 0 {
        let _ = writeln!(io::stderr(), "{}", skipped_files_notice(skipped));
    }
    Ok(())
}
