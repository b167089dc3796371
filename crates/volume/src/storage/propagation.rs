//! Sets up mount propagation. If the host's mounts are private, each shim keeps the mounts that existed when it
//! started. A volume that the worker unmounts would then stay mounted in the shims, and keep its disk space, for as
//! long as any container runs.

use std::fs;
use std::io;
use std::path::Path;

use nix::mount::{MsFlags, mount};

/// Makes the directory a shared mount, so that mounts and unmounts below it propagate to other namespaces. systemd does
/// the same for the whole host. Blocking.
pub fn make_shared(dir: &Path) -> io::Result<()> {
    // Mounts belong to the calling thread's namespace, which in tests differs from the main thread's.
    if !needs_shared_mount(&fs::read_to_string("/proc/thread-self/mountinfo")?, dir) {
        return Ok(());
    }
    let none = None::<&str>;
    mount(Some(dir), dir, none, MsFlags::MS_BIND, none)?;
    Ok(mount(none, dir, none, MsFlags::MS_SHARED, none)?)
}

/// Returns whether the directory is on a mount that is not shared, and has no mounts below it yet.
fn needs_shared_mount(mountinfo: &str, dir: &Path) -> bool {
    let mut enclosing: Option<(&str, bool)> = None;
    let dir = dir.display().to_string();
    let dir = dir.replace('\\', "\\134").replace(' ', "\\040");
    for line in mountinfo.lines() {
        // 36 35 98:0 /root /mount/point rw,noatime shared:1 - ext3 /dev/root rw
        let fields: Vec<&str> = line.split(' ').collect();
        let Some(mount_point) = fields.get(4) else { continue };
        if mount_point.strip_prefix(&dir).is_some_and(|below| below.starts_with('/')) {
            return false;
        }
        let is_enclosing = Path::new(&dir).starts_with(mount_point);
        if is_enclosing && enclosing.is_none_or(|(best, _)| best.len() <= mount_point.len()) {
            let optional_fields = fields.iter().skip(6).take_while(|field| **field != "-");
            enclosing = Some((
                mount_point,
                optional_fields.into_iter().any(|field| field.starts_with("shared:")),
            ));
        }
    }
    enclosing.is_some_and(|(_, is_shared)| !is_shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_private_directory_without_mounts_is_made_shared() {
        let root = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n";
        let disk = "30 22 8:2 / /my\\040data rw shared:7 master:1 - ext4 /dev/sda2 rw\n";
        let copy = "31 22 7:0 / /var/parts/db-1/1-1 rw - ext4 /dev/loop0 rw\n";
        let needs_shared_mount =
            |lines: &[&str], dir: &str| needs_shared_mount(&lines.concat(), dir.as_ref());
        assert!(needs_shared_mount(&[root, disk], "/var/parts"));
        assert!(needs_shared_mount(&[root, copy], "/var/part"));
        assert!(
            !needs_shared_mount(&[root, copy], "/var/parts"),
            "a bind mount would hide the existing mounts"
        );
        assert!(!needs_shared_mount(&[root, disk], "/my data/parts"));
        assert!(!needs_shared_mount(&[&root.replace("rw -", "rw shared:1 -")], "/var/parts"));
    }
}
