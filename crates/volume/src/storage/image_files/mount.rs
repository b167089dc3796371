//! The real [`FileSystems`]: images on loop devices.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use async_trait::async_trait;
use nix::mount::{MntFlags, umount2};
use nix::sys::statvfs::statvfs;

use super::device::Device;
use super::{alone, available, file, image};
use crate::dirs::VolumeDirs;
use crate::error::TransferError;
use crate::storage::file_systems::{FileSystems, Form, Kind, Space};
use crate::storage::mount_refs::Claim;
use crate::storage::propagation::share;
use crate::storage::{btrfs, is_mounted};
use crate::transfer::rsync;

pub struct ImageFiles {
    data: VolumeDirs,
    before_btrfs: Box<dyn Fn() -> io::Result<()> + Send + Sync>,
}

impl ImageFiles {
    /// `before_btrfs` runs before each btrfs image is created, and prevents that if it fails.
    pub fn new(
        data: VolumeDirs,
        before_btrfs: impl Fn() -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self { data, before_btrfs: Box::new(before_btrfs) }
    }

    fn mount_ext4(&self, claim: &Claim, device: &Device, lags: bool) -> io::Result<()> {
        let copy = claim.copy();
        if is_mounted(copy)? {
            let Err(error) = device.grow() else { return Ok(()) };
            // This kernel lets it grow only where nobody has it mounted.
            tracing::debug!(%error, copy = %copy.display(), "a volume does not grow in use");
            if !(claim.is_only() && umount2(copy, MntFlags::empty()).is_ok()) {
                return Ok(());
            }
        }
        let is_free = if lags { device.gets_free() } else { device.is_free() };
        if is_free? {
            device.check(lags).map_err(|error| match error.kind() {
                io::ErrorKind::InvalidData => damaged(copy, "e2fsck -f", "its task then starts"),
                _ => error,
            })?;
            if lags && let Err(error) = device.grow() {
                tracing::warn!(%error, copy = %copy.display(), "a volume does not grow");
            }
        }
        self.share();
        // Discarding would give the room back.
        device.mount(copy, "ext4", "nodiscard")
    }

    /// The kernel checks it as it reads it, and mends what a power cut leaves.
    fn mount_btrfs(&self, copy: &Path, device: &Device, lags: bool) -> io::Result<()> {
        if !is_mounted(copy)? {
            self.share();
            device.mount(copy, "btrfs", btrfs::MOUNT_OPTIONS).map_err(|error| {
                match device.is_free().unwrap_or(false) && btrfs::is_damaged(device.path()) {
                    true => damaged(copy, "btrfs check", "or restore a backup"),
                    false => error,
                }
            })?;
        }
        if lags && let Err(error) = device.follow_file().and_then(|()| btrfs::grow(copy)) {
            tracing::warn!(%error, copy = %copy.display(), "a volume does not grow");
        }
        Ok(())
    }

    fn share(&self) {
        if let Err(error) = share(&self.data.parts()) {
            tracing::debug!(%error, "what is unmounted may stay in use");
        }
    }
}

#[async_trait]
impl FileSystems for ImageFiles {
    fn kind(&self, copy: &Path) -> io::Result<Option<Kind>> {
        match file::read(&image(copy)) {
            Ok(content) => Ok(Some(content.kind)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn mount(&self, claim: &Claim, form: Form) -> io::Result<Kind> {
        let (copy, image) = (claim.copy(), image(claim.copy()));
        fs::create_dir_all(copy)?;
        let _alone = alone(copy)?;
        if !image.exists() {
            if form.btrfs {
                (self.before_btrfs)()?;
            }
            file::create(&image, form)?;
        }
        let kind = file::read(&image)?.kind;
        let size_bytes = match kind == Kind::Btrfs && image.metadata()?.len() < form.size_bytes {
            true => form.size_bytes.max(btrfs::GROWN_MIN),
            false => form.size_bytes,
        };
        // Data that is there is not kept from its tasks for want of more room.
        if let Err(error) = file::extend(&image, size_bytes) {
            tracing::warn!(%error, copy = %copy.display(), "a volume does not get all of its room");
        }
        let lags = file::has_more_room(&image)?;
        if lags || !is_mounted(copy)? {
            let device = Device::attach(&image)?;
            match kind {
                Kind::Ext4 => self.mount_ext4(claim, &device, lags)?,
                Kind::Btrfs => self.mount_btrfs(copy, &device, lags)?,
            }
        }
        Ok(kind)
    }

    fn unmount(&self, copy: &Path) -> io::Result<()> {
        match is_mounted(copy)? {
            true => Ok(umount2(copy, MntFlags::empty())?),
            false => Ok(()),
        }
    }

    fn close(&self, copy: &Path) -> io::Result<()> {
        if is_mounted(copy).unwrap_or(false)
            && let Err(error) = umount2(copy, MntFlags::MNT_DETACH)
        {
            tracing::warn!(%error, copy = %copy.display(), "a copy with a size stays mounted");
        }
        // The second is what a worker leaves that ended while it made the image.
        for file in [image(copy), copy.with_extension("new")] {
            match fs::remove_file(file) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn waits_for_room(&self, copy: &Path) -> bool {
        file::has_more_room(&image(copy)).unwrap_or(false)
    }

    fn space(&self, copy: &Path) -> io::Result<Space> {
        let space = statvfs(copy)?;
        let size_bytes = space.blocks().saturating_mul(space.fragment_size());
        let uncounted = btrfs::uncounted_bytes(&image(copy)).unwrap_or(0);
        Ok(Space { size_bytes, free_bytes: available(&space).saturating_sub(uncounted) })
    }

    fn sync(&self, copy: &Path) -> io::Result<()> {
        Ok(nix::unistd::syncfs(File::open(copy)?)?)
    }

    async fn copy_files(&self, from: &Path, to: &Path) -> Result<(), TransferError> {
        rsync::copy_files(&self.data, from, to).await
    }

    fn supports_btrfs(&self) -> bool {
        let checked = btrfs::check_support(self.data.root());
        if let Err(reason) = &checked {
            tracing::info!(%reason, "this node cannot hold volumes with snapshots or second copies");
        }
        checked.is_ok()
    }

    fn create(&self, subvolume: &Path) -> io::Result<()> {
        btrfs::create(subvolume)
    }

    fn snapshot(&self, from: &Path, to: &Path, writable: bool) -> io::Result<()> {
        btrfs::snapshot(from, to, writable)
    }

    fn delete(&self, subvolume: &Path) -> io::Result<()> {
        btrfs::delete(subvolume)
    }

    fn delete_recursively(&self, subvolume: &Path) -> io::Result<()> {
        btrfs::delete_recursively(subvolume)
    }

    fn reclaim(&self, copy: &Path) -> io::Result<()> {
        btrfs::reclaim(copy)
    }

    fn exclusive_bytes(&self, subvolume: &Path) -> io::Result<u64> {
        btrfs::exclusive_bytes(subvolume)
    }

    fn nested(&self, subvolume: &Path) -> io::Result<Option<String>> {
        btrfs::nested(subvolume)
    }

    fn is_read_only(&self, subvolume: &Path) -> io::Result<bool> {
        btrfs::is_read_only(subvolume)
    }

    fn note(&self, subvolume: &Path) -> io::Result<Option<Vec<u8>>> {
        btrfs::note(subvolume)
    }

    fn set_note(&self, subvolume: &Path, note: &[u8]) -> io::Result<()> {
        btrfs::set_note(subvolume, note)
    }
}

/// A repair has the device to itself: its task, which is tried again and again, would work on the same file.
fn damaged(copy: &Path, check: &str, then: &str) -> io::Error {
    io::Error::other(format!(
        "its file system is damaged: run `{check} $(losetup --find --show --nooverlap {})` on this node; {then}",
        image(copy).display()
    ))
}
