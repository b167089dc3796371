//! Reading a container's log from a place that can be stored, and learning how much rotated away in between.
//!
//! No file stays open between readings. A file is known by the time of its first record: names change with each
//! rotation, and file systems give a deleted file's inode to the next one. Blocking.

pub(crate) mod numbers;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::logs::{LogLine, MAX_TEXT};
use crate::shim::files::Folder;
use numbers::Numbers;

/// More than any record takes.
const READ_MIN: usize = 2 * MAX_TEXT;
/// Tries to see all files between two rotations.
const LOOKS_MAX: usize = 20;

/// A place between two records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bookmark {
    /// The time of the file's first record.
    file: u64,
    offset: u64,
    /// Records before it, in all files that there ever were.
    number: u64,
}

impl Bookmark {
    /// When its file was begun, nanoseconds since the epoch.
    pub fn file_began(self) -> u64 {
        self.file
    }
}

/// The files of a log at one moment.
pub struct LogFiles {
    /// Oldest first; none is empty.
    files: Vec<LogFile>,
    numbers: Numbers,
}

/// Records that rotated away unread. None: perhaps some; shims of earlier releases do not count.
pub type Missed = Option<u64>;

struct LogFile {
    file: File,
    began: u64,
    length: u64,
}

impl LogFiles {
    /// Opens those of a container's folder, but none that is older than the file of `from`.
    pub fn open(folder: &Path, from: Option<Bookmark>) -> io::Result<Self> {
        let folder = Folder::new(folder);
        let is_wanted = |file: &LogFile| from.is_some_and(|from| from.file == file.began);
        for _ in 0..LOOKS_MAX {
            let newest = newest_file(&folder)?;
            let current = LogFile::open(&folder.log(0))?;
            if current.as_ref().is_some_and(is_wanted) {
                return Ok(Self { files: Vec::from_iter(current), numbers: Numbers::default() });
            }
            let (mut files, mut absent) = (Vec::from_iter(current), 0);
            // While files are renamed, one name is absent, and one file may be seen twice.
            for age in 1.. {
                if absent == 2 || files.last().is_some_and(is_wanted) {
                    break;
                }
                let older = LogFile::open(&folder.log(age))?;
                absent = if older.is_some() { 0 } else { absent + 1 };
                files.extend(older);
            }
            files.dedup_by_key(|file| file.began);
            files.reverse();
            let numbers = Numbers::load(&folder);
            if newest_file(&folder)? == newest && (newest.is_some() || files.is_empty()) {
                return Ok(Self { files, numbers });
            }
        }
        Err(io::Error::new(io::ErrorKind::Interrupted, "the log rotates too fast to be read"))
    }

    /// The place of the first record at or after a time; none while the log is empty.
    pub fn find(&self, unix_nanos: u64) -> io::Result<Option<(Bookmark, Missed)>> {
        let Some(file) = self.files.iter().rfind(|file| file.began < unix_nanos) else {
            return Ok(self.files.first().map(|oldest| {
                let start = self.start(oldest, 0);
                let is_all_newer = self.numbers.began().is_none_or(|began| began >= unix_nanos);
                (start, (is_all_newer || start.number == 0).then_some(start.number))
            }));
        };
        let mut place = self.start(file, 0);
        loop {
            let records = self.read(place, 1 << 20)?;
            let older = records.iter().take_while(|(line, _)| line.unix_nanos < unix_nanos);
            match older.last() {
                Some((_, behind)) => place = *behind,
                None => return Ok(Some((place, Some(0)))),
            }
        }
    }

    /// The place itself, or if its file is gone, the start of the next one that is left.
    pub fn resume(&self, place: Bookmark) -> (Bookmark, Missed) {
        // A power cut may take the newest file and leave older ones.
        match self.files.iter().find(|file| file.began > place.file) {
            Some(next) if self.files.iter().all(|file| file.began != place.file) => {
                let number = self.numbers.before(next.began);
                let missed = number.and_then(|number| number.checked_sub(place.number));
                (self.start(next, place.number), missed)
            }
            _ => (place, Some(0)),
        }
    }

    /// The records behind a place that [`Self::find`] or [`Self::resume`] gave, each with the place behind it: some
    /// more than `bytes` of them, or all that there are.
    pub fn read(&self, mut place: Bookmark, bytes: usize) -> io::Result<Vec<(LogLine, Bookmark)>> {
        let (mut records, mut taken) = (Vec::new(), 0);
        for file in self.files.iter().skip_while(move |file| file.began != place.file) {
            if file.began != place.file {
                place = self.start(file, place.number);
            }
            while place.offset < file.length {
                if taken >= bytes {
                    return Ok(records);
                }
                let wanted = (bytes - taken).max(READ_MIN) as u64;
                let mut chunk = vec![0; wanted.min(file.length - place.offset) as usize];
                file.file.read_exact_at(&mut chunk, place.offset)?;
                let Some(end) = chunk.iter().rposition(|byte| *byte == b'\n') else {
                    if chunk.len() < READ_MIN {
                        // A record that is being written, or was torn.
                        break;
                    }
                    // No record at all, such as the zeros that a power cut leaves.
                    place.offset += chunk.len() as u64;
                    continue;
                };
                for record in chunk[..end].split(|byte| *byte == b'\n') {
                    place.offset += record.len() as u64 + 1;
                    place.number += 1;
                    if let Some(line) = LogLine::decode(record) {
                        taken += record.len() + 1;
                        records.push((line, place));
                    }
                }
            }
        }
        Ok(records)
    }

    /// How many records [`Self::read`] would give in all.
    pub fn count(&self, mut place: Bookmark) -> io::Result<u64> {
        let mut count = 0;
        loop {
            let records = self.read(place, 1 << 20)?;
            let Some((_, behind)) = records.last() else { return Ok(count) };
            (place, count) = (*behind, count + records.len() as u64);
        }
    }

    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.length).sum()
    }

    fn start(&self, file: &LogFile, guess: u64) -> Bookmark {
        let number = self.numbers.before(file.began).unwrap_or(guess);
        Bookmark { file: file.began, offset: 0, number }
    }
}

impl LogFile {
    /// None: it is absent, or has no record yet.
    fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let mut head = [0; 256];
        let read = file.read_at(&mut head, 0)?;
        let length = file.metadata()?.len();
        Ok(first_time(&head[..read]).map(|began| Self { file, began, length }))
    }
}

/// Returns the age and the start time of the newest file that has a record. Every rotation changes the result. The
/// current file alone would not show that, because it is empty after each rotation.
fn newest_file(folder: &Folder) -> io::Result<Option<(u32, u64)>> {
    for age in [0, 1] {
        if let Some(file) = LogFile::open(&folder.log(age))? {
            return Ok(Some((age, file.began)));
        }
    }
    Ok(None)
}

/// After a write that failed, a file begins with the remains of a record.
fn first_time(records: &[u8]) -> Option<u64> {
    records.split(|byte| *byte == b'\n').find_map(LogLine::decode).map(|line| line.unix_nanos)
}

/// Gives the log of an ended container further names in another folder, where it outlives the container's removal.
pub fn link_log(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let age = name.to_str().and_then(|name| name.strip_prefix("log."));
        if name == "log" || name == numbers::FILE || age.is_some_and(|n| n.parse::<u32>().is_ok()) {
            fs::hard_link(from.join(&name), to.join(&name))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
