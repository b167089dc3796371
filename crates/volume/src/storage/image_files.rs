//! Copies (local instances of a volume's data) with a size limit. Each is a file system in a fully preallocated image
//! file. A task that fills it gets "no space left", and other tasks are not affected.
//!
//! The data is in a subdirectory, because the root of the file system contains `lost+found`, and databases refuse to
//! initialize a directory that is not empty.
//!
//! The file system is ext4, or btrfs if the volume needs snapshots or a second copy. The type is detected from the
//! image. A btrfs image is larger than its volume, by a [`reserve`].
//!
//! *Guarantee.* A file system grows either online through the kernel, or offline while it is mounted nowhere; see
//! [`device`]. If neither is possible, the resize is postponed.

mod device;
mod file;
mod mount;
mod reserve;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cluster_runtime::safe_path;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::statvfs::{Statvfs, statvfs};

use super::file_systems::{FileSystemKind, FileSystems, StorageFormat};
use super::is_mounted;
use super::mount_refs::MountRef;
use super::subvolumes::CopySubvolumes;
use crate::dirs::VolumeDirs;
pub(crate) use device::run;
pub use mount::ImageFiles;

/// A disk's capacity is reported in steps of its size divided by this number.
const CAPACITY_STEPS: u64 = 64;
/// Size of the smallest ext4 block group. ext4 grows by whole groups.
const BLOCK_GROUP_BYTES: u64 = 8 << 20;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// The size and the used space of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageUsage {
    /// The size of the volume, without the reserve.
    pub size_bytes: u64,
    pub used_bytes: u64,
    /// The size of the whole file system, if it is one that can have a reserve.
    pub image_bytes: Option<u64>,
    pub missing_reserve_bytes: u64,
    /// The reason why the file system is smaller than requested, if it is.
    pub resize_blocker: Option<&'static str>,
}

/// Returns the path that must exist for a copy that has been written: its image file, or its directory if it has no
/// size limit.
pub fn backing_path(copy_dir: &Path, size_bytes: u64) -> PathBuf {
    if size_bytes == 0 { copy_dir.to_owned() } else { image_path(copy_dir) }
}

/// Creates, grows and mounts a copy's file system as needed, and returns its data directory. Opening a second copy (a
/// replica) promotes it to the live volume. Blocking.
pub fn open(
    file_systems: &Arc<dyn FileSystems>,
    mount_ref: &MountRef,
    format: StorageFormat,
) -> io::Result<PathBuf> {
    if format.size_bytes == 0 {
        return Ok(mount_ref.copy_dir().to_owned());
    }
    let subvolumes = CopySubvolumes::new(file_systems, mount_ref.copy_dir());
    if file_systems.mount(mount_ref, format)? == FileSystemKind::Btrfs {
        subvolumes.ensure_data()?;
    }
    Ok(subvolumes.data_path())
}

/// Creates the data directory that [`open`] returned, unless it exists. Blocking.
pub fn ensure_data_dir(data_dir: &Path) -> io::Result<()> {
    let Some(parent) = data_dir.parent().filter(|_| !data_dir.exists()) else { return Ok(()) };
    fs::create_dir_all(parent)?;
    // Shims take the same lock when they populate the directory.
    let _lock = lock_parent(data_dir)?;
    if data_dir.exists() {
        return Ok(());
    }
    fs::rename(safe_path::prepare_staging_dir(data_dir)?, data_dir)
}

/// Mounts an existing copy, and grows it to its requested size as far as that is possible now. Blocking.
pub fn ensure_size(
    file_systems: &dyn FileSystems,
    mount_ref: &MountRef,
    size_bytes: u64,
) -> io::Result<()> {
    match file_systems.kind(mount_ref.copy_dir())? {
        Some(kind) => file_systems
            .mount(mount_ref, StorageFormat { size_bytes, btrfs: kind == FileSystemKind::Btrfs })
            .map(drop),
        None => Ok(()),
    }
}

/// Returns the usage of an image, or `None` if it is not mounted. Blocks briefly.
pub fn measure_usage(copy_dir: &Path, size_bytes: u64) -> io::Result<Option<ImageUsage>> {
    let image = image_path(copy_dir);
    if !is_mounted(copy_dir)? {
        return Ok(None);
    }
    let (fs_bytes, file_bytes) =
        (file::read_superblock(&image)?.size_bytes, image.metadata()?.len());
    let resize_blocker = if file_bytes < size_bytes {
        Some("the disk of its node has no room for its new size")
    } else if file_bytes > fs_bytes + BLOCK_GROUP_BYTES {
        Some("it gets its new size when no container has it mounted")
    } else {
        None
    };
    // The used space includes the file system's own overhead, so it shows how full the volume is for applications.
    let used_bytes = fs_bytes.saturating_sub(available_bytes(&statvfs(copy_dir)?));
    let sizes = reserve::ImageSizes::read(copy_dir)?;
    Ok(Some(ImageUsage {
        size_bytes: if sizes.is_some() { fs_bytes.min(size_bytes) } else { fs_bytes },
        used_bytes,
        image_bytes: sizes.as_ref().map(|_| fs_bytes),
        missing_reserve_bytes: sizes.map_or(0, |sizes| sizes.missing_bytes()),
        resize_blocker,
    }))
}

/// Returns the disk space that images may use on this host, including the existing images. Blocks briefly.
pub fn capacity(dirs: &VolumeDirs) -> io::Result<u64> {
    let space = statvfs(dirs.root())?;
    let mut allocated = 0;
    for volume_dir in list_dir(&dirs.parts_dir())? {
        for file in
            list_dir(&volume_dir)?.iter().filter(|path| path.extension() == Some("img".as_ref()))
        {
            // Holes in an image are already counted as available.
            allocated += file.metadata()?.blocks() * STAT_BLOCK_BYTES;
        }
    }
    // The result is rounded down, so that managers need not record every small change.
    let step = (space.blocks().saturating_mul(space.fragment_size()) / CAPACITY_STEPS).max(1);
    Ok((available_bytes(&space) + allocated) / step * step)
}

fn available_bytes(space: &Statvfs) -> u64 {
    space.blocks_available().saturating_mul(space.fragment_size())
}

/// Returns the paths of a directory's entries. A missing directory counts as empty.
pub(crate) fn list_dir(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect(),
        Err(error)
            if [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory].contains(&error.kind()) =>
        {
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

/// Locks the parent directory of `path`. If `path` is a copy's directory, the lock serializes creating, growing and
/// mounting all copies of that volume.
fn lock_parent(path: &Path) -> io::Result<Flock<File>> {
    let parent = File::open(path.parent().unwrap_or(path))?;
    Flock::lock(parent, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into())
}

pub fn image_path(copy_dir: &Path) -> PathBuf {
    copy_dir.with_extension("img")
}

#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod tests;
