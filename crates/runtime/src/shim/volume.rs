//! New volumes: what the image has at their place, with owner and mode, as Docker fills them.
//!
//! *Guarantees*: a volume appears whole or not at all, also when the machine dies meanwhile; one that
//! is there is never touched. Containers that want the same new one wait for each other.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;

use crate::shim::user::Root;
use crate::within;

/// Attributes of the file system that a copy has its own of.
const NOT_COPIED: [&str; 2] = ["trusted.overlay.", "security.selinux"];

/// How a new volume begins.
#[derive(Clone, Copy, Debug)]
pub struct Fill {
    /// With the image's files, not only with the owner and mode of their folder.
    pub files: bool,
    /// It has to outlive the machine; others wait for no disk.
    pub durable: bool,
    /// User and group whose it is where the image has nothing: another's they could not write.
    pub owner: (u32, u32),
    /// It is theirs whatever the image has.
    pub is_own: bool,
}

/// Makes the volume unless it is there, from what the image's root has at `target`.
pub fn make(volume: &Path, target: &Path, root: &Root, fill: Fill) -> io::Result<()> {
    if volume.exists() {
        return Ok(());
    }
    let Some(parent) = volume.parent() else {
        return Err(io::ErrorKind::InvalidFilename.into());
    };
    fs::create_dir_all(parent)?;
    let parent_file = File::open(parent)?;
    // Until the file is closed, at the latest by our end.
    crate::sys::lock(&parent_file, libc::LOCK_EX)?;
    if volume.exists() {
        return Ok(());
    }
    let unfinished = within::begin(volume)?;
    let (uid, gid) = fill.owner;
    lchown(&unfinished, Some(uid), Some(gid))?;
    if let Some(folder) = root.folder(target)? {
        // Nothing runs in there yet, and the copy follows no link.
        let source = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
        if fill.files {
            copy_folder(&source, &unfinished, &mut HashMap::new())?;
        }
        take_over(&source, &unfinished, &fs::metadata(&source)?)?;
        if fill.is_own {
            lchown(&unfinished, Some(uid), Some(gid))?;
        }
    }
    if fill.durable {
        nix::unistd::syncfs(File::open(&unfinished)?)?;
    }
    fs::rename(&unfinished, volume)?;
    if fill.durable { parent_file.sync_all() } else { Ok(()) }
}

/// Copies what is in a folder. `links` has the copies of files with several names.
fn copy_folder(from: &Path, to: &Path, links: &mut HashMap<(u64, u64), PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        let metadata = entry.metadata()?;
        let kind = metadata.file_type();
        if !kind.is_dir() && metadata.nlink() > 1 {
            let file = (metadata.dev(), metadata.ino());
            if let Some(first) = links.get(&file) {
                fs::hard_link(first, &target)?;
                continue;
            }
            links.insert(file, target.clone());
        }
        if kind.is_dir() {
            fs::create_dir(&target)?;
            copy_folder(&source, &target, links)?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(&source)?, &target)?;
        } else if kind.is_file() {
            io::copy(&mut File::open(&source)?, &mut File::create_new(&target)?)?;
        } else if kind.is_fifo() {
            mknod(&target, SFlag::S_IFIFO, Mode::empty(), 0)?;
        } else {
            // Sockets mean nothing without their process, and images have no devices.
            continue;
        }
        take_over(&source, &target, &metadata)?;
    }
    Ok(())
}

/// Gives a copy the owner, mode, attributes and time of its original.
fn take_over(source: &Path, copy: &Path, metadata: &Metadata) -> io::Result<()> {
    // First: it takes away setuid bits and file capabilities.
    lchown(copy, Some(metadata.uid()), Some(metadata.gid()))?;
    let is_link = fs::symlink_metadata(copy)?.is_symlink();
    if !is_link {
        fs::set_permissions(copy, fs::Permissions::from_mode(metadata.mode() & 0o7777))?;
        for name in xattr::list_deref(source)? {
            let text = name.to_string_lossy();
            if NOT_COPIED.iter().any(|prefix| text.starts_with(prefix)) {
                continue;
            }
            if let Some(value) = xattr::get_deref(source, &name)? {
                xattr::set(copy, &name, &value)?;
            }
        }
    }
    let time = TimeSpec::new(metadata.mtime(), metadata.mtime_nsec());
    utimensat(AT_FDCWD, copy, &time, &time, UtimensatFlags::NoFollowSymlink)?;
    Ok(())
}
