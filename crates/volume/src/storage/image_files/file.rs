//! Creates, extends and inspects image files. All calls block.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::fstatvfs;

use super::{BLOCK_GROUP_BYTES, STAT_BLOCK_BYTES, available_bytes, run};
use crate::storage::btrfs;
use crate::storage::file_systems::{FileSystemKind, StorageFormat};

/// Offset of the ext4 superblock, which contains the magic number and the size.
const SUPERBLOCK_OFFSET: u64 = 1024;
/// The magic number's offset in the superblock, and its value.
const EXT4_MAGIC: (u64, u64) = (56, 0xEF53);

/// The file system in an image.
pub struct FileSystemInfo {
    pub kind: FileSystemKind,
    pub size_bytes: u64,
}

/// Reads the type and size from the superblock. An unrecognized image counts as ext4, whose check then reports it as
/// damaged.
pub fn read_superblock(image: &Path) -> io::Result<FileSystemInfo> {
    let file = File::open(image)?;
    let read_field = |offset: u64| {
        let mut bytes = [0; 4];
        file.read_exact_at(&mut bytes, SUPERBLOCK_OFFSET + offset)?;
        Ok::<u64, io::Error>(u32::from_le_bytes(bytes).into())
    };
    // ext4 is tested first: btrfs leaves this offset empty, whereas ext4 may have user data at the offset of the btrfs
    // magic number.
    if read_field(EXT4_MAGIC.0)? & 0xFFFF != EXT4_MAGIC.1
        && let Some(size_bytes) = btrfs::file_system_size(&file)?
    {
        return Ok(FileSystemInfo { kind: FileSystemKind::Btrfs, size_bytes });
    }
    // The fields are `s_blocks_count_lo` and `s_log_block_size`.
    let (blocks, block_shift) = (read_field(4)?, 10 + read_field(24)?.min(6));
    Ok(FileSystemInfo { kind: FileSystemKind::Ext4, size_bytes: blocks << block_shift })
}

/// Returns whether the image file is larger than the file system in it.
pub fn needs_resize(image: &Path) -> io::Result<bool> {
    Ok(image.metadata()?.len() > read_superblock(image)?.size_bytes + BLOCK_GROUP_BYTES)
}

/// Creates and formats an image atomically.
pub fn create(image: &Path, format: StorageFormat) -> io::Result<()> {
    let temp_path = image.with_extension("new");
    let created = File::create(&temp_path).and_then(|file| {
        if format.btrfs {
            allocate(&file, format.size_bytes.max(btrfs::MIN_IMAGE_BYTES))?;
            btrfs::mkfs(&temp_path)?;
        } else {
            allocate(&file, format.size_bytes)?;
            // By default mkfs discards unused blocks, and the kernel's lazy inode table initialization does so later.
            // Both punch holes.
            let args = ["-q", "-F", "-m0", "-E", "nodiscard,lazy_itable_init=0"].map(OsStr::new);
            run("mkfs.ext4", &[&args[..], &[temp_path.as_ref()]].concat())?;
        }
        file.sync_all()?;
        fs::rename(&temp_path, image)?;
        // The directory entries must be durable too, or data that was synced inside the image could be lost.
        image.ancestors().skip(1).take(2).try_for_each(|dir| File::open(dir)?.sync_all())
    });
    if created.is_err() {
        // Release the space that the incomplete image has allocated.
        let _ = fs::remove_file(&temp_path);
    }
    created
}

/// Reallocates the holes that discards left, for example during a weekly `fstrim`. Then grows the file to `size_bytes`;
/// if that fails, the file keeps its old size.
pub fn extend(image: &Path, size_bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(image)?;
    let old_size = file.metadata()?.len();
    allocate(&file, old_size)?;
    if old_size >= size_bytes {
        return Ok(());
    }
    let allocated = allocate(&file, size_bytes);
    if allocated.is_err() {
        // Release the blocks of the partial allocation. Truncating to an unchanged length might free nothing.
        file.set_len(old_size + 1)?;
        file.set_len(old_size)?;
    }
    allocated
}

/// Preallocates the file and keeps its contents. A full disk then fails the volume's creation instead of later writes.
fn allocate(file: &File, size_bytes: u64) -> io::Result<()> {
    let metadata = file.metadata()?;
    let missing_bytes = size_bytes.saturating_sub(metadata.blocks() * STAT_BLOCK_BYTES);
    if missing_bytes == 0 && metadata.len() >= size_bytes {
        return Ok(());
    }
    // The kernel would allocate all remaining disk space before it fails.
    if available_bytes(&fstatvfs(file)?) < missing_bytes {
        return Err(Errno::ENOSPC.into());
    }
    let size = i64::try_from(size_bytes).map_err(io::Error::other)?;
    Ok(fallocate(file, FallocateFlags::empty(), 0, size)?)
}
