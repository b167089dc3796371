//! Detects a backup target on the host's own disk. The mount point of an unmounted network share looks exactly like a
//! local directory that was chosen on purpose, so this is only a warning, which a marker file turns off.

use std::path::Path;

const MARKER: &str = "local-disk-is-intended";
/// By default, the data directories of managers and workers are in `/var/lib`.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/", "/var/lib"];

/// Returns a warning if the target is on the system disk. This function blocks while a file server hangs.
pub fn system_disk_warning(target: &Path) -> Option<String> {
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let device = |path: &Path| mounted_device(&mountinfo, &path.canonicalize().ok()?);
    let target_device = target.ancestors().find_map(device)?;
    let is_local =
        SYSTEM_DIRECTORIES.iter().any(|dir| device(Path::new(dir)) == Some(target_device));
    let marker = target.join(MARKER);
    (is_local && !marker.exists()).then(|| {
        format!(
            "the backup target {} is on the leader's own disk, so its backups would be lost with that machine; mount \
             shared storage there on all machines, or create the file {} to accept that",
            target.display(),
            marker.display()
        )
    })
}

/// Returns the device number of the file system that contains `path`. Unlike `st_dev`, it is the same for all btrfs
/// subvolumes.
fn mounted_device<'a>(mountinfo: &'a str, path: &Path) -> Option<&'a str> {
    // The longest matching mount point wins, and among equal ones the last.
    mountinfo
        .lines()
        .filter_map(|line| {
            let mut fields = line.split(' ');
            let (device, mount_point) = (fields.nth(2)?, fields.nth(1)?.replace("\\040", " "));
            path.starts_with(&mount_point).then_some((device, mount_point.len()))
        })
        .max_by_key(|(_, length)| *length)
        .map(|(device, _)| device)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subvolumes_share_their_file_systems_device() {
        let mountinfo = "29 1 0:30 /@ / rw - btrfs /dev/vda rw\n\
            30 29 0:30 /@srv /srv rw - btrfs /dev/vda rw\n\
            31 30 0:41 / /srv/my\\040share rw - autofs systemd-1 rw\n\
            32 31 0:42 / /srv/my\\040share rw - nfs4 nas:/share rw\n";
        let device = |path| mounted_device(mountinfo, Path::new(path));
        assert_eq!([device("/"), device("/srv/backups")], [Some("0:30"); 2]);
        assert_eq!(device("/srv/my share/backups"), Some("0:42"));
    }

    #[test]
    fn only_unmarked_directory_on_system_disk_warns() {
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        assert!(system_disk_warning(&directory.path().join("not/mounted")).is_some());
        assert!(system_disk_warning(directory.path()).is_some());
        std::fs::write(directory.path().join(MARKER), "").unwrap();
        assert_eq!(system_disk_warning(directory.path()), None);
        assert_eq!(
            system_disk_warning(Path::new("/proc/backups")),
            None,
            "it is on another file system"
        );
    }
}
