//! Tests that a rollback (`import docker --back`) backs up files that the user changed, and skips the migration's
//! progress files.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use tempfile::TempDir;

use crate::migration::changes::change_time_ms;
use crate::migration::mirror::{MirrorStats, mirror};
use crate::migration::progress::progress_files_within;
use crate::migration::protection::ChangeProtection;

/// A volume directory, and the Docker directory that it is copied back to.
struct TestDirs {
    root: TempDir,
    from: PathBuf,
    to: PathBuf,
}

impl TestDirs {
    fn new(in_volume: &[&str], on_docker: &[&str]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let (from, to) = (root.path().join("from"), root.path().join("to"));
        in_volume.iter().for_each(|name| write(&from.join(name), "of the cluster"));
        on_docker.iter().for_each(|name| write(&to.join(name), "old"));
        Self { root, from, to }
    }

    /// Returns a timestamp that separates all earlier file changes from all later ones. It stands for the time at which
    /// the application stopped on Docker.
    fn stop_time_ms(&self) -> u64 {
        let clock = self.root.path().join("clock");
        let now_ms = || {
            write(&clock, "tick");
            change_time_ms(&fs::metadata(&clock).unwrap())
        };
        let stop_ms = now_ms();
        // The file system's clock advances in ticks.
        while now_ms() <= stop_ms {}
        stop_ms
    }

    fn copy_back(&self, since_ms: u64) -> MirrorStats {
        mirror(&self.from, &self.to, ChangeProtection::new(Some(since_ms), Vec::new())).unwrap()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.to.join(name)).unwrap()
    }
}

fn write(path: &Path, content: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

#[test]
fn changed_files_are_backed_up_before_replacement() {
    let dirs = TestDirs::new(
        &["edited", "rows", "retyped/file"],
        &["edited", "rows", "retyped", "deleted", "gone/deep/file"],
    );
    let stop_ms = dirs.stop_time_ms();
    let changed = ["edited", "added", "retyped", "gone/deep/file"];
    changed.iter().for_each(|name| write(&dirs.to.join(name), "of the user"));

    let stats = dirs.copy_back(stop_ms);
    let backup_dir = dirs.to.join(".clusterctl-saved-1");
    assert_eq!(Vec::from_iter(&stats.backup_dirs), [&backup_dir]);
    for name in changed {
        assert_eq!(fs::read_to_string(backup_dir.join(name)).unwrap(), "of the user", "{name}");
    }
    assert_eq!(fs::read_dir(&backup_dir).unwrap().count(), changed.len());
    for name in ["edited", "rows", "retyped/file"] {
        assert_eq!(dirs.read(name), "of the cluster", "{name}");
    }
    assert!(["added", "deleted", "gone"].iter().all(|name| !dirs.to.join(name).exists()));
}

#[test]
fn repeated_copy_keeps_backups_and_skips_copied_files() {
    let dirs = TestDirs::new(&["edited", "rows"], &["edited", "rows"]);
    let stop_ms = dirs.stop_time_ms();
    write(&dirs.to.join("edited"), "first");
    dirs.copy_back(stop_ms);

    // An interrupted copy leaves files with the right content but without the source's modification time.
    let rows = File::options().write(true).open(dirs.to.join("rows")).unwrap();
    rows.set_modified(UNIX_EPOCH).unwrap();
    write(&dirs.to.join("edited"), "second");
    assert_eq!(dirs.copy_back(stop_ms).backup_dirs.len(), 2);
    assert_eq!(dirs.read(".clusterctl-saved-1/edited"), "first");
    assert_eq!(dirs.read(".clusterctl-saved-2/edited"), "second");
    assert!(!dirs.to.join(".clusterctl-saved-1/rows").exists());
}

#[test]
fn files_in_renamed_directory_are_backed_up() {
    let dirs = TestDirs::new(&["conf/site"], &["draft/site"]);
    let stop_ms = dirs.stop_time_ms();
    fs::rename(dirs.to.join("draft"), dirs.to.join("conf")).unwrap();
    dirs.copy_back(stop_ms);
    assert_eq!(dirs.read("conf/.clusterctl-saved-1/site"), "old");
}

#[test]
fn unchanged_hard_links_are_not_backed_up() {
    let dirs = TestDirs::new(&["first", "second"], &["first"]);
    for name in ["second", "deleted"] {
        fs::hard_link(dirs.to.join("first"), dirs.to.join(name)).unwrap();
    }
    assert!(dirs.copy_back(dirs.stop_time_ms()).backup_dirs.is_empty());
    assert_eq!(dirs.read("second"), "of the cluster");
}

#[test]
fn progress_files_are_neither_overwritten_nor_deleted() {
    let progress_files = ["import/site/move.json", "import/site/copies.json"];
    // The volume contains either an older copy of one progress file, or no file from the migration's directory.
    for in_volume in [progress_files[0], "rows"] {
        let dirs = TestDirs::new(&[in_volume], &progress_files);
        let migration_dir = dirs.to.join("import/site").canonicalize().unwrap();
        let files = progress_files_within(&dirs.to, &migration_dir);
        let excluded = files.iter().map(|file| dirs.to.join(file)).collect();
        mirror(&dirs.from, &dirs.to, ChangeProtection::new(None, excluded)).unwrap();
        assert_eq!(progress_files.map(|name| dirs.read(name)), ["old", "old"], "{in_volume}");
        assert!(progress_files_within(&dirs.from, &migration_dir).is_empty());
    }
}
