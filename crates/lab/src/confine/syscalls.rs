//! The manager's seccomp filter, and raw system calls for dropping privileges that have no safe wrapper.
//!
//! The filter allows systemd's groups `@default` and `@system-service` without `@privileged` (`systemd-analyze
//! syscall-filter`), minus the calls that other settings of the manager's systemd unit deny.
#![expect(unsafe_code, reason = "filters and capabilities are set by raw system calls")]

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use libc::*;

/// A condition on a system call argument. Only the lower 32 bits are compared.
enum ArgCondition {
    /// The argument must have one of these values, or the call fails with this errno.
    OneOf(&'static [u32], c_int),
    /// None of these bits may be set.
    NoBits(u32),
    /// These bits may not all be set at once.
    NotAllBits(u32),
    /// The call always fails with this errno.
    Deny(c_int),
}

const NAMESPACE_FLAGS: u32 = (CLONE_NEWNS
    | CLONE_NEWCGROUP
    | CLONE_NEWUTS
    | CLONE_NEWIPC
    | CLONE_NEWUSER
    | CLONE_NEWPID
    | CLONE_NEWNET) as u32;
const SETID_BITS: u32 = S_ISUID | S_ISGID;

/// Conditionally allowed system calls, as (system call number, argument index, condition).
const CONDITIONS: &[(c_long, u32, ArgCondition)] = &[
    // RestrictAddressFamilies
    (
        SYS_socket,
        0,
        ArgCondition::OneOf(
            &[AF_UNIX as u32, AF_INET as u32, AF_INET6 as u32, AF_NETLINK as u32],
            EAFNOSUPPORT,
        ),
    ),
    // RestrictNamespaces. seccomp cannot inspect the arguments of clone3, and ENOSYS makes libc fall back to clone.
    (SYS_clone, 0, ArgCondition::NoBits(NAMESPACE_FLAGS)),
    (SYS_clone3, 0, ArgCondition::Deny(ENOSYS)),
    // MemoryDenyWriteExecute
    (SYS_mmap, 2, ArgCondition::NotAllBits((PROT_WRITE | PROT_EXEC) as u32)),
    (SYS_mprotect, 2, ArgCondition::NoBits(PROT_EXEC as u32)),
    // RestrictSUIDSGID
    (SYS_fchmod, 1, ArgCondition::NoBits(SETID_BITS)),
    (SYS_fchmodat, 2, ArgCondition::NoBits(SETID_BITS)),
    #[cfg(target_arch = "x86_64")]
    (SYS_chmod, 1, ArgCondition::NoBits(SETID_BITS)),
    // RestrictRealtime
    (
        SYS_sched_setscheduler,
        1,
        ArgCondition::OneOf(&[SCHED_OTHER as u32, SCHED_BATCH as u32, SCHED_IDLE as u32], EPERM),
    ),
];

/// Builds a list of system call numbers. Invoke it with braces, so that rustfmt keeps the line breaks.
macro_rules! numbers {
    ($($call:ident)*) => { &[$($call),*] };
}

const ALLOWED: &[c_long] = numbers! {
    SYS_accept SYS_accept4 SYS_add_key SYS_bind SYS_brk SYS_capget SYS_chdir
    SYS_clock_getres SYS_clock_gettime SYS_clock_nanosleep SYS_close SYS_close_range
    SYS_connect SYS_copy_file_range SYS_dup SYS_dup3 SYS_epoll_create1 SYS_epoll_ctl
    SYS_epoll_pwait SYS_epoll_pwait2 SYS_eventfd2 SYS_execve SYS_execveat SYS_exit
    SYS_exit_group SYS_faccessat SYS_faccessat2 SYS_fadvise64 SYS_fallocate SYS_fchdir
    SYS_fcntl SYS_fdatasync SYS_fgetxattr SYS_flistxattr SYS_flock SYS_fremovexattr
    SYS_fsetxattr SYS_fstat SYS_fstatfs SYS_fsync SYS_ftruncate SYS_futex
    SYS_futex_waitv SYS_get_mempolicy SYS_get_robust_list SYS_getcpu SYS_getcwd
    SYS_getdents64 SYS_getegid SYS_geteuid SYS_getgid SYS_getgroups SYS_getitimer
    SYS_getpeername SYS_getpgid SYS_getpid SYS_getppid SYS_getpriority SYS_getrandom
    SYS_getresgid SYS_getresuid SYS_getrusage SYS_getsid SYS_getsockname SYS_getsockopt
    SYS_gettid SYS_gettimeofday SYS_getuid SYS_getxattr SYS_inotify_add_watch
    SYS_inotify_init1 SYS_inotify_rm_watch SYS_io_cancel SYS_io_destroy SYS_io_getevents
    SYS_io_setup SYS_io_submit SYS_io_uring_enter SYS_io_uring_register SYS_io_uring_setup
    SYS_ioctl SYS_ioprio_get SYS_ioprio_set SYS_kcmp SYS_keyctl SYS_kill SYS_lgetxattr
    SYS_linkat SYS_listen SYS_listxattr SYS_llistxattr SYS_lremovexattr SYS_lseek
    SYS_lsetxattr SYS_madvise SYS_mbind SYS_membarrier SYS_memfd_create SYS_migrate_pages
    SYS_mkdirat SYS_mlock SYS_mlock2 SYS_mlockall SYS_move_pages SYS_mq_getsetattr
    SYS_mq_notify SYS_mq_open SYS_mq_timedreceive SYS_mq_timedsend SYS_mq_unlink SYS_mremap
    SYS_msgctl SYS_msgget SYS_msgrcv SYS_msgsnd SYS_msync SYS_munlock SYS_munlockall
    SYS_munmap SYS_name_to_handle_at SYS_nanosleep SYS_newfstatat SYS_openat SYS_openat2
    SYS_pidfd_open SYS_pidfd_send_signal SYS_pipe2 SYS_ppoll SYS_prctl SYS_pread64
    SYS_preadv SYS_preadv2 SYS_prlimit64 SYS_process_madvise SYS_process_vm_readv
    SYS_process_vm_writev SYS_pselect6 SYS_pwrite64 SYS_pwritev SYS_pwritev2 SYS_read
    SYS_readahead SYS_readlinkat SYS_readv SYS_recvfrom SYS_recvmmsg SYS_recvmsg
    SYS_remap_file_pages SYS_removexattr SYS_renameat2 SYS_request_key SYS_restart_syscall
    SYS_rseq SYS_rt_sigaction SYS_rt_sigpending SYS_rt_sigprocmask SYS_rt_sigqueueinfo
    SYS_rt_sigreturn SYS_rt_sigsuspend SYS_rt_sigtimedwait SYS_rt_tgsigqueueinfo
    SYS_sched_get_priority_max SYS_sched_get_priority_min SYS_sched_getaffinity SYS_sched_getattr
    SYS_sched_getparam SYS_sched_getscheduler SYS_sched_rr_get_interval SYS_sched_setaffinity
    SYS_sched_setparam SYS_sched_yield SYS_semctl SYS_semget SYS_semop SYS_semtimedop
    SYS_sendfile SYS_sendmmsg SYS_sendmsg SYS_sendto SYS_set_mempolicy
    SYS_set_mempolicy_home_node SYS_set_robust_list SYS_set_tid_address SYS_setfsgid SYS_setgid
    SYS_setitimer SYS_setpgid SYS_setpriority SYS_setregid SYS_setresgid SYS_setsid
    SYS_setsockopt SYS_setxattr SYS_shmctl SYS_shmdt SYS_shmget SYS_shutdown
    SYS_sigaltstack SYS_signalfd4 SYS_socketpair SYS_splice SYS_statfs SYS_statx
    SYS_symlinkat SYS_sync SYS_syncfs SYS_sysinfo SYS_tee SYS_tgkill SYS_timer_create
    SYS_timer_delete SYS_timer_getoverrun SYS_timer_gettime SYS_timer_settime SYS_timerfd_create
    SYS_timerfd_gettime SYS_timerfd_settime SYS_times SYS_tkill SYS_truncate SYS_umask
    SYS_uname SYS_unlinkat SYS_userfaultfd SYS_utimensat SYS_vmsplice SYS_wait4
    SYS_waitid SYS_write SYS_writev
};

/// Legacy system calls that exist only on x86-64. Newer architectures have only their replacements.
#[cfg(target_arch = "x86_64")]
const LEGACY_ALLOWED: &[c_long] = numbers! {
    SYS_access SYS_alarm SYS_arch_prctl SYS_creat SYS_dup2 SYS_epoll_create
    SYS_epoll_ctl_old SYS_epoll_wait SYS_epoll_wait_old SYS_eventfd SYS_fchmodat2 SYS_fork
    SYS_futimesat SYS_get_thread_area SYS_getdents SYS_getpgrp SYS_getrlimit
    SYS_inotify_init SYS_link SYS_lstat SYS_mkdir SYS_open SYS_pause SYS_pipe
    SYS_poll SYS_readlink SYS_rename SYS_renameat SYS_rmdir SYS_select
    SYS_set_thread_area SYS_setrlimit SYS_signalfd SYS_stat SYS_symlink SYS_sync_file_range
    SYS_time SYS_unlink SYS_utime SYS_utimes SYS_vfork
};
#[cfg(not(target_arch = "x86_64"))]
const LEGACY_ALLOWED: &[c_long] = &[];

#[cfg(target_arch = "x86_64")]
const AUDIT_ARCH: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const AUDIT_ARCH: u32 = 0xc000_00b7;

/// Offsets in `struct seccomp_data`: the system call number, the architecture, and the arguments of 8 bytes each.
const NUMBER_OFFSET: u32 = 0;
const ARCH_OFFSET: u32 = 4;
const ARGS_OFFSET: u32 = 16;

const LOAD: u32 = BPF_LD | BPF_W | BPF_ABS;
const JUMP_IF_EQUAL: u32 = BPF_JMP | BPF_JEQ | BPF_K;
const JUMP_IF_SET: u32 = BPF_JMP | BPF_JSET | BPF_K;
const MASK: u32 = BPF_ALU | BPF_AND | BPF_K;
const RETURN: u32 = BPF_RET | BPF_K;

/// The kernel's `struct mount_attr`.
#[repr(C)]
struct MountAttr {
    set: u64,
    clear: u64,
    propagation: u64,
    userns: u64,
}

const ATTR_READ_ONLY: u64 = 1;

const fn instruction(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter { code: code as u16, jt, jf, k }
}

const fn deny(errno: c_int) -> sock_filter {
    instruction(RETURN, SECCOMP_RET_ERRNO | errno as u32, 0, 0)
}

const ALLOW: sock_filter = instruction(RETURN, SECCOMP_RET_ALLOW, 0, 0);

/// Compiles the instructions that run once the system call number has matched. Every path ends with a return.
fn compile_condition(arg_index: u32, condition: &ArgCondition) -> Vec<sock_filter> {
    let load = instruction(LOAD, ARGS_OFFSET + 8 * arg_index, 0, 0);
    match condition {
        ArgCondition::OneOf(values, errno) => {
            let allow_value = |value: &u32| [instruction(JUMP_IF_EQUAL, *value, 0, 1), ALLOW];
            let values = values.iter().flat_map(allow_value);
            std::iter::once(load).chain(values).chain([deny(*errno)]).collect()
        }
        ArgCondition::NoBits(bits) => {
            vec![load, instruction(JUMP_IF_SET, *bits, 0, 1), deny(EPERM), ALLOW]
        }
        ArgCondition::NotAllBits(bits) => {
            vec![
                load,
                instruction(MASK, *bits, 0, 0),
                instruction(JUMP_IF_EQUAL, *bits, 0, 1),
                deny(EPERM),
                ALLOW,
            ]
        }
        ArgCondition::Deny(errno) => vec![deny(*errno)],
    }
}

fn build_filter() -> Vec<sock_filter> {
    let mut filter = vec![
        instruction(LOAD, ARCH_OFFSET, 0, 0),
        instruction(JUMP_IF_EQUAL, AUDIT_ARCH, 1, 0),
        instruction(RETURN, SECCOMP_RET_KILL_PROCESS, 0, 0),
        instruction(LOAD, NUMBER_OFFSET, 0, 0),
    ];
    for (call, arg_index, condition) in CONDITIONS {
        let body = compile_condition(*arg_index, condition);
        // The cast is lossless: no condition has more than 255 instructions.
        filter.push(instruction(JUMP_IF_EQUAL, *call as u32, 0, body.len() as u8));
        filter.extend(body);
    }
    for call in ALLOWED.iter().chain(LEGACY_ALLOWED) {
        filter.extend([instruction(JUMP_IF_EQUAL, *call as u32, 0, 1), ALLOW]);
    }
    filter.push(deny(EPERM));
    filter
}

/// Irreversibly installs the seccomp filter for this process and its descendants.
pub(super) fn install_seccomp_filter() -> io::Result<()> {
    let mut filter = build_filter();
    let length = u16::try_from(filter.len()).map_err(io::Error::other)?;
    let program = sock_fprog { len: length, filter: filter.as_mut_ptr() };
    // SAFETY: the program and its instructions outlive the call, which copies them.
    let result =
        unsafe { prctl(PR_SET_SECCOMP, c_ulong::from(SECCOMP_MODE_FILTER), &raw const program) };
    check_errno(result.into())
}

/// Empties the capability bounding set, so that no later `exec` can regain a capability.
pub(super) fn drop_capabilities() -> io::Result<()> {
    for capability in 0..64 as c_ulong {
        // SAFETY: the arguments are plain integers.
        match check_errno(unsafe { prctl(PR_CAPBSET_DROP, capability) }.into()) {
            // EINVAL means that the number is above the kernel's last capability.
            Err(error) if error.raw_os_error() == Some(EINVAL) => break,
            dropped => dropped?,
        }
    }
    Ok(())
}

/// Makes the mount at `path` and all mounts below it read-only.
pub(super) fn make_read_only(path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let attr = MountAttr { set: ATTR_READ_ONLY, clear: 0, propagation: 0, userns: 0 };
    let (recursive, size) = (AT_RECURSIVE as c_long, size_of::<MountAttr>());
    // SAFETY: `path` and `attr` outlive the call, and `size` is the size of `attr`.
    check_errno(unsafe {
        syscall(
            SYS_mount_setattr,
            AT_FDCWD as c_long,
            path.as_ptr(),
            recursive,
            &raw const attr,
            size,
        )
    })
}

fn check_errno(result: c_long) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_jumps_stay_in_bounds() {
        let filter = build_filter();
        for (index, instruction) in filter
            .iter()
            .enumerate()
            .filter(|(_, instruction)| instruction.code & 7 == BPF_JMP as u16)
        {
            assert!(
                index + 1 + usize::from(instruction.jt.max(instruction.jf)) < filter.len(),
                "instruction {index}"
            );
        }
        assert!(filter.len() < 4096, "the filter exceeds the kernel's limit");
    }
}
