//! Mounts a subdirectory of a volume, for tasks that do not mount the whole volume.
//!
//! The mount uses the opened file descriptor, so the path cannot be swapped between opening and mounting: see
//! [`safe_path`].

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::path::Path;

use cluster_runtime::safe_path;
use nix::mount::{MsFlags, mount as mount_at};

/// Mounts the subdirectory at `mount_point`, and creates it if it is missing. A new volume is owned by the container's
/// `user`, if that is numeric. Blocking.
pub fn mount(
    volume: &Path,
    subpath: &str,
    user: Option<&str>,
    mount_point: &Path,
) -> io::Result<()> {
    if !volume.exists() {
        super::image_files::ensure_data_dir(volume)?;
        if let Some((uid, gid)) = user.and_then(parse_numeric_user) {
            std::os::unix::fs::lchown(volume, Some(uid), Some(gid))?;
        }
    }
    let dir = safe_path::open_or_create_dir(volume, subpath)?;
    fs::create_dir_all(mount_point)?;
    bind_mount_fd(dir.as_raw_fd(), mount_point)
}

/// Bind-mounts an open file descriptor, even if its path now resolves to another file.
pub(crate) fn bind_mount_fd(fd: RawFd, mount_point: &Path) -> io::Result<()> {
    let source = format!("/proc/self/fd/{fd}");
    Ok(mount_at(Some(source.as_str()), mount_point, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// Parses `1000` or `1000:1000`. User names cannot be resolved, because the container image is not mounted yet.
fn parse_numeric_user(user: &str) -> Option<(u32, u32)> {
    let (uid, gid) = user.split_once(':').unwrap_or((user, "0"));
    Some((uid.parse().ok()?, gid.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numeric_users_are_parsed() {
        assert_eq!(parse_numeric_user("1000"), Some((1000, 0)));
        assert_eq!(parse_numeric_user("1000:33"), Some((1000, 33)));
        assert_eq!((parse_numeric_user("web"), parse_numeric_user("1:web")), (None, None));
    }
}
