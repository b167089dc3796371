//! Named network namespaces, visible to `ip netns` under /run/netns.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread;

use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, statfs};
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::error::{LabError, Result};

/// The name of the client namespace, which is also accepted as a target for commands.
pub(crate) const CLIENT: &str = "client";

const NETNS_DIR: &str = "/run/netns";

/// Returns the path of the namespace's file.
pub(crate) fn path(name: &str) -> PathBuf {
    Path::new(NETNS_DIR).join(name)
}

/// Creates a named namespace. A short-lived thread unshares its network namespace and bind-mounts it onto the file.
pub(crate) fn create(name: &str) -> Result<()> {
    let file = path(name);
    fs::create_dir_all(NETNS_DIR)
        .map_err(|source| LabError::file("creating", NETNS_DIR, source))?;
    make_dir_shared()
        .map_err(|source| LabError::system("making a shared mount of", NETNS_DIR, source))?;
    File::create_new(&file).map_err(|source| LabError::file("creating", &file, source))?;
    let target = file.clone();
    let mount_thread = thread::spawn(move || -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let none = None::<&str>;
        mount(Some("/proc/thread-self/ns/net"), &target, none, MsFlags::MS_BIND, none)?;
        Ok(())
    });
    join_thread(mount_thread)
        .map_err(|source| LabError::system("creating the network namespace", name, source))
}

/// Makes /run/netns a shared mount point, as the first `ip netns add` since boot would. Otherwise a later `ip netns
/// add` would bind the directory recursively onto itself and hide the lab's earlier mounts. A hidden mount cannot be
/// unmounted, so its file could not be removed.
fn make_dir_shared() -> io::Result<()> {
    // iproute2 takes the same lock, so that the directory is bound only once.
    let dir = File::open(NETNS_DIR)?;
    let _lock = Flock::lock(dir, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
    let none = None::<&str>;
    let make_shared = || mount(none, NETNS_DIR, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none);
    match make_shared() {
        // The directory is not a mount point yet.
        Err(nix::Error::EINVAL) => {
            mount(Some(NETNS_DIR), NETNS_DIR, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
            Ok(make_shared()?)
        }
        result => Ok(result?),
    }
}

/// Returns whether the namespace exists. A crash may leave the file without a namespace mounted on it.
pub(crate) fn exists(name: &str) -> bool {
    statfs(&path(name)).is_ok_and(|stats| stats.filesystem_type() == NSFS_MAGIC)
}

/// Unmounts and deletes the namespace's file. Succeeds if it does not exist. The kernel frees the namespace when its
/// last process exits.
pub(crate) fn remove(name: &str) -> Result<()> {
    let file = path(name);
    match umount2(&file, MntFlags::MNT_DETACH) {
        // EINVAL: the file exists but is not a mount point, which can happen after a crash.
        Ok(()) | Err(nix::Error::ENOENT | nix::Error::EINVAL) => {}
        Err(errno) => return Err(LabError::system("unbinding the network namespace", name, errno)),
    }
    let removed = match fs::remove_file(&file) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => unlink_hidden_mount(&file),
        removed => removed,
    };
    match removed {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(LabError::file("removing", file, source))
        }
        _ => Ok(()),
    }
}

/// Removes a file that is the mount point of a hidden mount (see [`make_dir_shared`]), which no path can unmount.
///
/// The kernel refuses to unlink a mount point only if the mount is in the caller's mount namespace. If the mount exists
/// only in other namespaces, the unlink succeeds and detaches it there. A thread therefore creates a private namespace,
/// unmounts its own copies of the mounts, and then unlinks the file.
fn unlink_hidden_mount(file: &Path) -> io::Result<()> {
    let file = file.to_owned();
    join_thread(thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none)?;
        // The descriptor stays usable after its mount is detached.
        let dir = File::open(NETNS_DIR)?;
        while umount2(NETNS_DIR, MntFlags::MNT_DETACH).is_ok() {}
        while umount2(&file, MntFlags::MNT_DETACH).is_ok() {}
        Ok(unlinkat(&dir, file.file_name().unwrap_or_default(), UnlinkatFlags::NoRemoveDir)?)
    }))
}

/// Returns the names of all namespaces that begin with `prefix`.
pub(crate) fn names(prefix: &str) -> Vec<String> {
    let Ok(entries) = fs::read_dir(NETNS_DIR) else {
        return Vec::new();
    };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.starts_with(prefix)).collect()
}

/// Moves the calling thread into the namespace permanently. Call this only on a dedicated thread.
pub(crate) fn move_thread_into(file: &File) -> io::Result<()> {
    Ok(setns(file, CloneFlags::CLONE_NEWNET)?)
}

/// Runs `action` on a new thread inside the namespace.
pub(crate) fn run_in<T: Send + 'static>(
    name: &str,
    action: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let file = path(name);
    let namespace =
        File::open(&file).map_err(|source| LabError::file("opening namespace", file, source))?;
    let handle = thread::spawn(move || {
        move_thread_into(&namespace)?;
        action()
    });
    join_thread(handle)
        .map_err(|source| LabError::system("working inside the network namespace", name, source))
}

fn join_thread<T>(thread: thread::JoinHandle<io::Result<T>>) -> io::Result<T> {
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs `test` on a thread whose /run is empty, as it is after a boot.
    fn with_empty_run_dir(test: fn()) {
        if !nix::unistd::geteuid().is_root() {
            return eprintln!("SKIPPED: mounts need root");
        }
        let isolated = thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            let none = None::<&str>;
            mount(none, "/", none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none).unwrap();
            mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), none).unwrap();
            test();
        });
        isolated.join().unwrap();
    }

    fn ip_netns_add(name: &str) {
        assert!(Command::new("ip").args(["netns", "add", name]).status().unwrap().success());
    }

    fn mount_count(name: &str) -> usize {
        let mounts = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
        mounts.matches(&format!(" {} ", path(name).display())).count()
    }

    #[test]
    fn iproute2_does_not_hide_an_earlier_namespace() {
        with_empty_run_dir(|| {
            create("ours").unwrap();
            ip_netns_add("theirs");
            assert_eq!(mount_count("ours"), 1);
            remove("ours").unwrap();
            assert_eq!(names(""), ["theirs"]);
        });
    }

    #[test]
    fn namespace_hidden_by_iproute2_is_removed() {
        with_empty_run_dir(|| {
            // Releases up to 0.3.0 bound their namespaces in a plain directory.
            fs::create_dir(NETNS_DIR).unwrap();
            File::create(path("old")).unwrap();
            let (current_netns, none) = ("/proc/thread-self/ns/net", None::<&str>);
            mount(Some(current_netns), &path("old"), none, MsFlags::MS_BIND, none).unwrap();
            ip_netns_add("theirs");
            assert_eq!(mount_count("old"), 2);
            remove("old").unwrap();
            assert_eq!((names(""), mount_count("old")), (vec!["theirs".to_owned()], 0));
            assert!(exists("theirs"));
        });
    }
}
