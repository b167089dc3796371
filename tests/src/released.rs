//! Programs of earlier releases, for tests that run them, and folders of programs that are exchanged one
//! by one, as an upgrade of packages does it.
//!
//! `$CLUSTER_RELEASED`, or `../shared/released` beside the repository, holds a folder for each release,
//! named by its commit, with its programs or with `programs.tar.xz`, which is unpacked once, into the target
//! folder.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::fcntl::{Flock, FlockArg};

use crate::install;

/// The versions whose promises are kept, oldest first, and their commits. Only this table pairs the two: the
/// programs of the first three print "0.1.0" for `--version`.
pub const ALL: [(&str, &str); 4] = [
    ("0.1.0", "40552f7"),
    ("0.2.0", "8f49519"),
    // A state of the main branch between 0.2.0 and 0.3.0.
    ("0.3.0-dev.1", "a5ac24b"),
    ("0.3.0", "1178763"),
];

/// What runs on nodes.
pub const DAEMONS: [&str; 3] = ["cluster-manager", "cluster-worker", "cluster-shim"];

/// The commit of a version in [`ALL`].
pub fn commit(version: &str) -> &'static str {
    let found = ALL.iter().find(|(known, _)| *known == version);
    found.unwrap_or_else(|| panic!("version {version} is not in `released::ALL`")).1
}

/// Returns the directory with the programs and the recorded data of a version. It may not exist.
pub fn recording(version: &str) -> PathBuf {
    let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/released");
    std::env::var_os("CLUSTER_RELEASED").map_or_else(default, PathBuf::from).join(commit(version))
}

/// The folder with the programs of a version; `None`, and a note on stderr, if they are missing.
pub fn programs(version: &str) -> Option<PathBuf> {
    let commit = commit(version);
    let place = recording(version);
    if place.join("clusterctl").exists() {
        return Some(place);
    }
    let packed = place.join("programs.tar.xz");
    if !packed.is_file() {
        eprintln!(
            "SKIPPED: there are no programs of release {version} at {}; CLUSTER_RELEASED names another folder",
            packed.display()
        );
        return None;
    }
    let bin = install::bin_dir();
    let folder = bin.parent().expect("the target folder").join("released").join(commit);
    // Tests of the same release run at the same time, and only one of them may unpack it.
    let archive = fs::File::open(&packed).expect("the archive opens");
    let _lock = Flock::lock(archive, FlockArg::LockExclusive).expect("the archive is locked");
    if !folder.is_dir() {
        let partial = folder.with_extension("partial");
        let _ = fs::remove_dir_all(&partial);
        unpack(&packed, &partial);
        fs::rename(&partial, &folder).expect("the programs get their place");
    }
    Some(folder)
}

/// Unpacks an archive, attributes and owners included, into a folder that is made for it.
pub fn unpack(archive: &Path, folder: &Path) {
    fs::create_dir_all(folder).expect("a folder to unpack to");
    let mut tar = Command::new("tar");
    tar.args(["--numeric-owner", "--xattrs", "--xattrs-include=*", "-xf"]).arg(archive);
    let status = tar.arg("-C").arg(folder).status().expect("tar runs");
    assert!(status.success(), "{} cannot be unpacked: {status}", archive.display());
}

/// Puts links to programs of `from` into `folder`, in place of those that were there. What runs, runs on.
pub fn link(folder: &Path, names: &[&str], from: &Path) {
    fs::create_dir_all(folder).expect("the folder of programs");
    for name in names {
        let new = folder.join(format!("{name}.new"));
        let _ = fs::remove_file(&new);
        std::os::unix::fs::symlink(from.join(name), &new).expect("a link");
        fs::rename(&new, folder.join(name)).expect("the link gets its place");
    }
}
