//! Replaces a socket that is bind-mounted in a running container.
//!
//! A bind mount refers to one inode, and a socket inode cannot be listened on again after its listener has closed.
//! Keeping the listener in another process would only move the problem to that process's exit.
//!
//! *Guarantees*: the container controls how the target path resolves, and the PID may have been reused. Therefore only
//! one of the given stale sockets is ever unmounted, and it is addressed by file descriptor, not by path.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::fchdir;

/// Unmounts the socket at `target` in the container of process `pid`, and mounts the socket `new` in its place. Fails
/// unless the mounted socket is one of the `stale` sockets.
pub fn replace(pid: u32, target: &Path, stale: &[PathBuf], new: &Path) -> io::Result<()> {
    let inode = |file: fs::Metadata| (file.dev(), file.ino());
    let stale_inodes: Vec<_> = stale.iter().flat_map(fs::metadata).map(inode).collect();
    let mount = detached_mount(new)?;
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    let fd_dir = File::open("/proc/self/fd")?;
    let swap_mount = || {
        unshare(CloneFlags::CLONE_FS)?;
        setns(&namespace, CloneFlags::CLONE_NEWNS)?;
        let old = open_target(target)?;
        if !stale_inodes.contains(&inode(old.metadata()?)) {
            return Err(io::Error::other(
                "the mount target in the container is not a known socket",
            ));
        }
        fchdir(&fd_dir)?;
        umount2(old.as_raw_fd().to_string().as_str(), MntFlags::MNT_DETACH)?;
        attach_mount(&mount, &open_target(target)?)?;
        // Make the mount private, like all container mounts: it was cloned from a shared mount of the host.
        let (mount_path, none) = (mount.as_raw_fd().to_string(), None::<&str>);
        Ok(nix::mount::mount(none, mount_path.as_str(), none, MsFlags::MS_PRIVATE, none)?)
    };
    // Use a dedicated thread: after entering the container's mount namespace, a thread must do no other work.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, swap_mount)?;
        thread.join().map_err(|_| io::Error::other("the mount thread panicked"))?
    })
}

fn open_target(target: &Path) -> io::Result<File> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
    Ok(openat2(AT_FDCWD, target, how)?.into())
}

/// Creates a bind mount of `source` that is not attached to any mount namespace yet.
#[expect(unsafe_code, reason = "nix has no open_tree")]
fn detached_mount(source: &Path) -> io::Result<OwnedFd> {
    let source = CString::new(source.as_os_str().as_bytes())?;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    // SAFETY: the path outlives the call.
    let opened =
        unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, source.as_ptr(), flags) };
    let opened = RawFd::try_from(Errno::result(opened)?).map_err(io::Error::other)?;
    // SAFETY: the kernel has just created the descriptor, and it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(opened) })
}

#[expect(unsafe_code, reason = "nix has no move_mount")]
fn attach_mount(mount: &OwnedFd, target: &File) -> io::Result<()> {
    let (from, to, no_path) = (mount.as_raw_fd(), target.as_raw_fd(), c"".as_ptr());
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH;
    // SAFETY: both descriptors are open, and the path is static.
    let moved = unsafe { libc::syscall(libc::SYS_move_mount, from, no_path, to, no_path, flags) };
    Ok(Errno::result(moved).map(drop)?)
}
