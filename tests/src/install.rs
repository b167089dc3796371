//! Locates the binaries, images and directories that the tests use.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// Returns the build directory with the binaries under test, which is found relative to the test's own executable.
pub fn bin_dir() -> PathBuf {
    let dir = cluster_test_programs::profile_dir();
    for program in ["cluster-manager", "cluster-worker", "cluster-shim", "clusterctl"] {
        let path = dir.join(program);
        assert!(
            path.exists(),
            "{} is missing; build it with `cargo build --workspace --bins`",
            path.display()
        );
    }
    dir
}

/// Returns the path of the example web server's image archive.
pub fn web_archive() -> PathBuf {
    let dir = bin_dir();
    let target = dir.parent().expect("the target directory");
    let archive = target.join("images/web.tar");
    assert!(archive.exists(), "{} is missing; make it with `cargo xtask image`", archive.display());
    archive
}

/// Returns a link to an OCI runtime for `--oci-runtime`, which would split the checkout's path at its spaces.
pub fn oci_runtime_link(name: &str) -> String {
    std::fs::create_dir_all(lab_base()).expect("the directory is created");
    let (program, link) = (cluster_test_programs::require(name), lab_base().join(name));
    // Other tests may be using the link, so it is replaced atomically.
    let staged = tempfile::Builder::new().make_in(lab_base(), |path| symlink(&program, path));
    staged.expect("a link").persist(&link).expect("the link is renamed");
    link.display().to_string()
}

/// Returns the base directory for labs, on a file system that supports overlayfs.
pub fn lab_base() -> &'static Path {
    Path::new("/var/tmp/cluster-tests")
}
