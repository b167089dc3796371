//! Reads a container's log from a persistent position (a bookmark), and counts the records lost to rotation.
//!
//! No file stays open between reads. A file is identified by the timestamp of its first record, because names change
//! with each rotation and file systems reuse the inodes of deleted files. All I/O in this module is blocking.

pub(crate) mod line_numbers;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::logs::{LogLine, MAX_TEXT_BYTES};
use crate::shim::files::ContainerDir;
use line_numbers::LineNumbers;

/// Minimum size of a read. It exceeds the size of any record.
const MIN_READ_BYTES: usize = 2 * MAX_TEXT_BYTES;
/// Maximum number of attempts to open all files without a rotation happening in between.
const MAX_OPEN_ATTEMPTS: usize = 20;

/// A position between two log records that can be persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogBookmark {
    /// Timestamp of the file's first record, which identifies the file.
    #[serde(rename = "file")]
    file_start_time: u64,
    offset: u64,
    /// Number of records before this position, including the records of deleted files.
    number: u64,
}

impl LogBookmark {
    /// Returns the timestamp of the first record in the bookmarked file, in nanoseconds since the epoch.
    pub fn file_start_time(self) -> u64 {
        self.file_start_time
    }
}

/// A consistent view of a log's files at one point in time.
pub struct LogSnapshot {
    /// The non-empty files, oldest first.
    files: Vec<LogFile>,
    line_numbers: LineNumbers,
}

/// Number of records that rotation deleted before they were read. `None` means that the number is unknown, for example
/// because shims of earlier releases do not count records.
pub type MissedRecords = Option<u64>;

struct LogFile {
    file: File,
    start_time: u64,
    length: u64,
}

impl LogSnapshot {
    /// Opens the log files in a container's directory, except files older than the one that `from` points into.
    pub fn open(dir: &Path, from: Option<LogBookmark>) -> io::Result<Self> {
        let dir = ContainerDir::new(dir);
        let is_bookmarked =
            |file: &LogFile| from.is_some_and(|from| from.file_start_time == file.start_time);
        for _ in 0..MAX_OPEN_ATTEMPTS {
            let newest = newest_file(&dir)?;
            let current = LogFile::open(&dir.log_path(0))?;
            if current.as_ref().is_some_and(is_bookmarked) {
                return Ok(Self {
                    files: Vec::from_iter(current),
                    line_numbers: LineNumbers::default(),
                });
            }
            let (mut files, mut missing_in_a_row) = (Vec::from_iter(current), 0);
            // During a rotation one file name may be missing, and one file may appear under two names.
            for rotation_index in 1.. {
                if missing_in_a_row == 2 || files.last().is_some_and(is_bookmarked) {
                    break;
                }
                let older = LogFile::open(&dir.log_path(rotation_index))?;
                missing_in_a_row = if older.is_some() { 0 } else { missing_in_a_row + 1 };
                files.extend(older);
            }
            files.dedup_by_key(|file| file.start_time);
            files.reverse();
            let line_numbers = LineNumbers::load(&dir);
            if newest_file(&dir)? == newest && (newest.is_some() || files.is_empty()) {
                return Ok(Self { files, line_numbers });
            }
        }
        Err(io::Error::new(io::ErrorKind::Interrupted, "the log rotates too fast to be read"))
    }

    /// Returns the position of the first record at or after the given time, or `None` if the log is empty.
    pub fn seek_time(&self, unix_nanos: u64) -> io::Result<Option<(LogBookmark, MissedRecords)>> {
        let Some(file) = self.files.iter().rfind(|file| file.start_time < unix_nanos) else {
            return Ok(self.files.first().map(|oldest| {
                let start = self.bookmark_at_start(oldest, 0);
                let log_began_later = self
                    .line_numbers
                    .log_start_time()
                    .is_none_or(|start_time| start_time >= unix_nanos);
                (start, (log_began_later || start.number == 0).then_some(start.number))
            }));
        };
        let mut position = self.bookmark_at_start(file, 0);
        loop {
            let records = self.read(position, 1 << 20)?;
            let older = records.iter().take_while(|(line, _)| line.unix_nanos < unix_nanos);
            match older.last() {
                Some((_, after)) => position = *after,
                None => return Ok(Some((position, Some(0)))),
            }
        }
    }

    /// Returns the position to resume from: `position` itself or, if its file was deleted, the start of the next file.
    pub fn resume_position(&self, position: LogBookmark) -> (LogBookmark, MissedRecords) {
        // A power failure may lose the newest file and leave older ones, so only a newer file counts as the next file.
        match self.files.iter().find(|file| file.start_time > position.file_start_time) {
            Some(next)
                if self.files.iter().all(|file| file.start_time != position.file_start_time) =>
            {
                let number = self.line_numbers.records_before(next.start_time);
                let missed = number.and_then(|number| number.checked_sub(position.number));
                (self.bookmark_at_start(next, position.number), missed)
            }
            _ => (position, Some(0)),
        }
    }

    /// Reads the records after a position from [`Self::seek_time`] or [`Self::resume_position`], and pairs each record
    /// with the position after it. Stops once at least `min_bytes` were read, or at the end of the log.
    pub fn read(
        &self,
        mut position: LogBookmark,
        min_bytes: usize,
    ) -> io::Result<Vec<(LogLine, LogBookmark)>> {
        let (mut records, mut bytes_read) = (Vec::new(), 0);
        for file in
            self.files.iter().skip_while(move |file| file.start_time != position.file_start_time)
        {
            if file.start_time != position.file_start_time {
                position = self.bookmark_at_start(file, position.number);
            }
            while position.offset < file.length {
                if bytes_read >= min_bytes {
                    return Ok(records);
                }
                let chunk_size = (min_bytes - bytes_read).max(MIN_READ_BYTES) as u64;
                let mut chunk = vec![0; chunk_size.min(file.length - position.offset) as usize];
                file.file.read_exact_at(&mut chunk, position.offset)?;
                let Some(end) = chunk.iter().rposition(|byte| *byte == b'\n') else {
                    if chunk.len() < MIN_READ_BYTES {
                        // The last record is still being written, or its write was torn.
                        break;
                    }
                    // Skip data that is not a record, such as the zeros that a power failure leaves.
                    position.offset += chunk.len() as u64;
                    continue;
                };
                for record in chunk[..end].split(|byte| *byte == b'\n') {
                    position.offset += record.len() as u64 + 1;
                    position.number += 1;
                    if let Some(line) = LogLine::decode(record) {
                        bytes_read += record.len() + 1;
                        records.push((line, position));
                    }
                }
            }
        }
        Ok(records)
    }

    /// Returns the total number of records after `position`.
    pub fn count_records_after(&self, mut position: LogBookmark) -> io::Result<u64> {
        let mut count = 0;
        loop {
            let records = self.read(position, 1 << 20)?;
            let Some((_, after)) = records.last() else { return Ok(count) };
            (position, count) = (*after, count + records.len() as u64);
        }
    }

    pub fn total_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.length).sum()
    }

    fn bookmark_at_start(&self, file: &LogFile, default_number: u64) -> LogBookmark {
        let number = self.line_numbers.records_before(file.start_time).unwrap_or(default_number);
        LogBookmark { file_start_time: file.start_time, offset: 0, number }
    }
}

impl LogFile {
    /// Opens the file. Returns `None` if it does not exist or has no record yet.
    fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let mut head = [0; 256];
        let head_len = file.read_at(&mut head, 0)?;
        let length = file.metadata()?.len();
        Ok(first_timestamp(&head[..head_len]).map(|start_time| Self { file, start_time, length }))
    }
}

/// Returns the rotation index (0 for `log`, 1 for `log.1`) and the start time of the newest file that has a record.
/// Callers compare two results to detect a rotation. Comparing only `log` would miss rotations, because that file is
/// empty after each one.
fn newest_file(dir: &ContainerDir) -> io::Result<Option<(u32, u64)>> {
    for rotation_index in [0, 1] {
        if let Some(file) = LogFile::open(&dir.log_path(rotation_index))? {
            return Ok(Some((rotation_index, file.start_time)));
        }
    }
    Ok(None)
}

/// Returns the timestamp of the first valid record. After a failed write, a file may begin with a record fragment.
fn first_timestamp(records: &[u8]) -> Option<u64> {
    records.split(|byte| *byte == b'\n').find_map(LogLine::decode).map(|line| line.unix_nanos)
}

/// Hard-links the log files of an exited container into another directory, so that they outlive the container.
pub fn link_log(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let rotation_suffix = name.to_str().and_then(|name| name.strip_prefix("log."));
        if name == "log"
            || name == line_numbers::FILE_NAME
            || rotation_suffix.is_some_and(|n| n.parse::<u32>().is_ok())
        {
            fs::hard_link(from.join(&name), to.join(&name))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
