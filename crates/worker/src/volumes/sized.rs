//! Copies with a size: a file system in a file that has all its room from the start. A task that fills it gets "no
//! space left", and no other task does.
//!
//! The data is in a folder of that file system: its root has a folder of its own, which databases would not accept.
//!
//! *Guarantee.* A file system grows through the kernel while it is mounted, or while it is mounted nowhere; see
//! [`device`]. Where neither is possible it keeps its size for now.

mod device;

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, Flock, FlockArg, fallocate};
use nix::mount::{MntFlags, umount2};
use nix::sys::statvfs::{Statvfs, fstatvfs, statvfs};

use super::claims::Claim;
use super::is_mounted;
use super::propagation::share;
use crate::node::data_dir::DataDir;
use device::{Device, run};

/// A disk's room is reported in steps of this part of it.
const ROOM_STEPS: u64 = 64;
/// Where ext4 says how large it is.
const SUPERBLOCK: u64 = 1024;
/// It grows by whole groups of blocks, the smallest of which have so many bytes.
const GROUP: u64 = 8 << 20;
/// What `st_blocks` counts.
const BLOCK: u64 = 512;

/// What a copy with a size has of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Measure {
    pub size_bytes: u64,
    pub used_bytes: u64,
    /// Why it has less than it should.
    pub lacks: Option<&'static str>,
}

/// What has to be there of a copy that was written.
pub fn kept(copy: &Path, size_bytes: u64) -> PathBuf {
    if size_bytes == 0 { copy.to_owned() } else { image(copy) }
}

/// Where the data of a copy is, with its file system made, as large as it can be, and mounted. Blocking.
pub fn open(claim: &Claim, size_bytes: u64) -> io::Result<PathBuf> {
    let copy = claim.copy();
    if size_bytes == 0 {
        return Ok(copy.to_owned());
    }
    let image = image(copy);
    fs::create_dir_all(copy)?;
    let _alone = alone(copy)?;
    if !image.exists() {
        create(&image, size_bytes)?;
    }
    // Data that is there is not kept from its tasks for want of more room.
    if let Err(error) = extend(&image, size_bytes) {
        tracing::warn!(%error, copy = %copy.display(), "a volume does not get all of its room");
    }
    let lags = has_more_room(&image)?;
    let mut mounted = is_mounted(copy)?;
    if mounted && !lags {
        return Ok(copy.join("data"));
    }
    let device = Device::attach(&image)?;
    if mounted && let Err(error) = device.grow() {
        // This kernel lets it grow only where nobody has it mounted.
        tracing::debug!(%error, copy = %copy.display(), "a volume does not grow in use");
        mounted = !(claim.is_only() && umount2(copy, MntFlags::empty()).is_ok());
    }
    if !mounted {
        let is_free = if lags { device.gets_free() } else { device.is_free() };
        if is_free? {
            device.check(lags).map_err(|error| damaged(error, &image))?;
            if lags && let Err(error) = device.grow() {
                tracing::warn!(%error, copy = %copy.display(), "a volume does not grow");
            }
        }
        if let Some(parts) = copy.parent().and_then(Path::parent)
            && let Err(error) = share(parts)
        {
            tracing::debug!(%error, "what is unmounted may stay in use");
        }
        device.mount(copy)?;
    }
    Ok(copy.join("data"))
}

/// Gives a copy that is there the room it should have, as far as that is possible now. Blocking.
pub fn keep(claim: &Claim, size_bytes: u64) -> io::Result<()> {
    match image(claim.copy()).exists() {
        true => open(claim, size_bytes).map(drop),
        false => Ok(()),
    }
}

/// A container that has it mounted keeps it from its new size. Blocking, but short.
pub fn waits_for_room(copy: &Path) -> bool {
    has_more_room(&image(copy)).unwrap_or(false)
}

/// None: it is not mounted. Blocking, but short.
pub fn measure(copy: &Path, size_bytes: u64) -> io::Result<Option<Measure>> {
    let image = image(copy);
    if !is_mounted(copy)? {
        return Ok(None);
    }
    let (own, file) = (file_system_bytes(&image)?, image.metadata()?.len());
    let lacks = if file < size_bytes {
        Some("the disk of its node has no room for its new size")
    } else if file > own + GROUP {
        Some("it gets its new size when no container has it mounted")
    } else {
        None
    };
    // As full as it is for its programs, and what the file system needs for itself.
    let used_bytes = own.saturating_sub(available(&statvfs(copy)?));
    Ok(Some(Measure { size_bytes: own, used_bytes, lacks }))
}

/// What copies with a size may take of this machine's disk, those that are there included. Blocking, but short.
pub fn room(data: &DataDir) -> io::Result<u64> {
    let space = statvfs(data.root())?;
    let mut taken = 0;
    for volume in read_folder(&data.parts())? {
        for file in
            read_folder(&volume)?.iter().filter(|path| path.extension() == Some("img".as_ref()))
        {
            // What is a hole in it counts as free already.
            taken += file.metadata()?.blocks() * BLOCK;
        }
    }
    // Rounded, so that managers need not note each little change.
    let step = (space.blocks().saturating_mul(space.fragment_size()) / ROOM_STEPS).max(1);
    Ok((available(&space) + taken) / step * step)
}

fn available(space: &Statvfs) -> u64 {
    space.blocks_available().saturating_mul(space.fragment_size())
}

fn read_folder(folder: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(folder) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect(),
        Err(error)
            if [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory].contains(&error.kind()) =>
        {
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

/// Until it is dropped nobody else makes, grows or mounts copies of the volume.
fn alone(copy: &Path) -> io::Result<Flock<File>> {
    let volume = File::open(copy.parent().unwrap_or(copy))?;
    Flock::lock(volume, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into())
}

/// Fills the holes that discards left, as a weekly `fstrim` does; then to its new size, or not at all.
fn extend(image: &Path, size_bytes: u64) -> io::Result<()> {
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

/// The file is larger than the file system in it.
fn has_more_room(image: &Path) -> io::Result<bool> {
    Ok(image.metadata()?.len() > file_system_bytes(image)? + GROUP)
}

fn file_system_bytes(image: &Path) -> io::Result<u64> {
    let file = File::open(image)?;
    let field = |place: u64| {
        let mut bytes = [0; 4];
        file.read_exact_at(&mut bytes, SUPERBLOCK + place)?;
        Ok::<u64, io::Error>(u32::from_le_bytes(bytes).into())
    };
    let (blocks, size) = (field(4)?, 10 + field(24)?.min(6));
    Ok(blocks << size)
}

/// Lets go of it and removes its image, so that its folder can be removed. Blocking.
pub fn close(copy: &Path) -> io::Result<()> {
    if is_mounted(copy).unwrap_or(false)
        && let Err(error) = umount2(copy, MntFlags::MNT_DETACH)
    {
        tracing::warn!(%error, copy = %copy.display(), "a copy with a size stays mounted");
    }
    match fs::remove_file(image(copy)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn image(copy: &Path) -> PathBuf {
    copy.with_extension("img")
}

/// Whole or not at all.
fn create(image: &Path, size_bytes: u64) -> io::Result<()> {
    let unfinished = image.with_extension("new");
    let made = File::create(&unfinished).and_then(|file| {
        allocate(&file, size_bytes)?;
        // By default it discards what it does not write, and the kernel does so later: both make holes.
        let how =
            ["-q", "-F", "-m0", "-E", "nodiscard,lazy_itable_init=0"].map(std::ffi::OsStr::new);
        run("mkfs.ext4", &[&how[..], &[unfinished.as_ref()]].concat())?;
        file.sync_all()?;
        fs::rename(&unfinished, image)
    });
    if made.is_err() {
        // Its room is needed.
        let _ = fs::remove_file(&unfinished);
    }
    made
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

/// A repair has the device to itself: its task, which is tried again and again, would work on the same file.
fn damaged(error: io::Error, image: &Path) -> io::Error {
    let image = image.display();
    match error.kind() {
        io::ErrorKind::InvalidData => io::Error::other(format!(
            "its file system is damaged: run `e2fsck -f $(losetup --find --show --nooverlap {image})` on this node; \
             its task then starts"
        )),
        _ => error,
    }
}

#[cfg(test)]
mod tests;
