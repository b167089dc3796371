//! Copies with a size: a file system in a file that has all its room from the start. A task that fills it gets "no
//! space left", and no other task does.
//!
//! The data is in a folder of that file system: its root has a folder of its own, which databases would not accept.
//!
//! It is ext4, or btrfs where a volume asks for snapshots or a second copy. The image itself shows which.
//!
//! *Guarantee.* A file system grows through the kernel while it is mounted, or while it is mounted nowhere; see
//! [`device`]. Where neither is possible it keeps its size for now.

mod device;
mod file;
mod mount;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cluster_runtime::within;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::statvfs::{Statvfs, statvfs};

use super::file_systems::{FileSystems, Form, Kind};
use super::is_mounted;
use super::mount_refs::Claim;
use super::subvolumes::Subvolumes;
use crate::dirs::VolumeDirs;
pub(crate) use device::run;
pub use mount::ImageFiles;

/// A disk's room is reported in steps of this part of it.
const ROOM_STEPS: u64 = 64;
/// ext4 grows by whole groups of blocks, the smallest of which have so many bytes.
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

/// Where the data of a copy is, with its file system made, as large as it can be, and mounted. A second copy thereby
/// becomes the part. Blocking.
pub fn open(file_systems: &Arc<dyn FileSystems>, claim: &Claim, form: Form) -> io::Result<PathBuf> {
    if form.size_bytes == 0 {
        return Ok(claim.copy().to_owned());
    }
    let subvolumes = Subvolumes::new(file_systems, claim.copy());
    if file_systems.mount(claim, form)? == Kind::Btrfs {
        subvolumes.make_data()?;
    }
    Ok(subvolumes.data())
}

/// Makes the folder that [`open`] named, unless it is there. Blocking.
pub fn make_empty(data: &Path) -> io::Result<()> {
    let Some(parent) = data.parent().filter(|_| !data.exists()) else { return Ok(()) };
    fs::create_dir_all(parent)?;
    // As shims do that fill it.
    let _alone = alone(data)?;
    if data.exists() {
        return Ok(());
    }
    fs::rename(within::begin(data)?, data)
}

/// Gives a copy that is there the room it should have, as far as that is possible now. Blocking.
pub fn keep(file_systems: &dyn FileSystems, claim: &Claim, size_bytes: u64) -> io::Result<()> {
    match file_systems.kind(claim.copy())? {
        Some(kind) => {
            file_systems.mount(claim, Form { size_bytes, btrfs: kind == Kind::Btrfs }).map(drop)
        }
        None => Ok(()),
    }
}

/// None: it is not mounted. Blocking, but short.
pub fn measure(copy: &Path, size_bytes: u64) -> io::Result<Option<Measure>> {
    let image = image(copy);
    if !is_mounted(copy)? {
        return Ok(None);
    }
    let (own, file) = (file::read(&image)?.size_bytes, image.metadata()?.len());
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
pub fn room(data: &VolumeDirs) -> io::Result<u64> {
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

pub(crate) fn read_folder(folder: &Path) -> io::Result<Vec<PathBuf>> {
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

pub fn image(copy: &Path) -> PathBuf {
    copy.with_extension("img")
}

#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod tests;
