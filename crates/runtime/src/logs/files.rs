//! Reads a container's log files while its shim appends to them and rotates them. All I/O in this module is blocking.
//!
//! An open file stays readable after it is renamed or deleted, so a reader keeps its files open and finds newer files
//! by comparing inodes.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use super::{MAX_RECORD_BYTES, parse_records};
use crate::shim::files::ContainerDir;

/// Maximum number of bytes in one read.
const CHUNK_BYTES: usize = 64 << 10;
/// A window of this size contains a complete record, wherever in a file it starts.
const WINDOW_BYTES: usize = 2 * MAX_RECORD_BYTES;
/// Maximum number of attempts to list the files without a rotation happening in between.
const MAX_LISTING_ATTEMPTS: usize = 16;

/// The log files of one container.
#[derive(Clone, Debug)]
pub struct LogFiles(ContainerDir);

/// Metadata of the current log file, used to detect changes. It changes with every write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogFileFingerprint {
    inode: u64,
    length: u64,
    modified: (i64, i64),
}

impl LogFileFingerprint {
    /// Returns whether nothing has been written to the current file.
    pub fn is_file_empty(&self) -> bool {
        self.length == 0
    }
}

/// A position between two records. It stays valid when its file is renamed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogFilePosition {
    /// Inode of the file.
    inode: u64,
    /// Timestamp of the file's first record, which detects a reused inode. It is 0 if `offset` is 0.
    first_record_nanos: u64,
    /// Byte offset in the file.
    offset: u64,
}

/// Reads a log up to its length at the time of opening, or of the last [`LogFileReader::refresh_length`].
pub struct LogFileReader {
    dir: ContainerDir,
    /// The file that is being read, followed by all newer files.
    files: VecDeque<OpenFile>,
    /// Read offset in the first of `files`.
    offset: u64,
}

struct OpenFile {
    file: File,
    inode: u64,
    length: u64,
}

impl LogFiles {
    /// Creates a handle for the logs in the container directory `dir`.
    pub fn new(dir: &Path) -> Self {
        Self(ContainerDir::new(dir))
    }

    /// Returns the fingerprint of the current log file, or `None` if that file does not exist.
    pub fn fingerprint(&self) -> Option<LogFileFingerprint> {
        let metadata = fs::metadata(self.0.log_path(0)).ok()?;
        let modified = (metadata.mtime(), metadata.mtime_nsec());
        Some(LogFileFingerprint { inode: metadata.ino(), length: metadata.len(), modified })
    }

    /// Opens a reader that starts at the oldest record.
    pub fn open(&self) -> io::Result<LogFileReader> {
        let mut reader = LogFileReader { dir: self.0.clone(), files: VecDeque::new(), offset: 0 };
        reader.refresh_length()?;
        Ok(reader)
    }
}

impl LogFileReader {
    /// Extends the reader to the data written since the last call. Returns whether there is new data.
    pub fn refresh_length(&mut self) -> io::Result<bool> {
        let remaining_before = self.remaining_bytes();
        let newer = newer_files(&self.dir, self.files.back().map(|last| last.inode))?;
        // Read the length after listing the newer files: if there are any, this file has reached its final length.
        if let Some(last) = self.files.back_mut() {
            last.length = last.file.metadata()?.len();
        }
        self.files.extend(newer);
        Ok(self.remaining_bytes() > remaining_before)
    }

    /// Reads the next chunk of complete records, all from one file. Returns `None` at the end of the log.
    pub fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        while let Some(file) = self.files.front() {
            let mut chunk = file.read_bytes(self.offset, CHUNK_BYTES)?;
            match memchr::memrchr(b'\n', &chunk) {
                Some(end) => {
                    chunk.truncate(end + 1);
                    self.offset += chunk.len() as u64;
                    return Ok(Some(chunk));
                }
                // No record is this long, so the chunk consists of zeros that a power failure left.
                None if chunk.len() == CHUNK_BYTES => self.offset += CHUNK_BYTES as u64,
                None if self.files.len() > 1 => self.drop_files(1),
                None => break,
            }
        }
        Ok(None)
    }

    /// Returns the number of unread bytes.
    pub fn remaining_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.length).sum::<u64>().saturating_sub(self.offset)
    }

    /// Returns the position at which the next [`LogFileReader::read`] starts.
    pub fn position(&self) -> io::Result<LogFilePosition> {
        self.files.front().map_or(Ok(LogFilePosition::default()), |file| file.position(self.offset))
    }

    /// Seeks forward to a position. Returns false, without moving, if the position's file no longer exists.
    pub fn seek(&mut self, target: LogFilePosition) -> io::Result<bool> {
        let Some(index) = self.files.iter().position(|file| file.inode == target.inode) else {
            return Ok(false);
        };
        let file = &self.files[index];
        if file.length < target.offset || file.position(target.offset)? != target {
            return Ok(false);
        }
        self.drop_files(index);
        self.offset = target.offset;
        Ok(true)
    }

    /// Seeks forward, by binary search, to shortly before the first record at or after the given time. The search
    /// assumes ascending timestamps, so it may skip records that were written before the clock was set back.
    pub fn seek_time(&mut self, unix_nanos: u64) -> io::Result<()> {
        let is_earlier = |file: &OpenFile, offset| -> io::Result<bool> {
            Ok(file.timestamp_after(offset)?.is_some_and(|time| time < unix_nanos))
        };
        while self.files.len() > 1 && is_earlier(&self.files[1], 0)? {
            self.drop_files(1);
        }
        let Some(file) = self.files.front() else { return Ok(()) };
        let (mut low, mut high) = (self.offset, file.length);
        while high.saturating_sub(low) > WINDOW_BYTES as u64 {
            let middle = low.midpoint(high);
            if is_earlier(file, middle)? {
                low = middle;
            } else {
                high = middle;
            }
        }
        self.offset = file.record_start(low)?;
        Ok(())
    }

    /// Seeks forward to the first record within the last `bytes` of the log. Returns the number of bytes skipped.
    pub fn seek_to_last_bytes(&mut self, bytes: u64) -> io::Result<u64> {
        let remaining_before = self.remaining_bytes();
        if remaining_before <= bytes {
            return Ok(0);
        }
        self.offset += remaining_before - bytes;
        while self.files.len() > 1 && self.offset >= self.files[0].length {
            let offset = self.offset - self.files[0].length;
            self.drop_files(1);
            self.offset = offset;
        }
        self.offset = self.files[0].record_start(self.offset)?;
        Ok(remaining_before - self.remaining_bytes())
    }

    /// Returns the number of unread lines. A line that is split into several records counts once.
    pub(crate) fn count_lines(&self) -> io::Result<usize> {
        let clone_file =
            |open_file: &OpenFile| Ok(OpenFile { file: open_file.file.try_clone()?, ..*open_file });
        let files = self.files.iter().map(clone_file).collect::<io::Result<_>>()?;
        let mut reader = Self { dir: self.dir.clone(), files, offset: self.offset };
        // An unterminated last line also counts.
        let (mut lines, mut in_partial_line) = (0, false);
        while let Some(chunk) = reader.read()? {
            for record in parse_records(&chunk) {
                in_partial_line = record.partial;
                lines += usize::from(!in_partial_line);
            }
        }
        Ok(lines + usize::from(in_partial_line))
    }

    fn drop_files(&mut self, count: usize) {
        self.files.drain(..count);
        self.offset = 0;
    }
}

impl OpenFile {
    fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let metadata = file.metadata()?;
        Ok(Some(Self { file, inode: metadata.ino(), length: metadata.len() }))
    }

    fn read_bytes(&self, offset: u64, max_bytes: usize) -> io::Result<Vec<u8>> {
        let remaining = usize::try_from(self.length.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; remaining.min(max_bytes)];
        // The read is short if the file was truncated in the meantime.
        let length = if bytes.is_empty() { 0 } else { self.file.read_at(&mut bytes, offset)? };
        bytes.truncate(length);
        Ok(bytes)
    }

    /// Returns the offset of the first record that starts at or after `offset`.
    fn record_start(&self, offset: u64) -> io::Result<u64> {
        let Some(previous_offset) = offset.checked_sub(1) else { return Ok(0) };
        let end = memchr::memchr(b'\n', &self.read_bytes(previous_offset, WINDOW_BYTES)?);
        Ok(offset + end.unwrap_or(0) as u64)
    }

    /// Returns the timestamp of the first record that starts at or after `offset`.
    fn timestamp_after(&self, offset: u64) -> io::Result<Option<u64>> {
        let bytes = self.read_bytes(self.record_start(offset)?, WINDOW_BYTES)?;
        Ok(parse_records(&bytes).next().map(|record| record.unix_nanos))
    }

    fn position(&self, offset: u64) -> io::Result<LogFilePosition> {
        let first_time = if offset == 0 { None } else { self.timestamp_after(0)? };
        Ok(LogFilePosition {
            inode: self.inode,
            first_record_nanos: first_time.unwrap_or(0),
            offset,
        })
    }
}

/// Opens the files that are newer than the file with `known_inode`, and returns them oldest first.
fn newer_files(dir: &ContainerDir, known_inode: Option<u64>) -> io::Result<Vec<OpenFile>> {
    let mut files = Vec::new();
    for _ in 0..MAX_LISTING_ATTEMPTS {
        files = open_newest_first(dir, known_inode)?;
        let Some(newest) = files.first() else { break };
        // If a complete rotation happened during the listing, the order is unreliable, so retry. During a rotation the
        // current file `log` is briefly missing, and `log.1` is then the newest file.
        let current = fs::metadata(dir.log_path(0)).or_else(|_| fs::metadata(dir.log_path(1)));
        if current.is_ok_and(|current| current.ino() == newest.inode) {
            break;
        }
    }
    files.reverse();
    Ok(files)
}

/// Opens the files from newest to oldest. A concurrent rotation renames them in the opposite order, so the scan and the
/// rotation cross once. The scan may then see one file twice and find one name missing, but it never misses a file.
fn open_newest_first(dir: &ContainerDir, known_inode: Option<u64>) -> io::Result<Vec<OpenFile>> {
    let mut files: Vec<OpenFile> = Vec::new();
    let mut was_missing = false;
    for rotation_index in 0.. {
        let file = OpenFile::open(&dir.log_path(rotation_index))?;
        let is_missing = file.is_none();
        match file {
            None if was_missing => break,
            Some(file) if Some(file.inode) == known_inode => break,
            Some(file) if files.iter().all(|other| other.inode != file.inode) => files.push(file),
            _ => {}
        }
        was_missing = is_missing;
    }
    Ok(files)
}

#[cfg(test)]
mod tests;
