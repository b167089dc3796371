//! Provides the binaries of earlier releases to tests, and replaces the binaries in a directory one by one, as a
//! package upgrade does.
//!
//! `$CLUSTER_RELEASED`, or `../shared/released` next to the repository, has one directory for each release, named after
//! its commit. That directory contains either the binaries or `programs.tar.xz`, which is unpacked once into the target
//! directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::fcntl::{Flock, FlockArg};

use crate::install;

/// The releases whose compatibility promises are tested, oldest first, with their commits. Only this table maps
/// versions to commits: the binaries of the first three all print "0.1.0" for `--version`.
pub const ALL: [(&str, &str); 5] = [
    ("0.1.0", "40552f7"),
    ("0.2.0", "8f49519"),
    // A commit on the main branch between 0.2.0 and 0.3.0.
    ("0.3.0-dev.1", "a5ac24b"),
    ("0.3.0", "1178763"),
    ("0.4.0", "3cae885"),
];

/// The binaries that run on nodes.
pub const DAEMONS: [&str; 3] = ["cluster-manager", "cluster-worker", "cluster-shim"];

/// Returns the commit of a version in [`ALL`].
pub fn commit(version: &str) -> &'static str {
    let found = ALL.iter().find(|(release, _)| *release == version);
    found.unwrap_or_else(|| panic!("version {version} is not in `released::ALL`")).1
}

/// Returns the directory with the programs and the recorded data of a version. It may not exist.
pub fn recording(version: &str) -> PathBuf {
    let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/released");
    std::env::var_os("CLUSTER_RELEASED").map_or_else(default, PathBuf::from).join(commit(version))
}

/// Returns the directory with the binaries of a version. If they are missing, prints a `SKIPPED` line and returns
/// `None`.
pub fn release_bin_dir(version: &str) -> Option<PathBuf> {
    release_bin_dir_in(version, install::bin_dir().parent().expect("the target directory"))
}

/// Like [`release_bin_dir`], for a program that is not a test.
pub fn release_bin_dir_in(version: &str, target_dir: &Path) -> Option<PathBuf> {
    let commit = commit(version);
    let source = recording(version);
    if source.join("clusterctl").exists() {
        return Some(source);
    }
    let archive_path = source.join("programs.tar.xz");
    if !archive_path.is_file() {
        eprintln!(
            "SKIPPED: there are no programs of release {version} at {}; CLUSTER_RELEASED names another folder",
            archive_path.display()
        );
        return None;
    }
    let dir = target_dir.join("released").join(commit);
    // Tests of the same release run at the same time, and only one of them may unpack it.
    let archive = fs::File::open(&archive_path).expect("the archive opens");
    let _lock = Flock::lock(archive, FlockArg::LockExclusive).expect("the archive is locked");
    if !dir.is_dir() {
        let partial = dir.with_extension("partial");
        let _ = fs::remove_dir_all(&partial);
        unpack(&archive_path, &partial);
        fs::rename(&partial, &dir).expect("the unpacked directory is renamed");
    }
    Some(dir)
}

/// Unpacks an archive into `dir`, which is created if necessary. Preserves owners and extended attributes.
pub fn unpack(archive: &Path, dir: &Path) {
    fs::create_dir_all(dir).expect("the directory is created");
    let mut tar = Command::new("tar");
    tar.args(["--numeric-owner", "--xattrs", "--xattrs-include=*", "-xf"]).arg(archive);
    let status = tar.arg("-C").arg(dir).status().expect("tar runs");
    assert!(status.success(), "{} cannot be unpacked: {status}", archive.display());
}

/// Replaces the named binaries in `dir` with symbolic links to the binaries in `from`. Running processes are not
/// affected.
pub fn link_binaries(dir: &Path, names: &[&str], from: &Path) {
    fs::create_dir_all(dir).expect("the directory is created");
    for name in names {
        let new = dir.join(format!("{name}.new"));
        let _ = fs::remove_file(&new);
        std::os::unix::fs::symlink(from.join(name), &new).expect("a link");
        fs::rename(&new, dir.join(name)).expect("the link is renamed");
    }
}
