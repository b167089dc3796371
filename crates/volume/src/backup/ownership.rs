//! Lets the managers add passwords to a repository on a shared path. restic creates its files for root alone, but
//! managers run as the user who owns the backup target.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use cluster_daemon::chain;
use cluster_restic::Repository;

use crate::unwind::blocking;

/// A failure is only logged, because the leader warns if it cannot add a password.
pub async fn share_keys(repository: &Repository) {
    let Some(path) = repository.target().path().map(Path::to_owned) else { return };
    if let Err(error) = blocking(move || give_to_owner_of_target(&path)).await {
        tracing::debug!(
            error = chain(&error),
            "failed to give the keys of a backup repository to the managers"
        );
    }
}

/// Changes the owner of the files that `restic key add` needs in TARGET/volumes/VOLUME/PART. It follows no symbolic link
/// below the target, where other users can write. Blocking.
fn give_to_owner_of_target(repository: &Path) -> io::Result<()> {
    let volumes = repository.ancestors().nth(2).filter(|path| path.ends_with("volumes"));
    let Some(target) = volumes.and_then(Path::parent) else { return Ok(()) };
    let mut directory = File::open(target)?;
    let owner = directory.metadata()?.uid();
    for name in repository.strip_prefix(target).map_err(io::Error::other)? {
        directory = give(&directory, name, owner)?;
    }
    give(&directory, "config", owner)?;
    let keys = give(&directory, "keys", owner)?;
    for key in fs::read_dir(path_of(&keys))? {
        give(&keys, key?.file_name(), owner)?;
    }
    give(&directory, "locks", owner).map(drop)
}

fn give(directory: &File, name: impl AsRef<Path>, owner: u32) -> io::Result<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file =
        File::options().read(true).custom_flags(flags).open(path_of(directory).join(name))?;
    if file.metadata()?.uid() != owner {
        fchown(&file, Some(owner), None)?;
    }
    Ok(file)
}

fn path_of(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    #[test]
    fn keys_get_the_owner_of_the_target_and_links_are_not_followed() {
        let target = tempfile::tempdir().unwrap();
        let repository = target.path().join("volumes/db/1");
        for directory in ["keys", "locks", "data"] {
            fs::create_dir_all(repository.join(directory)).unwrap();
        }
        for file in ["config", "keys/one"] {
            fs::write(repository.join(file), "").unwrap();
        }
        chown(target.path(), Some(70), None).unwrap();
        let owner = |name: &str| repository.join(name).metadata().unwrap().uid();
        give_to_owner_of_target(&repository).unwrap();
        assert_eq!(["../..", "..", ".", "config", "keys", "keys/one", "locks"].map(owner), [70; 7]);

        symlink("../data", repository.join("keys/link")).unwrap();
        give_to_owner_of_target(&repository).unwrap_err();
        assert_eq!(owner("data"), 0);
    }
}
