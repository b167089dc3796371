//! Finds network shares that are not mounted. A repository below one would be created on the machine's own disk.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Returns a mount point at or above an existing directory that is in `/etc/fstab` but is not mounted. Blocking.
pub fn unmounted_share(directory: &Path) -> io::Result<Option<PathBuf>> {
    let fstab = fs::read_to_string("/etc/fstab").unwrap_or_default();
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    Ok(missing_mount(&directory.canonicalize()?, &fstab, &mounts).map(Path::to_owned))
}

/// Returns a mount point at or above `target` that `fstab` lists and `mounts` lacks.
fn missing_mount<'a>(target: &Path, fstab: &'a str, mounts: &str) -> Option<&'a Path> {
    fn mount_points(table: &str) -> impl Iterator<Item = &Path> {
        let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        entries.filter_map(|line| line.split_whitespace().nth(1)).map(Path::new)
    }
    mount_points(fstab)
        .filter(|point| target.starts_with(point) && point.parent().is_some())
        .find(|point| !mount_points(mounts).any(|mounted| mounted == *point))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmounted_share_above_the_target_is_found() {
        let fstab = "/dev/a / ext4\n#old:/ /srv nfs\nnas:/b /srv/share/ nfs\n/dev/b none swap\n";
        let missing = |target: &str, mounts: &str| missing_mount(Path::new(target), fstab, mounts);
        assert_eq!(missing("/srv/share/backups", ""), Some(Path::new("/srv/share")));
        assert_eq!(missing("/srv/share/backups", "nas:/b /srv/share nfs4 rw 0 0\n"), None);
        assert_eq!(missing("/srv/shared", ""), None);
    }
}
