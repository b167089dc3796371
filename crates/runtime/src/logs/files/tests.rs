use std::io::Write as _;
use std::ops::Range;

use super::*;
use crate::logs::{MAX_TEXT_BYTES, OutputStream, encode_record};

struct TestLogDir(tempfile::TempDir);

impl TestLogDir {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, rotation_index: u32) -> std::path::PathBuf {
        ContainerDir::new(self.0.path()).log_path(rotation_index)
    }

    fn append(&self, rotation_index: u32, bytes: &[u8]) {
        let file = File::options().append(true).create(true).open(self.path(rotation_index));
        file.unwrap().write_all(bytes).unwrap();
    }

    /// Appends one record for each timestamp. Every hundredth record has the maximum length.
    fn append_records(&self, rotation_index: u32, times: Range<u64>) {
        let mut bytes = Vec::new();
        for time in times {
            let text = vec![b'x'; if time % 100 == 99 { MAX_TEXT_BYTES } else { 59 }];
            encode_record(time, OutputStream::Stdout, false, &text, &mut bytes);
        }
        self.append(rotation_index, &bytes);
    }

    fn rotate_file(&self, rotation_index: u32) {
        fs::rename(self.path(rotation_index), self.path(rotation_index + 1)).unwrap();
    }

    fn open(&self) -> LogFileReader {
        LogFiles::new(self.0.path()).open().unwrap()
    }
}

fn read_timestamps(reader: &mut LogFileReader) -> Vec<u64> {
    let chunks = std::iter::from_fn(|| reader.read().unwrap());
    chunks
        .flat_map(|chunk| parse_records(&chunk).map(|record| record.unix_nanos).collect::<Vec<_>>())
        .collect()
}

#[test]
fn no_file_is_missed_during_rotation() {
    for renames in 0..=3 {
        let log = TestLogDir::new();
        log.append_records(0, 1..2);
        let mut follower = log.open();
        assert_eq!(read_timestamps(&mut follower), [1]);
        log.append_records(0, 2..3);
        fs::rename(log.path(0), log.path(2)).unwrap();
        log.append_records(1, 3..4);
        log.append_records(0, 4..5);
        (0..3).rev().take(renames).for_each(|rotation_index| log.rotate_file(rotation_index));
        assert!(follower.refresh_length().unwrap());
        assert_eq!(read_timestamps(&mut follower), [2, 3, 4], "{renames}");
        assert_eq!(read_timestamps(&mut log.open()), [1, 2, 3, 4], "{renames}");
    }
}

#[test]
fn seek_time_stops_shortly_before_timestamp() {
    let log = TestLogDir::new();
    log.append_records(2, 1..1000);
    log.append_records(1, 1000..2000);
    log.append_records(0, 2000..3000);
    for time in [0, 1, 2, 99, 100, 500, 999, 1000, 1001, 1999, 2000, 2001, 2999, 3000] {
        let mut reader = log.open();
        reader.seek_time(time).unwrap();
        let (earlier, later): (Vec<u64>, Vec<u64>) =
            read_timestamps(&mut reader).into_iter().partition(|timestamp| *timestamp < time);
        assert_eq!(later, (time.max(1)..3000).collect::<Vec<_>>());
        assert!(earlier.len() < 300, "{time}: {}", earlier.len());
    }
}

#[test]
fn position_survives_rename_but_not_inode_reuse() {
    let log = TestLogDir::new();
    log.append_records(0, 1..3);
    let mut reader = log.open();
    read_timestamps(&mut reader);
    let position = reader.position().unwrap();
    log.append_records(0, 3..4);
    log.rotate_file(0);
    log.append_records(0, 4..5);
    let mut reader = log.open();
    assert!(reader.seek(position).unwrap());
    assert_eq!(read_timestamps(&mut reader), [3, 4]);
    // Simulate a different file that reuses the inode.
    fs::write(log.path(1), "").unwrap();
    log.append_records(1, 7..10);
    assert!(!log.open().seek(position).unwrap());
}

#[test]
fn seek_to_last_bytes_stops_at_record_boundary() {
    let log = TestLogDir::new();
    log.append_records(1, 1..4);
    log.append_records(0, 4..6);
    for (bytes, first_timestamp) in
        [(0, 6), (99, 6), (100, 5), (200, 4), (299, 4), (300, 3), (900, 1)]
    {
        let mut reader = log.open();
        assert_eq!(reader.seek_to_last_bytes(bytes).unwrap(), (first_timestamp - 1) * 100);
        assert_eq!(read_timestamps(&mut reader), (first_timestamp..6).collect::<Vec<_>>());
    }
}

#[test]
fn reader_skips_damage_and_awaits_incomplete_record() {
    let log = TestLogDir::new();
    log.append_records(1, 1..2);
    log.append(1, &vec![0; 3 * CHUNK_BYTES]);
    log.append(1, b"\n");
    log.append_records(1, 2..3);
    log.append(1, b"1970-01");
    log.append(0, b"1970-01-01T00:00:00.000000003Z stdout F be");
    let mut reader = log.open();
    assert_eq!(read_timestamps(&mut reader), [1, 2]);
    assert!(!reader.refresh_length().unwrap());
    log.append(0, b"gun\n");
    assert!(reader.refresh_length().unwrap());
    assert_eq!(read_timestamps(&mut reader), [3]);
}
