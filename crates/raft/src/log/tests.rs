//! Tests of the log's durability, crash recovery and detection of corruption, on a simulated disk.
mod encrypted;

use std::path::Path;
use std::sync::mpsc;

use bytes::Bytes;

use super::*;
use crate::config::ThreadingMode;
use crate::disk::sim::{SimDisk, WriteLoss};

const OWNER: LogOwner = LogOwner { cluster_id: 7, node_id: 1 };

fn small_settings() -> LogSettings {
    LogSettings { segment_bytes: 4096, cache_bytes: 1024 }
}

fn dir() -> &'static Path {
    Path::new("/raft/log")
}

fn open(disk: &SimDisk) -> Result<(RaftLog, LogThread), StorageError> {
    RaftLog::open(Arc::new(disk.clone()), dir(), OWNER, small_settings(), ThreadingMode::Dedicated)
}

fn entry(index: u64, size: usize) -> LogEntry {
    let fill = u8::try_from(index % 250).unwrap() + 1;
    LogEntry {
        position: LogPosition { term: 1, index },
        kind: EntryKind::Command,
        payload: Bytes::from(vec![fill; size]),
    }
}

/// Starts one log operation and waits for its result.
fn run_and_wait(
    start: impl FnOnce(DoneCallback) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let (sender, receiver) = mpsc::channel();
    start(Box::new(move |result| sender.send(result).unwrap()))?;
    receiver.recv().unwrap()
}

fn append(log: &RaftLog, entries: Vec<LogEntry>) {
    run_and_wait(|done| log.append(entries, done)).unwrap();
}

fn close(log: RaftLog, thread: LogThread) {
    log.close();
    drop(log);
    thread.join();
}

fn read_all(log: &RaftLog) -> Vec<LogEntry> {
    log.read(0..u64::MAX, usize::MAX).unwrap()
}

#[test]
fn acknowledged_writes_survive_power_loss() {
    let disk = SimDisk::default();
    let (log, _thread) = open(&disk).unwrap();
    let vote = StoredVote { term: 3, node: 1, committed: true };
    run_and_wait(|done| log.save_vote(vote, done)).unwrap();
    append(&log, (0..100).map(|i| entry(i, 100)).collect());
    let (log, thread) = open(&disk.after_power_loss(WriteLoss::All)).unwrap();
    assert_eq!(log.vote(), Some(vote));
    assert_eq!(read_all(&log), (0..100).map(|i| entry(i, 100)).collect::<Vec<_>>());
    close(log, thread);
}

#[test]
fn truncation_and_later_appends_survive_restart() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    append(&log, (0..50).map(|i| entry(i, 200)).collect());
    run_and_wait(|done| log.truncate(30, done)).unwrap();
    let replacement = LogEntry { position: LogPosition { term: 2, index: 30 }, ..entry(30, 10) };
    append(&log, vec![replacement.clone()]);
    close(log, thread);
    let (log, thread) = open(&disk).unwrap();
    assert_eq!(log.purged_and_last().1, Some(LogPosition { term: 2, index: 30 }));
    assert_eq!(read_all(&log).pop(), Some(replacement));
    close(log, thread);
}

#[test]
fn purge_removes_whole_segments_and_keeps_the_rest() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    let vote = StoredVote { term: 9, node: 1, committed: false };
    run_and_wait(|done| log.save_vote(vote, done)).unwrap();
    append(&log, (0..200).map(|i| entry(i, 200)).collect());
    let segments_before = disk.paths().len();
    let upto = LogPosition { term: 1, index: 150 };
    run_and_wait(|done| log.purge(upto, done)).unwrap();
    close(log, thread);
    assert!(
        disk.paths().len() < segments_before / 2,
        "{} of {segments_before} segments are left",
        disk.paths().len()
    );
    let (log, thread) = open(&disk.after_power_loss(WriteLoss::All)).unwrap();
    assert_eq!(log.purged_and_last(), (Some(upto), Some(LogPosition { term: 1, index: 199 })));
    assert_eq!(read_all(&log), (151..200).map(|i| entry(i, 200)).collect::<Vec<_>>());
    assert_eq!(log.vote(), Some(vote), "the vote must outlive the segment that recorded it");
    // A snapshot from the leader may cover more entries than the log contains.
    let beyond_end = LogPosition { term: 4, index: 1000 };
    run_and_wait(|done| log.purge(beyond_end, done)).unwrap();
    append(&log, vec![LogEntry { position: LogPosition { term: 4, index: 1001 }, ..entry(0, 5) }]);
    close(log, thread);
    let (log, thread) = open(&disk.after_power_loss(WriteLoss::All)).unwrap();
    assert_eq!(log.vote(), Some(vote));
    close(log, thread);
}

#[test]
fn entry_larger_than_a_segment_is_stored() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    append(&log, vec![entry(0, 10), entry(1, 20_000), entry(2, 10)]);
    close(log, thread);
    let (log, thread) = open(&disk).unwrap();
    assert_eq!(read_all(&log), vec![entry(0, 10), entry(1, 20_000), entry(2, 10)]);
    close(log, thread);
}

#[test]
fn evicted_entries_are_read_from_disk() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    append(&log, vec![entry(0, 10), entry(1, 300)]);
    log.clear_cache();
    assert_eq!(log.shared.index().cached_bytes, 0);
    assert_eq!(read_all(&log), vec![entry(0, 10), entry(1, 300)]);
    append(&log, vec![entry(2, 10)]);
    assert_eq!(read_all(&log), vec![entry(0, 10), entry(1, 300), entry(2, 10)]);
    assert!(log.shared.index().cached_bytes > 0);
    close(log, thread);
}

/// Returns a disk with three synced entries and an unsynced batch of two more.
fn disk_with_unsynced_batch() -> SimDisk {
    let disk = SimDisk::default();
    let (log, _thread) = open(&disk).unwrap();
    append(&log, (0..3).map(|i| entry(i, 300)).collect());
    disk.fail_syncs_after(0);
    run_and_wait(|done| log.append(vec![entry(3, 700), entry(4, 300)], done)).unwrap_err();
    assert!(disk.unsynced_bytes() > 1000);
    disk
}

#[test]
fn torn_write_is_truncated_without_losing_synced_entries() {
    let disk = disk_with_unsynced_batch();
    for surviving_bytes in 0..=disk.unsynced_bytes() {
        let crashed_disk = disk.after_power_loss(WriteLoss::AfterBytes(surviving_bytes));
        let (log, thread) =
            open(&crashed_disk).unwrap_or_else(|error| panic!("{surviving_bytes} bytes: {error}"));
        let recovered = read_all(&log);
        assert!(
            recovered.len() >= 3,
            "{surviving_bytes} bytes: only {} entries are left",
            recovered.len()
        );
        assert_eq!(
            recovered,
            (0..recovered.len() as u64)
                .map(|i| entry(i, if i == 3 { 700 } else { 300 }))
                .collect::<Vec<_>>()
        );
        // Appends continue at the truncation point, and no part of the torn write reappears.
        let next = recovered.len() as u64;
        append(&log, vec![entry(next, 40)]);
        close(log, thread);
        let (log, thread) = open(&crashed_disk).unwrap();
        assert_eq!(read_all(&log).len() as u64, next + 1);
        close(log, thread);
    }
}

/// The writer is killed between a write and its sync, the log is reopened, and then power is lost. Other managers may
/// already rely on the entries that were recovered at the reopening.
#[test]
fn recovery_makes_unsynced_entries_durable() {
    for drops_failed_writes in [false, true] {
        let disk = SimDisk::default();
        let (log, thread) = open(&disk).unwrap();
        append(&log, (0..3).map(|i| entry(i, 300)).collect());
        if drops_failed_writes {
            disk.drop_writes_on_failed_sync();
        }
        disk.fail_syncs_after(0);
        run_and_wait(|done| log.append(vec![entry(3, 700)], done)).unwrap_err();
        close(log, thread);
        disk.clear_faults();
        let (log, thread) = open(&disk).unwrap();
        let recovered = read_all(&log);
        assert_eq!(recovered.len(), 4, "the unsynced entry is readable");
        let crashed_disk = disk.after_power_loss(WriteLoss::All);
        close(log, thread);
        let (log, thread) = open(&crashed_disk).unwrap();
        assert_eq!(read_all(&log), recovered);
        close(log, thread);
    }
}

/// The process dies between writing the `Seal` record of a full segment and syncing it.
#[test]
fn recovery_makes_unsynced_seal_durable() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    append(&log, (0..3).map(|i| entry(i, 300)).collect());
    disk.fail_syncs_after(0);
    // The second entry does not fit in the rest of the segment.
    run_and_wait(|done| log.append(vec![entry(3, 300), entry(4, 4000)], done)).unwrap_err();
    close(log, thread);
    disk.clear_faults();
    let (log, thread) = open(&disk).unwrap();
    let recovered = read_all(&log);
    let crashed_disk = disk.after_power_loss(WriteLoss::All);
    close(log, thread);
    let (log, thread) = open(&crashed_disk).unwrap();
    assert_eq!(read_all(&log), recovered);
    close(log, thread);
}

#[test]
fn write_with_lost_sectors_is_truncated() {
    let disk = disk_with_unsynced_batch();
    for seed in 1..300 {
        let (log, thread) = open(&disk.after_power_loss(WriteLoss::RandomSectors(seed)))
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(read_all(&log).len() >= 3, "seed {seed}");
        close(log, thread);
    }
}

#[test]
fn bit_flip_is_reported_with_file_and_offset() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    for i in 0..6 {
        append(&log, vec![entry(i, 100)]);
    }
    close(log, thread);
    let path = segment::file_path(dir(), 1);
    let end = disk.bytes(&path).iter().rposition(|byte| *byte != 0).unwrap();
    for flip_offset in (0..=end).filter(|flip_offset| !(128..512).contains(flip_offset)) {
        let copy = disk.after_power_loss(WriteLoss::All);
        copy.corrupt_file(&path, |bytes| bytes[flip_offset] ^= 1 << (flip_offset % 8));
        match open(&copy).map(|_| ()) {
            Err(StorageError::Corrupted { path: reported_path, offset, .. }) => {
                assert_eq!(reported_path, path);
                let record_size = (RECORD_SIZE) as u64;
                assert!(
                    offset <= flip_offset as u64
                        && flip_offset as u64 <= offset + record_size.max(512),
                    "flipped a bit at {flip_offset}, but the error reports {offset}"
                );
            }
            other => panic!("a flipped bit at {flip_offset} gave {other:?}"),
        }
    }
}

const RECORD_SIZE: usize = 16 + 18 + 100 + 1;

#[test]
fn later_record_distinguishes_corruption_from_lost_sector() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    // A payload of zeros looks like a lost sector, so only the next record proves that the first was synced.
    let zeros = LogEntry { payload: Bytes::from(vec![0; 1500]), ..entry(0, 0) };
    append(&log, vec![zeros]);
    append(&log, vec![entry(1, 10)]);
    close(log, thread);
    disk.corrupt_file(&segment::file_path(dir(), 1), |bytes| bytes[545] ^= 1);
    let error = open(&disk).map(|_| ()).unwrap_err();
    assert!(matches!(error, StorageError::Corrupted { offset: 512, .. }), "{error}");
}

#[test]
fn bit_flip_in_sealed_segment_is_detected() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    append(&log, (0..100).map(|i| entry(i, 100)).collect());
    close(log, thread);
    let path = segment::file_path(dir(), 2);
    for offset in (512..3900).step_by(37) {
        let copy = disk.after_power_loss(WriteLoss::All);
        copy.corrupt_file(&path, |bytes| bytes[offset] ^= 0x10);
        assert!(
            matches!(open(&copy).map(|_| ()), Err(StorageError::Corrupted { .. })),
            "at {offset}"
        );
    }
}

#[test]
fn bit_flip_after_open_fails_the_read() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    append(&log, (0..40).map(|i| entry(i, 100)).collect());
    // The first entries are no longer in memory.
    disk.corrupt_file(&segment::file_path(dir(), 1), |bytes| bytes[600] ^= 1);
    let error = log.read(0..1, usize::MAX).unwrap_err();
    assert!(matches!(error, StorageError::Corrupted { offset: 512, .. }), "{error}");
    close(log, thread);
}

#[test]
fn failed_sync_stops_log_without_acknowledging() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    append(&log, vec![entry(0, 10)]);
    let failure = log.subscribe_failure();
    disk.fail_syncs_after(0);
    let error = run_and_wait(|done| log.append(vec![entry(1, 10)], done)).unwrap_err();
    assert!(matches!(error, StorageError::Stopped { .. }));
    // The log stays stopped even if the disk recovers, because it is unknown which writes were lost.
    disk.fail_syncs_after(1000);
    assert!(run_and_wait(|done| log.append(vec![entry(2, 10)], done)).is_err());
    let reason = failure.borrow().clone().unwrap();
    assert!(reason.contains("00000000000000000001.log"), "{reason}");
    drop(log);
    thread.join();
    let (log, thread) = open(&disk.after_power_loss(WriteLoss::All)).unwrap();
    assert_eq!(read_all(&log), vec![entry(0, 10)]);
    close(log, thread);
}

#[test]
fn full_disk_stops_log_without_acknowledging() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    disk.limit_space(5000);
    let mut acknowledged = 0;
    let reason = loop {
        match run_and_wait(|done| log.append(vec![entry(acknowledged, 500)], done)) {
            Ok(()) => acknowledged += 1,
            Err(error) => break error.chain(),
        }
        assert!(acknowledged < 100, "the disk never filled");
    };
    assert!(reason.contains("No space left"), "{reason}");
    drop(log);
    thread.join();
    let (log, thread) = open(&disk.after_power_loss(WriteLoss::All)).unwrap();
    assert_eq!(read_all(&log).len() as u64, acknowledged);
    close(log, thread);
}

#[test]
fn foreign_newer_and_truncated_segments_are_rejected() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    append(&log, vec![entry(0, 10)]);
    close(log, thread);
    let try_open = |owner| {
        RaftLog::open(
            Arc::new(disk.clone()),
            dir(),
            owner,
            small_settings(),
            ThreadingMode::Dedicated,
        )
        .map(|_| ())
    };
    let other_cluster = try_open(LogOwner { cluster_id: 8, ..OWNER });
    assert!(
        matches!(other_cluster, Err(StorageError::OtherCluster { found: 7, expected: 8, .. })),
        "{other_cluster:?}"
    );
    let other_node = try_open(LogOwner { node_id: 2, ..OWNER });
    assert!(
        matches!(other_node, Err(StorageError::OtherNode { found: 1, expected: 2, .. })),
        "{other_node:?}"
    );

    let path = segment::file_path(dir(), 1);
    let newer_format_disk = disk.after_power_loss(WriteLoss::All);
    newer_format_disk.corrupt_file(&path, |bytes| {
        bytes[12] = 3;
        let sum = crc32fast::hash(&bytes[12..512]);
        bytes[8..12].copy_from_slice(&sum.to_le_bytes());
    });
    assert!(matches!(
        open(&newer_format_disk).map(|_| ()),
        Err(StorageError::NewerVersion { found: 3, .. })
    ));

    let truncated_disk = disk.after_power_loss(WriteLoss::All);
    truncated_disk.corrupt_file(&path, |bytes| bytes.truncate(2000));
    assert!(matches!(
        open(&truncated_disk).map(|_| ()),
        Err(StorageError::Truncated { len: 2000, .. })
    ));
}

#[test]
fn missing_segment_is_an_error() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    append(&log, (0..100).map(|i| entry(i, 100)).collect());
    close(log, thread);
    for number in 1..=2 {
        let copy = disk.after_power_loss(WriteLoss::All);
        copy.remove(&segment::file_path(dir(), number)).unwrap();
        let error = open(&copy).map(|_| ()).unwrap_err();
        assert!(matches!(error, StorageError::MissingSegment { .. }), "without {number}: {error}");
    }
}

#[test]
fn queued_appends_share_a_sync() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    let syncs_before = disk.sync_count();
    let (sender, receiver) = mpsc::channel();
    for i in 0..2000 {
        let sender = sender.clone();
        log.append(vec![entry(i, 1)], Box::new(move |result| sender.send(result).unwrap()))
            .unwrap();
    }
    for _ in 0..2000 {
        receiver.recv().unwrap().unwrap();
    }
    let syncs = disk.sync_count() - syncs_before;
    assert!(syncs < 1000, "2000 appends took {syncs} syncs");
    close(log, thread);
}

#[test]
fn commit_marker_needs_no_extra_sync() {
    let disk = SimDisk::default();
    let (log, thread) = open(&disk).unwrap();
    append(&log, (0..10).map(|i| entry(i, 10)).collect());
    let syncs_before = disk.sync_count();
    log.save_committed(LogPosition { term: 1, index: 8 }).unwrap();
    append(&log, vec![entry(10, 10)]);
    assert_eq!(disk.sync_count() - syncs_before, 1);
    close(log, thread);
    let (log, thread) = open(&disk).unwrap();
    assert_eq!(log.committed(), Some(LogPosition { term: 1, index: 8 }));
    close(log, thread);
}
