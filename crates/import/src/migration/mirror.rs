//! Mirrors a directory tree, including contents, owners, modes, times, extended attributes, links and deletions.
//!
//! A file with the same size and modification time is considered unchanged. The `rsync` run that copied the data into
//! the cluster uses the same rule. For other files, only the blocks that differ are written. A file's modification time
//! is set only after its content is synced, so a run can be repeated after a kill or a power loss.
//!
//! *Assumes* that no other process writes to the source, or to a target file while it is being copied.
//! [`ChangeProtection`] backs up target files that the user has changed. Symbolic links are never followed; sockets and
//! devices are not copied.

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

use super::progress::io_error;
use super::protection::{ChangeProtection, is_backup_dir, move_to_backup};

const BLOCK_BYTES: usize = 64 << 10;
/// Maximum number of written files that are batched into one sync.
const MAX_UNSYNCED_FILES: usize = 10_000;
/// The kernel's size limit for a file's list of extended attribute names, and for each value.
const MAX_XATTR_BYTES: usize = 64 << 10;
/// Extended attributes that are not user data: the host's SELinux labels, and metadata that workers store.
const IGNORED_XATTR_PREFIXES: [&[u8]; 2] = [b"security.selinux", b"user.cluster."];

/// The statistics of a mirror run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MirrorStats {
    pub files: u64,
    pub bytes: u64,
    pub removed: u64,
    /// The backup directories in the target, including directories from earlier runs.
    pub backup_dirs: BTreeSet<PathBuf>,
}

#[derive(Default)]
struct MirrorState {
    stats: MirrorStats,
    protection: ChangeProtection,
    /// The first target path of each hard-linked source file, by its device and inode number in the source.
    first_link_paths: HashMap<(u64, u64), PathBuf>,
    /// The hard-linked target inodes that are already matched to a source file.
    claimed_inodes: BTreeSet<(u64, u64)>,
    /// The source and target paths of files whose content may not be on disk yet.
    unsynced: Vec<(PathBuf, PathBuf)>,
    /// An open file on each file system that was written to, for `syncfs`. Other file systems may be mounted inside the
    /// target.
    sync_handles: HashMap<u64, File>,
}

enum WalkStep {
    Enter(PathBuf, PathBuf),
    /// Sets a directory's times and mode after its contents have been copied.
    Leave(PathBuf, PathBuf),
}

/// Makes `to` identical to `from`. All changes are on disk when this function returns.
pub fn mirror(from: &Path, to: &Path, protection: ChangeProtection) -> Result<MirrorStats, Error> {
    let mut state = MirrorState { protection, ..MirrorState::default() };
    // Use an explicit stack, because deeply nested directories could overflow the call stack.
    let mut stack = vec![WalkStep::Enter(from.to_owned(), to.to_owned())];
    while let Some(step) = stack.pop() {
        if state.unsynced.len() >= MAX_UNSYNCED_FILES {
            state.flush_unsynced(to)?;
        }
        match step {
            WalkStep::Enter(from, to) => {
                let names = state.mirror_entry(&from, &to).map_err(io_error("writing", &to))?;
                let Some(names) = names else { continue };
                stack.push(WalkStep::Leave(from.clone(), to.clone()));
                stack.extend(
                    names.iter().map(|name| WalkStep::Enter(from.join(name), to.join(name))),
                );
            }
            WalkStep::Leave(from, to) => {
                let source = fs::symlink_metadata(&from).map_err(io_error("reading", &from))?;
                copy_metadata(&from, &source, &to).map_err(io_error("writing", &to))?;
            }
        }
    }
    state.flush_unsynced(to)?;
    state.sync().map_err(io_error("syncing", to))?;
    let synced = File::open(to).and_then(|dir| Ok(rustix::fs::syncfs(dir)?));
    synced.map_err(io_error("syncing", to))?;
    Ok(state.stats)
}

impl MirrorState {
    fn sync(&self) -> io::Result<()> {
        Ok(self.sync_handles.values().try_for_each(rustix::fs::syncfs)?)
    }

    /// Syncs the written files, then sets their metadata. Otherwise the file system could persist a modification time
    /// before the data blocks. After a power loss, the next run would then skip the incomplete file as unchanged.
    fn flush_unsynced(&mut self, root: &Path) -> Result<(), Error> {
        self.sync().map_err(io_error("syncing", root))?;
        for (from, to) in self.unsynced.drain(..) {
            let source = fs::symlink_metadata(&from).map_err(io_error("reading", &from))?;
            copy_metadata(&from, &source, &to).map_err(io_error("writing", &to))?;
        }
        Ok(())
    }

    /// Mirrors one entry. For a directory, returns the names of its children, which the caller must visit.
    fn mirror_entry(&mut self, from: &Path, to: &Path) -> io::Result<Option<BTreeSet<OsString>>> {
        let source = fs::symlink_metadata(from)?;
        let kind = source.file_type();
        if !kind.is_dir() && self.protection.contains_excluded(to) {
            return Ok(None);
        }
        let mut target = match fs::symlink_metadata(to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            result => Some(result?),
        };
        let first_link = self.first_link_paths.get(&inode_id(&source)).cloned();
        if let Some(existing) = &target
            && self.prepare_target(from, &source, to, existing, first_link.as_deref())?
        {
            target = None;
        }
        if kind.is_dir() {
            return self.mirror_dir(from, to, target.is_some()).map(Some);
        }
        let needs_write = kind.is_file()
            && !target.as_ref().is_some_and(|existing| has_same_size_and_mtime(&source, existing));
        match (first_link, &target) {
            (Some(_), Some(_)) => return Ok(None),
            (Some(first_link), None) => return fs::hard_link(first_link, to).map(|()| None),
            (None, _) if needs_write => self.mirror_file(from, &source, to)?,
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
            self.first_link_paths.insert(inode_id(&source), to.to_owned());
        }
        if needs_write {
            self.unsynced.push((from.to_owned(), to.to_owned()));
            return Ok(None);
        }
        copy_metadata(from, &source, to).map(|()| None)
    }

    /// Moves the target to a backup if the copy would destroy a user's change in it. Otherwise removes the target if it
    /// cannot be updated in place. Returns whether the target is gone.
    fn prepare_target(
        &mut self,
        from: &Path,
        source: &Metadata,
        to: &Path,
        existing: &Metadata,
        first_link: Option<&Path>,
    ) -> io::Result<bool> {
        self.protection.record_and_check_change(to, existing);
        let is_reusable = self.can_reuse_target(from, source, to, existing, first_link)?;
        let are_files = source.is_file() && existing.is_file();
        let is_overwritten =
            are_files && first_link.is_none() && !has_same_size_and_mtime(source, existing);
        if is_reusable && !is_overwritten {
            return Ok(false);
        }
        // A file that an interrupted run has written also counts as changed, but needs no backup if it has the source's
        // content.
        if self.protection.has_changes(to)? && !(are_files && has_same_content(from, to)?) {
            self.stats.backup_dirs.insert(move_to_backup(to)?);
            return Ok(true);
        }
        if !is_reusable {
            remove(to)?;
        }
        Ok(!is_reusable)
    }

    /// Whether the existing target can be updated in place to match the source.
    fn can_reuse_target(
        &mut self,
        from: &Path,
        source: &Metadata,
        to: &Path,
        existing: &Metadata,
        first_link: Option<&Path>,
    ) -> io::Result<bool> {
        Ok(match first_link {
            _ if existing.file_type() != source.file_type() => false,
            _ if existing.is_dir() => true,
            Some(first_link) => inode_id(&fs::symlink_metadata(first_link)?) == inode_id(existing),
            None if existing.is_symlink() && fs::read_link(from)? != fs::read_link(to)? => false,
            // A write to the target would also change its other hard links, which may be separate files in the source,
            // or be outside the tree. Reuse it only if it needs no write and no other source file has claimed its
            // inode.
            None if existing.nlink() > 1 => {
                has_same_size_and_mtime(source, existing)
                    && self.claimed_inodes.insert(inode_id(existing))
            }
            None => true,
        })
    }

    fn mirror_dir(
        &mut self,
        from: &Path,
        to: &Path,
        exists: bool,
    ) -> io::Result<BTreeSet<OsString>> {
        let list_names = |dir: &Path| -> io::Result<BTreeSet<OsString>> {
            fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect()
        };
        let mut source_names = list_names(from)?;
        source_names.retain(|name| !is_backup_dir(name));
        if !exists {
            fs::create_dir(to)?;
        }
        for name in list_names(to)?.difference(&source_names) {
            let path = to.join(name);
            let kind = fs::symlink_metadata(&path)?.file_type();
            // The import did not copy device nodes, so their absence from the source is not a deletion.
            let is_device = kind.is_block_device() || kind.is_char_device();
            if is_device || self.protection.contains_excluded(&path) {
                continue;
            }
            if is_backup_dir(name) {
                self.stats.backup_dirs.insert(path);
            } else if self.protection.has_changes(&path)? {
                self.stats.backup_dirs.insert(move_to_backup(&path)?);
            } else {
                remove(&path)?;
                self.stats.removed += 1;
            }
        }
        Ok(source_names)
    }

    fn mirror_file(&mut self, from: &Path, source: &Metadata, to: &Path) -> io::Result<()> {
        let mut source_file = File::open(from)?;
        let mut options = OpenOptions::new();
        let target_file =
            options.read(true).write(true).create(true).truncate(false).mode(0o600).open(to)?;
        // An extended range reads as zeros, so sparse files stay sparse.
        target_file.set_len(source.len())?;
        let (mut source_block, mut target_block, mut offset) =
            (Vec::with_capacity(BLOCK_BYTES), vec![0; BLOCK_BYTES], 0);
        loop {
            source_block.clear();
            let length =
                source_file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut source_block)?;
            if length == 0 {
                self.stats.files += 1;
                self.sync_handles.entry(target_file.metadata()?.dev()).or_insert(target_file);
                return Ok(());
            }
            target_file.read_exact_at(&mut target_block[..length], offset)?;
            if target_block[..length] != source_block {
                target_file.write_all_at(&source_block, offset)?;
                self.stats.bytes += length as u64;
            }
            offset += length as u64;
        }
    }
}

fn inode_id(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

fn has_same_size_and_mtime(left: &Metadata, right: &Metadata) -> bool {
    (left.len(), left.mtime(), left.mtime_nsec())
        == (right.len(), right.mtime(), right.mtime_nsec())
}

fn has_same_content(left: &Path, right: &Path) -> io::Result<bool> {
    let (mut left, mut right) = (File::open(left)?, File::open(right)?);
    let mut remaining = left.metadata()?.len();
    if remaining != right.metadata()?.len() {
        return Ok(false);
    }
    let (mut left_block, mut right_block) = (vec![0; BLOCK_BYTES], vec![0; BLOCK_BYTES]);
    while remaining > 0 {
        let length = remaining.min(BLOCK_BYTES as u64) as usize;
        left.read_exact(&mut left_block[..length])?;
        right.read_exact(&mut right_block[..length])?;
        if left_block[..length] != right_block[..length] {
            return Ok(false);
        }
        remaining -= length as u64;
    }
    Ok(true)
}

fn remove(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    }
}

/// Copies the owner, extended attributes, mode and times. The owner comes first, because `chown` clears the setuid bit
/// and file capabilities.
fn copy_metadata(from: &Path, source: &Metadata, to: &Path) -> io::Result<()> {
    let existing = fs::symlink_metadata(to)?;
    if (existing.uid(), existing.gid()) != (source.uid(), source.gid()) {
        std::os::unix::fs::lchown(to, Some(source.uid()), Some(source.gid()))?;
    }
    if !source.is_symlink() {
        copy_xattrs(from, to)?;
        fs::set_permissions(to, Permissions::from_mode(source.mode() & 0o7777))?;
    }
    let time = Timespec { tv_sec: source.mtime(), tv_nsec: source.mtime_nsec() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Copies the extended attributes, which include access control lists.
fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    let mut buffer = vec![0; MAX_XATTR_BYTES];
    let mut list_names = |path: &Path| -> io::Result<BTreeSet<Vec<u8>>> {
        let length = match rustix::fs::llistxattr(path, &mut buffer[..]) {
            Err(Errno::NOTSUP) => 0,
            result => result?,
        };
        let names = buffer[..length].split(|byte| *byte == 0);
        let is_user_data =
            |name: &[u8]| !IGNORED_XATTR_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        Ok(names
            .filter(|name| !name.is_empty() && is_user_data(name))
            .map(<[u8]>::to_vec)
            .collect())
    };
    let (source_names, target_names) = (list_names(from)?, list_names(to)?);
    for name in target_names.difference(&source_names) {
        rustix::fs::lremovexattr(to, name.as_slice())?;
    }
    for name in &source_names {
        let length = rustix::fs::lgetxattr(from, name.as_slice(), &mut buffer[..])?;
        match rustix::fs::lsetxattr(to, name.as_slice(), &buffer[..length], XattrFlags::empty()) {
            // The target file system does not support extended attributes, so the original files had none.
            Err(Errno::NOTSUP) => {}
            result => result?,
        }
    }
    Ok(())
}
