//! System calls that have no safe wrapper, such as `fork`, pidfds and detached mounts.
//!
//! This is the crate's only module with `unsafe` code. Every function is safe to call, and each `unsafe` block
//! documents its assumptions.
#![allow(unsafe_code)] // Raw system calls are this module's whole purpose.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::sched::{CloneFlags, setns};
use tokio::io::unix::AsyncFd;

/// Runs `child` in a forked process, which exits with the closure's return value. Returns the child's PID.
///
/// Fails unless the caller is single-threaded, because a lock held by another thread would stay locked in the child.
pub fn fork_and_run(child: impl FnOnce() -> i32) -> io::Result<i32> {
    SingleThreadToken::check()?.fork(child)
}

/// Proof that this process is single-threaded. No thread may be started while the token exists. It allows a later fork
/// at a point where the thread count can no longer be checked.
pub struct SingleThreadToken(());

impl SingleThreadToken {
    /// Returns a token, or an error if the process has more than one thread.
    pub fn check() -> io::Result<Self> {
        let threads = std::fs::read_dir("/proc/self/task")?.count();
        if threads != 1 {
            return Err(io::Error::other(format!("refusing to fork with {threads} threads")));
        }
        Ok(Self(()))
    }

    /// Forks like [`fork_and_run`], without checking the thread count again.
    pub fn fork(self, child: impl FnOnce() -> i32) -> io::Result<i32> {
        // SAFETY: the token proves that the process is single-threaded, so the child may run ordinary code.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                let code =
                    std::panic::catch_unwind(std::panic::AssertUnwindSafe(child)).unwrap_or(101);
                // SAFETY: terminates the child without running the parent's exit handlers.
                unsafe { libc::_exit(code) }
            }
            pid => Ok(pid),
        }
    }
}

/// Loads a BPF cgroup device filter into the kernel. The program's encoding assumes a little-endian host.
pub fn load_device_filter(program: &[u64]) -> io::Result<OwnedFd> {
    const PROG_LOAD: i32 = 5;
    const CGROUP_DEVICE: u32 = 15;
    #[repr(C)]
    struct ProgLoadAttr {
        kind: u32,
        length: u32,
        program: *const u64,
        license: *const libc::c_char,
    }
    let length = u32::try_from(program.len()).map_err(io::Error::other)?;
    let license = c"Apache-2.0".as_ptr();
    let attr = ProgLoadAttr { kind: CGROUP_DEVICE, length, program: program.as_ptr(), license };
    // SAFETY: the kernel only reads the program, whose length is passed with it, and the licence string. A non-negative
    // result is a new descriptor.
    unsafe {
        match libc::syscall(libc::SYS_bpf, PROG_LOAD, &raw const attr, size_of::<ProgLoadAttr>()) {
            fd if fd >= 0 => Ok(OwnedFd::from_raw_fd(fd as RawFd)),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// Attaches a device filter to a cgroup, in addition to any existing filters.
pub fn attach_device_filter(cgroup: BorrowedFd<'_>, filter: BorrowedFd<'_>) -> io::Result<()> {
    const PROG_ATTACH: i32 = 8;
    const CGROUP_DEVICE: u32 = 6;
    const ALLOW_MULTI: u32 = 2;
    let raw = |fd: BorrowedFd<'_>| fd.as_raw_fd().unsigned_abs();
    let attr: [u32; 4] = [raw(cgroup), raw(filter), CGROUP_DEVICE, ALLOW_MULTI];
    // SAFETY: the attribute consists of four integers, and its size is passed with it.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, PROG_ATTACH, attr.as_ptr(), size_of_val(&attr)) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes stdin, which must be a terminal, the controlling terminal of this process's session.
pub fn set_controlling_terminal() -> io::Result<()> {
    // SAFETY: the ioctl's argument is an integer, not a pointer.
    match unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Closes all descriptors from 3 upward that are not listed in `keep`.
pub fn close_all_except(keep: &[RawFd]) {
    let mut keep: Vec<u32> =
        keep.iter().filter_map(|fd| u32::try_from(*fd).ok()).filter(|fd| *fd >= 3).collect();
    keep.sort_unstable();
    let mut first = 3;
    for fd in keep.into_iter().chain([u32::MAX]) {
        if fd > first {
            let last = if fd == u32::MAX { u32::MAX } else { fd - 1 };
            // SAFETY: the values that own these descriptors are copies from the parent, and the forked child never uses
            // them again.
            unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) };
        }
        first = fd.saturating_add(1);
    }
}

/// Closes every descriptor.
pub fn close_all() {
    // SAFETY: as in `close_all_except`, the forked child never uses the owners of these descriptors again.
    unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, 0) };
}

/// Opens a pidfd, which refers to the same process even if its PID is later reused.
pub fn pidfd_open(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: no pointers are passed, and a non-negative result is a new descriptor without another owner.
    unsafe {
        match libc::syscall(libc::SYS_pidfd_open, pid, 0) {
            fd if fd >= 0 => Ok(OwnedFd::from_raw_fd(fd as RawFd)),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// Registers a pollable file with tokio's reactor.
pub fn register_async_fd(file: File) -> io::Result<AsyncFd<File>> {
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

/// Returns the wait status of a process that another process reaped. Requires Linux 6.15 or later.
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

/// Joins the network namespace of `pid` and brings up its loopback interface, which is down in a new namespace. The
/// caller stays in that namespace, so it must be a short-lived process.
pub fn bring_up_loopback(pid: u32) -> io::Result<()> {
    setns(std::fs::File::open(format!("/proc/{pid}/ns/net"))?, CloneFlags::CLONE_NEWNET)?;
    let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: `ifreq` is plain data, for which all zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(b"lo") {
        *to = libc::c_char::from_ne_bytes([*from]);
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
    // SAFETY: the request is the structure that the kernel reads for this call.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The attributes of a mount that [`clone_mount`] creates.
#[derive(Clone, Copy, Default)]
pub struct MountAttributes<'a> {
    /// Whether the mount rejects writes.
    pub read_only: bool,
    /// Whether device nodes in the mount cannot be opened.
    pub no_devices: bool,
    /// Whether submounts are included. They get the same attributes.
    pub is_recursive: bool,
    /// A user namespace whose mapping translates the owners of the files.
    pub id_mapping: Option<BorrowedFd<'a>>,
}

/// Returns a private bind mount of `path` that is not attached to any mount namespace.
pub fn clone_mount(path: &Path, attributes: MountAttributes<'_>) -> io::Result<OwnedFd> {
    const MOUNT_ATTR_RDONLY: u64 = 0x1;
    const MOUNT_ATTR_NODEV: u64 = 0x4;
    const MOUNT_ATTR_IDMAP: u64 = 0x10_0000;
    const MS_PRIVATE: u64 = 1 << 18;
    let c_path = CString::new(path.as_os_str().as_bytes())?;
    let recursive = if attributes.is_recursive { libc::AT_RECURSIVE } else { 0 };
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | recursive.unsigned_abs();
    // SAFETY: the path is NUL-terminated; a non-negative result is a new descriptor.
    let tree = unsafe {
        match libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, c_path.as_ptr(), flags) {
            fd if fd >= 0 => OwnedFd::from_raw_fd(fd as RawFd),
            _ => return Err(io::Error::last_os_error()),
        }
    };
    let flags_to_set = u64::from(attributes.read_only) * MOUNT_ATTR_RDONLY
        + u64::from(attributes.no_devices) * MOUNT_ATTR_NODEV
        + u64::from(attributes.id_mapping.is_some()) * MOUNT_ATTR_IDMAP;
    let mapping = attributes.id_mapping.map_or(0, |fd| fd.as_raw_fd().unsigned_abs());
    let attributes: [u64; 4] = [flags_to_set, 0, MS_PRIVATE, mapping.into()];
    // SAFETY: an empty path with AT_EMPTY_PATH refers to the descriptor. The attributes are the four u64 fields of
    // `mount_attr`, and their size is passed with them.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | recursive,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    };
    if result == 0 { Ok(tree) } else { Err(io::Error::last_os_error()) }
}

/// Attaches a mount from [`clone_mount`] at `target`.
pub fn attach_mount(tree: BorrowedFd<'_>, target: &Path) -> io::Result<()> {
    let target = CString::new(target.as_os_str().as_bytes())?;
    // SAFETY: both paths are NUL-terminated, and the descriptor is open.
    let result = unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            target.as_ptr(),
            libc::MOVE_MOUNT_F_EMPTY_PATH,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns whether the kernel can change the attributes of a whole mount tree at once (Linux 5.12 or later).
pub fn supports_mount_setattr() -> bool {
    // SAFETY: kernels that have this system call reject the null arguments before reading anything.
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

/// Locks a whole file with `flock`. The lock is held until all copies of the descriptor are closed, including copies in
/// forks.
pub fn flock(file: &std::fs::File, operation: i32) -> io::Result<()> {
    // SAFETY: no pointers; the descriptor is open.
    match unsafe { libc::flock(file.as_raw_fd(), operation) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Takes ownership of a received descriptor.
///
/// Use this only for descriptors that `recvmsg` has just installed in this process.
pub fn adopt_received_fd(fd: RawFd) -> OwnedFd {
    // SAFETY: SCM_RIGHTS installed the descriptor for this process, and the message is parsed once.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Duplicates `fd` onto the standard descriptor `target` (0, 1 or 2).
pub fn replace_stdio(fd: impl AsFd, target: RawFd) -> io::Result<()> {
    // SAFETY: plain dup2; the standard streams are never owned by a Rust value in the shim.
    match unsafe { libc::dup2(fd.as_fd().as_raw_fd(), target) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Permanently installs a seccomp filter on this process and its future descendants.
///
/// The filter is installed with `SECCOMP_FILTER_FLAG_SPEC_ALLOW`. Without that flag, kernels before 5.16 enable
/// speculation mitigations for filtered processes, which makes interpreters up to twice as slow.
pub fn install_seccomp_filter(program: &[libc::sock_filter]) -> io::Result<()> {
    let filter = libc::sock_fprog {
        len: u16::try_from(program.len()).map_err(io::Error::other)?,
        filter: program.as_ptr().cast_mut(),
    };
    // SAFETY: the kernel only reads the program, whose length is passed with it.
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

/// Returns whether this process has a seccomp filter.
pub fn has_seccomp_filter() -> bool {
    // SAFETY: no pointers are passed. A filter that denies this call kills the process or returns an error.
    unsafe { libc::prctl(libc::PR_GET_SECCOMP, 0, 0, 0, 0) == 2 }
}

/// The way in which a process terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildExit {
    /// The process exited with this code.
    Code(u8),
    /// The process was killed by this signal.
    Signal(u8),
}

impl ChildExit {
    /// Decodes a wait status. Returns `None` if the process only stopped.
    pub fn from_wait_status(status: i32) -> Option<Self> {
        // Exit codes and signal numbers both fit into eight bits.
        let byte = |number: i32| u8::try_from(number & 0xff).unwrap_or_default();
        if libc::WIFEXITED(status) {
            Some(Self::Code(byte(libc::WEXITSTATUS(status))))
        } else if libc::WIFSIGNALED(status) {
            Some(Self::Signal(byte(libc::WTERMSIG(status))))
        } else {
            None
        }
    }

    /// Returns the exit code as a shell reports it, which is 128 plus the signal number for a killed process.
    pub fn shell_code(self) -> i32 {
        match self {
            Self::Code(code) => code.into(),
            Self::Signal(signal) => 128 + i32::from(signal),
        }
    }
}

/// Reaps one exited child, if there is any. This avoids nix's `waitpid`, which cannot represent real-time signals and
/// so loses children that are killed by them.
pub fn reap_child() -> Option<(u32, ChildExit)> {
    loop {
        let mut status = 0;
        // SAFETY: the status is written to a local variable.
        let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
        if pid <= 0 {
            return None;
        }
        if let Some(exit) = ChildExit::from_wait_status(status) {
            return Some((pid.unsigned_abs(), exit));
        }
    }
}

/// A signal returned by [`wait_for_signal`].
pub struct ReceivedSignal {
    /// The signal number.
    pub number: i32,
    /// Whether the kernel generated the signal (`SI_KERNEL`), for example for Ctrl-C in a terminal.
    pub is_from_kernel: bool,
}

/// Waits for any signal. The calling thread must have blocked all signals.
pub fn wait_for_signal() -> io::Result<ReceivedSignal> {
    const SI_KERNEL: i32 = 0x80;
    let all = nix::sys::signal::SigSet::all();
    let mut info = std::mem::MaybeUninit::<libc::siginfo_t>::zeroed();
    // SAFETY: both arguments outlive the call, which fills in the `siginfo_t`. All zeros are a valid `siginfo_t`.
    unsafe {
        match libc::sigwaitinfo(all.as_ref(), info.as_mut_ptr()) {
            -1 => Err(io::Error::last_os_error()),
            number => {
                let is_from_kernel = info.assume_init().si_code == SI_KERNEL;
                Ok(ReceivedSignal { number, is_from_kernel })
            }
        }
    }
}

/// Sends a signal to a child that has not been reaped yet.
pub fn signal_child(pid: i32, number: i32) {
    // SAFETY: no pointers are passed. Signalling a child that has just exited has no effect.
    unsafe { libc::kill(pid, number) };
}

/// Unblocks all signals and restores their default dispositions in a forked child. Rust ignores SIGPIPE and the shim
/// blocks SIGCHLD, and the container would inherit both settings.
pub fn reset_signals() {
    for signal in 1..=64 {
        // SAFETY: default dispositions run no handler code. The call just fails for signals that cannot be changed.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
    let empty = nix::sys::signal::SigSet::empty();
    // This cannot fail with a valid set.
    let _ = empty.thread_set_mask();
}
