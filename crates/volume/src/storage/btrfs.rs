//! btrfs, through the programs of btrfs-progs. What lies where in an image is in [`super::subvolumes`]. Blocking.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;

use cluster_model::volume::protection::MKFS_BTRFS_OPTIONS;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use super::image_files::run;

/// `mkfs.btrfs` refuses less than 109 MiB.
pub const SIZE_MIN: u64 = 128 << 20;
/// The kernel refuses any new size below this.
pub(crate) const GROWN_MIN: u64 = 256 << 20;
/// Discarding would give the room back. Databases write pages in place, and reading must not count as a change.
pub(crate) const MOUNT_OPTIONS: &str = "nodiscard,nodatacow,noatime";

const RECLAIMING: &str = "60s";
const SUPERBLOCK: u64 = 64 << 10;
const MAGIC: (u64, [u8; 8]) = (0x40, *b"_BHRfS_M");
const UUID: u64 = 0x20;
const TOTAL_BYTES: u64 = 0x70;
/// The root directory of every subvolume has this inode number, and nothing else has.
const SUBVOLUME_INODE: u64 = 256;
/// Only those who administer the machine see attributes of this kind.
const NOTE: &str = "trusted.cluster.history";

pub fn command() -> Command {
    Command::new("btrfs")
}

/// In a file that has its size.
pub(crate) fn make(file: &Path) -> io::Result<()> {
    call("mkfs.btrfs", &MKFS_BTRFS_OPTIONS, &[file]).map(drop)
}

/// Why this machine cannot use btrfs images.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unsupported {
    #[error("{0} is not installed")]
    Program(&'static str),
    #[error("the kernel has no btrfs")]
    Kernel,
    #[error("there are no loop devices")]
    LoopDevices,
    #[error("the kernel's btrfs does not support sectors of 4 KiB")]
    SectorSize,
}

/// Checks that this machine can create and mount btrfs images, or returns why not. `directory` is any that exists.
///
/// This runs before each session, so it creates no image as `doctor` does: that would delay the first heartbeat.
pub(crate) fn check_support(directory: &Path) -> Result<(), Unsupported> {
    check_programs(&std::env::var_os("PATH").unwrap_or_default())?;
    if !kernel_supports("btrfs", directory) {
        return Err(Unsupported::Kernel);
    }
    if !["/dev/loop-control", "/dev/loop0"].iter().any(|device| Path::new(device).exists()) {
        return Err(Unsupported::LoopDevices);
    }
    // Older kernels with pages above 4 KiB support only sectors of the page size.
    match std::fs::read_to_string("/sys/fs/btrfs/features/supported_sectorsizes") {
        Ok(sizes) if !sizes.split_whitespace().any(|size| size == "4096") => {
            Err(Unsupported::SectorSize)
        }
        _ => Ok(()),
    }
}

fn check_programs(search_path: &OsStr) -> Result<(), Unsupported> {
    let is_installed = |program: &&str| {
        std::env::split_paths(search_path).any(|path| path.join(program).is_file())
    };
    match ["mkfs.btrfs", "btrfs"].into_iter().find(|program| !is_installed(program)) {
        Some(program) => Err(Unsupported::Program(program)),
        None => Ok(()),
    }
}

fn kernel_supports(file_system: &str, directory: &Path) -> bool {
    let loaded = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
    // The mount always fails, because its source is no block device. But the kernel first tries to load the module, and
    // returns ENODEV only if there is none.
    loaded.split_whitespace().any(|name| name == file_system)
        || mount(Some("/dev/null"), directory, Some(file_system), MsFlags::MS_RDONLY, None::<&str>)
            != Err(Errno::ENODEV)
}

/// The size of the file system in an image; none: it is not btrfs.
pub(crate) fn size(image: &File) -> io::Result<Option<u64>> {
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
pub(crate) fn uncounted_bytes(image: &Path) -> Option<u64> {
    let mut uuid = [0; 16];
    File::open(image).ok()?.read_exact_at(&mut uuid, SUPERBLOCK + UUID).ok()?;
    let hex = format!("{:032x}", u128::from_be_bytes(uuid));
    let name = [0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &hex[group]).join("-");
    let file = format!("/sys/fs/btrfs/{name}/allocation/data/bytes_reserved");
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Reads all but the files' contents, and changes nothing.
pub(crate) fn is_damaged(device: &Path) -> bool {
    let checked = command().args(["check", "--readonly"]).arg(device).output();
    checked.is_ok_and(|checked| !checked.status.success())
}

/// It takes all room of its device, which it can do only while it is mounted.
pub(crate) fn grow(mounted: &Path) -> io::Result<()> {
    call("btrfs", &["filesystem", "resize", "max"], &[mounted]).map(drop)
}

pub(crate) fn create(subvolume: &Path) -> io::Result<()> {
    call("btrfs", &["subvolume", "create"], &[subvolume]).map(drop)
}

pub(crate) fn snapshot(from: &Path, to: &Path, writable: bool) -> io::Result<()> {
    // The program would make it inside of what is there.
    if to.try_exists()? {
        let problem = format!("{} is there already", to.display());
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, problem));
    }
    let how: &[&str] = if writable { &[] } else { &["-r"] };
    call("btrfs", &[&["subvolume", "snapshot"], how].concat(), &[from, to]).map(drop)
}

pub(crate) fn delete(subvolume: &Path) -> io::Result<()> {
    match subvolume.try_exists()? {
        true => call("btrfs", &["subvolume", "delete"], &[subvolume]).map(drop),
        false => Ok(()),
    }
}

/// The nested subvolumes are found by their inodes: tasks choose their names, so a listing cannot be parsed safely.
pub(crate) fn delete_recursively(subvolume: &Path) -> io::Result<()> {
    if nested(subvolume)?.is_none() {
        return delete(subvolume);
    }
    let (mut directories, mut found) = (vec![subvolume.to_owned()], Vec::new());
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                directories.push(entry.path());
            }
        }
        if directory.symlink_metadata()?.ino() == SUBVOLUME_INODE {
            // A subvolume cannot be deleted from one that is read-only.
            if is_read_only(&directory)? {
                let paths = [directory.as_path(), Path::new("ro"), Path::new("false")];
                call("btrfs", &["property", "set", "-t", "subvol"], &paths)?;
            }
            found.push(directory);
        }
    }
    // Each was found after the one that contains it.
    found.iter().rev().try_for_each(|path| delete(path))
}

/// The kernel frees what deleted subvolumes had in the background, and by itself begins only after 30 seconds.
pub(crate) fn reclaim(mounted: &Path) -> io::Result<()> {
    // The first commit wakes the cleaner; after the second, what it freed can be used.
    call("btrfs", &["filesystem", "sync"], &[mounted])?;
    // It would wait for ever where errors have stopped the cleaner.
    call("timeout", &[RECLAIMING, "btrfs", "subvolume", "sync"], &[mounted])?;
    call("btrfs", &["filesystem", "sync"], &[mounted]).map(drop)
}

/// Reads the extent map of every file in the subvolume.
pub(crate) fn exclusive_bytes(subvolume: &Path) -> io::Result<u64> {
    let output = call("btrfs", &["filesystem", "du", "--summarize", "--raw"], &[subvolume])?;
    // The line below the header has the columns Total, Exclusive, Set shared and Filename.
    let column = output.lines().nth(1).and_then(|line| line.split_whitespace().nth(1));
    column.and_then(|bytes| bytes.parse().ok()).ok_or_else(|| {
        io::Error::other(format!("unexpected output of `btrfs filesystem du`: {output}"))
    })
}

pub(crate) fn nested(subvolume: &Path) -> io::Result<Option<String>> {
    if !subvolume.try_exists()? {
        return Ok(None);
    }
    let output = call("btrfs", &["subvolume", "list", "-o"], &[subvolume])?;
    Ok(output.lines().find_map(|line| line.split_once(" path ")).map(|(_, path)| path.to_owned()))
}

pub(crate) fn is_read_only(subvolume: &Path) -> io::Result<bool> {
    let said = call("btrfs", &["property", "get", "-t", "subvol"], &[subvolume, "ro".as_ref()])?;
    Ok(said.trim() == "ro=true")
}

pub(crate) fn note(subvolume: &Path) -> io::Result<Option<Vec<u8>>> {
    xattr::get(subvolume, NOTE)
}

pub(crate) fn set_note(subvolume: &Path, note: &[u8]) -> io::Result<()> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn support_needs_both_programs_and_the_kernel_module() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        for missing in ["mkfs.btrfs", "btrfs"] {
            assert_eq!(check_programs(path.as_ref()), Err(Unsupported::Program(missing)));
            File::create(path.join(missing)).unwrap();
        }
        assert_eq!(check_programs(path.as_ref()), Ok(()));
        assert!(!kernel_supports("no-such-file-system", path));
        assert_eq!(check_support(path), Ok(()));
    }
}
