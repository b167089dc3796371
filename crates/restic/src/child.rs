//! What restic's process does between `fork` and `exec`.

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

/// The kernel derives the priority on disks from it, too.
const NICE: i32 = 10;
/// Linux 5.10 and later; earlier ones ignore it.
const NOSYMFOLLOW: MsFlags = MsFlags::from_bits_retain(libc::MS_NOSYMFOLLOW);

#[derive(Default)]
pub struct Setup {
    pub steps_back: bool,
    /// Stay open in restic. The caller keeps them open until it has started.
    pub inherited: Vec<RawFd>,
    pub shown: Option<Shown>,
}

/// A folder that restic alone sees at another place, so that it has the same name in each snapshot.
pub struct Shown {
    folder: CString,
    at: CString,
}

impl Shown {
    pub fn new(folder: &Path, at: &Path) -> io::Result<Self> {
        let text = |path: &Path| CString::new(path.as_os_str().as_bytes());
        Ok(Self { folder: text(folder)?, at: text(at)? })
    }

    fn mount(&self) -> nix::Result<()> {
        const NONE: Option<&std::ffi::CStr> = None;
        unshare(CloneFlags::CLONE_NEWNS)?;
        // What is unmounted meanwhile does not stay in use here.
        mount(NONE, c"/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        mount(Some(&*self.folder), &*self.at, NONE, MsFlags::MS_BIND, NONE)?;
        // A program that goes on writing might put a link to the machine's files where restic just saw a folder.
        let limits =
            MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let again = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | limits | NOSYMFOLLOW;
        mount(NONE, &*self.at, NONE, again, NONE)
    }
}

impl Setup {
    /// The process ends with the thread that starts it: that must be one of the runtime's own.
    #[expect(unsafe_code, reason = "there is no safe way to prepare a child")]
    pub fn apply(self, command: &mut Command) {
        let parent = getpid();
        let prepare = move || {
            set_pdeathsig(Signal::SIGKILL)?;
            if getppid() != parent {
                return Err(Errno::ESRCH.into());
            }
            // Without a terminal neither restic nor ssh asks anybody.
            setsid()?;
            // Its memory has the keys.
            setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
            for descriptor in &self.inherited {
                // SAFETY: it was open when this process was forked.
                let descriptor = unsafe { BorrowedFd::borrow_raw(*descriptor) };
                fcntl(descriptor, FcntlArg::F_SETFD(FdFlag::empty()))?;
            }
            if self.steps_back {
                // SAFETY: takes a number. Where it is refused, restic runs as others do.
                unsafe { libc::nice(NICE) };
            }
            Ok(self.shown.as_ref().map_or(Ok(()), Shown::mount)?)
        };
        // SAFETY: only system calls, on values that were made before the fork.
        unsafe { command.pre_exec(prepare) };
    }
}
