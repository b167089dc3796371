//! The production [`FileSystems`], which mounts image files on loop devices. Each image holds one *copy*: an instance
//! of a volume's data on this node.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Mutex;

use async_trait::async_trait;
use cluster_daemon::lock;
use nix::mount::{MntFlags, umount2};
use nix::sys::statvfs::statvfs;

use super::device::LoopDevice;
use super::reserve::{self, ImageSizes};
use super::{available_bytes, file, image_path, lock_parent};
use crate::dirs::VolumeDirs;
use crate::error::TransferError;
use crate::storage::file_systems::{FileSystemKind, FileSystemSpace, FileSystems, StorageFormat};
use crate::storage::mount_refs::MountRef;
use crate::storage::propagation::make_shared;
use crate::storage::{btrfs, is_mounted};
use crate::transfer::rsync;

pub struct ImageFiles {
    dirs: VolumeDirs,
    before_btrfs_create: Box<dyn Fn() -> io::Result<()> + Send + Sync>,
    /// Serializes the shrinking and growing of images, so that no other reserve takes the space that was just released.
    allocation: Mutex<()>,
}

impl ImageFiles {
    /// The hook `before_btrfs_create` runs before each btrfs image is created. If it fails, the image is not created.
    pub fn new(
        dirs: VolumeDirs,
        before_btrfs_create: impl Fn() -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        let before_btrfs_create = Box::new(before_btrfs_create);
        Self { dirs, before_btrfs_create, allocation: Mutex::default() }
    }

    /// Creates the image if it is missing, grows it to at least the size in `format`, and mounts it.
    fn mount_image(
        &self,
        mount_ref: &MountRef,
        format: StorageFormat,
    ) -> io::Result<FileSystemKind> {
        let (copy_dir, image) = (mount_ref.copy_dir(), image_path(mount_ref.copy_dir()));
        fs::create_dir_all(copy_dir)?;
        let _lock = lock_parent(copy_dir)?;
        if !image.exists() {
            if format.btrfs {
                (self.before_btrfs_create)()?;
            }
            file::create(&image, format)?;
        }
        let kind = file::read_superblock(&image)?.kind;
        let size_bytes =
            if kind == FileSystemKind::Btrfs && image.metadata()?.len() < format.size_bytes {
                format.size_bytes.max(btrfs::MIN_RESIZE_BYTES)
            } else {
                format.size_bytes
            };
        // A failed extension is only logged, so that tasks can still use the existing data.
        if let Err(error) = file::extend(&image, size_bytes) {
            tracing::warn!(%error, copy = %copy_dir.display(), "failed to allocate the full size of a volume");
        }
        let needs_resize = file::needs_resize(&image)?;
        if needs_resize || !is_mounted(copy_dir)? {
            let device = LoopDevice::attach(&image)?;
            match kind {
                FileSystemKind::Ext4 => self.mount_ext4(mount_ref, &device, needs_resize)?,
                FileSystemKind::Btrfs => self.mount_btrfs(copy_dir, &device, needs_resize)?,
            }
        }
        Ok(kind)
    }

    /// Runs `allocate` after reserves have made room for an image of `image_bytes`.
    fn with_room<T>(
        &self,
        copy_dir: &Path,
        image_bytes: u64,
        allocate: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let existing_bytes = image_path(copy_dir).metadata().map_or(0, |image| image.len());
        if image_bytes <= existing_bytes {
            return allocate();
        }
        let _allocation = lock(&self.allocation);
        if let Err(error) = reserve::release(&self.dirs, image_bytes - existing_bytes) {
            tracing::debug!(%error, "failed to release the reserves of volumes");
        }
        allocate()
    }

    /// Grows a mounted btrfs image by as much of its reserve as the disk has room for.
    fn take_reserve(&self, mount_ref: &MountRef, size_bytes: u64) -> io::Result<()> {
        reserve::record_size(&image_path(mount_ref.copy_dir()), size_bytes)?;
        let Some(sizes) = ImageSizes::read(mount_ref.copy_dir())? else { return Ok(()) };
        if sizes.grown_bytes()?.is_none() {
            return Ok(());
        }
        // Another allocation may take minutes, and the next mount tries again.
        let Ok(_allocation) = self.allocation.try_lock() else { return Ok(()) };
        let Some(size_bytes) = sizes.grown_bytes()? else { return Ok(()) };
        self.mount_image(mount_ref, StorageFormat { size_bytes, btrfs: true }).map(drop)
    }

    fn mount_ext4(
        &self,
        mount_ref: &MountRef,
        device: &LoopDevice,
        needs_resize: bool,
    ) -> io::Result<()> {
        let copy_dir = mount_ref.copy_dir();
        if is_mounted(copy_dir)? {
            let Err(error) = device.grow() else { return Ok(()) };
            // This kernel refuses an online resize, so the file system must be unmounted first.
            tracing::debug!(%error, copy = %copy_dir.display(), "online resize of a volume failed");
            if !(mount_ref.is_exclusive() && umount2(copy_dir, MntFlags::empty()).is_ok()) {
                return Ok(());
            }
        }
        let is_free = if needs_resize { device.wait_until_unused() } else { device.is_unused() };
        if is_free? {
            device.fsck(needs_resize).map_err(|error| match error.kind() {
                io::ErrorKind::InvalidData => {
                    damaged_error(copy_dir, "e2fsck -f", "its task then starts")
                }
                _ => error,
            })?;
            if needs_resize && let Err(error) = device.grow() {
                tracing::warn!(%error, copy = %copy_dir.display(), "failed to grow a volume");
            }
        }
        self.enable_mount_propagation();
        // Discards would release the image's preallocated space.
        device.mount(copy_dir, "ext4", "nodiscard")
    }

    /// Mounts a btrfs without an fsck: the kernel verifies it on reading, and recovers from a power loss by itself.
    fn mount_btrfs(
        &self,
        copy_dir: &Path,
        device: &LoopDevice,
        needs_resize: bool,
    ) -> io::Result<()> {
        if !is_mounted(copy_dir)? {
            self.enable_mount_propagation();
            device.mount(copy_dir, "btrfs", btrfs::MOUNT_OPTIONS).map_err(|error| {
                if device.is_unused().unwrap_or(false) && btrfs::is_damaged(device.path()) {
                    damaged_error(copy_dir, "btrfs check", "or restore a backup")
                } else {
                    error
                }
            })?;
        }
        if needs_resize
            && let Err(error) = device.refresh_capacity().and_then(|()| btrfs::grow(copy_dir))
        {
            tracing::warn!(%error, copy = %copy_dir.display(), "failed to grow a volume");
        }
        Ok(())
    }

    fn enable_mount_propagation(&self) {
        if let Err(error) = make_shared(&self.dirs.parts_dir()) {
            tracing::debug!(%error, "failed to make mounts shared; unmounted volumes may stay in use");
        }
    }
}

#[async_trait]
impl FileSystems for ImageFiles {
    fn kind(&self, copy_dir: &Path) -> io::Result<Option<FileSystemKind>> {
        match file::read_superblock(&image_path(copy_dir)) {
            Ok(info) => Ok(Some(info.kind)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn mount(&self, mount_ref: &MountRef, format: StorageFormat) -> io::Result<FileSystemKind> {
        let copy_dir = mount_ref.copy_dir();
        let kind =
            self.with_room(copy_dir, format.size_bytes, || self.mount_image(mount_ref, format))?;
        if kind == FileSystemKind::Btrfs
            && let Err(error) = self.take_reserve(mount_ref, format.size_bytes)
        {
            tracing::debug!(%error, copy = %copy_dir.display(), "failed to allocate the reserve of a volume");
        }
        Ok(kind)
    }

    fn grow(&self, mount_ref: &MountRef, image_bytes: u64) -> io::Result<()> {
        let format = StorageFormat { size_bytes: image_bytes, btrfs: true };
        self.with_room(mount_ref.copy_dir(), image_bytes, || self.mount_image(mount_ref, format))
            .map(drop)
    }

    fn trim(&self, copy_dir: &Path) -> io::Result<()> {
        let Ok(_allocation) = self.allocation.try_lock() else { return Ok(()) };
        ImageSizes::read(copy_dir)?.map_or(Ok(()), |sizes| sizes.trim())
    }

    fn release_reserves(&self) -> io::Result<()> {
        let _allocation = lock(&self.allocation);
        reserve::release(&self.dirs, 0)
    }

    fn unmount(&self, copy_dir: &Path) -> io::Result<()> {
        if is_mounted(copy_dir)? { Ok(umount2(copy_dir, MntFlags::empty())?) } else { Ok(()) }
    }

    fn destroy(&self, copy_dir: &Path) -> io::Result<()> {
        if is_mounted(copy_dir).unwrap_or(false)
            && let Err(error) = umount2(copy_dir, MntFlags::MNT_DETACH)
        {
            tracing::warn!(%error, copy = %copy_dir.display(), "failed to unmount an image");
        }
        // The `.new` file remains if a worker died while it created the image.
        for file in [image_path(copy_dir), copy_dir.with_extension("new")] {
            match fs::remove_file(file) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn is_resize_pending(&self, copy_dir: &Path) -> bool {
        file::needs_resize(&image_path(copy_dir)).unwrap_or(false)
    }

    fn space(&self, copy_dir: &Path) -> io::Result<FileSystemSpace> {
        let space = statvfs(copy_dir)?;
        let size_bytes = space.blocks().saturating_mul(space.fragment_size());
        let image = image_path(copy_dir);
        let uncommitted = btrfs::uncommitted_bytes(&image).unwrap_or(0);
        let reserve_bytes = reserve::volume_size(&image).map_or(0, |volume_bytes| {
            size_bytes.saturating_sub(volume_bytes).min(reserve::full_reserve_bytes(volume_bytes))
        });
        Ok(FileSystemSpace {
            size_bytes,
            reserve_bytes,
            free_bytes: available_bytes(&space).saturating_sub(uncommitted),
        })
    }

    fn sync(&self, copy_dir: &Path) -> io::Result<()> {
        Ok(nix::unistd::syncfs(File::open(copy_dir)?)?)
    }

    fn generation(&self, copy_dir: &Path) -> io::Result<Option<u64>> {
        self.sync(copy_dir)?;
        btrfs::generation(&File::open(image_path(copy_dir))?).map(Some)
    }

    async fn copy_files(&self, from: &Path, to: &Path) -> Result<(), TransferError> {
        rsync::copy_files(&self.dirs, from, to).await
    }

    fn supports_btrfs(&self) -> bool {
        let checked = btrfs::check_support(self.dirs.root());
        if let Err(reason) = &checked {
            tracing::info!(%reason, "this node cannot hold volumes with snapshots or second copies");
        }
        checked.is_ok()
    }

    fn create_subvolume(&self, subvolume: &Path) -> io::Result<()> {
        btrfs::create(subvolume)
    }

    fn snapshot(&self, from: &Path, to: &Path, writable: bool) -> io::Result<()> {
        btrfs::snapshot(from, to, writable)
    }

    fn delete_subvolume(&self, subvolume: &Path) -> io::Result<()> {
        btrfs::delete(subvolume)
    }

    fn delete_recursively(&self, subvolume: &Path) -> io::Result<()> {
        btrfs::delete_recursively(subvolume)
    }

    fn reclaim(&self, copy_dir: &Path) -> io::Result<()> {
        btrfs::reclaim(copy_dir)
    }

    fn exclusive_bytes(&self, subvolume: &Path) -> io::Result<u64> {
        btrfs::exclusive_bytes(subvolume)
    }

    fn find_nested_subvolume(&self, subvolume: &Path) -> io::Result<Option<String>> {
        btrfs::find_nested_subvolume(subvolume)
    }

    fn is_read_only(&self, subvolume: &Path) -> io::Result<bool> {
        btrfs::is_read_only(subvolume)
    }

    fn read_metadata(&self, subvolume: &Path) -> io::Result<Option<Vec<u8>>> {
        btrfs::read_metadata(subvolume)
    }

    fn write_metadata(&self, subvolume: &Path, metadata: &[u8]) -> io::Result<()> {
        btrfs::write_metadata(subvolume, metadata)
    }
}

/// Builds the error with repair instructions. The repair command opens the loop device instead of the image file, which
/// gives it exclusive access. Otherwise the task, which is retried repeatedly, could mount the image during the repair.
fn damaged_error(copy_dir: &Path, repair_command: &str, next_step: &str) -> io::Error {
    io::Error::other(format!(
        "its file system is damaged: run `{repair_command} $(losetup --find --show --nooverlap {})` on this node; {next_step}",
        image_path(copy_dir).display()
    ))
}
