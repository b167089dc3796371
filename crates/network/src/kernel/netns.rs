//! Network namespaces that are pinned (kept alive) by a bind mount on a file.
//!
//! Entering a namespace changes the calling thread permanently, so each operation runs on a dedicated, short-lived
//! thread, never on a thread of the runtime or its blocking pool.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::fstat;
use nix::sys::statfs::fstatfs;
use tokio::sync::oneshot;

use super::netlink::Netlink;

/// An open network namespace and a netlink socket inside it.
#[derive(Debug)]
pub struct OpenNetns {
    pub netns: OwnedFd,
    pub netlink: Netlink,
}

/// Creates a namespace, writes `sysctls` in it and pins it to `path`, which
/// must not exist yet. Leaves nothing behind when it fails.
pub async fn create(path: &Path, sysctls: &'static [Sysctl]) -> io::Result<OpenNetns> {
    let path = path.to_owned();
    run_on_new_thread(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        for sysctl in sysctls {
            sysctl.write()?;
        }
        let netns = OwnedFd::from(File::open(THREAD_NETNS_PATH)?);
        let netlink = Netlink::open()?;
        File::create_new(&path)?;
        let none = None::<&str>;
        if let Err(error) = mount(Some(THREAD_NETNS_PATH), &path, none, MsFlags::MS_BIND, none) {
            let _ = fs::remove_file(&path);
            return Err(error.into());
        }
        Ok(OpenNetns { netns, netlink })
    })
    .await
}

/// Opens the namespace pinned to `path`. Returns `None` if the file pins no namespace.
pub async fn open(path: &Path) -> io::Result<Option<OpenNetns>> {
    let Some(netns) = open_pinned(path)? else { return Ok(None) };
    run_on_new_thread(move || {
        setns(&netns, CloneFlags::CLONE_NEWNET)?;
        let netlink = Netlink::open()?;
        Ok(Some(OpenNetns { netns, netlink }))
    })
    .await
}

/// Runs `work` in `netns`, on a dedicated thread that has entered the tokio runtime.
pub async fn run_in<T: Send + 'static>(
    netns: BorrowedFd<'_>,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let netns = netns.try_clone_to_owned()?;
    run_on_new_thread(move || {
        setns(&netns, CloneFlags::CLONE_NEWNET)?;
        work()
    })
    .await
}

/// Runs `work` in a new namespace, which is deleted afterwards.
pub async fn run_in_scratch<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    run_on_new_thread(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        Ok(work())
    })
    .await
}

/// Pins an existing namespace to `path` again, after another program removed the file.
pub fn pin(netns: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    unpin(path)?;
    File::create_new(path)?;
    let (none, fd_path) = (None::<&str>, format!("/proc/self/fd/{}", netns.as_raw_fd()));
    Ok(mount(Some(fd_path.as_str()), path, none, MsFlags::MS_BIND, none)?)
}

/// Returns whether `path` pins the namespace `netns`.
pub fn is_pinned(netns: BorrowedFd<'_>, path: &Path) -> io::Result<bool> {
    let Some(pinned_fd) = open_pinned(path)? else { return Ok(false) };
    Ok(fstat(pinned_fd)?.st_ino == fstat(netns)?.st_ino)
}

/// Runs `work` in the namespace pinned to `path`. Returns `None` if the file pins no namespace.
pub async fn run_in_pinned<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<Option<T>> {
    let Some(netns) = open_pinned(path)? else { return Ok(None) };
    run_on_new_thread(move || {
        setns(&netns, CloneFlags::CLONE_NEWNET)?;
        work().map(Some)
    })
    .await
}

/// Mounts a file system on a directory for pinned namespaces, so that a process can remove all of them from its own mount
/// table at once. Does nothing if the directory is already a mount point, or has files that the mount would hide.
pub fn mount_pin_dir(dir: &Path) -> io::Result<()> {
    let is_mount_point = dir.metadata()?.dev() != dir.join("..").metadata()?.dev();
    if is_mount_point || fs::read_dir(dir)?.next().is_some() {
        return Ok(());
    }
    Ok(mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::empty(), Some("mode=0700,size=4k"))?)
}

/// Opens the file at `path`. Returns `None` if it is missing or pins no namespace.
pub fn open_pinned(path: &Path) -> io::Result<Option<OwnedFd>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    Ok(is_netns(file.as_fd())?.then(|| OwnedFd::from(file)))
}

/// Unmounts the namespace and removes its file. Succeeds if either is already gone.
pub fn unpin(path: &Path) -> io::Result<()> {
    // A crash can leave several mounts stacked on one file.
    for _ in 0..MAX_MOUNTS_PER_FILE {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            Err(nix::Error::EINVAL | nix::Error::ENOENT) => break,
            Err(error) => return Err(error.into()),
        }
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// A kernel setting below `/proc/sys` of the current network namespace.
#[derive(Debug)]
pub struct Sysctl {
    pub key: &'static str,
    pub value: &'static str,
    /// Whether to continue if the kernel lacks or rejects the setting.
    pub optional: bool,
}

impl Sysctl {
    pub fn write(&self) -> io::Result<()> {
        let path = Path::new("/proc/sys").join(self.key);
        // If /proc is read-only, the setting may already have the desired value.
        if fs::read_to_string(&path).is_ok_and(|value| value.trim() == self.value) {
            return Ok(());
        }
        match fs::write(&path, self.value) {
            Err(error) if self.optional => {
                tracing::debug!(key = self.key, %error, "failed to set an optional sysctl");
                Ok(())
            }
            Err(error) => Err(io::Error::new(
                error.kind(),
                format!("cannot write {}: {error}", path.display()),
            )),
            Ok(()) => Ok(()),
        }
    }
}

/// The network namespace of the calling thread, which may differ from that of the process.
const THREAD_NETNS_PATH: &str = "/proc/thread-self/ns/net";
const MAX_MOUNTS_PER_FILE: usize = 8;
/// File system type that namespace files report (linux/magic.h).
const NSFS_MAGIC: i64 = 0x6e73_6673;

fn is_netns(file: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(fstatfs(file)?.filesystem_type().0 == NSFS_MAGIC)
}

async fn run_on_new_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let runtime = tokio::runtime::Handle::current();
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().name("netns".to_owned()).spawn(move || {
        let _entered = runtime.enter();
        let _ = sender.send(work());
    })?;
    receiver.await.map_err(|_| io::Error::other("the namespace thread panicked"))?
}
