//! Reads and atomically replaces the small private files that contain keys.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Maximum file size. Valid identity and context files have only a few KiB.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

pub(crate) fn read(path: &Path) -> io::Result<String> {
    cluster_input::text::read(File::open(path)?, MAX_FILE_BYTES)
}

/// Parses only the format version of a file, because a newer release may have changed the other fields.
pub(crate) fn parse_version(text: &str) -> Result<u32, serde_json::Error> {
    #[derive(serde::Deserialize)]
    struct VersionHeader {
        version: u32,
    }
    serde_json::from_str::<VersionHeader>(text).map(|file| file.version)
}

/// Replaces `path` atomically and durably, with mode 0600.
pub(crate) fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    };
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let mut temp_name = std::ffi::OsString::from(".");
    temp_name.push(name);
    temp_name.push(format!(".{:016x}.tmp", rand::random::<u64>()));
    let temp_path = dir.join(temp_name);
    let result = write_new(&temp_path, bytes).and_then(|()| fs::rename(&temp_path, path));
    if let Err(error) = result {
        // Cleanup is best effort, because the original error is more useful to the caller.
        let _ = fs::remove_file(&temp_path);
        return Err(error);
    }
    File::open(dir)?.sync_all()
}

fn write_new(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
