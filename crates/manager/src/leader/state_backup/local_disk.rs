//! Detects a backup target on the machine's own disk. A share that is not mounted looks exactly like a directory that
//! was chosen on purpose, so this is a warning, which a marker file turns off.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

const MARKER: &str = "local-disk-is-intended";
/// The data directories of managers and workers are in the second one by default.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/", "/var/lib"];

/// Blocks while a file server hangs.
pub fn warning(target: &Path) -> Option<String> {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let own = target.ancestors().find_map(device)?;
    let is_local = SYSTEM_DIRECTORIES.iter().any(|it| device(Path::new(it)) == Some(own));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unmarked_directory_on_the_system_disk_causes_a_warning() {
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        assert!(warning(&directory.path().join("not/mounted")).is_some());
        assert!(warning(directory.path()).is_some());
        std::fs::write(directory.path().join(MARKER), "").unwrap();
        assert_eq!(warning(directory.path()), None);
        assert_eq!(warning(Path::new("/proc/backups")), None, "it is on another file system");
    }
}
