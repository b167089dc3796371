//! System calls that have no safe wrapper: forking the helper, pidfds, detached mounts.
//!
//! The only module of this crate with `unsafe`. Each function is safe to call; what it relies on is
//! said beside the block.
#![allow(unsafe_code)] // Raw system calls are this module's whole purpose.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::sched::{CloneFlags, setns};
use tokio::io::unix::AsyncFd;

/// Runs `child` in a forked process, which exits with what it returns; gives the child's pid.
///
/// The caller must be single-threaded (checked), so that no lock can be held by a thread that does
/// not exist in the child.
pub fn fork_and_run(child: impl FnOnce() -> i32) -> io::Result<i32> {
    Alone::check()?.fork(child)
}

/// This process has one thread, and nobody starts another while there is one of these. For forks from where
/// that cannot be checked any more.
pub struct Alone(());

impl Alone {
    /// Fails if there are more.
    pub fn check() -> io::Result<Self> {
        let threads = std::fs::read_dir("/proc/self/task")?.count();
        if threads != 1 {
            return Err(io::Error::other(format!("refusing to fork with {threads} threads")));
        }
        Ok(Self(()))
    }

    /// As [`fork_and_run`].
    pub fn fork(self, child: impl FnOnce() -> i32) -> io::Result<i32> {
        // SAFETY: single-threaded as was checked, so the child may run ordinary code.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                let code =
                    std::panic::catch_unwind(std::panic::AssertUnwindSafe(child)).unwrap_or(101);
                // SAFETY: ends the child without running the parent's exit handlers.
                unsafe { libc::_exit(code) }
            }
            pid => Ok(pid),
        }
    }
}

/// Gives the kernel a program that decides about the use of devices; on little-endian machines.
pub fn load_device_filter(program: &[u64]) -> io::Result<OwnedFd> {
    const PROG_LOAD: i32 = 5;
    const CGROUP_DEVICE: u32 = 15;
    #[repr(C)]
    struct Load {
        kind: u32,
        length: u32,
        program: *const u64,
        license: *const libc::c_char,
    }
    let length = u32::try_from(program.len()).map_err(io::Error::other)?;
    let license = c"Apache-2.0".as_ptr();
    let load = Load { kind: CGROUP_DEVICE, length, program: program.as_ptr(), license };
    // SAFETY: the kernel copies the program, whose length is beside it, and the text, and writes nothing; a
    // non-negative result is a new descriptor.
    unsafe {
        match libc::syscall(libc::SYS_bpf, PROG_LOAD, &raw const load, size_of::<Load>()) {
            fd if fd >= 0 => Ok(OwnedFd::from_raw_fd(fd as RawFd)),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// Puts such a program on a cgroup, beside those of others.
pub fn attach_device_filter(cgroup: BorrowedFd<'_>, filter: BorrowedFd<'_>) -> io::Result<()> {
    const PROG_ATTACH: i32 = 8;
    const CGROUP_DEVICE: u32 = 6;
    const ALLOW_MULTI: u32 = 2;
    let raw = |fd: BorrowedFd<'_>| fd.as_raw_fd().unsigned_abs();
    let attach: [u32; 4] = [raw(cgroup), raw(filter), CGROUP_DEVICE, ALLOW_MULTI];
    // SAFETY: four numbers, as the size says.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, PROG_ATTACH, attach.as_ptr(), size_of_val(&attach)) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes the standard input, a terminal, that of this process's session.
pub fn take_terminal() -> io::Result<()> {
    // SAFETY: the argument is a number.
    match unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Closes every descriptor from 3 on, except those in `keep`.
pub fn close_all_except(keep: &[RawFd]) {
    let mut keep: Vec<u32> =
        keep.iter().filter_map(|fd| u32::try_from(*fd).ok()).filter(|fd| *fd >= 3).collect();
    keep.sort_unstable();
    let mut first = 3;
    for fd in keep.into_iter().chain([u32::MAX]) {
        if fd > first {
            let last = if fd == u32::MAX { u32::MAX } else { fd - 1 };
            // SAFETY: the owners of these descriptors are copies of the parent's that the forked
            // child never uses again.
            unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) };
        }
        first = fd.saturating_add(1);
    }
}

/// Closes every descriptor.
pub fn close_all() {
    // SAFETY: as above.
    unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, 0) };
}

/// A descriptor that stands for exactly this process, whatever becomes of its number.
pub fn pidfd_open(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: no pointers; a non-negative result is a new descriptor nobody else owns.
    unsafe {
        match libc::syscall(libc::SYS_pidfd_open, pid, 0) {
            fd if fd >= 0 => Ok(OwnedFd::from_raw_fd(fd as RawFd)),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// Lets tokio wait for a file that can be polled.
pub fn polled(file: File) -> io::Result<AsyncFd<File>> {
    // SAFETY: the file owns its one descriptor and keeps it open until it is dropped.
    unsafe { AsyncFd::register(file) }.map_err(io::Error::from)
}

/// Sends a signal to the process behind a pidfd.
pub fn pidfd_send_signal(pidfd: BorrowedFd<'_>, signal: u8) -> io::Result<()> {
    let no_info = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: a null siginfo is allowed and means the defaults of kill(2).
    let result = unsafe {
        libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), i32::from(signal), no_info, 0)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// `struct pidfd_info` of linux/pidfd.h, in its first published size.
#[repr(C)]
#[derive(Default)]
struct PidfdInfo {
    mask: u64,
    cgroupid: u64,
    pid: u32,
    tgid: u32,
    ppid: u32,
    ruid: u32,
    rgid: u32,
    euid: u32,
    egid: u32,
    suid: u32,
    sgid: u32,
    fsuid: u32,
    fsgid: u32,
    exit_code: i32,
}

const PIDFD_INFO_EXIT: u64 = 1 << 3;

/// Wait status of a process that somebody else reaped, on kernels that tell (6.15 and later).
pub fn pidfd_exit_status(pidfd: BorrowedFd<'_>) -> Option<i32> {
    const PIDFS_IOCTL: u64 = 0xff;
    const GET_INFO: u64 = 11;
    const SIZE: u64 = size_of::<PidfdInfo>() as u64;
    const REQUEST: u64 = (3 << 30) | (SIZE << 16) | (PIDFS_IOCTL << 8) | GET_INFO;
    let mut info = PidfdInfo { mask: PIDFD_INFO_EXIT, ..PidfdInfo::default() };
    // SAFETY: the request's size field is the size of the structure the kernel may fill.
    let result = unsafe { libc::ioctl(pidfd.as_raw_fd(), REQUEST as libc::Ioctl, &raw mut info) };
    (result == 0 && info.mask & PIDFD_INFO_EXIT != 0).then_some(info.exit_code)
}

/// Joins the network namespace of a process and brings its loopback up: a new one has it down. The caller stays
/// there, so it must be a process that ends soon.
pub fn raise_loopback(pid: u32) -> io::Result<()> {
    setns(std::fs::File::open(format!("/proc/{pid}/ns/net"))?, CloneFlags::CLONE_NEWNET)?;
    let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: all of it is plain numbers.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(b"lo") {
        *to = libc::c_char::from_ne_bytes([*from]);
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
    // SAFETY: the request is the structure that the kernel reads for this call.
    let set = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// A read-only view of one file that no path leads to: containers that reach it through
/// `/proc/<pid>/exe` cannot write to it.
pub fn read_only_clone(path: &Path) -> io::Result<OwnedFd> {
    const OPEN_TREE_CLONE: u32 = 1;
    const MOUNT_ATTR_RDONLY: u64 = 1;
    let c_path = CString::new(path.as_os_str().as_bytes())?;
    let flags = OPEN_TREE_CLONE | libc::O_CLOEXEC as u32;
    // SAFETY: the path is NUL-terminated; a non-negative result is a new descriptor.
    let tree = unsafe {
        match libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, c_path.as_ptr(), flags) {
            fd if fd >= 0 => OwnedFd::from_raw_fd(fd as RawFd),
            _ => return Err(io::Error::last_os_error()),
        }
    };
    let attributes: [u64; 4] = [MOUNT_ATTR_RDONLY, 0, 0, 0];
    // SAFETY: empty path with AT_EMPTY_PATH names the descriptor; the attributes are mount_attr's
    // four u64 fields, and the size says so.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    };
    if result == 0 { Ok(tree) } else { Err(io::Error::last_os_error()) }
}

/// Attributes of a whole tree of mounts can be changed at once: kernels from 5.12 on.
pub fn can_change_mounts_below() -> bool {
    // SAFETY: a null path is refused before anything is read, by kernels that know the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            -1,
            std::ptr::null::<u8>(),
            0,
            std::ptr::null::<u8>(),
            0,
        )
    };
    result == 0 || io::Error::last_os_error().raw_os_error() != Some(libc::ENOSYS)
}

/// Locks a whole file for as long as it is open anywhere, forks included.
pub fn lock(file: &std::fs::File, operation: i32) -> io::Result<()> {
    // SAFETY: no pointers; the descriptor is open.
    match unsafe { libc::flock(file.as_raw_fd(), operation) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes a received descriptor number an owned one.
///
/// Used only for numbers that `recvmsg` just installed in this process.
pub fn adopt_received_fd(fd: RawFd) -> OwnedFd {
    // SAFETY: SCM_RIGHTS installed the descriptor for this process, and the message is parsed once.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Makes `fd` the process's descriptor number `target` (0, 1 or 2).
pub fn replace_stdio(fd: impl AsFd, target: RawFd) -> io::Result<()> {
    // SAFETY: plain dup2; the standard streams are never owned by a Rust value in the shim.
    match unsafe { libc::dup2(fd.as_fd().as_raw_fd(), target) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Puts a system call filter on this process and all it starts, for good.
///
/// Without the flag kernels before 5.16 switch speculation off for filtered processes, which makes
/// interpreters up to twice as slow.
pub fn install_filter(program: &[libc::sock_filter]) -> io::Result<()> {
    let filter = libc::sock_fprog {
        len: u16::try_from(program.len()).map_err(io::Error::other)?,
        filter: program.as_ptr().cast_mut(),
    };
    // SAFETY: the kernel copies the program, whose length is beside it, and writes nothing.
    let result = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW,
            &raw const filter,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Whether this process has a system call filter.
pub fn is_filtered() -> bool {
    // SAFETY: no pointers; a filter that forbids the question ends the process or gives an error.
    unsafe { libc::prctl(libc::PR_GET_SECCOMP, 0, 0, 0, 0) == 2 }
}

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// By itself, with this code.
    Code(u8),
    /// By this signal.
    Signal(u8),
}

impl Ended {
    /// From a wait status; `None` if it only stopped.
    pub fn of(status: i32) -> Option<Self> {
        // Both have at most eight bits.
        let byte = |number: i32| u8::try_from(number & 0xff).unwrap_or_default();
        if libc::WIFEXITED(status) {
            Some(Self::Code(byte(libc::WEXITSTATUS(status))))
        } else if libc::WIFSIGNALED(status) {
            Some(Self::Signal(byte(libc::WTERMSIG(status))))
        } else {
            None
        }
    }

    /// As a shell tells it.
    pub fn shell_code(self) -> i32 {
        match self {
            Self::Code(code) => code.into(),
            Self::Signal(signal) => 128 + i32::from(signal),
        }
    }
}

/// Collects a child that ended, if there is one. nix has no name for real-time signals, and so loses
/// children that end by one.
pub fn collect_child() -> Option<(u32, Ended)> {
    loop {
        let mut status = 0;
        // SAFETY: the status is written to a variable of ours.
        let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
        if pid <= 0 {
            return None;
        }
        if let Some(ended) = Ended::of(status) {
            return Some((pid.unsigned_abs(), ended));
        }
    }
}

/// A signal that came.
pub struct Arrived {
    /// Its number.
    pub number: i32,
    /// Nobody sent it: a key of a terminal, for example, or the end of a child.
    pub is_from_kernel: bool,
}

/// Waits for any signal, all of which this thread must block.
pub fn wait_for_signal() -> io::Result<Arrived> {
    const SI_KERNEL: i32 = 0x80;
    let all = nix::sys::signal::SigSet::all();
    let mut details = std::mem::MaybeUninit::<libc::siginfo_t>::zeroed();
    // SAFETY: both outlive the call, which fills in the details; zeros are valid ones.
    unsafe {
        match libc::sigwaitinfo(all.as_ref(), details.as_mut_ptr()) {
            -1 => Err(io::Error::last_os_error()),
            number => {
                let is_from_kernel = details.assume_init().si_code == SI_KERNEL;
                Ok(Arrived { number, is_from_kernel })
            }
        }
    }
}

/// Passes a signal on to a child that was not collected yet.
pub fn signal_process(pid: i32, number: i32) {
    // SAFETY: no pointers; one that just ended takes it silently.
    unsafe { libc::kill(pid, number) };
}

/// Gives a forked child the signal state a program expects: nothing blocked, nothing ignored.
/// (Rust ignores SIGPIPE and the shim blocks SIGCHLD; both would pass on to the container.)
pub fn reset_signals() {
    for signal in 1..=64 {
        // SAFETY: default dispositions run no code of ours; unchangeable signals just fail.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
    let none = nix::sys::signal::SigSet::empty();
    // Cannot fail with a valid set.
    let _ = none.thread_set_mask();
}
