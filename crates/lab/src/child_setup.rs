//! Moves a child process into namespaces and a cgroup between fork and exec.
//!
//! Only raw system calls run in that window (setns, unshare, mount, write, close_range), because the child of a
//! multi-threaded process may neither allocate nor take locks. All inputs are opened or built before the fork. `ip
//! netns exec` is never used: it remounts sysfs, which hides the cgroup tree.
#![allow(unsafe_code)] // Command::pre_exec is unsafe; there is no other way to setns a child.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{SigSet, SigmaskHow, sigprocmask};

use crate::error::{LabError, Result};

/// The kernel's `CLOSE_RANGE_CLOEXEC` flag.
const CLOSE_RANGE_CLOEXEC: libc::c_uint = 4;

/// The steps that a child performs before exec, in field order.
pub(crate) struct ChildSetup {
    new_session: bool,
    cgroup_procs: Option<OwnedFd>,
    namespaces: Vec<(OwnedFd, CloneFlags)>,
    unshare_flags: CloneFlags,
    /// Source and target of a bind mount. It requires a private mount namespace.
    bind_mount: Option<(CString, CString)>,
}

impl Default for ChildSetup {
    fn default() -> Self {
        let unshare_flags = CloneFlags::empty();
        Self {
            new_session: false,
            cgroup_procs: None,
            namespaces: Vec::new(),
            unshare_flags,
            bind_mount: None,
        }
    }
}

impl ChildSetup {
    /// Starts a new session, so that the terminal's Ctrl-C and hang-up do not reach the child.
    pub fn new_session(mut self) -> Self {
        self.new_session = true;
        self
    }

    /// Joins the cgroup at `dir`.
    pub fn join_cgroup(mut self, dir: &Path) -> Result<Self> {
        let path = dir.join("cgroup.procs");
        let file = File::options().write(true).open(&path);
        self.cgroup_procs =
            Some(file.map_err(|source| LabError::file("opening", path, source))?.into());
        Ok(self)
    }

    /// Joins the namespace that `file` refers to.
    pub fn join_namespace(mut self, file: &Path, kind: CloneFlags) -> Result<Self> {
        let fd =
            File::open(file).map_err(|source| LabError::file("opening namespace", file, source))?;
        self.namespaces.push((fd.into(), kind));
        Ok(self)
    }

    /// Creates new namespaces of these kinds.
    pub fn unshare(mut self, kinds: CloneFlags) -> Self {
        self.unshare_flags |= kinds;
        self
    }

    /// Bind-mounts `source` over `target`, visible only to the child.
    pub fn bind_mount(mut self, source: &Path, target: &Path) -> Result<Self> {
        self.bind_mount = Some((c_path(source)?, c_path(target)?));
        self.unshare_flags |= CloneFlags::CLONE_NEWNS;
        Ok(self)
    }

    /// Registers these steps as the `pre_exec` hook of `command`.
    pub fn apply(self, command: &mut Command) {
        // SAFETY: `run` only makes system calls on data that was prepared before the fork. It neither allocates nor
        // takes locks, even on the error path.
        unsafe { command.pre_exec(move || self.run()) };
    }

    fn run(&self) -> io::Result<()> {
        // The child must not inherit the caller's signal mask.
        sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)?;
        if self.new_session {
            nix::unistd::setsid()?;
            // The child outlives its caller, so it must not inherit descriptors such as a `flock` lock or a pipe.
            // SAFETY: the arguments are plain integers. On older kernels the call fails, and the descriptors stay open.
            unsafe {
                libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, CLOSE_RANGE_CLOEXEC)
            };
        }
        if let Some(fd) = &self.cgroup_procs {
            nix::unistd::write(fd, b"0")?;
        }
        for (fd, kind) in &self.namespaces {
            setns(fd, *kind)?;
        }
        if !self.unshare_flags.is_empty() {
            unshare(self.unshare_flags)?;
        }
        if let Some((source, target)) = &self.bind_mount {
            let none = None::<&std::ffi::CStr>;
            mount(none, c"/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
            mount(Some(source.as_c_str()), target.as_c_str(), none, MsFlags::MS_BIND, none)?;
        }
        Ok(())
    }
}

/// Makes the child start with no blocked signals, regardless of this process's signal mask.
pub(crate) fn unblock_signals(command: &mut Command) {
    // SAFETY: the hook makes a single system call, whose argument is on the stack.
    unsafe {
        command.pre_exec(|| {
            sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)?;
            Ok(())
        })
    };
}

pub(crate) fn c_path(path: &Path) -> Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(|error| {
        LabError::file("using", path, io::Error::new(io::ErrorKind::InvalidInput, error))
    })
}
