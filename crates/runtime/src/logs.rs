//! Container logs: the query and result types, and the format of the log files in a container's directory.
//!
//! Each record is one line, `<RFC 3339 with nanoseconds, UTC> stdout|stderr F|P <text>`, as in Kubernetes' CRI. `P`
//! marks a partial line, which continues in the next record or was never terminated.

mod files;

use std::io::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};

pub use self::files::{LogFileFingerprint, LogFilePosition, LogFileReader, LogFiles};
use crate::error::Result;

/// Maximum length of a record's text. Longer lines are split into `P` records.
pub const MAX_TEXT_BYTES: usize = 16 << 10;
/// Maximum length of a record, including its newline.
pub const MAX_RECORD_BYTES: usize = TIMESTAMP_LENGTH + " stdout F ".len() + MAX_TEXT_BYTES + 1;
const TIMESTAMP_LENGTH: usize = "1970-01-01T00:00:00.000000000Z".len();

/// Selects the log lines to return.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogQuery {
    /// Returns only this many of the last lines, each with all its partial records. `None` returns all lines.
    pub tail: Option<usize>,
    /// Returns only lines written at or after this time, in nanoseconds since the epoch.
    pub since_unix_nanos: Option<u64>,
    /// Keeps streaming new lines until the container exits.
    pub follow: bool,
}

/// The stream to which a line was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutputStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// One log line, or a fragment of a long line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// Time at which the shim read the line, in nanoseconds since the epoch.
    pub unix_nanos: u64,
    /// The stream to which the line was written.
    pub stream: OutputStream,
    /// The line's content, without the newline.
    pub text: Vec<u8>,
    /// Whether the line continues in the next record of the same stream, or was never terminated.
    pub partial: bool,
}

/// The log lines of one container, oldest first.
pub type LogStream = BoxStream<'static, Result<LogLine>>;

impl LogLine {
    /// Appends the record, including its newline, to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_record(self.unix_nanos, self.stream, self.partial, &self.text, out);
    }

    /// Parses one record without its newline. Returns `None` for invalid input, such as a torn last write.
    pub fn decode(record: &[u8]) -> Option<Self> {
        LogLineRef::decode(record).map(Self::from)
    }
}

/// A [`LogLine`] that borrows its text from the read buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLineRef<'a> {
    /// Time at which the shim read the line, in nanoseconds since the epoch.
    pub unix_nanos: u64,
    /// The stream to which the line was written.
    pub stream: OutputStream,
    /// The line's content, without the newline.
    pub text: &'a [u8],
    /// Whether the line continues in the next record of the same stream, or was never terminated.
    pub partial: bool,
}

impl<'a> LogLineRef<'a> {
    fn decode(record: &'a [u8]) -> Option<Self> {
        let (time, rest) = record.split_at_checked(TIMESTAMP_LENGTH)?;
        let (stream, rest) = match rest.split_first_chunk()? {
            (b" stdout ", rest) => (OutputStream::Stdout, rest),
            (b" stderr ", rest) => (OutputStream::Stderr, rest),
            _ => return None,
        };
        let (partial, text) = match rest.split_first_chunk()? {
            (b"F ", text) => (false, text),
            (b"P ", text) => (true, text),
            _ => return None,
        };
        let unix_nanos = parse_timestamp(std::str::from_utf8(time).ok()?)?;
        Some(Self { unix_nanos, stream, text, partial })
    }
}

impl From<LogLineRef<'_>> for LogLine {
    fn from(record: LogLineRef<'_>) -> Self {
        let LogLineRef { unix_nanos, stream, text, partial } = record;
        Self { unix_nanos, stream, text: text.to_vec(), partial }
    }
}

/// Parses the records in a chunk of a log file. Skips torn records, and a last record that has no newline yet.
pub fn parse_records(bytes: &[u8]) -> impl Iterator<Item = LogLineRef<'_>> {
    let mut start = 0;
    memchr::memchr_iter(b'\n', bytes).filter_map(move |end| {
        LogLineRef::decode(&bytes[std::mem::replace(&mut start, end + 1)..end])
    })
}

/// Appends one record to `out` without needing an owned text.
pub(crate) fn encode_record(
    unix_nanos: u64,
    stream: OutputStream,
    partial: bool,
    text: &[u8],
    out: &mut Vec<u8>,
) {
    push_timestamp(unix_nanos, out);
    out.extend_from_slice(match stream {
        OutputStream::Stdout => b" stdout ",
        OutputStream::Stderr => b" stderr ",
    });
    out.extend_from_slice(if partial { b"P " } else { b"F " });
    out.extend_from_slice(text);
    out.push(b'\n');
}

fn push_timestamp(unix_nanos: u64, out: &mut Vec<u8>) {
    let time = UNIX_EPOCH + Duration::from_nanos(unix_nanos);
    // Writing to a Vec cannot fail.
    let _ = write!(out, "{}", humantime::format_rfc3339_nanos(time));
}

fn parse_timestamp(text: &str) -> Option<u64> {
    let since_epoch = humantime::parse_rfc3339(text).ok()?.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(since_epoch.as_nanos()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NANOS_PER_SECOND: u64 = 1_000_000_000;

    #[test]
    fn record_encoding_round_trips() {
        // The epoch, a leap day, the end of a year, and a date after 2038.
        for seconds in [0, 951_782_400, 1_735_689_599, 4_102_444_800] {
            for stream in [OutputStream::Stdout, OutputStream::Stderr] {
                let line = LogLine {
                    unix_nanos: seconds * NANOS_PER_SECOND + 7,
                    stream,
                    text: b"a b  c ".to_vec(),
                    partial: seconds == 0,
                };
                let mut bytes = Vec::new();
                line.encode(&mut bytes);
                assert_eq!(bytes.pop(), Some(b'\n'));
                assert_eq!(LogLine::decode(&bytes), Some(line));
            }
        }
    }

    #[test]
    fn timestamp_is_rfc3339_with_nanoseconds() {
        let mut out = Vec::new();
        push_timestamp(951_782_400 * NANOS_PER_SECOND + 5, &mut out);
        assert_eq!(out, b"2000-02-29T00:00:00.000000005Z");
        // A timestamp of whole seconds still has nine fractional digits, and the largest value is still a valid date.
        for unix_nanos in [0, u64::MAX] {
            out.clear();
            push_timestamp(unix_nanos, &mut out);
            assert_eq!(parse_timestamp(std::str::from_utf8(&out).unwrap()), Some(unix_nanos));
        }
    }

    #[test]
    fn torn_record_is_rejected() {
        let mut bytes = Vec::new();
        LogLine { unix_nanos: 1, stream: OutputStream::Stdout, text: Vec::new(), partial: false }
            .encode(&mut bytes);
        for length in 0..bytes.len() - 2 {
            assert_eq!(LogLine::decode(&bytes[..length]), None, "{length}");
        }
    }
}
