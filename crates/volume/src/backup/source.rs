//! Prepares the directory that a file backup reads. All calls block.
//!
//! A *copy* is one instance of a volume's data on this node.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;

use crate::dirs::VolumeDirs;
use crate::storage::file_systems::{FileSystemKind, StorageFormat};
use crate::storage::image_files;
use crate::storage::mount_refs::MountRef;
use crate::storage::subvolumes::{CopySubvolumes, SubvolumeKind};
use crate::transfer::mtime;
use crate::volumes::LocalVolumes;

/// Maximum number of hard-linked files that are tracked so that each is counted only once.
const MAX_TRACKED_HARD_LINKS: usize = 1_000_000;
/// Inode number of the empty directory that replaces a nested subvolume in a snapshot.
const SUBVOLUME_STUB_INODE: u64 = 2;

/// The total size of a directory tree. Reflinked files count in full, because restic restores them as copies.
#[derive(Clone, Copy, Default)]
pub struct TreeSize {
    pub bytes: u64,
    pub allocated_bytes: u64,
}

pub struct BackupSource {
    pub dir: PathBuf,
    pub size: TreeSize,
    /// The directory is a [`SubvolumeKind::Backup`] snapshot, numbered by the operation id. The caller must delete it.
    pub is_snapshot: bool,
}

/// Opens a copy for a backup. Missing data is never created, because empty backups would evict the good ones.
pub fn open(
    volumes: &LocalVolumes,
    mount_ref: &MountRef,
    format: StorageFormat,
    operation_id: u64,
) -> io::Result<BackupSource> {
    let kind = mount(volumes, mount_ref, format, operation_id)?;
    let started = SystemTime::now();
    if kind == Some(FileSystemKind::Btrfs) {
        snapshot(volumes, &volumes.subvolumes(mount_ref.copy_dir()), operation_id)?;
    }
    inspect_source(volumes, mount_ref.copy_dir(), kind, operation_id, started)
}

/// Mounts the copy, as the first step of [`open`]. Returns its file system, or `None` for a plain directory.
pub fn mount(
    volumes: &LocalVolumes,
    mount_ref: &MountRef,
    format: StorageFormat,
    operation_id: u64,
) -> io::Result<Option<FileSystemKind>> {
    let (file_systems, copy_dir) = (&volumes.node.file_systems, mount_ref.copy_dir());
    if format.size_bytes == 0 {
        return Ok(None);
    }
    if file_systems.kind(copy_dir)?.is_none() {
        return Err(missing_data_error(
            volumes,
            &image_files::backing_path(copy_dir, format.size_bytes),
        ));
    }
    let explain = |error| explain_volume_full(error, copy_dir, &volumes.node.name);
    let kind = file_systems.mount(mount_ref, format).map_err(explain)?;
    if kind == FileSystemKind::Btrfs {
        // An interrupted attempt may have left its snapshot.
        volumes
            .subvolumes(copy_dir)
            .delete(SubvolumeKind::Backup, operation_id)
            .map_err(explain)?;
    }
    Ok(Some(kind))
}

/// Snapshots the subvolume `data`, or, in a second copy (replica), the newest replicated snapshot. This is the second
/// step of [`open`], for btrfs only. Containers may be frozen (paused) meanwhile, so slow work belongs in
/// [`inspect_source`].
pub fn snapshot(
    volumes: &LocalVolumes,
    subvolumes: &CopySubvolumes,
    operation_id: u64,
) -> io::Result<()> {
    let (file_systems, snapshot_path) =
        (&volumes.node.file_systems, subvolumes.path(SubvolumeKind::Backup, operation_id));
    let explain = |error| explain_volume_full(error, subvolumes.copy_dir(), &volumes.node.name);
    subvolumes.ensure_dir(SubvolumeKind::Backup).map_err(explain)?;
    if subvolumes.data_path().try_exists()? {
        return file_systems
            .snapshot(&subvolumes.data_path(), &snapshot_path, true)
            .map_err(explain);
    }
    let _lock = subvolumes.lock_exclusive()?;
    let round = subvolumes
        .newest_complete_round()?
        .ok_or_else(|| missing_data_error(volumes, &subvolumes.data_path()))?;
    file_systems
        .snapshot(&subvolumes.path(SubvolumeKind::Round, round), &snapshot_path, false)
        .map_err(explain)
}

/// Checks and measures the directory to back up, as the last step of [`open`]. `started` is a time just before the
/// snapshot.
pub fn inspect_source(
    volumes: &LocalVolumes,
    copy_dir: &Path,
    kind: Option<FileSystemKind>,
    operation_id: u64,
    started: SystemTime,
) -> io::Result<BackupSource> {
    let (subvolumes, is_snapshot) =
        (volumes.subvolumes(copy_dir), kind == Some(FileSystemKind::Btrfs));
    let dir = match kind {
        None => copy_dir.to_owned(),
        Some(FileSystemKind::Ext4) => subvolumes.data_path(),
        Some(FileSystemKind::Btrfs) => subvolumes.path(SubvolumeKind::Backup, operation_id),
    };
    if !dir.try_exists()? {
        return Err(missing_data_error(volumes, &dir));
    }
    // A writable snapshot was taken from `data` while tasks may have been writing, and must be prepared. A snapshot of
    // a second copy is read-only, and needs no preparation.
    if is_snapshot
        && !volumes.node.file_systems.is_read_only(&dir)?
        && let Err(error) =
            prepare_snapshot(&dir, &subvolumes.data_path(), mtime::unreliable_since(started))
    {
        // If this fails, the periodic cleanup deletes the snapshot.
        let _ = subvolumes.delete(SubvolumeKind::Backup, operation_id);
        return Err(explain_volume_full(error, copy_dir, &volumes.node.name));
    }
    Ok(BackupSource { size: tree_size(&dir), dir, is_snapshot })
}

fn missing_data_error(volumes: &LocalVolumes, path: &Path) -> io::Error {
    let (name, path) = (&volumes.node.name, path.display());
    io::Error::other(format!("its data is missing on {name}: {path} is not there"))
}

/// Rewords an out-of-space error, so that users do not mistake a full volume for a full backup target.
fn explain_volume_full(error: io::Error, copy_dir: &Path, node: &str) -> io::Error {
    if error.kind() != io::ErrorKind::StorageFull {
        return error;
    }
    let volume = VolumeDirs::volume_name(copy_dir).unwrap_or("VOLUME");
    io::Error::other(format!(
        "the volume on {node} is too full for the snapshot that a backup reads; delete files in it, or enlarge it \
         with `clusterctl volume update --size SIZE {volume}`: {error}"
    ))
}

/// Rejects a snapshot that omits a nested subvolume of `data`. Also updates the ctime of recently changed files in the
/// snapshot only, so that the next backup sees a different ctime and reads these files again.
///
/// A snapshot may contain the timestamps of a write but not yet its bytes. restic skips files whose timestamps are
/// unchanged, so every later backup would keep the old bytes until the file is written again.
fn prepare_snapshot(snapshot: &Path, data: &Path, since: i64) -> io::Result<()> {
    let mut pending_dirs = vec![PathBuf::new()];
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(snapshot.join(&dir))? {
            let entry = entry?;
            let (metadata, relative_path) = (entry.metadata()?, dir.join(entry.file_name()));
            if metadata.is_dir() {
                // After a rollback, `data` itself has only the stub directory, so the backup loses nothing.
                let is_subvolume = |live: fs::Metadata| live.ino() != SUBVOLUME_STUB_INODE;
                if metadata.ino() == SUBVOLUME_STUB_INODE
                    && data.join(&relative_path).symlink_metadata().is_ok_and(is_subvolume)
                {
                    return Err(io::Error::other(format!(
                        "`{}` in it is a btrfs subvolume, which backups would leave out: replace it by a directory",
                        relative_path.display()
                    )));
                }
                pending_dirs.push(relative_path);
            } else if metadata.is_file() && metadata.ctime() >= since {
                let (same_mtime, flags) = (
                    TimeSpec::new(metadata.mtime(), metadata.mtime_nsec()),
                    UtimensatFlags::NoFollowSymlink,
                );
                match utimensat(AT_FDCWD, &entry.path(), &TimeSpec::UTIME_OMIT, &same_mtime, flags)
                {
                    // EPERM means that the file is immutable or append-only, so its size reveals any change.
                    Ok(()) | Err(Errno::EPERM) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
        }
    }
    Ok(())
}

/// Updates the ctime of the files that changed at or after `since`, so that the next backup reads them again. This
/// follows a backup of files that were in use: a write to a mapped page that is already dirty changes no timestamp, and
/// restic would skip the file.
///
/// The ctime is updated by setting the access time, which a read may change too. Files that vanish meanwhile or are
/// immutable are skipped.
pub fn mark_recent_files(root: &Path, since: i64) -> io::Result<()> {
    let root_directory = fs::File::open(root)?;
    let mut pending_dirs = vec![PathBuf::from(".")];
    while let Some(dir) = pending_dirs.pop() {
        // The task may replace a directory with a symlink to the host's files at any time.
        let options = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let Ok(dir_fd) = openat2(&root_directory, dir.as_path(), options) else { continue };
        for entry in fs::read_dir(root.join(&dir)).into_iter().flatten().flatten() {
            let (Ok(metadata), name) = (entry.metadata(), entry.file_name()) else { continue };
            if metadata.is_dir() {
                pending_dirs.push(dir.join(name));
            } else if metadata.is_file() && metadata.ctime() >= since {
                let (now, unchanged) = (TimeSpec::UTIME_NOW, TimeSpec::UTIME_OMIT);
                let flags = UtimensatFlags::NoFollowSymlink;
                let _ = utimensat(&dir_fd, name.as_os_str(), &now, &unchanged, flags);
            }
        }
    }
    Ok(())
}

/// Measures the files in a directory tree. Files that vanish meanwhile do not count, and restic reports unreadable
/// files.
pub fn tree_size(dir: &Path) -> TreeSize {
    let (mut pending_dirs, mut seen_inodes) = (vec![dir.to_owned()], BTreeSet::new());
    let mut total = TreeSize::default();
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            let is_hard_linked = metadata.nlink() > 1 && seen_inodes.len() < MAX_TRACKED_HARD_LINKS;
            if metadata.is_dir() {
                pending_dirs.push(entry.path());
            } else if metadata.is_file() && (!is_hard_linked || seen_inodes.insert(metadata.ino()))
            {
                let allocated = metadata.len().min(metadata.blocks().saturating_mul(512));
                total.bytes = total.bytes.saturating_add(metadata.len());
                total.allocated_bytes = total.allocated_bytes.saturating_add(allocated);
            }
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::image_files::fixture::{BTRFS, VolumeFixture};

    #[test]
    fn recently_written_file_is_reread_by_next_backup() {
        let fixture = VolumeFixture::new();
        let (subvolumes, volumes) =
            (fixture.btrfs_copy(1), fixture.volumes(fixture.file_systems.clone()));
        fs::create_dir(subvolumes.data_path().join("base")).expect("created");
        fs::write(subvolumes.data_path().join("base/table"), "rows").expect("written");
        let source = open(&volumes, &fixture.mount_ref(1), BTRFS, 7).expect("opened");
        let [live, in_snapshot] = [subvolumes.data_path(), source.dir]
            .map(|root| root.join("base/table").metadata().expect("exists"));
        assert_ne!(
            (live.ctime(), live.ctime_nsec()),
            (in_snapshot.ctime(), in_snapshot.ctime_nsec())
        );
        assert_eq!(live.modified().expect("a time"), in_snapshot.modified().expect("a time"));
    }

    #[test]
    fn backup_of_data_with_nested_subvolume_is_rejected() {
        let fixture = VolumeFixture::new();
        let (subvolumes, volumes) =
            (fixture.btrfs_copy(1), fixture.volumes(fixture.file_systems.clone()));
        fixture
            .file_systems
            .create_subvolume(&subvolumes.data_path().join("inner"))
            .expect("created");
        let refused = open(&volumes, &fixture.mount_ref(1), BTRFS, 7).err().expect("refused");
        assert!(refused.to_string().starts_with("`inner` in it is a btrfs subvolume"), "{refused}");
        assert_eq!(subvolumes.list(SubvolumeKind::Backup).expect("listed"), [0u64; 0]);

        let earlier = subvolumes.snapshot(SubvolumeKind::PreUpdate, 1).expect("created");
        fixture
            .file_systems
            .delete_subvolume(&subvolumes.data_path().join("inner"))
            .expect("deleted");
        subvolumes.replace(&earlier, 2).expect("rolled back");
        open(&volumes, &fixture.mount_ref(1), BTRFS, 7).expect("a stub directory holds no data");
    }

    #[test]
    fn out_of_space_error_names_volume_and_remedy() {
        let copy_dir = Path::new("/data/parts/my-db-7/1-2");
        let explained =
            |errno: Errno| explain_volume_full(errno.into(), copy_dir, "worker-1").to_string();
        let full = explained(Errno::ENOSPC);
        assert!(full.contains("the volume on worker-1"), "{full}");
        assert!(full.contains("`clusterctl volume update --size SIZE my-db`"), "{full}");
        assert!(!explained(Errno::EIO).contains("--size"));
    }
}
