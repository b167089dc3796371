//! Simulated file systems in plain directories: nothing is mounted, and a snapshot is a recursive copy.

use std::fs;
use std::io;
use std::path::Path;

use async_trait::async_trait;

use super::{FileSystemKind, FileSystemSpace, FileSystems, StorageFormat};
use crate::error::TransferError;
use crate::storage::files;
use crate::storage::image_files::image_path;
use crate::storage::mount_refs::MountRef;

/// The metadata file and the read-only marker are stored in the directory that simulates a subvolume.
const METADATA_FILE: &str = ".note";
const READ_ONLY_MARKER: &str = ".read-only";
/// Content of the image file of a simulated btrfs.
const BTRFS_IMAGE_CONTENT: &str = "btrfs";

/// Simulated file systems, which never fill up.
pub struct SimulatedFileSystems;

#[async_trait]
impl FileSystems for SimulatedFileSystems {
    fn kind(&self, copy_dir: &Path) -> io::Result<Option<FileSystemKind>> {
        let content = files::read(&image_path(copy_dir))?;
        Ok(content.map(|content| {
            if content == BTRFS_IMAGE_CONTENT.as_bytes() {
                FileSystemKind::Btrfs
            } else {
                FileSystemKind::Ext4
            }
        }))
    }

    fn mount(&self, mount_ref: &MountRef, format: StorageFormat) -> io::Result<FileSystemKind> {
        fs::create_dir_all(mount_ref.copy_dir())?;
        if let Some(kind) = self.kind(mount_ref.copy_dir())? {
            return Ok(kind);
        }
        fs::write(
            image_path(mount_ref.copy_dir()),
            if format.btrfs { BTRFS_IMAGE_CONTENT } else { "" },
        )?;
        Ok(if format.btrfs { FileSystemKind::Btrfs } else { FileSystemKind::Ext4 })
    }

    fn unmount(&self, _copy_dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn destroy(&self, copy_dir: &Path) -> io::Result<()> {
        ignore_not_found(fs::remove_file(image_path(copy_dir)))
    }

    fn is_resize_pending(&self, _copy_dir: &Path) -> bool {
        false
    }

    fn space(&self, _copy_dir: &Path) -> io::Result<FileSystemSpace> {
        Ok(FileSystemSpace { size_bytes: u64::MAX, free_bytes: u64::MAX, reserve_bytes: 0 })
    }

    fn sync(&self, _copy_dir: &Path) -> io::Result<()> {
        Ok(())
    }

    async fn copy_files(&self, from: &Path, to: &Path) -> Result<(), TransferError> {
        let copied = self.delete_subvolume(to).and_then(|()| {
            fs::create_dir_all(to.parent().unwrap_or(to))?;
            self.snapshot(from, to, true)
        });
        Ok(copied?)
    }

    fn create_subvolume(&self, subvolume: &Path) -> io::Result<()> {
        fs::create_dir(subvolume)
    }

    fn snapshot(&self, from: &Path, to: &Path, writable: bool) -> io::Result<()> {
        copy_tree(from, to)?;
        if writable {
            ignore_not_found(fs::remove_file(to.join(READ_ONLY_MARKER)))
        } else {
            fs::write(to.join(READ_ONLY_MARKER), "")
        }
    }

    fn delete_subvolume(&self, subvolume: &Path) -> io::Result<()> {
        ignore_not_found(fs::remove_dir_all(subvolume))
    }

    fn reclaim(&self, _copy_dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn is_read_only(&self, subvolume: &Path) -> io::Result<bool> {
        subvolume.join(READ_ONLY_MARKER).try_exists()
    }

    fn read_metadata(&self, subvolume: &Path) -> io::Result<Option<Vec<u8>>> {
        files::read(&subvolume.join(METADATA_FILE))
    }

    fn write_metadata(&self, subvolume: &Path, metadata: &[u8]) -> io::Result<()> {
        fs::write(subvolume.join(METADATA_FILE), metadata)
    }
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let entries = fs::read_dir(from)?;
    fs::create_dir(to)?;
    for entry in entries {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
