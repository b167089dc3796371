//! A file lock that ensures that only one process uses a data directory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

const FILE_NAME: &str = "LOCK";

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("another process (pid {pid}) is using {}", dir.display())]
    InUse { dir: PathBuf, pid: String },
    #[error("creating the data directory {}", dir.display())]
    Create {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("locking the data directory {}", dir.display())]
    Lock {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("removing unfinished files from the data directory {}", dir.display())]
    Cleanup {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// An exclusive lock on `DIR/LOCK`, held until dropped. The kernel releases it if the process exits for any reason.
#[derive(Debug)]
pub struct DataDirLock {
    dir: PathBuf,
    _file: Flock<File>,
}

impl DataDirLock {
    /// Creates `dir` with mode 0700 if it is missing, and locks it. Fails immediately if another process holds the
    /// lock.
    pub fn acquire(dir: &Path) -> Result<Self, LockError> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(|source| LockError::Create { dir: dir.to_owned(), source })?;
        let to_error = |source| LockError::Lock { dir: dir.to_owned(), source };
        // The file must not be truncated before it is locked, because it contains the pid of the lock holder.
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(dir.join(FILE_NAME))
            .map_err(to_error)?;
        let mut file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(file) => file,
            Err((file, Errno::EWOULDBLOCK)) => {
                return Err(LockError::InUse { dir: dir.to_owned(), pid: read_holder_pid(file) });
            }
            Err((_, errno)) => return Err(to_error(errno.into())),
        };
        // The pid only improves a message, so a full disk must not keep the daemon from starting.
        match write_pid(&mut file) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => {
                return Err(to_error(error));
            }
            _ => {}
        }
        // Temporary files are safe to remove: only the lock holder writes them, so any that exist are left from an
        // earlier process.
        crate::fs_util::remove_temp_files(dir)
            .map_err(|source| LockError::Cleanup { dir: dir.to_owned(), source })?;
        Ok(Self { dir: dir.to_owned(), _file: file })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

fn write_pid(file: &mut File) -> io::Result<()> {
    file.set_len(0)?;
    file.rewind()?;
    writeln!(file, "{}", std::process::id())
}

/// Returns the pid in the lock file, or `unknown`. The holder may have locked the file but not yet written its pid.
fn read_holder_pid(file: File) -> String {
    let mut text = String::new();
    let read = file.take(32).read_to_string(&mut text);
    match text.trim() {
        pid if read.is_ok() && pid.parse::<u32>().is_ok() => pid.to_owned(),
        _ => "unknown".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_acquire_fails_with_holder_pid() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("a/b");
        let lock = DataDirLock::acquire(&dir).unwrap();
        assert_eq!(lock.dir(), dir);
        let error = DataDirLock::acquire(&dir).unwrap_err();
        let expected =
            format!("another process (pid {}) is using {}", std::process::id(), dir.display());
        assert_eq!(error.to_string(), expected);
        drop(lock);
        DataDirLock::acquire(&dir).unwrap();
    }

    #[test]
    fn stale_lock_file_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE_NAME), "999999999 and some older text\n").unwrap();
        let _lock = DataDirLock::acquire(dir.path()).unwrap();
        let text = fs::read_to_string(dir.path().join(FILE_NAME)).unwrap();
        assert_eq!(text, format!("{}\n", std::process::id()));
    }

    /// A crash between writing a key and renaming its file must not leave the key on disk forever.
    #[test]
    fn acquire_removes_leftover_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        let leftovers = [".identity.json.00ff00ff00ff00ff.tmp", ".keys.json.12-0-00ff00ff.tmp"];
        let kept = [".hidden", "identity.json", "notes.tmp"];
        for name in leftovers.iter().chain(&kept) {
            fs::write(dir.path().join(name), "key").unwrap();
        }
        let _lock = DataDirLock::acquire(dir.path()).unwrap();
        let exists = |name: &&&str| dir.path().join(name).exists();
        assert_eq!(leftovers.iter().filter(exists).count(), 0);
        assert_eq!(kept.iter().filter(exists).count(), kept.len());
    }

    #[test]
    fn file_at_directory_path_is_reported() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("file");
        fs::write(&path, b"").unwrap();
        let error = DataDirLock::acquire(&path).unwrap_err();
        assert!(matches!(error, LockError::Create { .. }), "{error:?}");
        assert!(error.to_string().contains("file"), "{error}");
    }
}
