//! The interface to the file systems of volumes that have a size limit. Production uses image files
//! ([`super::image_files::ImageFiles`]), and simulations use [`simulated`] file systems.
//!
//! A *copy* is one instance of a volume's data on this node. It is identified by its directory, which is the mount
//! point of its file system. Methods that are not `async` block.

pub mod simulated;

use std::io;
use std::path::Path;

use async_trait::async_trait;

use super::mount_refs::MountRef;
use crate::error::TransferError;

/// The storage format of a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageFormat {
    /// Size of the volume, or 0 for a plain directory.
    pub size_bytes: u64,
    /// Whether a new image is formatted as btrfs. An existing image keeps its file system.
    pub btrfs: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystemKind {
    Ext4,
    Btrfs,
}

/// The size and free space of a file system, as applications see them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSystemSpace {
    pub size_bytes: u64,
    pub free_bytes: u64,
    /// The part of `size_bytes` that is meant for snapshots and replication, and not for the task.
    pub reserve_bytes: u64,
}

impl FileSystemSpace {
    /// Returns whether snapshots should be deleted to free space for the task.
    pub fn is_nearly_full(self) -> bool {
        self.free_bytes < self.min_free_bytes()
    }

    /// The free space below which the file system counts as nearly full: half of the reserve, but at least a tenth of the
    /// rest.
    pub fn min_free_bytes(self) -> u64 {
        (self.reserve_bytes / 2).max((self.size_bytes - self.reserve_bytes) / 10)
    }
}

#[async_trait]
pub trait FileSystems: Send + Sync {
    /// Returns the copy's file system, or `None` if the copy has no image.
    fn kind(&self, copy_dir: &Path) -> io::Result<Option<FileSystemKind>>;
    /// Creates the file system if it is missing, grows it as far as possible, and mounts it.
    fn mount(&self, mount_ref: &MountRef, format: StorageFormat) -> io::Result<FileSystemKind>;
    /// Unmounts the copy, and fails while it is in use. A copy that is not mounted is not an error.
    fn unmount(&self, copy_dir: &Path) -> io::Result<()>;
    /// Unmounts the copy and deletes its image, so that its directory can be removed.
    fn destroy(&self, copy_dir: &Path) -> io::Result<()>;
    /// Returns whether the copy cannot grow to its new size yet, because a container has it mounted.
    fn is_resize_pending(&self, copy_dir: &Path) -> bool;
    fn space(&self, copy_dir: &Path) -> io::Result<FileSystemSpace>;
    /// Flushes all writes to the copy to disk.
    fn sync(&self, copy_dir: &Path) -> io::Result<()>;
    /// Durably makes `to` an exact copy of `from`. Both may be any directory on this node.
    async fn copy_files(&self, from: &Path, to: &Path) -> Result<(), TransferError>;

    /// Returns whether this host can create and mount btrfs.
    fn supports_btrfs(&self) -> bool {
        true
    }

    /// Grows an image beyond its volume's size, until [`Self::trim`]. This method and all following ones apply to btrfs
    /// only. Simulated file systems never fill up, so they neither grow nor shrink.
    fn grow(&self, _mount_ref: &MountRef, _image_bytes: u64) -> io::Result<()> {
        Ok(())
    }
    /// Shrinks an image that is larger than its volume and its reserve need.
    fn trim(&self, _copy_dir: &Path) -> io::Result<()> {
        Ok(())
    }
    /// Shrinks the reserves of images if the disk is nearly full.
    fn release_reserves(&self) -> io::Result<()> {
        Ok(())
    }
    /// Flushes all writes, and returns a number that stays the same until anything in the copy changes. `None` means that
    /// there is no such number.
    fn generation(&self, _copy_dir: &Path) -> io::Result<Option<u64>> {
        Ok(None)
    }
    /// Creates an empty subvolume.
    fn create_subvolume(&self, subvolume: &Path) -> io::Result<()>;
    /// Creates a snapshot atomically and durably. Fails if `to` exists.
    fn snapshot(&self, from: &Path, to: &Path, writable: bool) -> io::Result<()>;
    /// Deletes a subvolume. A missing subvolume is not an error.
    fn delete_subvolume(&self, subvolume: &Path) -> io::Result<()>;
    /// Deletes a subvolume and the subvolumes that a task created inside it. Simulated file systems have no nested
    /// subvolumes.
    fn delete_recursively(&self, subvolume: &Path) -> io::Result<()> {
        self.delete_subvolume(subvolume)
    }
    /// Waits until the space of deleted subvolumes is free.
    fn reclaim(&self, copy_dir: &Path) -> io::Result<()>;
    /// Returns the size of the data that no other subvolume shares. Simulated file systems never fill up, and do not
    /// measure it.
    fn exclusive_bytes(&self, _subvolume: &Path) -> io::Result<u64> {
        Ok(0)
    }
    /// Returns the path of a subvolume inside this one, relative to the copy's root. Simulated file systems have no
    /// nested subvolumes.
    fn find_nested_subvolume(&self, _subvolume: &Path) -> io::Result<Option<String>> {
        Ok(None)
    }
    fn is_read_only(&self, subvolume: &Path) -> io::Result<bool>;
    /// Reads a subvolume's metadata: a few bytes that tasks cannot see, and that are included in snapshots and
    /// replication.
    fn read_metadata(&self, subvolume: &Path) -> io::Result<Option<Vec<u8>>>;
    fn write_metadata(&self, subvolume: &Path, metadata: &[u8]) -> io::Result<()>;
}
