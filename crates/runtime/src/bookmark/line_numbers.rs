//! Tracks how many records precede each file of a log. The shim stores this count at each rotation, because no other
//! process sees every file. A reader that fell behind uses the counts to work out how many records it missed.
//!
//! Each line of the `line-numbers` file has the timestamp of a log file's first record, a space, and the number of
//! preceding records. The first line always describes the log's very first file.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};

use super::{LogFile, first_timestamp};
use crate::shim::files::ContainerDir;

pub const FILE_NAME: &str = "line-numbers";

/// For each log file, the timestamp of its first record and the number of records before that record.
#[derive(Default)]
pub struct LineNumbers(Vec<(u64, u64)>);

impl LineNumbers {
    /// Loads the numbers from a container's directory. An unreadable file or line is ignored.
    pub fn load(dir: &ContainerDir) -> Self {
        let text = fs::read_to_string(dir.join(FILE_NAME)).unwrap_or_default();
        let parse_entry = |line: &str| {
            let (start_time, number) = line.split_once(' ')?;
            Some((start_time.parse().ok()?, number.parse().ok()?))
        };
        Self(text.lines().filter_map(parse_entry).collect())
    }

    /// Returns the timestamp of the log's very first record.
    pub fn log_start_time(&self) -> Option<u64> {
        self.0.first().map(|(start_time, _)| *start_time)
    }

    pub fn records_before(&self, file_start_time: u64) -> Option<u64> {
        self.0
            .iter()
            .find(|(start_time, _)| *start_time == file_start_time)
            .map(|(_, number)| *number)
    }
}

/// Counts the records that the shim writes, and maintains the `line-numbers` file.
pub struct LineCounter {
    numbers: LineNumbers,
    record_count: u64,
}

impl LineCounter {
    /// Opens the counter, resuming the count of an earlier shim if there was one.
    pub fn open(dir: &ContainerDir) -> io::Result<Self> {
        let mut counter = Self { numbers: LineNumbers::load(dir), record_count: 0 };
        if let Some(current) = LogFile::open(&dir.log_path(0))? {
            if counter.numbers.0.is_empty() {
                counter.numbers.0.push((current.start_time, 0));
            }
            counter.record_count =
                counter.numbers.records_before(current.start_time).unwrap_or_default();
            counter.record_count +=
                BufReader::<File>::new(current.file).split(b'\n').count() as u64;
        }
        Ok(counter)
    }

    /// Registers a new log file that will begin with `records`. Entries are kept for the newest `max_files` files.
    pub fn begin_file(&mut self, dir: &ContainerDir, records: &[u8], max_files: u32) {
        let Some(start_time) = first_timestamp(records) else { return };
        let entries = &mut self.numbers.0;
        entries.push((start_time, self.record_count));
        if entries.len() == 1 {
            return;
        }
        entries.drain(1..entries.len().saturating_sub(max_files as usize).max(1));
        let lines = entries.iter().map(|(start_time, number)| format!("{start_time} {number}\n"));
        let tmp_path = dir.join(&format!("{FILE_NAME}.tmp"));
        // Errors such as a full disk are ignored: readers work without this file.
        let _ = fs::write(&tmp_path, lines.collect::<String>())
            .and_then(|()| fs::rename(&tmp_path, dir.join(FILE_NAME)));
    }

    pub fn add_records(&mut self, records: &[u8]) {
        self.record_count += records.iter().filter(|byte| **byte == b'\n').count() as u64;
    }
}
