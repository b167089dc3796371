//! Replaces a socket that is mounted in a running container.
//!
//! A mount shows one inode, and nobody can listen at that one again. Keeping the listener in another process would only
//! move the problem to that one's death.
//!
//! *Guarantees*: the container decides where the target leads, and the process id may be another's by now. So nothing is
//! unmounted but one of the named sockets, and that by its descriptor.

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

pub fn replace(pid: u32, target: &Path, earlier: &[PathBuf], new: &Path) -> io::Result<()> {
    let inode = |file: fs::Metadata| (file.dev(), file.ino());
    let earlier: Vec<_> = earlier.iter().flat_map(fs::metadata).map(inode).collect();
    let mount = detached_mount(new)?;
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    let descriptors = File::open("/proc/self/fd")?;
    let inside = || {
        unshare(CloneFlags::CLONE_FS)?;
        setns(&namespace, CloneFlags::CLONE_NEWNS)?;
        let old = open(target)?;
        if !earlier.contains(&inode(old.metadata()?)) {
            return Err(io::Error::other("the container has something else there"));
        }
        fchdir(&descriptors)?;
        umount2(old.as_raw_fd().to_string().as_str(), MntFlags::MNT_DETACH)?;
        attach(&mount, &open(target)?)?;
        // As all mounts of containers: it was cloned from one that the machine shares.
        let (own, none) = (mount.as_raw_fd().to_string(), None::<&str>);
        Ok(nix::mount::mount(none, own.as_str(), none, MsFlags::MS_PRIVATE, none)?)
    };
    // A thread that has entered the container must do nothing else.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, inside)?;
        thread.join().map_err(|_| io::Error::other("the thread that mounts has panicked"))?
    })
}

fn open(target: &Path) -> io::Result<File> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
    Ok(openat2(AT_FDCWD, target, how)?.into())
}

/// A bind mount of the file that belongs to no namespace yet.
#[expect(unsafe_code, reason = "nix has no open_tree")]
fn detached_mount(source: &Path) -> io::Result<OwnedFd> {
    let source = CString::new(source.as_os_str().as_bytes())?;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    // SAFETY: the path outlives the call.
    let opened =
        unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, source.as_ptr(), flags) };
    let opened = RawFd::try_from(Errno::result(opened)?).map_err(io::Error::other)?;
    // SAFETY: the kernel has just made it, and nothing else has it.
    Ok(unsafe { OwnedFd::from_raw_fd(opened) })
}

#[expect(unsafe_code, reason = "nix has no move_mount")]
fn attach(mount: &OwnedFd, place: &File) -> io::Result<()> {
    let (from, to, no_path) = (mount.as_raw_fd(), place.as_raw_fd(), c"".as_ptr());
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH;
    // SAFETY: both descriptors are open, and the path is static.
    let moved = unsafe { libc::syscall(libc::SYS_move_mount, from, no_path, to, no_path, flags) };
    Ok(Errno::result(moved).map(drop)?)
}
