//! Temporary directories for targets whose parsers read files. They are created on tmpfs if possible.

use std::path::Path;

use tempfile::TempDir;

/// Creates a directory that is removed on drop.
pub fn temp_dir() -> TempDir {
    let shm = Path::new("/dev/shm");
    let dir = if shm.is_dir() { tempfile::tempdir_in(shm) } else { tempfile::tempdir() };
    dir.expect("failed to create a temporary directory")
}
