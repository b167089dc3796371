//! The copy back saves files that the user changed, and leaves the progress files alone.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use tempfile::TempDir;

use crate::moving::changes::change_time_ms;
use crate::moving::mirror::{Written, mirror};
use crate::moving::progress::progress_files_within;
use crate::moving::protection::Protection;

/// A volume, and the folder of Docker that it is copied to.
struct Folders {
    root: TempDir,
    from: PathBuf,
    to: PathBuf,
}

impl Folders {
    fn new(in_volume: &[&str], on_docker: &[&str]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let (from, to) = (root.path().join("from"), root.path().join("to"));
        in_volume.iter().for_each(|name| write(&from.join(name), "of the cluster"));
        on_docker.iter().for_each(|name| write(&to.join(name), "old"));
        Self { root, from, to }
    }

    /// Returns a time that separates all earlier changes from all later ones.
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

    fn copy_back(&self, since_ms: u64) -> Written {
        mirror(&self.from, &self.to, Protection::new(Some(since_ms), Vec::new())).unwrap()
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
fn changed_files_are_saved_instead_of_overwritten_or_deleted() {
    let folders = Folders::new(
        &["edited", "rows", "retyped/file"],
        &["edited", "rows", "retyped", "deleted", "gone/deep/file"],
    );
    let stop_ms = folders.stop_time_ms();
    let changed = ["edited", "added", "retyped", "gone/deep/file"];
    changed.iter().for_each(|name| write(&folders.to.join(name), "of the user"));

    let written = folders.copy_back(stop_ms);
    let saved = folders.to.join(".clusterctl-saved-1");
    assert_eq!(Vec::from_iter(&written.saved_folders), [&saved]);
    for name in changed {
        assert_eq!(fs::read_to_string(saved.join(name)).unwrap(), "of the user", "{name}");
    }
    assert_eq!(fs::read_dir(&saved).unwrap().count(), changed.len());
    for name in ["edited", "rows", "retyped/file"] {
        assert_eq!(folders.read(name), "of the cluster", "{name}");
    }
    assert!(["added", "deleted", "gone"].iter().all(|name| !folders.to.join(name).exists()));
}

#[test]
fn repeated_copy_keeps_earlier_saved_files_and_does_not_save_its_own() {
    let folders = Folders::new(&["edited", "rows"], &["edited", "rows"]);
    let stop_ms = folders.stop_time_ms();
    write(&folders.to.join("edited"), "first");
    folders.copy_back(stop_ms);

    // An interrupted copy leaves files that have their content, but not yet their time.
    let rows = File::options().write(true).open(folders.to.join("rows")).unwrap();
    rows.set_modified(UNIX_EPOCH).unwrap();
    write(&folders.to.join("edited"), "second");
    assert_eq!(folders.copy_back(stop_ms).saved_folders.len(), 2);
    assert_eq!(folders.read(".clusterctl-saved-1/edited"), "first");
    assert_eq!(folders.read(".clusterctl-saved-2/edited"), "second");
    assert!(!folders.to.join(".clusterctl-saved-1/rows").exists());
}

#[test]
fn files_of_a_folder_that_was_renamed_into_place_are_saved() {
    let folders = Folders::new(&["conf/site"], &["draft/site"]);
    let stop_ms = folders.stop_time_ms();
    fs::rename(folders.to.join("draft"), folders.to.join("conf")).unwrap();
    folders.copy_back(stop_ms);
    assert_eq!(folders.read("conf/.clusterctl-saved-1/site"), "old");
}

#[test]
fn unchanged_hard_links_are_not_saved() {
    let folders = Folders::new(&["first", "second"], &["first"]);
    for name in ["second", "deleted"] {
        fs::hard_link(folders.to.join("first"), folders.to.join(name)).unwrap();
    }
    assert!(folders.copy_back(folders.stop_time_ms()).saved_folders.is_empty());
    assert_eq!(folders.read("second"), "of the cluster");
}

#[test]
fn progress_files_are_neither_overwritten_nor_deleted() {
    let own = ["import/site/move.json", "import/site/copies.json"];
    // The volume has an older copy of one file, or nothing of the move's folder.
    for in_volume in [own[0], "rows"] {
        let folders = Folders::new(&[in_volume], &own);
        let move_folder = folders.to.join("import/site").canonicalize().unwrap();
        let files = progress_files_within(&folders.to, &move_folder);
        let excluded = files.iter().map(|file| folders.to.join(file)).collect();
        mirror(&folders.from, &folders.to, Protection::new(None, excluded)).unwrap();
        assert_eq!(own.map(|name| folders.read(name)), ["old", "old"], "{in_volume}");
        assert!(progress_files_within(&folders.from, &move_folder).is_empty());
    }
}
