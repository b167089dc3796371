//! Makes one folder equal to another: contents, owners, modes, times, extended attributes, links and deletions.
//!
//! A file with the same size and time is taken for unchanged, as by the `rsync` that brought it in. Of the others, only
//! the blocks that differ are written. A file gets its time only when its content is on disk, so a run can be
//! repeated after a kill or a loss of power.
//! *Assumes* that no other process writes the source, or a target file while it is being copied. [`Protection`] keeps
//! the target's other changes. Links are never followed; sockets and devices are not copied.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{
    FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};

use cluster_client::Error;
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use super::progress::failed;
use super::protection::{Protection, is_saved_folder, save};

const BLOCK: usize = 64 << 10;
/// So many files share one sync.
const UNSYNCED_MAX: usize = 10_000;
/// The kernel's bound on the names of a file's attributes, and on each value.
const ATTRIBUTES_MAX: usize = 64 << 10;
/// Attributes that are no data: the machine's labels, and the notes of workers.
const NO_DATA: [&[u8]; 2] = [b"security.selinux", b"user.cluster."];

/// What a run did.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Written {
    pub files: u64,
    pub bytes: u64,
    pub removed: u64,
    /// The folders of the target that hold saved files, including folders from earlier runs.
    pub saved_folders: BTreeSet<PathBuf>,
}

#[derive(Default)]
struct Mirror {
    written: Written,
    protection: Protection,
    /// The first name of each file that has several, by its device and number in the source.
    links: HashMap<(u64, u64), PathBuf>,
    /// Files of the target with several names that stand for a file of the source already.
    taken: BTreeSet<(u64, u64)>,
    /// Sources and targets of the files whose content may not be on disk yet.
    unsynced: Vec<(PathBuf, PathBuf)>,
    /// An open file of each file system that got content: others may be mounted within the folder.
    devices: HashMap<u64, File>,
}

enum Work {
    Enter(PathBuf, PathBuf),
    /// A folder gets its times and mode after its content.
    Leave(PathBuf, PathBuf),
}

/// All is on disk when this returns.
pub fn mirror(from: &Path, to: &Path, protection: Protection) -> Result<Written, Error> {
    let mut mirror = Mirror { protection, ..Mirror::default() };
    // A stack of our own: folders may be nested deeper than ours is.
    let mut open = vec![Work::Enter(from.to_owned(), to.to_owned())];
    while let Some(work) = open.pop() {
        if mirror.unsynced.len() >= UNSYNCED_MAX {
            mirror.settle(to)?;
        }
        match work {
            Work::Enter(from, to) => {
                let names = mirror.entry(&from, &to).map_err(failed("writing", &to))?;
                let Some(names) = names else { continue };
                open.push(Work::Leave(from.clone(), to.clone()));
                open.extend(names.iter().map(|name| Work::Enter(from.join(name), to.join(name))));
            }
            Work::Leave(from, to) => {
                let source = fs::symlink_metadata(&from).map_err(failed("reading", &from))?;
                describe(&from, &source, &to).map_err(failed("writing", &to))?;
            }
        }
    }
    mirror.settle(to)?;
    mirror.sync().map_err(failed("syncing", to))?;
    let synced = File::open(to).and_then(|folder| Ok(rustix::fs::syncfs(folder)?));
    synced.map_err(failed("syncing", to))?;
    Ok(mirror.written)
}

impl Mirror {
    fn sync(&self) -> io::Result<()> {
        Ok(self.devices.values().try_for_each(rustix::fs::syncfs)?)
    }

    /// A journal may have a file's time before the disk has its blocks, and a later run would pass over it.
    fn settle(&mut self, root: &Path) -> Result<(), Error> {
        self.sync().map_err(failed("syncing", root))?;
        for (from, to) in self.unsynced.drain(..) {
            let source = fs::symlink_metadata(&from).map_err(failed("reading", &from))?;
            describe(&from, &source, &to).map_err(failed("writing", &to))?;
        }
        Ok(())
    }

    /// Of a folder: the names in it.
    fn entry(&mut self, from: &Path, to: &Path) -> io::Result<Option<BTreeSet<OsString>>> {
        let source = fs::symlink_metadata(from)?;
        let kind = source.file_type();
        if !kind.is_dir() && self.protection.covers_excluded(to) {
            return Ok(None);
        }
        let mut target = match fs::symlink_metadata(to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            found => Some(found?),
        };
        let first = self.links.get(&identity(&source)).cloned();
        if let Some(old) = &target
            && self.prepare_target(from, &source, to, old, first.as_deref())?
        {
            target = None;
        }
        if kind.is_dir() {
            return self.folder(from, to, target.is_some()).map(Some);
        }
        let is_written =
            kind.is_file() && !target.as_ref().is_some_and(|old| is_same(&source, old));
        match (first, &target) {
            (Some(_), Some(_)) => return Ok(None),
            (Some(first), None) => return fs::hard_link(first, to).map(|()| None),
            (None, _) if is_written => self.file(from, &source, to)?,
            (None, None) if kind.is_symlink() => {
                std::os::unix::fs::symlink(fs::read_link(from)?, to)?
            }
            (None, None) if kind.is_fifo() => {
                rustix::fs::mknodat(CWD, to, FileType::Fifo, Mode::RUSR, 0)?;
            }
            (None, None) => return Ok(None),
            (None, Some(_)) => {}
        }
        if source.nlink() > 1 {
            self.links.insert(identity(&source), to.to_owned());
        }
        if is_written {
            self.unsynced.push((from.to_owned(), to.to_owned()));
            return Ok(None);
        }
        describe(from, &source, to).map(|()| None)
    }

    /// Saves the target if the copy would destroy a change in it, or removes it if it cannot be written in place.
    /// Returns whether it is gone.
    fn prepare_target(
        &mut self,
        from: &Path,
        source: &Metadata,
        to: &Path,
        old: &Metadata,
        first: Option<&Path>,
    ) -> io::Result<bool> {
        self.protection.observe(to, old);
        let stays = self.can_stay(from, source, to, old, first)?;
        let are_files = source.is_file() && old.is_file();
        let is_overwritten = are_files && first.is_none() && !is_same(source, old);
        if stays && !is_overwritten {
            return Ok(false);
        }
        // A file that an interrupted run has written also counts as changed, but has the content of the source.
        if self.protection.has_changes(to)? && !(are_files && has_same_content(from, to)?) {
            self.written.saved_folders.insert(save(to)?);
            return Ok(true);
        }
        if !stays {
            remove(to)?;
        }
        Ok(!stays)
    }

    /// Whether what is there can become the source by writing to it.
    fn can_stay(
        &mut self,
        from: &Path,
        source: &Metadata,
        to: &Path,
        old: &Metadata,
        first: Option<&Path>,
    ) -> io::Result<bool> {
        Ok(match first {
            _ if old.file_type() != source.file_type() => false,
            _ if old.is_dir() => true,
            Some(first) => identity(&fs::symlink_metadata(first)?) == identity(old),
            None if old.is_symlink() && fs::read_link(from)? != fs::read_link(to)? => false,
            // Its other names must not change with it: they may be other files now, or lie elsewhere.
            None if old.nlink() > 1 => is_same(source, old) && self.taken.insert(identity(old)),
            None => true,
        })
    }

    fn folder(&mut self, from: &Path, to: &Path, exists: bool) -> io::Result<BTreeSet<OsString>> {
        let names = |folder: &Path| -> io::Result<BTreeSet<OsString>> {
            fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name())).collect()
        };
        let mut wanted = names(from)?;
        wanted.retain(|name| !is_saved_folder(name));
        if !exists {
            fs::create_dir(to)?;
        }
        for name in names(to)?.difference(&wanted) {
            let path = to.join(name);
            let kind = fs::symlink_metadata(&path)?.file_type();
            // The import left devices behind, so nobody has deleted them.
            let is_device = kind.is_block_device() || kind.is_char_device();
            if is_device || self.protection.covers_excluded(&path) {
                continue;
            }
            if is_saved_folder(name) {
                self.written.saved_folders.insert(path);
            } else if self.protection.has_changes(&path)? {
                self.written.saved_folders.insert(save(&path)?);
            } else {
                remove(&path)?;
                self.written.removed += 1;
            }
        }
        Ok(wanted)
    }

    fn file(&mut self, from: &Path, source: &Metadata, to: &Path) -> io::Result<()> {
        let mut reading = File::open(from)?;
        let mut options = OpenOptions::new();
        let writing =
            options.read(true).write(true).create(true).truncate(false).mode(0o600).open(to)?;
        // What is new reads as zeros, so holes stay holes.
        writing.set_len(source.len())?;
        let (mut wanted, mut found, mut offset) = (Vec::with_capacity(BLOCK), vec![0; BLOCK], 0);
        loop {
            wanted.clear();
            let length = reading.by_ref().take(BLOCK as u64).read_to_end(&mut wanted)?;
            if length == 0 {
                self.written.files += 1;
                self.devices.entry(writing.metadata()?.dev()).or_insert(writing);
                return Ok(());
            }
            writing.read_exact_at(&mut found[..length], offset)?;
            if found[..length] != wanted {
                writing.write_all_at(&wanted, offset)?;
                self.written.bytes += length as u64;
            }
            offset += length as u64;
        }
    }
}

fn identity(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.len(), one.mtime(), one.mtime_nsec()) == (other.len(), other.mtime(), other.mtime_nsec())
}

fn has_same_content(one: &Path, other: &Path) -> io::Result<bool> {
    let (mut one, mut other) = (File::open(one)?, File::open(other)?);
    let mut remaining = one.metadata()?.len();
    if remaining != other.metadata()?.len() {
        return Ok(false);
    }
    let (mut expected, mut found) = (vec![0; BLOCK], vec![0; BLOCK]);
    while remaining > 0 {
        let length = remaining.min(BLOCK as u64) as usize;
        one.read_exact(&mut expected[..length])?;
        other.read_exact(&mut found[..length])?;
        if expected[..length] != found[..length] {
            return Ok(false);
        }
        remaining -= length as u64;
    }
    Ok(true)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path)?.is_dir() {
        true => fs::remove_dir_all(path),
        false => fs::remove_file(path),
    }
}

/// All but the content. A new owner takes the set-user-id bit and capabilities away, so it comes first.
fn describe(from: &Path, source: &Metadata, to: &Path) -> io::Result<()> {
    let old = fs::symlink_metadata(to)?;
    if (old.uid(), old.gid()) != (source.uid(), source.gid()) {
        std::os::unix::fs::lchown(to, Some(source.uid()), Some(source.gid()))?;
    }
    if !source.is_symlink() {
        attributes(from, to)?;
        fs::set_permissions(to, Permissions::from_mode(source.mode() & 0o7777))?;
    }
    let time = Timespec { tv_sec: source.mtime(), tv_nsec: source.mtime_nsec() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Access control lists are among them.
fn attributes(from: &Path, to: &Path) -> io::Result<()> {
    let mut buffer = vec![0; ATTRIBUTES_MAX];
    let mut names = |path: &Path| -> io::Result<BTreeSet<Vec<u8>>> {
        let length = match rustix::fs::llistxattr(path, &mut buffer[..]) {
            Err(Errno::NOTSUP) => 0,
            listed => listed?,
        };
        let names = buffer[..length].split(|byte| *byte == 0);
        let is_data = |name: &[u8]| !NO_DATA.iter().any(|other| name.starts_with(other));
        Ok(names.filter(|name| !name.is_empty() && is_data(name)).map(<[u8]>::to_vec).collect())
    };
    let (wanted, found) = (names(from)?, names(to)?);
    for name in found.difference(&wanted) {
        rustix::fs::lremovexattr(to, name.as_slice())?;
    }
    for name in &wanted {
        let length = rustix::fs::lgetxattr(from, name.as_slice(), &mut buffer[..])?;
        match rustix::fs::lsetxattr(to, name.as_slice(), &buffer[..length], XattrFlags::empty()) {
            // The old folder never had any.
            Err(Errno::NOTSUP) => {}
            set => set?,
        }
    }
    Ok(())
}
