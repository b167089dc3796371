//! Detects backup storage that is not mounted. restic would otherwise create a repository on the host's own disk.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Fails if the storage of a local repository is known to be absent. That is the case if a configured mount point at or
/// above `repository` is not mounted, or if `required_dir`, a directory that contained backups earlier, is missing.
///
/// If this check passes, restic may create all missing directories. `machine` names this host in errors. This function
/// blocks.
pub fn check_mounted(
    repository: &Path,
    required_dir: Option<&Path>,
    machine: &str,
) -> io::Result<()> {
    let resolve = |ancestor: &Path| {
        Some(ancestor.canonicalize().ok()?.join(repository.strip_prefix(ancestor).ok()?))
    };
    let resolved = repository.ancestors().find_map(resolve).unwrap_or_default();
    let configured = configured_mounts(Path::new("/etc"));
    if let Ok(mount_table) = fs::read_to_string("/proc/self/mounts")
        && let Some(point) = missing_mount(&resolved, &configured, &mount_table)
    {
        return Err(io::Error::other(format!(
            "{} is in /etc/fstab or in a mount unit, but is not mounted on {machine}; mount it, so that backups do \
             not go to the machine's own disk",
            point.display()
        )));
    }
    // Other errors, such as missing permissions, are reported when restic runs.
    match required_dir.filter(|dir| matches!(dir.try_exists(), Ok(false))) {
        Some(dir) => Err(io::Error::other(format!(
            "{}, which had backups, is missing on {machine}; mount that storage there, or create the directory to \
             start without them",
            dir.display()
        ))),
        None => Ok(()),
    }
}

/// Returns the mount points of `fstab` and of the administrator's systemd mount units.
fn configured_mounts(etc: &Path) -> Vec<PathBuf> {
    let fstab = fs::read_to_string(etc.join("fstab")).unwrap_or_default();
    let mut points: Vec<PathBuf> = mount_points(&fstab).collect();
    for entry in fs::read_dir(etc.join("systemd/system")).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.extension().is_some_and(|extension| extension == "mount") {
            let unit = fs::read_to_string(path).unwrap_or_default();
            let point = unit.lines().find_map(|line| line.trim().strip_prefix("Where="));
            points.extend(point.map(PathBuf::from));
        }
    }
    points
}

/// Parses a table in the format of fstab(5).
fn mount_points(table: &str) -> impl Iterator<Item = PathBuf> {
    let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = entries.filter_map(|line| line.split_whitespace().nth(1));
    points.map(|point| PathBuf::from(point.replace("\\040", " ")))
}

/// Returns a configured mount point at or above `path` that is absent from the mount table `mounts`.
fn missing_mount<'a>(path: &Path, configured: &'a [PathBuf], mounts: &str) -> Option<&'a Path> {
    let points = configured.iter().map(PathBuf::as_path);
    points
        .filter(|point| path.starts_with(point) && point.parent().is_some())
        .find(|point| !mount_points(mounts).any(|mounted| mounted.as_path() == *point))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmounted_share_above_target_is_detected() {
        let etc = tempfile::tempdir().unwrap();
        let fstab = "/dev/a / ext4\n#old:/ /srv nfs\nnas:/b /srv/share/ nfs\n/dev/b none swap\n";
        fs::write(etc.path().join("fstab"), fstab).unwrap();
        let units = etc.path().join("systemd/system");
        fs::create_dir_all(&units).unwrap();
        fs::write(units.join("nas.mount"), "[Mount]\nWhere=/my nas\n").unwrap();
        let configured = configured_mounts(etc.path());
        let missing =
            |path: &str, mounts: &str| missing_mount(Path::new(path), &configured, mounts);
        assert_eq!(missing("/srv/share/backups", ""), Some(Path::new("/srv/share")));
        assert_eq!(missing("/srv/share/backups", "nas:/b /srv/share nfs4 rw 0 0\n"), None);
        assert_eq!(missing("/srv/shared", ""), None);
        assert_eq!(missing("/my nas/backups", ""), Some(Path::new("/my nas")));
        assert_eq!(missing("/my nas/backups", "nas:/c /my\\040nas nfs4 rw 0 0\n"), None);
    }

    #[test]
    fn missing_directory_fails_only_if_it_had_backups() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("new/backups");
        let repository = target.join("state");
        check_mounted(&repository, None, "worker-1").unwrap();
        let error = check_mounted(&repository, Some(&target), "worker-1").unwrap_err().to_string();
        assert!(error.contains("backups, which had backups, is missing on worker-1"), "{error}");
        fs::create_dir_all(&target).unwrap();
        check_mounted(&repository, Some(&target), "worker-1").unwrap();
    }
}
