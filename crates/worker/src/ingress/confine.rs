//! How the ingress process gives up what it has as root's child, before it reads a byte of a stranger.
//!
//! It keeps its listening sockets, its log, the panic record and the socket of its worker. It sees one folder, and no
//! network: its connections come from those sockets and from the traffic process. Much of this holds for the calling
//! thread and those that it starts later, so there must be no other yet.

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

use super::messages::Settings;

/// Threads of this process, and of those that it has replaced.
const PIDS_MAX: u64 = 256;

/// Closes all that was inherited but the log, and returns the sockets of HTTP and HTTPS. Call it before anything is opened.
pub(super) fn take_sockets(listens: [bool; 2]) -> io::Result<[Option<TcpListener>; 2]> {
    let names = fs::read_dir("/proc/self/fd")?.flatten().map(|entry| entry.file_name());
    let open: Vec<RawFd> = names.filter_map(|name| name.to_str()?.parse().ok()).collect();
    for number in open.into_iter().filter(|number| *number > 2) {
        #[expect(unsafe_code, reason = "inherited descriptors are plain numbers")]
        // SAFETY: nothing in this process owns it. That of the listing is closed already, which is an error only.
        unsafe {
            libc::close(number);
        }
    }
    let sockets =
        [io::stdin().as_fd().try_clone_to_owned()?, io::stdout().as_fd().try_clone_to_owned()?];
    let null = File::options().read(true).write(true).open("/dev/null")?;
    unistd::dup2_stdin(&null)?;
    unistd::dup2_stdout(&null)?;
    let [http, https] = sockets.map(TcpListener::from);
    Ok([listens[0].then_some(http), listens[1].then_some(https)])
}

/// Returns what shows how near it is to its bound of memory.
pub(super) fn confine(settings: &Settings) -> anyhow::Result<Option<MemoryLimit>> {
    // Or `ps` and `ss` would call it `exe`.
    prctl::set_name(c"cluster-ingress")?;
    // Without a terminal it can type into none.
    unistd::setsid().context("leaving the worker's session")?;
    let cgroup = IngressCgroup::below(&settings.cgroup_parent);
    let entered = cgroup.and_then(|cgroup| cgroup.enter(settings.memory_bytes, PIDS_MAX));
    let limit = entered.and_then(|folder| MemoryLimit::open(&folder));
    // Some machines boot without the memory controller. Containers run there too.
    let limit = limit
        .inspect_err(|error| tracing::warn!(%error, "ingress has no bound on its memory"))
        .ok();
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most).context("raising the limit of open files")?;
    setrlimit(Resource::RLIMIT_CORE, 0, 0).context("forbidding core dumps")?;
    umask(Mode::from_bits_truncate(0o077));
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC).context("leaving the network")?;
    unistd::chroot(&settings.root).context("entering its folder")?;
    unistd::chdir("/")?;
    drop_bounding_set().context("giving up capabilities")?;
    let (uid, gid) = (Uid::from_raw(settings.user.uid), Gid::from_raw(settings.user.gid));
    unistd::setgroups(&[]).context("leaving root's groups")?;
    unistd::setresgid(gid, gid, gid).with_context(|| format!("becoming group {gid}"))?;
    unistd::setresuid(uid, uid, uid).with_context(|| format!("becoming user {uid}"))?;
    anyhow::ensure!(unistd::chroot("/").is_err(), "it has kept root's capabilities");
    prctl::set_no_new_privs()?;
    // After the change of user, which sets this anew.
    memory::keep_private()?;
    forbid_connecting().context("restricting itself with Landlock")?;
    Ok(limit)
}

#[expect(unsafe_code, reason = "there is no safe function for it")]
fn drop_bounding_set() -> nix::Result<()> {
    for capability in 0..libc::c_ulong::from(u64::BITS) {
        // SAFETY: takes no pointer.
        match Errno::result(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability) }) {
            Err(Errno::EINVAL) => break,
            dropped => dropped?,
        };
    }
    Ok(())
}

/// The sockets that it is given belong to the machine's network and to the router's, and a TCP socket can be connected
/// anew. Linux 6.7 and later can forbid that.
#[expect(unsafe_code, reason = "there is no safe function for it")]
fn forbid_connecting() -> nix::Result<()> {
    const BIND_AND_CONNECT_TCP: u64 = 0b11;
    // `struct landlock_ruleset_attr`: what is handled of files, and of the network. No rule allows any of it.
    let handled: [u64; 2] = [0, BIND_AND_CONNECT_TCP];
    let (create, restrict) = (libc::SYS_landlock_create_ruleset, libc::SYS_landlock_restrict_self);
    // SAFETY: the kernel reads as many bytes as the array has.
    let made = unsafe { libc::syscall(create, handled.as_ptr(), size_of_val(&handled), 0) };
    // The kernel is older, or has it switched off.
    let Ok(ruleset @ 0..) = RawFd::try_from(made) else { return Ok(()) };
    // SAFETY: the kernel has just made it for this process.
    let ruleset = unsafe { OwnedFd::from_raw_fd(ruleset) };
    // SAFETY: takes no pointer.
    Errno::result(unsafe { libc::syscall(restrict, ruleset.as_raw_fd(), 0) }).map(drop)
}
