//! btrfs, through the programs of btrfs-progs. What lies where in an image is in [`super::subvolumes`]. Blocking.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use super::sized::run;

/// `mkfs.btrfs` refuses less than 109 MiB.
pub const SIZE_MIN: u64 = 128 << 20;
/// The kernel refuses any new size below this.
pub(super) const GROWN_MIN: u64 = 256 << 20;
/// Discarding would give the room back. Databases write pages in place, and reading must not count as a change.
pub(super) const MOUNT_OPTIONS: &str = "nodiscard,nodatacow,noatime";

const RECLAIMING: &str = "60s";
const SUPERBLOCK: u64 = 64 << 10;
const MAGIC: (u64, [u8; 8]) = (0x40, *b"_BHRfS_M");
const UUID: u64 = 0x20;
const TOTAL_BYTES: u64 = 0x70;
/// Only those who administer the machine see attributes of this kind.
const NOTE: &str = "trusted.cluster.history";

pub fn command() -> Command {
    Command::new("btrfs")
}

/// In a file that has its size.
pub(super) fn make(file: &Path) -> io::Result<()> {
    let how = ["--quiet", "--force", "--nodiscard", "--metadata", "single", "--data", "single"];
    // With the usual nodes of 16 KiB, an image that large files have filled has no room for a snapshot or a rename.
    let small_nodes = ["--sectorsize", "4096", "--nodesize", "4096"];
    call("mkfs.btrfs", &[&how[..], &small_nodes].concat(), &[file]).map(drop)
}

/// The size of the file system in an image; none: it is not btrfs.
pub(super) fn size(image: &File) -> io::Result<Option<u64>> {
    let field = |place: u64| {
        let mut bytes = [0; 8];
        image.read_exact_at(&mut bytes, SUPERBLOCK + place).map(|()| bytes)
    };
    match field(MAGIC.0)? == MAGIC.1 {
        true => Ok(Some(u64::from_le_bytes(field(TOTAL_BYTES)?))),
        false => Ok(None),
    }
}

/// What was written since the last commit, up to 30 seconds ago, and still counts as free in `statvfs`. None: the image
/// is no mounted btrfs.
pub(super) fn uncounted_bytes(image: &Path) -> Option<u64> {
    let mut uuid = [0; 16];
    File::open(image).ok()?.read_exact_at(&mut uuid, SUPERBLOCK + UUID).ok()?;
    let hex = format!("{:032x}", u128::from_be_bytes(uuid));
    let name = [0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &hex[group]).join("-");
    let file = format!("/sys/fs/btrfs/{name}/allocation/data/bytes_reserved");
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Reads all but the files' contents, and changes nothing.
pub(super) fn is_damaged(device: &Path) -> bool {
    let checked = command().args(["check", "--readonly"]).arg(device).output();
    checked.is_ok_and(|checked| !checked.status.success())
}

/// It takes all room of its device, which it can do only while it is mounted.
pub(super) fn grow(mounted: &Path) -> io::Result<()> {
    call("btrfs", &["filesystem", "resize", "max"], &[mounted]).map(drop)
}

pub(super) fn create(subvolume: &Path) -> io::Result<()> {
    call("btrfs", &["subvolume", "create"], &[subvolume]).map(drop)
}

pub(super) fn snapshot(from: &Path, to: &Path, writable: bool) -> io::Result<()> {
    // The program would make it inside of what is there.
    if to.try_exists()? {
        let problem = format!("{} is there already", to.display());
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, problem));
    }
    let how: &[&str] = if writable { &[] } else { &["-r"] };
    call("btrfs", &[&["subvolume", "snapshot"], how].concat(), &[from, to]).map(drop)
}

pub(super) fn delete(subvolume: &Path) -> io::Result<()> {
    match subvolume.try_exists()? {
        true => call("btrfs", &["subvolume", "delete"], &[subvolume]).map(drop),
        false => Ok(()),
    }
}

/// The kernel frees what deleted subvolumes had in the background, and by itself begins only after 30 seconds.
pub(super) fn reclaim(mounted: &Path) -> io::Result<()> {
    // The first commit wakes the cleaner; after the second, what it freed can be used.
    call("btrfs", &["filesystem", "sync"], &[mounted])?;
    // It would wait for ever where errors have stopped the cleaner.
    call("timeout", &[RECLAIMING, "btrfs", "subvolume", "sync"], &[mounted])?;
    call("btrfs", &["filesystem", "sync"], &[mounted]).map(drop)
}

pub(super) fn is_read_only(subvolume: &Path) -> io::Result<bool> {
    let said = call("btrfs", &["property", "get", "-t", "subvol"], &[subvolume, "ro".as_ref()])?;
    Ok(said.trim() == "ro=true")
}

pub(super) fn note(subvolume: &Path) -> io::Result<Option<Vec<u8>>> {
    xattr::get(subvolume, NOTE)
}

pub(super) fn set_note(subvolume: &Path, note: &[u8]) -> io::Result<()> {
    xattr::set(subvolume, NOTE, note)?;
    File::open(subvolume)?.sync_all()
}

fn call(program: &str, words: &[&str], paths: &[&Path]) -> io::Result<String> {
    let args = words.iter().map(OsStr::new).chain(paths.iter().map(|path| path.as_os_str()));
    run(program, &args.collect::<Vec<_>>()).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            io::Error::other(format!("{program} is not installed: install the package btrfs-progs"))
        }
        _ => error,
    })
}
