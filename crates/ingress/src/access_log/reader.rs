//! Reads the access log lines of one virtual host. The reader runs with more privileges than the writer.
//!
//! The log directory belongs to the ingress user, so its content is untrusted: links, pipes and devices are rejected,
//! and only well-formed log lines are returned.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde::Deserialize;

use super::{CURRENT_FILE, MAX_FILE_BYTES, ROTATED_FILE};

const MAX_LINE_BYTES: u64 = 32 * 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessLogLine {
    pub time: SystemTime,
    /// The JSON text, without the trailing newline.
    pub json: String,
}

/// Reads and follows the access log. Its methods block. One call reads at most three files: the file that was read
/// last, the rotated file and the current file.
pub struct AccessLogReader {
    dir: PathBuf,
    host: String,
    since: Option<SystemTime>,
    /// The newest file read so far, and the offset reached in it.
    position: Option<(File, u64)>,
}

/// The fields of a log line that the reader filters on.
#[derive(Deserialize)]
struct FilterFields {
    time: String,
    route: String,
}

impl AccessLogReader {
    /// Creates a reader for `host`, spelled as in routes (for example `*.example.com`). The log need not exist yet.
    pub fn new(dir: &Path, host: &str, since: Option<SystemTime>) -> Self {
        Self { dir: dir.to_owned(), host: host.to_owned(), since, position: None }
    }

    /// Returns the lines written since the last call, oldest first. `tail` limits the result to that many of the newest
    /// lines. Call this periodically to follow the log.
    pub fn read(&mut self, tail: Option<usize>) -> io::Result<Vec<AccessLogLine>> {
        // Open the current file first: a concurrent rotation then yields the same file twice instead of skipping a
        // file.
        let current = self.open(CURRENT_FILE)?;
        let rotated = self.open(ROTATED_FILE)?;
        let mut files = Vec::from_iter(self.position.take());
        // If the file that was read last is still the current file, the rotated file is older and has already been
        // read.
        let is_at_current = matches!((files.first(), &current), (Some((last_read, _)), Some(latest)) if is_same_file(last_read, latest));
        for file in rotated.into_iter().chain(current).filter(|_| !is_at_current) {
            if !files.iter().any(|(listed, _)| is_same_file(listed, &file)) {
                files.push((file, 0));
            }
        }
        let mut lines = VecDeque::new();
        for (file, offset) in files {
            let offset = self.read_file(&file, offset, tail.unwrap_or(usize::MAX), &mut lines)?;
            self.position = Some((file, offset));
        }
        Ok(lines.into())
    }

    /// Appends the matching lines after `offset` to `lines`, and returns the offset after the last complete line.
    fn read_file(
        &self,
        mut file: &File,
        mut offset: u64,
        max_lines: usize,
        lines: &mut VecDeque<AccessLogLine>,
    ) -> io::Result<u64> {
        if file.metadata()?.len() < offset {
            // The file was truncated.
            offset = 0;
        }
        file.seek(SeekFrom::Start(offset))?;
        let mut reader = BufReader::with_capacity(64 * 1024, file.take(MAX_FILE_BYTES));
        let route_needle = format!("\"route\":\"{}", self.host);
        let mut line = Vec::new();
        loop {
            line.clear();
            let length = reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? as u64;
            if line.pop() != Some(b'\n') && length < MAX_LINE_BYTES {
                return Ok(offset);
            }
            offset += length;
            let text = str::from_utf8(&line).ok().filter(|text| text.contains(&route_needle));
            lines.extend(text.and_then(|text| self.parse(text)));
            if lines.len() > max_lines {
                lines.pop_front();
            }
        }
    }

    fn parse(&self, json: &str) -> Option<AccessLogLine> {
        let fields: FilterFields = serde_json::from_str(json).ok()?;
        let time = humantime::parse_rfc3339(&fields.time).ok()?;
        (fields.route.split('/').next() == Some(&self.host)
            && self.since.is_none_or(|since| time >= since)
            && json.bytes().all(|byte| matches!(byte, b' '..=b'~')))
        .then(|| AccessLogLine { time, json: json.to_owned() })
    }

    fn open(&self, name: &str) -> io::Result<Option<File>> {
        // Without NONBLOCK, opening a FIFO would block until it has a writer.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let opened = rustix::fs::open(&self.dir, flags | OFlags::DIRECTORY, Mode::empty())
            .and_then(|dir| rustix::fs::openat(dir, name, flags, Mode::empty()));
        let not_regular_file = || {
            let path = self.dir.join(name);
            io::Error::other(format!(
                "{} is a link or not a regular file; remove it",
                path.display()
            ))
        };
        let file = match opened {
            Ok(file) => File::from(file),
            Err(Errno::NOENT) => return Ok(None),
            Err(Errno::LOOP | Errno::NOTDIR) => return Err(not_regular_file()),
            Err(error) => return Err(error.into()),
        };
        let metadata = file.metadata()?;
        if metadata.is_file() && metadata.nlink() <= 1 {
            Ok(Some(file))
        } else {
            Err(not_regular_file())
        }
    }
}

fn is_same_file(left: &File, right: &File) -> bool {
    matches!((left.metadata(), right.metadata()), (Ok(left), Ok(right)) if left.ino() == right.ino())
}
