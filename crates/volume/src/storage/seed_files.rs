//! Seeds config files into a volume, where containers may modify them, like the files of a bind-mounted directory in
//! Docker.
//!
//! *Guarantee.* A file that a container wrote or removed is never replaced or restored. A config file is updated only
//! if the container has not modified it. The seeded versions are recorded in an extended attribute of the volume's
//! directory, so the records move with the data.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_runtime::safe_path;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::subpath;

/// Extended attribute of the volume's directory, with one record for each file: the fingerprints of its path and of its
/// content.
const RECORDS_XATTR: &str = "user.cluster.laid";
const RECORD_BYTES: usize = 16;
/// Number of records that fit into an extended attribute on any file system. The oldest records are dropped first.
const MAX_RECORDS: usize = 200;
/// Maximum size of a config. A larger file must have been modified, so no more is read.
const MAX_CONTENT_BYTES: u64 = 4 << 20;
const TEMP_FILE_NAME: &str = ".cluster-laid";
/// Serializes seeding, because tasks that share a volume would use the same temporary file.
static SEED_LOCK: Mutex<()> = Mutex::new(());

#[derive(Debug, Clone)]
pub struct SeedFile {
    /// The path relative to the volume's root.
    pub path: PathBuf,
    pub content: Vec<u8>,
    pub mode: u32,
    pub owner: (u32, u32),
}

/// A checksum and a length, which suffice to distinguish versions of a file.
type Fingerprint = [u8; 8];

fn fingerprint(bytes: &[u8]) -> Fingerprint {
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let mut result = [0; 8];
    result[..4].copy_from_slice(&crc32fast::hash(bytes).to_le_bytes());
    result[4..].copy_from_slice(&length.to_le_bytes());
    result
}

#[derive(Debug, PartialEq, Eq)]
enum SeedAction {
    Write,
    Skip,
}

/// Decides whether to write a file, from the version that was last seeded and the version on disk.
fn next_action(
    seeded: Option<Fingerprint>,
    current: Option<Fingerprint>,
    new: Fingerprint,
) -> SeedAction {
    match (seeded, current) {
        (None, None) => SeedAction::Write,
        (Some(seeded), Some(current)) if seeded == current && current != new => SeedAction::Write,
        _ => SeedAction::Skip,
    }
}

/// Writes new files and new versions. Returns the paths that were not updated because a container changed them.
/// Blocking.
pub fn seed(volume: &Path, files: &[SeedFile]) -> io::Result<Vec<PathBuf>> {
    let _guard = lock(&SEED_LOCK);
    let volume_dir = File::open(volume)?;
    // Some file systems have no extended attributes. There, only the first version of each file is written.
    let mut records = xattr::get(volume, RECORDS_XATTR).ok().flatten().unwrap_or_default();
    let old_records = records.clone();
    let mut skipped_paths = Vec::new();
    for file in files {
        let path_key = fingerprint(file.path.as_os_str().as_encoded_bytes());
        let index =
            records.as_chunks::<RECORD_BYTES>().0.iter().position(|record| record[..8] == path_key);
        let seeded = index.map(|index| {
            let offset = index * RECORD_BYTES + 8;
            let mut result = Fingerprint::default();
            result.copy_from_slice(&records[offset..offset + 8]);
            result
        });
        let new = fingerprint(&file.content);
        let (Some(parent), Some(file_name)) = (file.path.parent(), file.path.file_name()) else {
            continue;
        };
        let parent = match parent.to_str() {
            Some("") | None => safe_path::open_volume_root(volume)?,
            Some(parent) => safe_path::open_or_create_dir(volume, parent)?,
        };
        let current = read_fingerprint(&parent, file_name)?;
        match next_action(seeded, current, new) {
            SeedAction::Write => write(&parent, file_name, file, &volume_dir)?,
            SeedAction::Skip => {
                if seeded.is_some_and(|seeded| seeded != new) && current != Some(new) {
                    skipped_paths.push(file.path.to_owned());
                }
                // A file that existed before the first seeding belongs to the container, so it gets no record.
                if current != Some(new) {
                    continue;
                }
            }
        }
        if let Some(index) = index {
            records.drain(index * RECORD_BYTES..(index + 1) * RECORD_BYTES);
        }
        records.extend(path_key.into_iter().chain(new));
    }
    let surplus = (records.len() / RECORD_BYTES).saturating_sub(MAX_RECORDS);
    records.drain(..surplus * RECORD_BYTES);
    if records != old_records
        && let Err(error) = xattr::set(volume, RECORDS_XATTR, &records)
    {
        let volume = volume.display();
        tracing::warn!(%volume, %error, "failed to record seeded files; later versions will not be applied");
    }
    Ok(skipped_paths)
}

/// Returns the fingerprint of a file, or `None` if the file does not exist.
fn read_fingerprint(dir: &OwnedFd, name: &OsStr) -> io::Result<Option<Fingerprint>> {
    let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let file = match openat(dir.as_fd(), name, flags, Mode::empty()) {
        Ok(file) => File::from(file),
        Err(Errno::ENOENT) => return Ok(None),
        // The path is a symlink or another special file.
        Err(Errno::ELOOP | Errno::ENXIO) => return Ok(Some(Fingerprint::default())),
        Err(errno) => return Err(errno.into()),
    };
    if !file.metadata()?.is_file() {
        return Ok(Some(Fingerprint::default()));
    }
    let mut content = Vec::new();
    file.take(MAX_CONTENT_BYTES).read_to_end(&mut content)?;
    Ok(Some(fingerprint(&content)))
}

/// Writes a file atomically.
fn write(parent: &OwnedFd, name: &OsStr, file: &SeedFile, volume: &File) -> io::Result<()> {
    // Remove the temporary file of an interrupted start. If that fails, the `openat` below reports an error.
    let _ = unlinkat(parent.as_fd(), TEMP_FILE_NAME, UnlinkatFlags::NoRemoveDir);
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
    let mode = Mode::from_bits_truncate(0o600);
    let mut temp_file = File::from(openat(parent.as_fd(), TEMP_FILE_NAME, flags, mode)?);
    temp_file.write_all(&file.content)?;
    // A file that its group or other users may read gets the owner of the volume.
    let (uid, gid) = match file.mode & 0o044 {
        0 => file.owner,
        _ => volume.metadata().map(|metadata| (metadata.uid(), metadata.gid()))?,
    };
    fchown(&temp_file, Some(uid), Some(gid))?;
    temp_file.set_permissions(fs::Permissions::from_mode(file.mode))?;
    temp_file.sync_all()?;
    Ok(renameat(parent.as_fd(), TEMP_FILE_NAME, parent.as_fd(), name)?)
}

/// Bind-mounts a single file of a volume, and creates it empty if it is missing. Blocking.
pub fn mount_file(volume: &Path, path: &str, mode: u32, mount_point: &Path) -> io::Result<()> {
    super::image_files::ensure_data_dir(volume)?;
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    let parent = if parent.is_empty() {
        safe_path::open_volume_root(volume)?
    } else {
        safe_path::open_or_create_dir(volume, parent)?
    };
    let flags = OFlag::O_RDONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
    match openat(parent.as_fd(), name, flags, Mode::from_bits_truncate(0o600)) {
        Ok(file) => File::from(file).set_permissions(fs::Permissions::from_mode(mode))?,
        Err(Errno::EEXIST) => {}
        Err(errno) => return Err(errno.into()),
    }
    // A container may have replaced the file with a symlink or a FIFO.
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let file = File::from(openat(parent.as_fd(), name, flags, Mode::empty())?);
    if !file.metadata()?.is_file() {
        return Err(io::Error::other(format!("{path} is no file any more")));
    }
    if let Some(dir) = mount_point.parent() {
        fs::create_dir_all(dir)?;
    }
    OpenOptions::new().create(true).append(true).mode(0o600).open(mount_point)?;
    subpath::bind_mount_fd(file.as_raw_fd(), mount_point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_modified_by_container_are_not_updated() {
        let volume = tempfile::tempdir().unwrap();
        let (conf, nested) = (volume.path().join("app.conf"), volume.path().join("a/b/c"));
        let seed = |content: &str| {
            let file = |path: &str| SeedFile {
                path: path.into(),
                content: content.into(),
                mode: 0o644,
                owner: (0, 0),
            };
            seed(volume.path(), &[file("app.conf"), file("a/b/c")]).unwrap()
        };
        let read = |path: &Path| fs::read_to_string(path).unwrap();
        assert!(seed("one").is_empty());
        assert_eq!((read(&conf).as_str(), read(&nested).as_str()), ("one", "one"));
        assert_eq!(fs::metadata(&conf).unwrap().mode() & 0o777, 0o644);
        // An unmodified file is updated.
        assert!(seed("two").is_empty());
        assert_eq!(read(&conf), "two");
        // The container modifies one file and removes the other.
        fs::write(&conf, "own").unwrap();
        fs::remove_file(&nested).unwrap();
        assert!(seed("two").is_empty());
        assert_eq!(seed("three"), [Path::new("app.conf"), Path::new("a/b/c")]);
        assert_eq!(read(&conf), "own");
        assert!(!nested.exists());
    }

    #[test]
    fn concurrent_seeding_of_one_volume_succeeds() {
        let volume = tempfile::tempdir().unwrap();
        let file = |number: usize| SeedFile {
            path: format!("conf.d/{number}").into(),
            content: b"text".to_vec(),
            mode: 0o644,
            owner: (0, 0),
        };
        let files: Vec<SeedFile> = (0..50).map(file).collect();
        std::thread::scope(|scope| {
            let tasks = [(); 4].map(|()| scope.spawn(|| seed(volume.path(), &files)));
            for task in tasks {
                assert!(task.join().unwrap().unwrap().is_empty());
            }
        });
        assert_eq!(fs::read_dir(volume.path().join("conf.d")).unwrap().count(), 50);
    }

    #[test]
    fn existing_data_is_never_replaced() {
        let volume = tempfile::tempdir().unwrap();
        fs::write(volume.path().join("db"), "data").unwrap();
        std::os::unix::fs::symlink("/etc", volume.path().join("out")).unwrap();
        let file = |path: &str, content: &str| SeedFile {
            path: path.into(),
            content: content.into(),
            mode: 0o600,
            owner: (0, 0),
        };
        for content in ["one", "two"] {
            seed(volume.path(), &[file("db", content)]).unwrap();
            assert_eq!(fs::read(volume.path().join("db")).unwrap(), b"data");
        }
        assert!(
            seed(volume.path(), &[file("out/x", "one")]).is_err(),
            "the path escapes the volume"
        );
    }
}
