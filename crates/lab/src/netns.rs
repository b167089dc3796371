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

use crate::error::{Error, Result};

/// The name of the client's namespace, also accepted as a place to run commands.
pub(crate) const CLIENT: &str = "client";

const FOLDER: &str = "/run/netns";

/// The file that names the namespace.
pub(crate) fn path(name: &str) -> PathBuf {
    Path::new(FOLDER).join(name)
}

/// Creates the namespace; a thread enters it, binds it to its name and ends.
pub(crate) fn create(name: &str) -> Result<()> {
    let file = path(name);
    fs::create_dir_all(FOLDER).map_err(|source| Error::file("creating", FOLDER, source))?;
    share_folder().map_err(|source| Error::system("making a shared mount of", FOLDER, source))?;
    File::create_new(&file).map_err(|source| Error::file("creating", &file, source))?;
    let target = file.clone();
    let bound = thread::spawn(move || -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let none = None::<&str>;
        mount(Some("/proc/thread-self/ns/net"), &target, none, MsFlags::MS_BIND, none)?;
        Ok(())
    });
    joined(bound).map_err(|source| Error::system("creating the network namespace", name, source))
}

/// Makes the folder a shared mount point, as the first `ip netns add` since boot would. That command binds the folder
/// recursively onto itself, which hides all earlier mounts in it, and a hidden mount keeps its file from being removed.
fn share_folder() -> io::Result<()> {
    // iproute2 takes the same lock, so that the folder is bound only once.
    let folder = File::open(FOLDER)?;
    let _lock = Flock::lock(folder, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
    let none = None::<&str>;
    let share = || mount(none, FOLDER, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none);
    match share() {
        // The folder is not a mount point yet.
        Err(nix::Error::EINVAL) => {
            mount(Some(FOLDER), FOLDER, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
            Ok(share()?)
        }
        shared => Ok(shared?),
    }
}

/// Whether the name leads to a namespace; a crash may leave the bare file.
pub(crate) fn exists(name: &str) -> bool {
    statfs(&path(name)).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC)
}

/// Removes name and namespace; one that does not exist is fine. The kernel frees it when its
/// last process is gone.
pub(crate) fn remove(name: &str) -> Result<()> {
    let file = path(name);
    match umount2(&file, MntFlags::MNT_DETACH) {
        // EINVAL: the file is there but nothing is bound to it, as a crash may leave it.
        Ok(()) | Err(nix::Error::ENOENT | nix::Error::EINVAL) => {}
        Err(errno) => return Err(Error::system("unbinding the network namespace", name, errno)),
    }
    let removed = match fs::remove_file(&file) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => unlink_hidden_mount(&file),
        removed => removed,
    };
    match removed {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(Error::file("removing", file, source))
        }
        _ => Ok(()),
    }
}

/// Removes a file that is the mount point of a hidden mount (see [`share_folder`]), which no path can unmount.
///
/// The kernel refuses to unlink a mount point only if the mount is in the caller's mount namespace, and detaches the
/// mounts of all other namespaces. So a thread with a private namespace drops its copies of the mounts first.
fn unlink_hidden_mount(file: &Path) -> io::Result<()> {
    let file = file.to_owned();
    joined(thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none)?;
        // Stays usable when its mount is detached.
        let folder = File::open(FOLDER)?;
        while umount2(FOLDER, MntFlags::MNT_DETACH).is_ok() {}
        while umount2(&file, MntFlags::MNT_DETACH).is_ok() {}
        Ok(unlinkat(&folder, file.file_name().unwrap_or_default(), UnlinkatFlags::NoRemoveDir)?)
    }))
}

/// The names of all namespaces that begin with `prefix`.
pub(crate) fn names(prefix: &str) -> Vec<String> {
    let Ok(entries) = fs::read_dir(FOLDER) else {
        return Vec::new();
    };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.starts_with(prefix)).collect()
}

/// Moves the calling thread into the namespace, for good: only for threads of one's own.
pub(crate) fn enter_thread(file: &File) -> io::Result<()> {
    Ok(setns(file, CloneFlags::CLONE_NEWNET)?)
}

/// Runs `act` on a thread inside the namespace.
pub(crate) fn inside<T: Send + 'static>(
    name: &str,
    act: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let file = path(name);
    let namespace =
        File::open(&file).map_err(|source| Error::file("opening namespace", file, source))?;
    let ran = thread::spawn(move || {
        enter_thread(&namespace)?;
        act()
    });
    joined(ran)
        .map_err(|source| Error::system("working inside the network namespace", name, source))
}

fn joined<T>(thread: thread::JoinHandle<io::Result<T>>) -> io::Result<T> {
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs `test` on a thread whose /run is empty, as after a boot.
    fn after_boot(test: fn()) {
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
        after_boot(|| {
            create("ours").unwrap();
            ip_netns_add("theirs");
            assert_eq!(mount_count("ours"), 1);
            remove("ours").unwrap();
            assert_eq!(names(""), ["theirs"]);
        });
    }

    #[test]
    fn a_namespace_that_iproute2_has_hidden_is_removed() {
        after_boot(|| {
            // Releases up to 0.3.0 bound their namespaces in a plain directory.
            fs::create_dir(FOLDER).unwrap();
            File::create(path("old")).unwrap();
            let (own, none) = ("/proc/thread-self/ns/net", None::<&str>);
            mount(Some(own), &path("old"), none, MsFlags::MS_BIND, none).unwrap();
            ip_netns_add("theirs");
            assert_eq!(mount_count("old"), 2);
            remove("old").unwrap();
            assert_eq!((names(""), mount_count("old")), (vec!["theirs".to_owned()], 0));
            assert!(exists("theirs"));
        });
    }
}
