//! Headroom: space in a btrfs image beyond the volume's size, for the old blocks that a replication snapshot holds.
//!
//! *Flow*: around each snapshot the image grows to the size plus the data in it, within [`image_size_max`]. The task
//! can then overwrite all data and fill the volume without any help from the worker. The image no longer limits the
//! task, so the size is recorded on it, and [`super::ballast`] enforces that.
//!
//! The headroom stays when the snapshot is deleted, because btrfs frees an extent only after all of it was overwritten.
//!
//! *On failure*: the size is recorded durably before the image grows, and each mount completes an interrupted growth.
//! All calls block.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::{available, ballast, image};
use crate::volumes::btrfs;
use crate::volumes::claims::Claim;
use crate::volumes::file_systems::{FileSystems, Form};

/// btrfs allocates metadata in chunks of a tenth of the image, and of at most this size.
const METADATA_CHUNK_MAX: u64 = 1 << 30;
/// This attribute of the image file holds the volume's size as a decimal number.
const SIZE_ATTRIBUTE: &str = "trusted.cluster.size";
/// Headroom leaves this much of the node's disk free, or a tenth of a smaller disk.
const DISK_RESERVE: u64 = 5 << 30;

/// Grows the mounted image of a home so that a snapshot of its present data takes no space from the task.
pub fn reserve(file_systems: &dyn FileSystems, claim: &Claim, size_bytes: u64) -> io::Result<()> {
    let (copy, image) = (claim.copy(), image(claim.copy()));
    let size_bytes = size_bytes.max(btrfs::SIZE_MIN);
    let used_bytes = file_systems.space(copy)?.used_bytes();
    // Earlier releases let a task fill an image that had grown for a refill. An upgrade must not stop its writes.
    let is_exempt = used_bytes > size_bytes && recorded_size(&image).is_none();
    if is_exempt || ballast::exists(copy) {
        return Ok(());
    }
    let data_bytes = btrfs::data_bytes(&image).unwrap_or(used_bytes);
    let Some(wanted) = image_size(size_bytes, data_bytes) else { return Ok(()) };
    let missing = wanted.saturating_sub(image.metadata()?.len());
    if missing == 0 {
        return record_size(&image, size_bytes);
    }
    let disk = statvfs(&image)?;
    let disk_reserve = DISK_RESERVE.min(disk.blocks().saturating_mul(disk.fragment_size()) / 10);
    if available(&disk).saturating_sub(disk_reserve) < missing {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the node's disk is too full"));
    }
    record_size(&image, size_bytes)?;
    file_systems.mount(claim, Form { size_bytes: wanted, btrfs: true }).map(drop)
}

/// Returns `None` for a nearly empty volume, which keeps its exact limit.
fn image_size(size_bytes: u64, data_bytes: u64) -> Option<u64> {
    if data_bytes <= size_bytes / 32 {
        return None;
    }
    // Scattered writes create many small extents, whose metadata may need another chunk.
    let metadata_bytes = data_bytes / 16 + METADATA_CHUNK_MAX.min(size_bytes / 4);
    // Large steps keep resizes rare.
    let step = (size_bytes / 8).next_multiple_of(1 << 20);
    let headroom = (data_bytes + metadata_bytes).next_multiple_of(step);
    Some(size_bytes.saturating_add(headroom).min(image_size_max(size_bytes)).max(btrfs::GROWN_MIN))
}

/// The limit for headroom: the data, its old version, and a quarter of the size for metadata.
pub fn image_size_max(size_bytes: u64) -> u64 {
    size_bytes.saturating_mul(2).saturating_add(size_bytes / 4)
}

/// Volumes never shrink, so a size below the recorded one is outdated and is ignored.
pub fn record_size(image: &Path, size_bytes: u64) -> io::Result<()> {
    let size_bytes = size_bytes.max(btrfs::SIZE_MIN);
    if recorded_size(image).is_some_and(|recorded| recorded >= size_bytes) {
        return Ok(());
    }
    xattr::set(image, SIZE_ATTRIBUTE, size_bytes.to_string().as_bytes())?;
    File::open(image)?.sync_all()
}

/// Returns `None` if the image itself is the limit.
pub(super) fn recorded_size(image: &Path) -> Option<u64> {
    let value = xattr::get(image, SIZE_ATTRIBUTE).ok()??;
    String::from_utf8(value).ok()?.parse().ok()
}

/// Returns how much of the file system that is mounted at `copy`, with `total_bytes`, lies beyond the volume's size.
pub fn bytes(copy: &Path, total_bytes: u64) -> u64 {
    recorded_size(&image(copy)).map_or(0, |size_bytes| total_bytes.saturating_sub(size_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_grows_by_its_data_up_to_the_maximum() {
        let megabytes = |size: u64, data: u64| image_size(size << 20, data << 20).map(|n| n >> 20);
        assert_eq!(megabytes(256, 8), None);
        assert_eq!(megabytes(256, 150), Some(480));
        assert_eq!(megabytes(256, 400), Some(576));
        assert_eq!(megabytes(128, 10), Some(256), "the kernel refuses a smaller size");
    }
}
