//! Folders within volumes.
//!
//! Containers write a volume meanwhile, and might put a link in the way that leads out of it. So links are not
//! followed, and what was opened is what is used.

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

/// Where a new volume is filled before it appears, and what a machine that died meanwhile leaves.
pub fn unfinished(volume: &Path) -> PathBuf {
    let name = volume.file_name().unwrap_or_default().to_string_lossy();
    volume.with_file_name(format!(".{name}.new"))
}

/// Makes that place, empty. One that is there stays the same folder: on btrfs the worker made it a subvolume.
pub fn begin(volume: &Path) -> io::Result<PathBuf> {
    let unfinished = unfinished(volume);
    match DirBuilder::new().mode(0o755).create(&unfinished) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        made => return made.map(|()| unfinished),
    }
    for entry in fs::read_dir(&unfinished)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    // New files would inherit an access list of the try that broke off. Labels of security modules cannot be removed.
    for name in xattr::list(&unfinished).into_iter().flatten() {
        let _ = xattr::remove(&unfinished, name);
    }
    lchown(&unfinished, Some(Uid::effective().as_raw()), Some(Gid::effective().as_raw()))?;
    fs::set_permissions(&unfinished, Permissions::from_mode(0o755))?;
    Ok(unfinished)
}

const FOLDER: OFlag =
    OFlag::O_PATH.union(OFlag::O_DIRECTORY).union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// The volume itself.
pub fn root(volume: &Path) -> io::Result<OwnedFd> {
    let opened = OpenOptions::new().read(true).custom_flags(FOLDER.bits()).open(volume)?;
    Ok(opened.into())
}

/// A folder of the volume, made if it is not there. Whoever may write the volume may write it.
pub fn open(volume: &Path, subpath: &str) -> io::Result<OwnedFd> {
    let mut folder = root(volume)?;
    let of = volume.metadata()?;
    let owner = (Some(Uid::from_raw(of.uid())), Some(Gid::from_raw(of.gid())));
    for part in subpath.split('/') {
        match mkdirat(folder.as_fd(), part, Mode::from_bits_truncate(0o755)) {
            Ok(()) => {
                let flags = AtFlags::AT_SYMLINK_NOFOLLOW;
                fchownat(folder.as_fd(), part, owner.0, owner.1, flags)?;
            }
            Err(Errno::EEXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
        folder = openat(folder.as_fd(), part, FOLDER, Mode::empty())?;
    }
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_volume_begins_empty_in_the_folder_that_was_prepared() {
        let copy = tempfile::tempdir().unwrap();
        let volume = copy.path().join("data");
        let prepared = begin(&volume).unwrap();
        let kept = fs::File::open(&prepared).unwrap();
        fs::create_dir_all(prepared.join("half/filled")).unwrap();
        std::os::unix::fs::symlink(copy.path(), prepared.join("link")).unwrap();
        fs::set_permissions(&prepared, Permissions::from_mode(0o700)).unwrap();
        let again = begin(&volume).unwrap();
        assert_eq!(fs::read_dir(&again).unwrap().count(), 0);
        let again = again.metadata().unwrap();
        assert_eq!((again.ino(), again.mode() & 0o777), (kept.metadata().unwrap().ino(), 0o755));
    }

    #[test]
    fn folders_are_made_and_links_are_not_followed() {
        let volume = tempfile::tempdir().unwrap();
        std::os::unix::fs::chown(volume.path(), Some(33), Some(34)).unwrap();
        open(volume.path(), "a/b").unwrap();
        let made = volume.path().join("a/b").metadata().unwrap();
        assert!(made.is_dir() && (made.uid(), made.gid()) == (33, 34));
        std::os::unix::fs::symlink("/etc", volume.path().join("out")).unwrap();
        std::os::unix::fs::symlink("a", volume.path().join("within")).unwrap();
        fs::write(volume.path().join("file"), "").unwrap();
        for subpath in ["out", "out/ssl", "within/b", "file", "file/x"] {
            assert!(open(volume.path(), subpath).is_err(), "{subpath}");
        }
    }
}
