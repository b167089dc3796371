//! Binds whose sources were checked: what is mounted is what was checked, whatever containers that may write the
//! folders around it put there meanwhile.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::error::ShimError;
use crate::spec::Mount;

/// Mounts the sources at places in `folder`, which only this process's mount namespace sees, and has the binds begin
/// there. [`let_go`] ends that.
pub fn hold(mounts: &mut [Mount], checked: &[PathBuf], folder: &Path) -> Result<(), ShimError> {
    for (number, bind) in mounts.iter_mut().enumerate() {
        let Mount::Bind { source, target, .. } = bind else { continue };
        if !checked.contains(source) {
            continue;
        }
        let place = folder.join(number.to_string());
        hold_at(source, &place).map_err(|error| {
            let why = match error.raw_os_error() {
                Some(code) if code == Errno::ELOOP as i32 => {
                    "a part of its path became a link after it was checked".to_owned()
                }
                _ => error.to_string(),
            };
            ShimError::Refused(format!(
                "mount {}: open {}: {why}",
                target.display(),
                source.display()
            ))
        })?;
        *source = place;
    }
    Ok(())
}

/// Once the container has them.
pub fn let_go(folder: &Path) {
    for place in fs::read_dir(folder).into_iter().flatten().flatten() {
        // One that was not mounted yet.
        let _ = umount2(&place.path(), MntFlags::MNT_DETACH);
    }
}

fn hold_at(source: &Path, place: &Path) -> io::Result<()> {
    let file = open(source)?;
    let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
    match fs::metadata(&opened)?.is_dir() {
        true => fs::create_dir_all(place)?,
        false => {
            place.parent().map_or(Ok(()), fs::create_dir_all)?;
            File::create(place).map(drop)?;
        }
    }
    let none = None::<&str>;
    Ok(mount(Some(opened.as_str()), place, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?)
}

fn open(source: &Path) -> io::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    Ok(openat2(AT_FDCWD, source, how)?)
}
