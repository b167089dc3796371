//! Wrappers for the btrfs-progs tools. [`super::subvolumes`] describes the layout of an image. All calls block.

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

/// Minimum size of a disk image. `mkfs.btrfs` refuses less than 109 MiB.
pub const MIN_IMAGE_BYTES: u64 = 128 << 20;
/// The kernel refuses to resize a btrfs to less than this.
pub(crate) const MIN_RESIZE_BYTES: u64 = 256 << 20;
/// `nodiscard` keeps the image's preallocated space, which discards would release. `nodatacow` lets databases overwrite
/// pages in place. `noatime` keeps a read from counting as a change that must be replicated.
pub(crate) const MOUNT_OPTIONS: &str = "nodiscard,nodatacow,noatime";

const RECLAIM_TIMEOUT: &str = "60s";
const SUPERBLOCK_OFFSET: u64 = 64 << 10;
/// The offset of the magic number in the superblock, and its value.
const MAGIC: (u64, [u8; 8]) = (0x40, *b"_BHRfS_M");
const UUID_OFFSET: u64 = 0x20;
const GENERATION_OFFSET: u64 = 0x48;
const TOTAL_BYTES_OFFSET: u64 = 0x70;
/// Inode number of the root directory of every subvolume. No other file has it.
const SUBVOLUME_INODE: u64 = 256;
/// The `trusted` namespace makes the attribute visible only to the host's administrator.
const METADATA_XATTR: &str = "trusted.cluster.history";

pub fn command() -> Command {
    Command::new("btrfs")
}

/// Creates a btrfs in an image file that already has its final size.
pub(crate) fn mkfs(file: &Path) -> io::Result<()> {
    run_tool("mkfs.btrfs", &MKFS_BTRFS_OPTIONS, &[file]).map(drop)
}

/// The reason why this host cannot use btrfs images.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnsupportedReason {
    #[error("{0} is not installed")]
    MissingTool(&'static str),
    #[error("the kernel has no btrfs")]
    Kernel,
    #[error("there are no loop devices")]
    LoopDevices,
    #[error("the kernel's btrfs does not support sectors of 4 KiB")]
    SectorSize,
}

/// Checks that this host can create and mount btrfs images. `directory` may be any existing directory.
///
/// This runs before each session with a manager. Unlike the `doctor` command, it creates no test image, which would
/// delay the first heartbeat.
pub(crate) fn check_support(directory: &Path) -> Result<(), UnsupportedReason> {
    check_programs(&std::env::var_os("PATH").unwrap_or_default())?;
    if !kernel_supports("btrfs", directory) {
        return Err(UnsupportedReason::Kernel);
    }
    if !["/dev/loop-control", "/dev/loop0"].iter().any(|device| Path::new(device).exists()) {
        return Err(UnsupportedReason::LoopDevices);
    }
    // Older kernels with pages above 4 KiB support only sectors of the page size.
    match std::fs::read_to_string("/sys/fs/btrfs/features/supported_sectorsizes") {
        Ok(sizes) if !sizes.split_whitespace().any(|size| size == "4096") => {
            Err(UnsupportedReason::SectorSize)
        }
        _ => Ok(()),
    }
}

fn check_programs(search_path: &OsStr) -> Result<(), UnsupportedReason> {
    let is_installed = |program: &&str| {
        std::env::split_paths(search_path).any(|path| path.join(program).is_file())
    };
    match ["mkfs.btrfs", "btrfs"].into_iter().find(|program| !is_installed(program)) {
        Some(program) => Err(UnsupportedReason::MissingTool(program)),
        None => Ok(()),
    }
}

fn kernel_supports(file_system: &str, directory: &Path) -> bool {
    let loaded = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
    // The mount always fails, because its source is not a block device. But the kernel first tries to load the module,
    // and returns ENODEV only if there is none.
    loaded.split_whitespace().any(|name| name == file_system)
        || mount(Some("/dev/null"), directory, Some(file_system), MsFlags::MS_RDONLY, None::<&str>)
            != Err(Errno::ENODEV)
}

/// Returns the size of the file system in an image, or `None` if it is not btrfs.
pub(crate) fn file_system_size(image: &File) -> io::Result<Option<u64>> {
    let read_field = |offset: u64| {
        let mut bytes = [0; 8];
        image.read_exact_at(&mut bytes, SUPERBLOCK_OFFSET + offset).map(|()| bytes)
    };
    if read_field(MAGIC.0)? == MAGIC.1 {
        Ok(Some(u64::from_le_bytes(read_field(TOTAL_BYTES_OFFSET)?)))
    } else {
        Ok(None)
    }
}

/// Returns the number of the last transaction that was committed to an image.
pub(crate) fn generation(image: &File) -> io::Result<u64> {
    let mut bytes = [0; 8];
    image.read_exact_at(&mut bytes, SUPERBLOCK_OFFSET + GENERATION_OFFSET)?;
    Ok(u64::from_le_bytes(bytes))
}

/// Returns the bytes written since the last btrfs transaction commit (up to 30 seconds ago), which `statvfs` still
/// counts as free. Returns `None` if the image is not a mounted btrfs.
pub(crate) fn uncommitted_bytes(image: &Path) -> Option<u64> {
    let mut uuid = [0; 16];
    File::open(image).ok()?.read_exact_at(&mut uuid, SUPERBLOCK_OFFSET + UUID_OFFSET).ok()?;
    let hex = format!("{:032x}", u128::from_be_bytes(uuid));
    let uuid_text = [0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &hex[group]).join("-");
    let file = format!("/sys/fs/btrfs/{uuid_text}/allocation/data/bytes_reserved");
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Returns whether a read-only check of all metadata finds errors. File contents are not read.
pub(crate) fn is_damaged(device: &Path) -> bool {
    let checked = command().args(["check", "--readonly"]).arg(device).output();
    checked.is_ok_and(|checked| !checked.status.success())
}

/// Grows the file system to the size of its device. btrfs can be resized only while it is mounted.
pub(crate) fn grow(mount_point: &Path) -> io::Result<()> {
    run_tool("btrfs", &["filesystem", "resize", "max"], &[mount_point]).map(drop)
}

/// Returns the space of empty block groups to the device now. The kernel's cleaner thread does that only later.
pub(crate) fn remove_empty_block_groups(mount_point: &Path) -> io::Result<()> {
    run_tool("btrfs", &["balance", "start", "-dusage=0"], &[mount_point]).map(drop)
}

/// Shrinks the file system. This moves the data that lies beyond the new size, at a low I/O priority.
pub(crate) fn shrink(mount_point: &Path, size_bytes: u64) -> io::Result<()> {
    let size = size_bytes.to_string();
    let args = ["-t", "-c", "2", "-n", "7", "btrfs", "filesystem", "resize", &size];
    run_tool("ionice", &args, &[mount_point]).map(drop)
}

pub(crate) fn create(subvolume: &Path) -> io::Result<()> {
    run_tool("btrfs", &["subvolume", "create"], &[subvolume]).map(drop)
}

pub(crate) fn snapshot(from: &Path, to: &Path, writable: bool) -> io::Result<()> {
    // If the target exists, `btrfs` would create the snapshot inside it.
    if to.try_exists()? {
        let message = format!("{} is there already", to.display());
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
    }
    let flags: &[&str] = if writable { &[] } else { &["-r"] };
    run_tool("btrfs", &[&["subvolume", "snapshot"], flags].concat(), &[from, to]).map(drop)
}

pub(crate) fn delete(subvolume: &Path) -> io::Result<()> {
    if subvolume.try_exists()? {
        run_tool("btrfs", &["subvolume", "delete"], &[subvolume]).map(drop)
    } else {
        Ok(())
    }
}

/// Deletes a subvolume with its nested subvolumes. These are found by inode number, because tasks choose their names,
/// so the output of `btrfs subvolume list` cannot be parsed safely.
pub(crate) fn delete_recursively(subvolume: &Path) -> io::Result<()> {
    if find_nested_subvolume(subvolume)?.is_none() {
        return delete(subvolume);
    }
    let (mut directories, mut subvolumes) = (vec![subvolume.to_owned()], Vec::new());
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                directories.push(entry.path());
            }
        }
        if directory.symlink_metadata()?.ino() == SUBVOLUME_INODE {
            // A nested subvolume cannot be deleted from a read-only parent.
            if is_read_only(&directory)? {
                let paths = [directory.as_path(), Path::new("ro"), Path::new("false")];
                run_tool("btrfs", &["property", "set", "-t", "subvol"], &paths)?;
            }
            subvolumes.push(directory);
        }
    }
    // Children were found after their parents, so the reverse order deletes them first.
    subvolumes.iter().rev().try_for_each(|path| delete(path))
}

/// Frees the space of deleted subvolumes now. Otherwise the kernel's cleaner thread starts to do this only after 30
/// seconds.
pub(crate) fn reclaim(mount_point: &Path) -> io::Result<()> {
    // The first commit wakes the cleaner thread. The second commit makes the freed space usable.
    run_tool("btrfs", &["filesystem", "sync"], &[mount_point])?;
    // Without a timeout, this would hang if errors have stopped the cleaner thread.
    run_tool("timeout", &[RECLAIM_TIMEOUT, "btrfs", "subvolume", "sync"], &[mount_point])?;
    run_tool("btrfs", &["filesystem", "sync"], &[mount_point]).map(drop)
}

/// Returns the size of the data that no other subvolume shares. This reads the extent map of every file in the
/// subvolume.
pub(crate) fn exclusive_bytes(subvolume: &Path) -> io::Result<u64> {
    let output = run_tool("btrfs", &["filesystem", "du", "--summarize", "--raw"], &[subvolume])?;
    // The line below the header has the columns Total, Exclusive, Set shared and Filename.
    let column = output.lines().nth(1).and_then(|line| line.split_whitespace().nth(1));
    column.and_then(|bytes| bytes.parse().ok()).ok_or_else(|| {
        io::Error::other(format!("unexpected output of `btrfs filesystem du`: {output}"))
    })
}

pub(crate) fn find_nested_subvolume(subvolume: &Path) -> io::Result<Option<String>> {
    if !subvolume.try_exists()? {
        return Ok(None);
    }
    let output = run_tool("btrfs", &["subvolume", "list", "-o"], &[subvolume])?;
    Ok(output.lines().find_map(|line| line.split_once(" path ")).map(|(_, path)| path.to_owned()))
}

pub(crate) fn is_read_only(subvolume: &Path) -> io::Result<bool> {
    let output =
        run_tool("btrfs", &["property", "get", "-t", "subvol"], &[subvolume, "ro".as_ref()])?;
    Ok(output.trim() == "ro=true")
}

pub(crate) fn read_metadata(subvolume: &Path) -> io::Result<Option<Vec<u8>>> {
    xattr::get(subvolume, METADATA_XATTR)
}

pub(crate) fn write_metadata(subvolume: &Path, metadata: &[u8]) -> io::Result<()> {
    xattr::set(subvolume, METADATA_XATTR, metadata)?;
    File::open(subvolume)?.sync_all()
}

fn run_tool(program: &str, options: &[&str], paths: &[&Path]) -> io::Result<String> {
    let args = options.iter().map(OsStr::new).chain(paths.iter().map(|path| path.as_os_str()));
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
    fn support_requires_both_tools_and_kernel_module() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        for missing in ["mkfs.btrfs", "btrfs"] {
            assert_eq!(check_programs(path.as_ref()), Err(UnsupportedReason::MissingTool(missing)));
            File::create(path.join(missing)).unwrap();
        }
        assert_eq!(check_programs(path.as_ref()), Ok(()));
        assert!(!kernel_supports("no-such-file-system", path));
        assert_eq!(check_support(path), Ok(()));
    }
}
