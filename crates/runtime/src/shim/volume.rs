//! Creates new volumes and populates them from the image's directory at the mount target, including owner and mode, as
//! Docker does.
//!
//! *Guarantees*: a volume appears atomically, even if the host crashes meanwhile, and an existing volume is never
//! modified. Containers that need the same new volume wait for each other.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;

use crate::safe_path;
use crate::shim::user::RootFs;

/// Extended attributes that are not copied, because the target file system sets its own.
const SKIPPED_XATTR_PREFIXES: [&str; 2] = ["trusted.overlay.", "security.selinux"];

/// Options for populating a new volume.
#[derive(Clone, Copy, Debug)]
pub struct PopulateOptions {
    /// Whether to copy the image's files. The directory's owner and mode are always copied.
    pub copy_files: bool,
    /// Whether the volume must survive a host crash. If not, it is not synced to disk.
    pub durable: bool,
    /// UID and GID that own the volume if the image lacks the directory, so that the container can write to it.
    pub default_owner: (u32, u32),
    /// Whether to use `default_owner` even if the image has the directory.
    pub force_owner: bool,
}

/// Creates `volume_dir` from the image's directory at `mount_target`, unless the volume already exists.
pub fn create(
    volume_dir: &Path,
    mount_target: &Path,
    root: &RootFs,
    options: PopulateOptions,
) -> io::Result<()> {
    if volume_dir.exists() {
        return Ok(());
    }
    let Some(parent) = volume_dir.parent() else {
        return Err(io::ErrorKind::InvalidFilename.into());
    };
    fs::create_dir_all(parent)?;
    let locked_parent = File::open(parent)?;
    // The lock is released when the file is closed, at the latest when this process exits.
    crate::sys::flock(&locked_parent, libc::LOCK_EX)?;
    if volume_dir.exists() {
        return Ok(());
    }
    let staging_dir = safe_path::prepare_staging_dir(volume_dir)?;
    let (uid, gid) = options.default_owner;
    lchown(&staging_dir, Some(uid), Some(gid))?;
    if let Some(image_dir) = root.open_dir(mount_target)? {
        // This is race-free: no process runs in the container yet, and the copy follows no symlinks.
        let source = PathBuf::from(format!("/proc/self/fd/{}", image_dir.as_raw_fd()));
        if options.copy_files {
            copy_dir(&source, &staging_dir, &mut HashMap::new())?;
        }
        copy_metadata(&source, &staging_dir, &fs::metadata(&source)?)?;
        if options.force_owner {
            lchown(&staging_dir, Some(uid), Some(gid))?;
        }
    }
    if options.durable {
        nix::unistd::syncfs(File::open(&staging_dir)?)?;
    }
    fs::rename(&staging_dir, volume_dir)?;
    if options.durable { locked_parent.sync_all() } else { Ok(()) }
}

/// Copies a directory's contents recursively. `hard_links` maps each multiply linked inode to its first copy.
fn copy_dir(
    from: &Path,
    to: &Path,
    hard_links: &mut HashMap<(u64, u64), PathBuf>,
) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        let metadata = entry.metadata()?;
        let kind = metadata.file_type();
        if !kind.is_dir() && metadata.nlink() > 1 {
            let inode = (metadata.dev(), metadata.ino());
            if let Some(first_copy) = hard_links.get(&inode) {
                fs::hard_link(first_copy, &target)?;
                continue;
            }
            hard_links.insert(inode, target.clone());
        }
        if kind.is_dir() {
            fs::create_dir(&target)?;
            copy_dir(&source, &target, hard_links)?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(&source)?, &target)?;
        } else if kind.is_file() {
            io::copy(&mut File::open(&source)?, &mut File::create_new(&target)?)?;
        } else if kind.is_fifo() {
            mknod(&target, SFlag::S_IFIFO, Mode::empty(), 0)?;
        } else {
            // Sockets are useless without their process, and images contain no device nodes.
            continue;
        }
        copy_metadata(&source, &target, &metadata)?;
    }
    Ok(())
}

/// Copies the owner, mode, extended attributes and modification time from `source` to `copy`.
fn copy_metadata(source: &Path, copy: &Path, metadata: &Metadata) -> io::Result<()> {
    // Change the owner first, because that clears setuid bits and file capabilities.
    lchown(copy, Some(metadata.uid()), Some(metadata.gid()))?;
    let is_link = fs::symlink_metadata(copy)?.is_symlink();
    if !is_link {
        fs::set_permissions(copy, fs::Permissions::from_mode(metadata.mode() & 0o7777))?;
        for name in xattr::list_deref(source)? {
            let name_text = name.to_string_lossy();
            if SKIPPED_XATTR_PREFIXES.iter().any(|prefix| name_text.starts_with(prefix)) {
                continue;
            }
            if let Some(value) = xattr::get_deref(source, &name)? {
                xattr::set(copy, &name, &value)?;
            }
        }
    }
    let mtime = TimeSpec::new(metadata.mtime(), metadata.mtime_nsec());
    utimensat(AT_FDCWD, copy, &mtime, &mtime, UtimensatFlags::NoFollowSymlink)?;
    Ok(())
}
