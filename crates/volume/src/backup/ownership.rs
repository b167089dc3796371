//! Lets the managers add passwords to a repository on a shared path. restic's files are accessible only to root, but
//! managers run as the user who owns the backup target.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use cluster_daemon::error_chain;
use cluster_restic::ResticRepository;

use crate::unwind::blocking;

/// Makes the repository's keys accessible to the managers. A failure is logged only at debug level: it matters only
/// when the leader later fails to add a password, and the leader then logs its own warning.
pub async fn grant_managers_key_access(repository: &ResticRepository) {
    let Some(path) = repository.target().local_path().map(Path::to_owned) else { return };
    if let Err(error) = blocking(move || chown_keys_to_target_owner(&path)).await {
        tracing::debug!(
            error = error_chain(&error),
            "failed to give the keys of a backup repository to the managers"
        );
    }
}

/// Changes the owner of the files that `restic key add` needs in TARGET/volumes/VOLUME/PART. Symlinks below the target
/// are not followed, because other users can write there. Blocking.
fn chown_keys_to_target_owner(repository: &Path) -> io::Result<()> {
    let volumes_dir = repository.ancestors().nth(2).filter(|path| path.ends_with("volumes"));
    let Some(target) = volumes_dir.and_then(Path::parent) else { return Ok(()) };
    let mut directory = File::open(target)?;
    let owner = directory.metadata()?.uid();
    for name in repository.strip_prefix(target).map_err(io::Error::other)? {
        directory = open_and_chown(&directory, name, owner)?;
    }
    open_and_chown(&directory, "config", owner)?;
    let keys_dir = open_and_chown(&directory, "keys", owner)?;
    for key in fs::read_dir(proc_fd_path(&keys_dir))? {
        open_and_chown(&keys_dir, key?.file_name(), owner)?;
    }
    open_and_chown(&directory, "locks", owner).map(drop)
}

fn open_and_chown(directory: &File, name: impl AsRef<Path>, owner: u32) -> io::Result<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file =
        File::options().read(true).custom_flags(flags).open(proc_fd_path(directory).join(name))?;
    if file.metadata()?.uid() != owner {
        fchown(&file, Some(owner), None)?;
    }
    Ok(file)
}

fn proc_fd_path(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    #[test]
    fn keys_get_target_owner_without_following_symlinks() {
        let target = tempfile::tempdir().unwrap();
        let repository = target.path().join("volumes/db/1");
        for directory in ["keys", "locks", "data"] {
            fs::create_dir_all(repository.join(directory)).unwrap();
        }
        for file in ["config", "keys/one"] {
            fs::write(repository.join(file), "").unwrap();
        }
        chown(target.path(), Some(70), None).unwrap();
        let owner_of = |name: &str| repository.join(name).metadata().unwrap().uid();
        chown_keys_to_target_owner(&repository).unwrap();
        assert_eq!(
            ["../..", "..", ".", "config", "keys", "keys/one", "locks"].map(owner_of),
            [70; 7]
        );

        symlink("../data", repository.join("keys/link")).unwrap();
        chown_keys_to_target_owner(&repository).unwrap_err();
        assert_eq!(owner_of("data"), 0);
    }
}
