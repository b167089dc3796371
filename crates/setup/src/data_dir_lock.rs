//! Finds the process that has locked a daemon's data directory.

use std::fs::{self, File};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

/// Returns the pid of the process that holds the directory's lock, or `None` if it is unlocked. The pid is 0 if the
/// lock file does not contain one.
pub fn lock_holder(data_dir: &Path) -> Option<u32> {
    let path = data_dir.join("LOCK");
    let file = File::open(&path).ok()?;
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Err((_, Errno::EWOULDBLOCK)) => {
            let pid = fs::read_to_string(&path).unwrap_or_default();
            Some(pid.trim().parse().unwrap_or(0))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use cluster_daemon::DataDirLock;

    use super::*;

    #[test]
    fn lock_holder_is_found_without_creating_files() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(lock_holder(dir.path()), None);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let lock = DataDirLock::acquire(dir.path()).unwrap();
        assert_eq!(lock_holder(dir.path()), Some(std::process::id()));
        drop(lock);
        assert_eq!(lock_holder(dir.path()), None);
    }
}
