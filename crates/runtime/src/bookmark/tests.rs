//! Tests that write logs with the shim's code and read them from bookmarks.

use std::io::Write as _;
use std::ops::Range;

use super::testing::TestLog;
use super::*;
use crate::spec::LogRotation;

fn write_lines(log: &mut TestLog, numbers: Range<u64>) {
    numbers.for_each(|number| log.write_stdout(format!("{number}\n")));
}

fn line_number(line: &LogLine) -> u64 {
    std::str::from_utf8(&line.text).unwrap().parse().unwrap()
}

/// Checks that each line is either read, in order, or counted as missed.
#[derive(Default)]
struct CheckingReader {
    position: Option<LogBookmark>,
    next_number: u64,
    missed: u64,
}

impl CheckingReader {
    fn read(&mut self, dir: &Path, min_bytes: usize) {
        let snapshot = match LogSnapshot::open(dir, self.position) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return,
            opened => opened.unwrap(),
        };
        let found = self
            .position
            .map(|position| snapshot.resume_position(position))
            .or_else(|| snapshot.seek_time(0).unwrap());
        let Some((position, missed)) = found else { return };
        self.position = Some(position);
        self.next_number += missed.unwrap();
        self.missed += missed.unwrap();
        for (line, after) in snapshot.read(position, min_bytes).unwrap() {
            assert_eq!(line_number(&line), self.next_number);
            (self.position, self.next_number) = (Some(after), self.next_number + 1);
        }
    }
}

#[test]
fn rotated_records_are_counted_across_shim_restarts() {
    for max_files in [1, 2, 3] {
        let dir = tempfile::tempdir().unwrap();
        let (mut reader, mut written) = (CheckingReader::default(), 0);
        for lines in [1000, 10, 150, 1000, 0, 90] {
            let mut log = TestLog::open(dir.path(), LogRotation { max_bytes: 4096, max_files });
            write_lines(&mut log, written..written + lines);
            written += lines;
            reader.read(dir.path(), 1 << 20);
            assert_eq!(reader.next_number, written, "{max_files} files");
        }
        assert!(reader.missed > 1000);
    }
}

#[test]
fn concurrent_rotation_neither_skips_nor_repeats_lines() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = TestLog::open(dir.path(), LogRotation { max_bytes: 4096, max_files: 4 });
    let mut reader = CheckingReader::default();
    std::thread::scope(|threads| {
        let writer = threads.spawn(|| write_lines(&mut log, 0..30_000));
        while !writer.is_finished() {
            reader.read(dir.path(), 100);
        }
    });
    reader.read(dir.path(), 1 << 20);
    assert_eq!(reader.next_number, 30_000);
}

#[test]
fn seek_time_finds_first_later_record() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = TestLog::open(dir.path(), LogRotation { max_bytes: 4096, max_files: 3 });
    write_lines(&mut log, 0..500);
    let since = crate::process::unix_nanos() + 1;
    write_lines(&mut log, 500..600);
    let snapshot = LogSnapshot::open(dir.path(), None).unwrap();
    let (position, missed) = snapshot.seek_time(since).unwrap().unwrap();
    assert_eq!((line_number(&snapshot.read(position, 1).unwrap()[0].0), missed), (500, Some(0)));
    assert_eq!(snapshot.count_records_after(position).unwrap(), 100);

    // It is unknown how many of the deleted lines were written after `since`.
    write_lines(&mut log, 600..1200);
    let snapshot = LogSnapshot::open(dir.path(), None).unwrap();
    assert_eq!(snapshot.seek_time(since).unwrap().unwrap().1, None);
}

#[test]
fn missed_count_is_unknown_without_line_numbers() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = TestLog::open(dir.path(), LogRotation { max_bytes: 4096, max_files: 2 });
    write_lines(&mut log, 0..1);
    let (position, _) = LogSnapshot::open(dir.path(), None).unwrap().seek_time(0).unwrap().unwrap();
    write_lines(&mut log, 1..500);
    fs::remove_file(dir.path().join(line_numbers::FILE_NAME)).unwrap();
    let snapshot = LogSnapshot::open(dir.path(), Some(position)).unwrap();
    let (position, missed) = snapshot.resume_position(position);
    assert_eq!(
        (missed, line_number(&snapshot.read(position, 1 << 20).unwrap().pop().unwrap().0)),
        (None, 499)
    );
}

#[test]
fn zeros_from_power_failure_are_skipped() {
    let dir = tempfile::tempdir().unwrap();
    write_lines(&mut TestLog::open(dir.path(), LogRotation::default()), 0..2);
    let mut file = File::options().append(true).open(dir.path().join("log")).unwrap();
    file.write_all(&vec![0; 100_000]).unwrap();
    let mut reader = CheckingReader::default();
    reader.read(dir.path(), 1);
    write_lines(&mut TestLog::open(dir.path(), LogRotation::default()), 2..4);
    reader.read(dir.path(), 1);
    assert_eq!((reader.next_number, reader.missed), (4, 0));
}
