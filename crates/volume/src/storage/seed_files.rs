//! Configs that lie in a volume, where programs may change them: as the files of a folder that Docker mounts.
//!
//! *Guarantee.* What a program wrote or removed is never replaced or brought back. A new version takes the place of
//! the last one only where that is as it was laid. What was laid is noted at the volume's own folder, so it goes where
//! the data goes.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_runtime::within;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::subpath;

/// Attribute of the volume's folder, with a note for each file.
const NOTES: &str = "user.cluster.laid";
const NOTE_BYTES: usize = 16;
/// What an attribute holds on any file system. The oldest notes make room.
const NOTES_MAX: usize = 200;
/// No config is larger, so a larger file is another one.
const CONTENT_MAX: u64 = 4 << 20;
const UNFINISHED: &str = ".cluster-laid";
/// Tasks that share a volume would take each other's unfinished files.
static LAYING: Mutex<()> = Mutex::new(());

#[derive(Debug, Clone)]
pub struct LaidFile {
    /// Within the volume.
    pub path: PathBuf,
    pub content: Vec<u8>,
    pub mode: u32,
    pub owner: (u32, u32),
}

/// Checksum and length: enough to tell one text from another.
type Mark = [u8; 8];

fn mark(bytes: &[u8]) -> Mark {
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let mut mark = [0; 8];
    mark[..4].copy_from_slice(&crc32fast::hash(bytes).to_le_bytes());
    mark[4..].copy_from_slice(&length.to_le_bytes());
    mark
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Write,
    Leave,
}

/// What to do with a file, by what was laid last and what is there.
fn step(laid: Option<Mark>, there: Option<Mark>, new: Mark) -> Step {
    match (laid, there) {
        (None, None) => Step::Write,
        (Some(laid), Some(there)) if laid == there && there != new => Step::Write,
        _ => Step::Leave,
    }
}

/// Lays what is new; the files that stay as programs changed them. Blocking.
pub fn lay(volume: &Path, files: &[LaidFile]) -> io::Result<Vec<PathBuf>> {
    let _alone = lock(&LAYING);
    let folder = File::open(volume)?;
    // Not every file system has attributes. Without notes the first files are laid, and later versions are not.
    let mut notes = xattr::get(volume, NOTES).ok().flatten().unwrap_or_default();
    let before = notes.clone();
    let mut changed = Vec::new();
    for file in files {
        let name = mark(file.path.as_os_str().as_encoded_bytes());
        let place = notes.chunks_exact(NOTE_BYTES).position(|note| note[..8] == name);
        let laid = place.map(|place| {
            let at = place * NOTE_BYTES + 8;
            let mut mark = Mark::default();
            mark.copy_from_slice(&notes[at..at + 8]);
            mark
        });
        let new = mark(&file.content);
        let (Some(parent), Some(own_name)) = (file.path.parent(), file.path.file_name()) else {
            continue;
        };
        let parent = match parent.to_str() {
            Some("") | None => within::root(volume)?,
            Some(parent) => within::open(volume, parent)?,
        };
        let there = present(&parent, own_name)?;
        match step(laid, there, new) {
            Step::Write => write(&parent, own_name, file, &folder)?,
            Step::Leave => {
                if laid.is_some_and(|laid| laid != new) && there != Some(new) {
                    changed.push(file.path.to_owned());
                }
                // What was there before anything was laid belongs to the programs.
                if there != Some(new) {
                    continue;
                }
            }
        }
        if let Some(place) = place {
            notes.drain(place * NOTE_BYTES..(place + 1) * NOTE_BYTES);
        }
        notes.extend(name.into_iter().chain(new));
    }
    let surplus = (notes.len() / NOTE_BYTES).saturating_sub(NOTES_MAX);
    notes.drain(..surplus * NOTE_BYTES);
    if notes != before
        && let Err(error) = xattr::set(volume, NOTES, &notes)
    {
        let volume = volume.display();
        tracing::warn!(%volume, %error, "later versions of the files in this volume are not taken");
    }
    Ok(changed)
}

/// None: nothing is there.
fn present(folder: &OwnedFd, name: &OsStr) -> io::Result<Option<Mark>> {
    let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let file = match openat(folder.as_fd(), name, flags, Mode::empty()) {
        Ok(file) => File::from(file),
        Err(Errno::ENOENT) => return Ok(None),
        // A link, or something else that is no text.
        Err(Errno::ELOOP | Errno::ENXIO) => return Ok(Some(Mark::default())),
        Err(errno) => return Err(errno.into()),
    };
    if !file.metadata()?.is_file() {
        return Ok(Some(Mark::default()));
    }
    let mut content = Vec::new();
    file.take(CONTENT_MAX).read_to_end(&mut content)?;
    Ok(Some(mark(&content)))
}

/// Whole or not at all.
fn write(parent: &OwnedFd, name: &OsStr, file: &LaidFile, volume: &File) -> io::Result<()> {
    // What a start that broke off left; if it stays, the next step says why.
    let _ = unlinkat(parent.as_fd(), UNFINISHED, UnlinkatFlags::NoRemoveDir);
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
    let mode = Mode::from_bits_truncate(0o600);
    let mut unfinished = File::from(openat(parent.as_fd(), UNFINISHED, flags, mode)?);
    unfinished.write_all(&file.content)?;
    // What everybody may read belongs to whom the volume belongs to.
    let (uid, gid) = match file.mode & 0o044 {
        0 => file.owner,
        _ => volume.metadata().map(|of| (of.uid(), of.gid()))?,
    };
    fchown(&unfinished, Some(uid), Some(gid))?;
    unfinished.set_permissions(fs::Permissions::from_mode(file.mode))?;
    unfinished.sync_all()?;
    Ok(renameat(parent.as_fd(), UNFINISHED, parent.as_fd(), name)?)
}

/// A file of a volume by itself, made empty if it is not there. Blocking.
pub fn mount_file(volume: &Path, path: &str, mode: u32, at: &Path) -> io::Result<()> {
    super::image_files::make_empty(volume)?;
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    let parent =
        if parent.is_empty() { within::root(volume)? } else { within::open(volume, parent)? };
    let flags = OFlag::O_RDONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
    match openat(parent.as_fd(), name, flags, Mode::from_bits_truncate(0o600)) {
        Ok(file) => File::from(file).set_permissions(fs::Permissions::from_mode(mode))?,
        Err(Errno::EEXIST) => {}
        Err(errno) => return Err(errno.into()),
    }
    // Programs of the volume may have put a link or a pipe there.
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let file = File::from(openat(parent.as_fd(), name, flags, Mode::empty())?);
    if !file.metadata()?.is_file() {
        return Err(io::Error::other(format!("{path} is no file any more")));
    }
    if let Some(folder) = at.parent() {
        fs::create_dir_all(folder)?;
    }
    OpenOptions::new().create(true).append(true).mode(0o600).open(at)?;
    subpath::attach(file.as_raw_fd(), at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_programs_changed_is_left_alone() {
        let volume = tempfile::tempdir().unwrap();
        let (conf, deep) = (volume.path().join("app.conf"), volume.path().join("a/b/c"));
        let lay = |content: &str| {
            let file = |path: &str| LaidFile {
                path: path.into(),
                content: content.into(),
                mode: 0o644,
                owner: (0, 0),
            };
            lay(volume.path(), &[file("app.conf"), file("a/b/c")]).unwrap()
        };
        let read = |path: &Path| fs::read_to_string(path).unwrap();
        assert!(lay("one").is_empty());
        assert_eq!((read(&conf).as_str(), read(&deep).as_str()), ("one", "one"));
        assert_eq!(fs::metadata(&conf).unwrap().mode() & 0o777, 0o644);
        // Nobody changed it.
        assert!(lay("two").is_empty());
        assert_eq!(read(&conf), "two");
        // A program did, and removed the other.
        fs::write(&conf, "own").unwrap();
        fs::remove_file(&deep).unwrap();
        assert!(lay("two").is_empty());
        assert_eq!(lay("three"), [Path::new("app.conf"), Path::new("a/b/c")]);
        assert_eq!(read(&conf), "own");
        assert!(!deep.exists());
    }

    #[test]
    fn tasks_that_begin_a_volume_together_do_not_disturb_each_other() {
        let volume = tempfile::tempdir().unwrap();
        let file = |number: usize| LaidFile {
            path: format!("conf.d/{number}").into(),
            content: b"text".to_vec(),
            mode: 0o644,
            owner: (0, 0),
        };
        let files: Vec<LaidFile> = (0..50).map(file).collect();
        std::thread::scope(|scope| {
            let tasks = [(); 4].map(|()| scope.spawn(|| lay(volume.path(), &files)));
            for task in tasks {
                assert!(task.join().unwrap().unwrap().is_empty());
            }
        });
        assert_eq!(fs::read_dir(volume.path().join("conf.d")).unwrap().count(), 50);
    }

    #[test]
    fn data_that_was_there_before_is_nobody_s_to_replace() {
        let volume = tempfile::tempdir().unwrap();
        fs::write(volume.path().join("db"), "data").unwrap();
        std::os::unix::fs::symlink("/etc", volume.path().join("out")).unwrap();
        let file = |path: &str, content: &str| LaidFile {
            path: path.into(),
            content: content.into(),
            mode: 0o600,
            owner: (0, 0),
        };
        for content in ["one", "two"] {
            lay(volume.path(), &[file("db", content)]).unwrap();
            assert_eq!(fs::read(volume.path().join("db")).unwrap(), b"data");
        }
        assert!(lay(volume.path(), &[file("out/x", "one")]).is_err(), "it leads out");
    }
}
