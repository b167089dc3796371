//! Local storage of volumes: image files on loop devices, btrfs subvolumes and external mounts. Also tracks which
//! containers use them.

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

/// Detaches all mounts at this path, and removes the mount point.
pub(crate) fn unmount_at(path: &Path) {
    // A container may mount a volume several times, so mounts can be stacked.
    while umount2(path, MntFlags::MNT_DETACH).is_ok() {}
    remove_mount_point(path);
}

/// Returns whether the path is a mount point, by comparing its device with its parent's.
pub(crate) fn is_mounted(path: &Path) -> io::Result<bool> {
    let parent = path.parent().unwrap_or(path);
    match (fs::metadata(path), fs::metadata(parent)) {
        (Ok(path), Ok(parent)) => Ok(path.dev() != parent.dev()),
        (Err(error), _) | (_, Err(error)) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        (Err(error), _) | (_, Err(error)) => Err(error),
    }
}

pub(crate) fn remove_mount_point(path: &Path) {
    // The mount point of a file mount is a file.
    let removed = if path.is_file() { fs::remove_file(path) } else { fs::remove_dir(path) };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, folder = %path.display(), "failed to remove the mount point of a volume");
        }
        _ => {}
    }
}
