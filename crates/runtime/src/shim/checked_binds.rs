//! Pins the sources of bind mounts that were already validated, to prevent a time-of-check to time-of-use race. The
//! validated file is mounted even if another container with write access to a parent directory tries to replace it.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::error::ShimError;
use crate::spec::Mount;

/// Pins each source in `validated_sources`: bind-mounts it below `pin_dir`, and rewrites the container's mount to use
/// that path. The pinned mounts are visible only in this process's mount namespace. [`unpin_sources`] removes them.
pub fn pin_sources(
    mounts: &mut [Mount],
    validated_sources: &[PathBuf],
    pin_dir: &Path,
) -> Result<(), ShimError> {
    for (index, bind) in mounts.iter_mut().enumerate() {
        let Mount::Bind { source, target, .. } = bind else { continue };
        if !validated_sources.contains(source) {
            continue;
        }
        let pin_path = pin_dir.join(index.to_string());
        pin_source(source, &pin_path).map_err(|error| {
            let reason = match error.raw_os_error() {
                Some(code) if code == Errno::ELOOP as i32 => {
                    "a part of its path became a link after it was checked".to_owned()
                }
                _ => error.to_string(),
            };
            ShimError::Refused(format!(
                "mount {}: open {}: {reason}",
                target.display(),
                source.display()
            ))
        })?;
        *source = pin_path;
    }
    Ok(())
}

/// Unmounts the pinned sources. Call this once the container has mounted them in its own mount namespace.
pub fn unpin_sources(pin_dir: &Path) {
    for entry in fs::read_dir(pin_dir).into_iter().flatten().flatten() {
        // This fails for an entry that was never mounted, which is harmless.
        let _ = umount2(&entry.path(), MntFlags::MNT_DETACH);
    }
}

fn pin_source(source: &Path, pin_path: &Path) -> io::Result<()> {
    let file = open_without_symlinks(source)?;
    let fd_path = format!("/proc/self/fd/{}", file.as_raw_fd());
    if fs::metadata(&fd_path)?.is_dir() {
        fs::create_dir_all(pin_path)?
    } else {
        pin_path.parent().map_or(Ok(()), fs::create_dir_all)?;
        File::create(pin_path).map(drop)?;
    }
    let none = None::<&str>;
    Ok(mount(Some(fd_path.as_str()), pin_path, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?)
}

fn open_without_symlinks(source: &Path) -> io::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    Ok(openat2(AT_FDCWD, source, how)?)
}
