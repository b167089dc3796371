//! A folder of a volume, for tasks that mount nothing else of it.
//!
//! What was opened is what is mounted: see [`within`].

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::path::Path;

use cluster_runtime::within;
use nix::mount::{MsFlags, mount as mount_at};

/// Mounts the folder at `at`, made first if it is not there. A new volume belongs to `user`, as a container has it, if
/// that is a number. Blocking.
pub fn mount(volume: &Path, subpath: &str, user: Option<&str>, at: &Path) -> io::Result<()> {
    if !volume.exists() {
        super::image_files::make_empty(volume)?;
        if let Some((uid, gid)) = user.and_then(numbers) {
            std::os::unix::fs::lchown(volume, Some(uid), Some(gid))?;
        }
    }
    let folder = within::open(volume, subpath)?;
    fs::create_dir_all(at)?;
    attach(folder.as_raw_fd(), at)
}

/// Mounts what was opened, whatever its path leads to by now.
pub(crate) fn attach(opened: RawFd, at: &Path) -> io::Result<()> {
    let source = format!("/proc/self/fd/{opened}");
    Ok(mount_at(Some(source.as_str()), at, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// `1000` or `1000:1000`. Names are those of the image, which is not mounted yet.
fn numbers(user: &str) -> Option<(u32, u32)> {
    let (uid, gid) = user.split_once(':').unwrap_or((user, "0"));
    Some((uid.parse().ok()?, gid.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_are_the_same_in_each_image() {
        assert_eq!(numbers("1000"), Some((1000, 0)));
        assert_eq!(numbers("1000:33"), Some((1000, 33)));
        assert_eq!((numbers("web"), numbers("1:web")), (None, None));
    }
}
