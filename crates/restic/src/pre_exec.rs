//! Sets up the restic process between `fork` and `exec`.

use std::ffi::CString;
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::Signal;
use nix::unistd::{getpid, getppid, setsid};
use tokio::process::Command;

/// Nice value for low-priority runs. The kernel also derives the I/O priority from it.
const LOW_PRIORITY_NICE: i32 = 10;
/// This flag requires Linux 5.10. Older kernels ignore it.
const NOSYMFOLLOW: MsFlags = MsFlags::from_bits_retain(libc::MS_NOSYMFOLLOW);

#[derive(Default)]
pub struct ChildSetup {
    pub low_priority: bool,
    /// File descriptors that restic inherits. The caller must keep them open until restic has started.
    pub inherited_fds: Vec<RawFd>,
    pub bind_mount: Option<BindMount>,
}

/// A bind mount in restic's private mount namespace. It gives the source directory the same path in every snapshot.
pub struct BindMount {
    source: CString,
    target: CString,
}

impl BindMount {
    pub fn new(source: &Path, target: &Path) -> io::Result<Self> {
        let to_c_string = |path: &Path| CString::new(path.as_os_str().as_bytes());
        Ok(Self { source: to_c_string(source)?, target: to_c_string(target)? })
    }

    fn mount(&self) -> nix::Result<()> {
        const NONE: Option<&std::ffi::CStr> = None;
        unshare(CloneFlags::CLONE_NEWNS)?;
        // Slave propagation applies the host's unmounts here too, so this namespace does not keep file systems busy.
        mount(NONE, c"/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        mount(Some(&*self.source), &*self.target, NONE, MsFlags::MS_BIND, NONE)?;
        // The mount does not follow symlinks. Otherwise a running workload could replace a directory with a symlink
        // just after restic has inspected it, and make restic back up the host's files.
        let restrictions =
            MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let remount = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | restrictions | NOSYMFOLLOW;
        mount(NONE, &*self.target, NONE, remount, NONE)
    }
}

impl ChildSetup {
    /// Registers the setup with `command`. The child is killed when the spawning thread exits, so it must be spawned
    /// from one of the runtime's own threads.
    #[expect(unsafe_code, reason = "there is no safe way to prepare a child")]
    pub fn apply(self, command: &mut Command) {
        let parent = getpid();
        let prepare = move || {
            set_pdeathsig(Signal::SIGKILL)?;
            if getppid() != parent {
                return Err(Errno::ESRCH.into());
            }
            // Without a controlling terminal, neither restic nor ssh can prompt for input.
            setsid()?;
            // Core dumps are disabled because restic's memory contains the keys.
            setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
            for descriptor in &self.inherited_fds {
                // SAFETY: the descriptor was open when this process was forked.
                let descriptor = unsafe { BorrowedFd::borrow_raw(*descriptor) };
                fcntl(descriptor, FcntlArg::F_SETFD(FdFlag::empty()))?;
            }
            if self.low_priority {
                // SAFETY: `nice` takes only an integer. If it fails, restic runs with normal priority.
                unsafe { libc::nice(LOW_PRIORITY_NICE) };
            }
            Ok(self.bind_mount.as_ref().map_or(Ok(()), BindMount::mount)?)
        };
        // SAFETY: the closure only makes system calls, on values that were created before the fork.
        unsafe { command.pre_exec(prepare) };
    }
}
