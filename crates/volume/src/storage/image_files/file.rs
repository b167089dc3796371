//! The file of an image: made, made larger, and asked what it holds. Blocking.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::fstatvfs;

use super::{BLOCK, GROUP, available, run};
use crate::storage::btrfs;
use crate::storage::file_systems::{Form, Kind};

/// Where ext4 says what it is and how large.
const SUPERBLOCK: u64 = 1024;
const MAGIC: (u64, u64) = (56, 0xEF53);

/// The file system in an image.
pub struct Content {
    pub kind: Kind,
    pub size_bytes: u64,
}

/// One that says nothing of itself counts as ext4, whose check then finds it damaged.
pub fn read(image: &Path) -> io::Result<Content> {
    let file = File::open(image)?;
    let field = |place: u64| {
        let mut bytes = [0; 4];
        file.read_exact_at(&mut bytes, SUPERBLOCK + place)?;
        Ok::<u64, io::Error>(u32::from_le_bytes(bytes).into())
    };
    // First: btrfs leaves this place empty, while ext4 may have a user's bytes where btrfs names itself.
    if field(MAGIC.0)? & 0xFFFF != MAGIC.1
        && let Some(size_bytes) = btrfs::size(&file)?
    {
        return Ok(Content { kind: Kind::Btrfs, size_bytes });
    }
    let (blocks, size) = (field(4)?, 10 + field(24)?.min(6));
    Ok(Content { kind: Kind::Ext4, size_bytes: blocks << size })
}

/// The file is larger than the file system in it.
pub fn has_more_room(image: &Path) -> io::Result<bool> {
    Ok(image.metadata()?.len() > read(image)?.size_bytes + GROUP)
}

/// Whole or not at all.
pub fn create(image: &Path, form: Form) -> io::Result<()> {
    let unfinished = image.with_extension("new");
    let made = File::create(&unfinished).and_then(|file| {
        if form.btrfs {
            allocate(&file, form.size_bytes.max(btrfs::SIZE_MIN))?;
            btrfs::make(&unfinished)?;
        } else {
            allocate(&file, form.size_bytes)?;
            // By default it discards what it does not write, and the kernel does so later: both make holes.
            let how = ["-q", "-F", "-m0", "-E", "nodiscard,lazy_itable_init=0"].map(OsStr::new);
            run("mkfs.ext4", &[&how[..], &[unfinished.as_ref()]].concat())?;
        }
        file.sync_all()?;
        fs::rename(&unfinished, image)?;
        // What is synced within the image is lost with its name.
        image.ancestors().skip(1).take(2).try_for_each(|folder| File::open(folder)?.sync_all())
    });
    if made.is_err() {
        // Its room is needed.
        let _ = fs::remove_file(&unfinished);
    }
    made
}

/// Fills the holes that discards left, as a weekly `fstrim` does; then to its new size, or not at all.
pub fn extend(image: &Path, size_bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(image)?;
    let before = file.metadata()?.len();
    allocate(&file, before)?;
    if before >= size_bytes {
        return Ok(());
    }
    let allocated = allocate(&file, size_bytes);
    if allocated.is_err() {
        // What it got of a full disk is of use to others. A length that stays the same might free nothing.
        file.set_len(before + 1)?;
        file.set_len(before)?;
    }
    allocated
}

/// Now, so that a full disk refuses the volume and not its users' writes. Keeps what is there.
fn allocate(file: &File, size_bytes: u64) -> io::Result<()> {
    let known = file.metadata()?;
    let lacks = size_bytes.saturating_sub(known.blocks() * BLOCK);
    if lacks == 0 && known.len() >= size_bytes {
        return Ok(());
    }
    // The kernel would take the rest of a full disk before it says no.
    if available(&fstatvfs(file)?) < lacks {
        return Err(Errno::ENOSPC.into());
    }
    let size = i64::try_from(size_bytes).map_err(io::Error::other)?;
    Ok(fallocate(file, FallocateFlags::empty(), 0, size)?)
}
