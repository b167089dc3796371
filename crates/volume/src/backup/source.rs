//! The folder that a backup of files reads. Blocking.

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
use crate::storage::file_systems::{Form, Kind};
use crate::storage::image_files;
use crate::storage::mount_refs::Claim;
use crate::storage::subvolumes::{Shelf, Subvolumes};
use crate::transfer::mtime;
use crate::volumes::Volumes;

/// Files of several names are counted once, as long as there are no more of them.
const LINKED_MAX: usize = 1_000_000;
/// The inode of the empty folder that a snapshot has in place of a subvolume.
const LEFT_OUT: u64 = 2;

/// The total size of some files. Clones of a file count in full, because restic restores them as copies.
#[derive(Clone, Copy, Default)]
pub struct Size {
    pub bytes: u64,
    pub without_holes: u64,
}

pub struct Source {
    pub folder: PathBuf,
    pub size: Size,
    /// It is on [`Shelf::Backup`] under the ticket, until the caller deletes it.
    pub is_snapshot: bool,
}

/// Makes nothing that is missing: empty backups would push the good ones out.
pub fn open(volumes: &Volumes, claim: &Claim, form: Form, ticket: u64) -> io::Result<Source> {
    let kind = mount(volumes, claim, form, ticket)?;
    let begun = SystemTime::now();
    if kind == Some(Kind::Btrfs) {
        snapshot(volumes, &volumes.subvolumes(claim.copy()), ticket)?;
    }
    locate(volumes, claim.copy(), kind, ticket, begun)
}

/// The first step of [`open`]. Returns the copy's file system, or `None` for a folder.
pub fn mount(
    volumes: &Volumes,
    claim: &Claim,
    form: Form,
    ticket: u64,
) -> io::Result<Option<Kind>> {
    let (file_systems, copy) = (&volumes.node.file_systems, claim.copy());
    if form.size_bytes == 0 {
        return Ok(None);
    }
    if file_systems.kind(copy)?.is_none() {
        return Err(missing(volumes, &image_files::kept(copy, form.size_bytes)));
    }
    let explain = |error| explain_full(error, copy, &volumes.node.name);
    let kind = file_systems.mount(claim, form).map_err(explain)?;
    if kind == Kind::Btrfs {
        // An interrupted attempt may have left its snapshot.
        volumes.subvolumes(copy).delete(Shelf::Backup, ticket).map_err(explain)?;
    }
    Ok(Some(kind))
}

/// The second step, for btrfs: takes a snapshot of `data`, or of the newest round of a second copy. Tasks may be frozen
/// meanwhile, so slow work belongs in [`locate`].
pub fn snapshot(volumes: &Volumes, of: &Subvolumes, ticket: u64) -> io::Result<()> {
    let (file_systems, to) = (&volumes.node.file_systems, of.path(Shelf::Backup, ticket));
    let explain = |error| explain_full(error, of.copy(), &volumes.node.name);
    of.folder(Shelf::Backup).map_err(explain)?;
    if of.data().try_exists()? {
        return file_systems.snapshot(&of.data(), &to, true).map_err(explain);
    }
    let _alone = of.alone()?;
    let round = of.newest_whole_round()?.ok_or_else(|| missing(volumes, &of.data()))?;
    file_systems.snapshot(&of.path(Shelf::Shipped, round), &to, false).map_err(explain)
}

/// The last step: checks and measures the folder. `begun` is a time just before the snapshot.
pub fn locate(
    volumes: &Volumes,
    copy: &Path,
    kind: Option<Kind>,
    ticket: u64,
    begun: SystemTime,
) -> io::Result<Source> {
    let (subvolumes, is_snapshot) = (volumes.subvolumes(copy), kind == Some(Kind::Btrfs));
    let folder = match kind {
        None => copy.to_owned(),
        Some(Kind::Ext4) => subvolumes.data(),
        Some(Kind::Btrfs) => subvolumes.path(Shelf::Backup, ticket),
    };
    if !folder.try_exists()? {
        return Err(missing(volumes, &folder));
    }
    // Only a snapshot of `data`, which tasks may have been writing, is writable.
    if is_snapshot
        && !volumes.node.file_systems.is_read_only(&folder)?
        && let Err(error) = prepare(&folder, &subvolumes.data(), mtime::doubtful_since(begun))
    {
        // If this fails, the periodic cleanup deletes the snapshot.
        let _ = subvolumes.delete(Shelf::Backup, ticket);
        return Err(explain_full(error, copy, &volumes.node.name));
    }
    Ok(Source { size: size(&folder), folder, is_snapshot })
}

fn missing(volumes: &Volumes, path: &Path) -> io::Error {
    let (name, path) = (&volumes.node.name, path.display());
    io::Error::other(format!("its data is missing on {name}: {path} is not there"))
}

/// Without this, users would take a full volume for a full target.
fn explain_full(error: io::Error, copy: &Path, node: &str) -> io::Error {
    if error.kind() != io::ErrorKind::StorageFull {
        return error;
    }
    let volume = VolumeDirs::volume_name(copy).unwrap_or("VOLUME");
    io::Error::other(format!(
        "the volume on {node} is too full for the snapshot that a backup reads; delete files in it, or enlarge it \
         with `clusterctl volume update --size SIZE {volume}`: {error}"
    ))
}

/// Refuses a snapshot that lacks a subvolume of `data`, and gives its young files a ctime that they never have there.
///
/// A snapshot may have the times of a write and not yet its bytes. restic passes over files whose times it knows, so
/// each later backup would have the old bytes too, until the file is written again.
fn prepare(snapshot: &Path, data: &Path, since: i64) -> io::Result<()> {
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(snapshot.join(&folder))? {
            let entry = entry?;
            let (file, name) = (entry.metadata()?, folder.join(entry.file_name()));
            if file.is_dir() {
                // After a rollback, `data` itself has only such a folder.
                let is_subvolume = |own: fs::Metadata| own.ino() != LEFT_OUT;
                if file.ino() == LEFT_OUT
                    && data.join(&name).symlink_metadata().is_ok_and(is_subvolume)
                {
                    return Err(io::Error::other(format!(
                        "`{}` in it is a btrfs subvolume, which backups would leave out: replace it by a folder",
                        name.display()
                    )));
                }
                folders.push(name);
            } else if file.is_file() && file.ctime() >= since {
                let (same, flags) = (
                    TimeSpec::new(file.mtime(), file.mtime_nsec()),
                    UtimensatFlags::NoFollowSymlink,
                );
                match utimensat(AT_FDCWD, &entry.path(), &TimeSpec::UTIME_OMIT, &same, flags) {
                    // It is immutable or can only grow, which its size shows.
                    Ok(()) | Err(Errno::EPERM) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
        }
    }
    Ok(())
}

/// After a backup of files in use, changes the ctime of those that changed since `since`, so that the next backup reads
/// them again. A write to a mapped page that is already dirty changes no timestamp, and restic would skip the file.
///
/// It sets the access time, as a read may. Files that vanish meanwhile or are immutable are skipped.
pub fn mark_recent_files(root: &Path, since: i64) -> io::Result<()> {
    let root_directory = fs::File::open(root)?;
    let mut folders = vec![PathBuf::from(".")];
    while let Some(folder) = folders.pop() {
        // The task may replace a directory by a link to the machine's files at any time.
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let Ok(directory) = openat2(&root_directory, folder.as_path(), how) else { continue };
        for entry in fs::read_dir(root.join(&folder)).into_iter().flatten().flatten() {
            let (Ok(file), name) = (entry.metadata(), entry.file_name()) else { continue };
            if file.is_dir() {
                folders.push(folder.join(name));
            } else if file.is_file() && file.ctime() >= since {
                let (now, same) = (TimeSpec::UTIME_NOW, TimeSpec::UTIME_OMIT);
                let flags = UtimensatFlags::NoFollowSymlink;
                let _ = utimensat(&directory, name.as_os_str(), &now, &same, flags);
            }
        }
    }
    Ok(())
}

/// Measures the files in a folder. Files that vanish meanwhile do not count, and restic reports unreadable ones.
pub fn size(folder: &Path) -> Size {
    let (mut folders, mut linked) = (vec![folder.to_owned()], BTreeSet::new());
    let mut total = Size::default();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let Ok(file) = entry.metadata() else { continue };
            let may_repeat = file.nlink() > 1 && linked.len() < LINKED_MAX;
            if file.is_dir() {
                folders.push(entry.path());
            } else if file.is_file() && (!may_repeat || linked.insert(file.ino())) {
                let allocated = file.len().min(file.blocks().saturating_mul(512));
                total.bytes = total.bytes.saturating_add(file.len());
                total.without_holes = total.without_holes.saturating_add(allocated);
            }
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::image_files::fixture::{BTRFS, Bench};

    #[test]
    fn a_file_that_was_just_written_is_read_again_by_the_next_backup() {
        let bench = Bench::new();
        let (copy, volumes) = (bench.btrfs(1), bench.volumes(bench.file_systems.clone()));
        fs::create_dir(copy.data().join("base")).expect("made");
        fs::write(copy.data().join("base/table"), "rows").expect("written");
        let source = open(&volumes, &bench.claim(1), BTRFS, 7).expect("opened");
        let [own, read] =
            [copy.data(), source.folder].map(|it| it.join("base/table").metadata().expect("there"));
        assert_ne!((own.ctime(), own.ctime_nsec()), (read.ctime(), read.ctime_nsec()));
        assert_eq!(own.modified().expect("a time"), read.modified().expect("a time"));
    }

    #[test]
    fn data_with_a_subvolume_is_not_backed_up_without_it() {
        let bench = Bench::new();
        let (copy, volumes) = (bench.btrfs(1), bench.volumes(bench.file_systems.clone()));
        bench.file_systems.create(&copy.data().join("inner")).expect("made");
        let refused = open(&volumes, &bench.claim(1), BTRFS, 7).err().expect("refused");
        assert!(refused.to_string().starts_with("`inner` in it is a btrfs subvolume"), "{refused}");
        assert_eq!(copy.list(Shelf::Backup).expect("listed"), [0u64; 0]);

        let earlier = copy.snapshot(Shelf::Snapshots, 1).expect("made");
        bench.file_systems.delete(&copy.data().join("inner")).expect("deleted");
        copy.replace(&earlier, 2).expect("rolled back");
        open(&volumes, &bench.claim(1), BTRFS, 7).expect("an empty folder is no loss");
    }

    #[test]
    fn lack_of_space_names_the_volume_and_the_remedy() {
        let copy = Path::new("/data/parts/my-db-7/1-2");
        let explained = |errno: Errno| explain_full(errno.into(), copy, "worker-1").to_string();
        let full = explained(Errno::ENOSPC);
        assert!(full.contains("the volume on worker-1"), "{full}");
        assert!(full.contains("`clusterctl volume update --size SIZE my-db`"), "{full}");
        assert!(!explained(Errno::EIO).contains("--size"));
    }
}
