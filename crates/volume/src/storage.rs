//! Local storage of volumes: image files on loop devices, btrfs subvolumes and external mounts, and which containers use
//! them.

pub mod attachments;
pub mod btrfs;
pub(crate) mod external;
pub mod file_systems;
pub(crate) mod files;
pub(crate) mod freeze;
pub mod image_files;
pub mod mount_refs;
mod propagation;
pub mod seed_files;
pub(crate) mod subpath;
pub mod subvolumes;
pub mod usage;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::mount::{MntFlags, umount2};

pub(crate) fn unmount_at(folder: &Path) {
    // A container may have a volume at several places.
    while umount2(folder, MntFlags::MNT_DETACH).is_ok() {}
    remove_empty(folder);
}

/// Another file system begins there.
pub(crate) fn is_mounted(folder: &Path) -> io::Result<bool> {
    let above = folder.parent().unwrap_or(folder);
    match (fs::metadata(folder), fs::metadata(above)) {
        (Ok(folder), Ok(above)) => Ok(folder.dev() != above.dev()),
        (Err(error), _) | (_, Err(error)) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        (Err(error), _) | (_, Err(error)) => Err(error),
    }
}

pub(crate) fn remove_empty(folder: &Path) {
    // Files are mounted over files.
    let removed = match folder.is_file() {
        true => fs::remove_file(folder),
        false => fs::remove_dir(folder),
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, folder = %folder.display(), "a mount of a volume stays behind");
        }
        _ => {}
    }
}
