//! Sandboxes the ingress process: it drops the privileges that it inherited from root before it reads any client data.
//!
//! The process keeps its listening sockets, its stderr, the file in which it records panics, and the socket for its
//! worker. It sees one directory and has no network of its own: its connections come from the listening sockets and
//! from the worker's traffic process. Many of the restrictions apply only to the calling thread and to threads that it
//! starts later, so no other thread may exist yet.

use std::fs::{self, File};
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};

use anyhow::Context as _;
use cluster_daemon::memory;
use cluster_ingress::MemoryLimit;
use cluster_runtime::IngressCgroup;
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{self, Gid, Uid};

use super::messages::IngressSettings;

/// Maximum number of threads in the cgroup, which holds this process and the processes that it replaced.
const PIDS_MAX: u64 = 256;

/// Closes all inherited descriptors except stderr, and returns the HTTP and HTTPS listeners, which were passed as stdin
/// and stdout. Call this before opening any file.
pub(super) fn take_sockets(is_listening: [bool; 2]) -> io::Result<[Option<TcpListener>; 2]> {
    let names = fs::read_dir("/proc/self/fd")?.flatten().map(|entry| entry.file_name());
    let open: Vec<RawFd> = names.filter_map(|name| name.to_str()?.parse().ok()).collect();
    for fd in open.into_iter().filter(|fd| *fd > 2) {
        #[expect(unsafe_code, reason = "inherited descriptors are raw integers")]
        // SAFETY: nothing in this process owns the descriptor. The descriptor of the directory listing is already
        // closed, so closing it again only returns an error.
        unsafe {
            libc::close(fd);
        }
    }
    let sockets =
        [io::stdin().as_fd().try_clone_to_owned()?, io::stdout().as_fd().try_clone_to_owned()?];
    let null = File::options().read(true).write(true).open("/dev/null")?;
    unistd::dup2_stdin(&null)?;
    unistd::dup2_stdout(&null)?;
    let [http, https] = sockets.map(TcpListener::from);
    Ok([is_listening[0].then_some(http), is_listening[1].then_some(https)])
}

/// Applies the sandbox. Returns a handle for monitoring memory usage against the cgroup's limit, if there is one.
pub(super) fn enter_sandbox(settings: &IngressSettings) -> anyhow::Result<Option<MemoryLimit>> {
    // Set the process name, or `ps` and `ss` would show `exe`.
    prctl::set_name(c"cluster-ingress")?;
    // Without a controlling terminal, the process cannot inject terminal input.
    unistd::setsid().context("leaving the worker's session")?;
    let cgroup = IngressCgroup::from_parent(&settings.cgroup_parent);
    let entered = cgroup.and_then(|cgroup| cgroup.enter(settings.memory_bytes, PIDS_MAX));
    let limit = entered.and_then(|dir| MemoryLimit::open(&dir));
    // Some hosts boot without the memory controller. That is not fatal, because such hosts run containers too.
    let limit = limit
        .inspect_err(|error| tracing::warn!(%error, "ingress runs without a memory limit"))
        .ok();
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)
        .context("raising the limit of open files")?;
    setrlimit(Resource::RLIMIT_CORE, 0, 0).context("disabling core dumps")?;
    umask(Mode::from_bits_truncate(0o077));
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC)
        .context("creating network and IPC namespaces")?;
    unistd::chroot(&settings.root).context("changing the root directory")?;
    unistd::chdir("/")?;
    drop_capability_bounding_set().context("dropping capabilities")?;
    let (uid, gid) = (Uid::from_raw(settings.user.uid), Gid::from_raw(settings.user.gid));
    unistd::setgroups(&[]).context("dropping supplementary groups")?;
    unistd::setresgid(gid, gid, gid).with_context(|| format!("switching to group {gid}"))?;
    unistd::setresuid(uid, uid, uid).with_context(|| format!("switching to user {uid}"))?;
    anyhow::ensure!(unistd::chroot("/").is_err(), "the process still has root's capabilities");
    prctl::set_no_new_privs()?;
    // This must follow the change of user, which resets the dumpable flag.
    memory::disable_dumps()?;
    forbid_bind_and_connect().context("applying Landlock rules")?;
    Ok(limit)
}

#[expect(unsafe_code, reason = "there is no safe function for it")]
fn drop_capability_bounding_set() -> nix::Result<()> {
    for capability in 0..libc::c_ulong::from(u64::BITS) {
        // SAFETY: the call takes no pointers.
        match Errno::result(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability) }) {
            Err(Errno::EINVAL) => break,
            dropped => dropped?,
        };
    }
    Ok(())
}

/// Forbids TCP `bind` and `connect` with Landlock, on Linux 6.7 and later. The sockets that the process receives belong
/// to the host's and the router's network namespaces. A TCP socket can be reconnected to another address, so a
/// compromised process could otherwise use them to escape its empty network namespace.
#[expect(unsafe_code, reason = "there is no safe function for it")]
fn forbid_bind_and_connect() -> nix::Result<()> {
    const BIND_AND_CONNECT_TCP: u64 = 0b11;
    // This is `struct landlock_ruleset_attr`: the handled file system and network access rights. No rule grants any of
    // them.
    let handled: [u64; 2] = [0, BIND_AND_CONNECT_TCP];
    let (create, restrict) = (libc::SYS_landlock_create_ruleset, libc::SYS_landlock_restrict_self);
    // SAFETY: the kernel reads exactly as many bytes as the array has.
    let result = unsafe { libc::syscall(create, handled.as_ptr(), size_of_val(&handled), 0) };
    // On failure, the kernel is too old or has Landlock disabled.
    let Ok(ruleset @ 0..) = RawFd::try_from(result) else { return Ok(()) };
    // SAFETY: the kernel has just created the descriptor for this process.
    let ruleset = unsafe { OwnedFd::from_raw_fd(ruleset) };
    // SAFETY: the call takes no pointers.
    Errno::result(unsafe { libc::syscall(restrict, ruleset.as_raw_fd(), 0) }).map(drop)
}
