//! Atomic, durable writes of small files that must survive a power failure.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::delays::SyncMeter;

/// The times of this module's fsyncs. A daemon writes these files only to its data directory.
pub static SYNC_TIMES: SyncMeter = SyncMeter::new();

/// Suffix of the temporary file during an atomic write. `cluster-identity` uses the same suffix.
const TEMP_SUFFIX: &str = ".tmp";

#[derive(Debug, thiserror::Error)]
#[error("{operation} {}", path.display())]
pub struct FsError {
    operation: &'static str,
    path: PathBuf,
    #[source]
    source: io::Error,
}

impl FsError {
    pub fn kind(&self) -> io::ErrorKind {
        self.source.kind()
    }
}

/// Atomically replaces the contents of `path` with `bytes`. After a crash the file has either the old or the new
/// contents, and once this function returns the new contents are durable. The file gets the permissions `mode`,
/// regardless of the umask.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FsError> {
    let to_error = |operation, source| FsError { operation, path: path.to_owned(), source };
    let temp_path = temp_path_for(path)
        .map_err(|source| to_error("choosing a temporary file name for", source))?;
    let result = write_new(&temp_path, bytes, mode)
        .map_err(|source| to_error("writing the new content of", source))
        .and_then(|()| {
            fs::rename(&temp_path, path)
                .map_err(|source| to_error("moving the new content to", source))
        });
    if let Err(error) = result {
        // Cleanup is best effort, because the original error is more useful to the caller.
        let _ = fs::remove_file(&temp_path);
        return Err(error);
    }
    sync_dir(parent_dir(path))
}

/// Recursively changes the owner of everything in `dir` to the owner of `dir`. Otherwise an unprivileged daemon could
/// not access the files that root wrote for it.
pub fn chown_to_dir_owner(dir: &Path) -> Result<(), FsError> {
    let to_error = |path: &Path, source| FsError {
        operation: "changing the owner of",
        path: path.to_owned(),
        source,
    };
    let dir_metadata = fs::metadata(dir).map_err(|source| to_error(dir, source))?;
    let mut pending = vec![dir.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).map_err(|source| to_error(&dir, source))? {
            let path = entry.map_err(|source| to_error(&dir, source))?.path();
            let metadata = fs::symlink_metadata(&path).map_err(|source| to_error(&path, source))?;
            if (metadata.uid(), metadata.gid()) != (dir_metadata.uid(), dir_metadata.gid()) {
                lchown(&path, Some(dir_metadata.uid()), Some(dir_metadata.gid()))
                    .map_err(|source| to_error(&path, source))?;
            }
            if metadata.is_dir() {
                pending.push(path);
            }
        }
    }
    Ok(())
}

/// Removes the temporary files that interrupted atomic writes left in `dir`. Such a file may hold a plaintext copy of a
/// key that has since been encrypted or deleted.
pub(crate) fn remove_temp_files(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with('.') && name.ends_with(TEMP_SUFFIX) && entry.file_type()?.is_file() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Syncs `dir`, which makes the creation, renaming and removal of its entries durable.
pub fn sync_dir(dir: &Path) -> Result<(), FsError> {
    let _timer = SYNC_TIMES.start();
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(|source| FsError {
        operation: "syncing the directory",
        path: dir.to_owned(),
        source,
    })
}

fn write_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    // The file stays private until the requested mode is set.
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    file.write_all(bytes)?;
    let _timer = SYNC_TIMES.start();
    file.sync_all()
}

fn temp_path_for(path: &Path) -> io::Result<PathBuf> {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let mut temp_name = OsString::from(".");
    temp_name.push(name);
    let count = COUNTER.fetch_add(1, Ordering::Relaxed);
    // The random part avoids a collision with a file left by a crashed process that had the same pid.
    let random: u32 = rand::random();
    temp_name.push(format!(".{}-{count}-{random:08x}{TEMP_SUFFIX}", std::process::id()));
    Ok(parent_dir(path).join(temp_name))
}

fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn atomic_write_replaces_content_and_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        write_atomic(&path, b"one", 0o644).unwrap();
        write_atomic(&path, b"two", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn chown_applies_directory_owner_recursively() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("log")).unwrap();
        let path = dir.path().join("log/entries");
        write_atomic(&path, b"one", 0o600).unwrap();
        let owner =
            if nix::unistd::geteuid().is_root() { 4711 } else { nix::unistd::geteuid().as_raw() };
        lchown(dir.path(), Some(owner), None).unwrap();
        chown_to_dir_owner(dir.path()).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().uid(), owner);
    }

    #[test]
    fn failed_write_names_path_and_keeps_old_content() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("no/state");
        let error = write_atomic(&missing, b"x", 0o600).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(error.to_string().contains("no/state"), "{error}");

        // A directory at the target path makes the rename fail. The temporary file must then be removed.
        let occupied = dir.path().join("taken");
        fs::create_dir(&occupied).unwrap();
        fs::write(occupied.join("inside"), b"kept").unwrap();
        write_atomic(&occupied, b"x", 0o600).unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(fs::read(occupied.join("inside")).unwrap(), b"kept");
    }
}
