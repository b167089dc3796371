//! What one round of rsync leaves for the next, so that the last one ends with the same bytes on both sides.
//!
//! rsync passes over files of the same size and time. While a container writes, a file may change once more within
//! the same tick of the clock, or through memory that the kernel has not written back yet, and keep its time. So what
//! was young when a copy began loses its time in the copy, and is compared by content the next time.
//!
//! Later rounds write in place, and so into all names of a file, even if those are files of their own by then. So each
//! file keeps one name, and rsync links the others again.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;

use crate::storage::files;

/// The kernel writes back what is in memory within 35 seconds.
const HIDDEN: Duration = Duration::from_secs(60);

/// What is younger may have changed while it was copied, in seconds since 1970.
pub fn doubtful_since(begun: SystemTime) -> i64 {
    let since = begun.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(HIDDEN);
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

/// There while a round into the copy has begun and not ended, with the time from which files are doubtful.
pub fn mark(copy: &Path) -> PathBuf {
    copy.with_extension("round")
}

/// A round at the receiving end. Its calls block.
#[derive(Clone)]
pub struct Round {
    pub copy: PathBuf,
    /// The copy's data.
    pub folder: PathBuf,
    /// None: it is the last, and nobody writes.
    pub doubtful_since: Option<i64>,
}

impl Round {
    /// Makes up for a round that broke off.
    pub fn begin(&self) -> io::Result<()> {
        let mark = mark(&self.copy);
        if let Some(left) = files::read(&mark)? {
            let since = String::from_utf8_lossy(&left).parse().unwrap_or(i64::MIN);
            Self { doubtful_since: Some(since), ..self.clone() }.end()?;
        }
        let Some(since) = self.doubtful_since else { return Ok(()) };
        files::replace(&mark, since.to_string().as_bytes())
    }

    /// Everything in the folder is on the disk when this returns.
    pub fn end(&self) -> io::Result<()> {
        if let Some(since) = self.doubtful_since {
            distrust(&self.folder, since, &mut BTreeSet::new())?;
        }
        nix::unistd::syncfs(fs::File::open(&self.folder)?)?;
        if self.doubtful_since.is_some() {
            fs::remove_file(mark(&self.copy))?;
        }
        fs::File::open(self.copy.parent().unwrap_or(&self.copy))?.sync_all()
    }
}

/// Takes the time from young files, and all names but the first from each. `linked`: files that have their name.
fn distrust(folder: &Path, since: i64, linked: &mut BTreeSet<u64>) -> io::Result<()> {
    let mut entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    // As rsync goes through them, which sends the first name whole if that is missing.
    entries.sort_by_cached_key(|it| (it.file_type().is_ok_and(|it| it.is_dir()), it.file_name()));
    for entry in entries {
        let metadata = match entry.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        if metadata.is_dir() {
            distrust(&entry.path(), since, linked)?;
        } else if linked.contains(&metadata.ino()) {
            fs::remove_file(entry.path())?;
        } else if metadata.is_file() {
            if metadata.nlink() > 1 {
                linked.insert(metadata.ino());
            }
            if metadata.mtime() >= since {
                let (never, flags) = (TimeSpec::new(0, 0), UtimensatFlags::NoFollowSymlink);
                utimensat(AT_FDCWD, &entry.path(), &never, &never, flags)?;
            }
        }
    }
    Ok(())
}
