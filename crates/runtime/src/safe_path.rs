//! Symlink-safe access to directories inside volumes, and the staging directories of new volumes.
//!
//! Containers may write to a volume concurrently and could insert a symlink that points outside it. Symlinks are
//! therefore never followed, and callers use the opened descriptor instead of the path.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown,
};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{Gid, Uid, fchownat};

/// Returns the staging directory in which a new volume is populated before it is renamed into place. A host crash can
/// leave this directory behind.
pub fn volume_staging_path(volume: &Path) -> PathBuf {
    let name = volume.file_name().unwrap_or_default().to_string_lossy();
    volume.with_file_name(format!(".{name}.new"))
}

/// Creates or empties the staging directory. An existing directory is reused rather than replaced, because on btrfs the
/// worker has created it as a subvolume.
pub fn prepare_staging_dir(volume: &Path) -> io::Result<PathBuf> {
    let staging_dir = volume_staging_path(volume);
    match DirBuilder::new().mode(0o755).create(&staging_dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        result => return result.map(|()| staging_dir),
    }
    for entry in fs::read_dir(&staging_dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?
        } else {
            fs::remove_file(entry.path())?
        }
    }
    // Remove extended attributes, because new files would inherit an ACL left by an interrupted attempt to populate the
    // volume. Errors are ignored, because the labels of security modules such as SELinux cannot be removed.
    for name in xattr::list(&staging_dir).into_iter().flatten() {
        let _ = xattr::remove(&staging_dir, name);
    }
    lchown(&staging_dir, Some(Uid::effective().as_raw()), Some(Gid::effective().as_raw()))?;
    fs::set_permissions(&staging_dir, Permissions::from_mode(0o755))?;
    Ok(staging_dir)
}

const DIR_OPEN_FLAGS: OFlag =
    OFlag::O_PATH.union(OFlag::O_DIRECTORY).union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// Opens the volume's root directory.
pub fn open_volume_root(volume: &Path) -> io::Result<OwnedFd> {
    let opened = OpenOptions::new().read(true).custom_flags(DIR_OPEN_FLAGS.bits()).open(volume)?;
    Ok(opened.into())
}

/// Opens a directory in the volume. Missing directories are created with the same owner as the volume.
pub fn open_or_create_dir(volume: &Path, subpath: &str) -> io::Result<OwnedFd> {
    let mut dir = open_volume_root(volume)?;
    let metadata = volume.metadata()?;
    let owner = (Some(Uid::from_raw(metadata.uid())), Some(Gid::from_raw(metadata.gid())));
    for component in subpath.split('/') {
        match mkdirat(dir.as_fd(), component, Mode::from_bits_truncate(0o755)) {
            Ok(()) => {
                let flags = AtFlags::AT_SYMLINK_NOFOLLOW;
                fchownat(dir.as_fd(), component, owner.0, owner.1, flags)?;
            }
            Err(Errno::EEXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
        dir = openat(dir.as_fd(), component, DIR_OPEN_FLAGS, Mode::empty())?;
    }
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_staging_directory_is_emptied_and_reused() {
        let parent = tempfile::tempdir().unwrap();
        let volume = parent.path().join("data");
        let staging_dir = prepare_staging_dir(&volume).unwrap();
        let original = fs::File::open(&staging_dir).unwrap();
        fs::create_dir_all(staging_dir.join("half/filled")).unwrap();
        std::os::unix::fs::symlink(parent.path(), staging_dir.join("link")).unwrap();
        fs::set_permissions(&staging_dir, Permissions::from_mode(0o700)).unwrap();
        let reused_dir = prepare_staging_dir(&volume).unwrap();
        assert_eq!(fs::read_dir(&reused_dir).unwrap().count(), 0);
        let metadata = reused_dir.metadata().unwrap();
        assert_eq!(
            (metadata.ino(), metadata.mode() & 0o777),
            (original.metadata().unwrap().ino(), 0o755)
        );
    }

    #[test]
    fn directories_are_created_and_symlinks_are_not_followed() {
        let volume = tempfile::tempdir().unwrap();
        std::os::unix::fs::chown(volume.path(), Some(33), Some(34)).unwrap();
        open_or_create_dir(volume.path(), "a/b").unwrap();
        let created = volume.path().join("a/b").metadata().unwrap();
        assert!(created.is_dir() && (created.uid(), created.gid()) == (33, 34));
        std::os::unix::fs::symlink("/etc", volume.path().join("out")).unwrap();
        std::os::unix::fs::symlink("a", volume.path().join("within")).unwrap();
        fs::write(volume.path().join("file"), "").unwrap();
        for subpath in ["out", "out/ssl", "within/b", "file", "file/x"] {
            assert!(open_or_create_dir(volume.path(), subpath).is_err(), "{subpath}");
        }
    }
}
