//! Handles the effects of the manager's systemd sandbox on backups to a local path.

use std::path::{Component, Path, PathBuf};

/// `PrivateTmp=` replaces the first two with directories that are deleted when the service stops, and `RemoveIPC=`
/// deletes the manager's files in the third.
const TEMPORARY_DIRECTORIES: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];

/// Returns the temporary directory that contains a backup target, if any. Symbolic links are not followed, because they
/// may differ between hosts.
pub fn temporary_directory(target: &str) -> Option<&'static str> {
    let mut path = PathBuf::new();
    for component in Path::new(target).components() {
        match component {
            Component::ParentDir => _ = path.pop(),
            other => path.push(other),
        }
    }
    TEMPORARY_DIRECTORIES.into_iter().find(|directory| path.starts_with(directory))
}

/// Fails if the resolved target is in a private temporary directory of this process. The API's validation is not
/// enough, because it cannot see symbolic links, and earlier releases accepted such targets.
pub fn refuse_private_tmp(target: &str) -> anyhow::Result<()> {
    let Some(directory) = temporary_directory(target) else { return Ok(()) };
    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    anyhow::ensure!(
        !is_private(&mountinfo, directory),
        "the backup target is in the manager's private {directory}, which systemd deletes when the service stops; choose \
         another directory with `clusterctl cluster update --backup-to`"
    );
    Ok(())
}

/// systemd bind-mounts `systemd-private-BOOT-UNIT-RANDOM/tmp` over the directory.
fn is_private(mountinfo: &str, directory: &str) -> bool {
    mountinfo.lines().any(|line| {
        let mut fields = line.split(' ').skip(3);
        let (root, mount_point) = (fields.next().unwrap_or_default(), fields.next());
        mount_point == Some(directory) && root.contains("/systemd-private-")
    })
}

/// Explains how to give the manager write access. Without the `-` in `ReadWritePaths=`, systemd refuses to start the
/// service while the directory is missing.
pub fn write_access_advice(directory: &Path) -> String {
    format!(
        "on each manager, give {directory} to the user cluster-manager, add ReadWritePaths=-{directory} to its \
         service (for a network share, name the local directory above its mount point) and restart it",
        directory = directory.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_directories_are_recognized_in_any_spelling() {
        for target in ["/tmp", "/tmp/", "//tmp/./b", "/srv/../tmp/b", "/../tmp"] {
            assert_eq!(temporary_directory(target), Some("/tmp"), "{target}");
        }
        assert_eq!(temporary_directory("/var/tmp/b"), Some("/var/tmp"));
        assert_eq!(temporary_directory("/dev/shm/b"), Some("/dev/shm"));
        for target in ["", "/tmpfs", "/srv/tmp", "/tmp/../srv", "sftp:me@host:/tmp/b"] {
            assert_eq!(temporary_directory(target), None, "{target}");
        }
    }

    #[test]
    fn only_a_mount_by_systemd_is_private() {
        let mountinfo = "40 29 0:35 / /tmp rw - tmpfs tmpfs rw\n\
            98 29 254:0 /var/tmp/systemd-private-1f-cluster-manager.service-Ab/tmp /var/tmp rw - ext4 /dev/vda rw\n";
        assert!(is_private(mountinfo, "/var/tmp"));
        assert!(!is_private(mountinfo, "/tmp"));
    }

    #[test]
    fn advice_tolerates_a_missing_directory() {
        assert!(write_access_advice(Path::new("/srv/b")).contains("ReadWritePaths=-/srv/b "));
    }
}
