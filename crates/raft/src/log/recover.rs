//! Log recovery at start-up: checks that no segment is missing, validates the end of each segment, and truncates a torn
//! tail.

use super::index::EntryIndex;
use super::record::{LogRecord, ScanEnd};
use super::segment::{self, Segment, SegmentCheckpoint};
use super::writer::ActiveSegment;
use super::{LogFiles, StorageError};

/// Replays all segments into `index`, and returns the segment and offset at which writing continues.
pub(super) fn recover(
    files: &LogFiles,
    index: &mut EntryIndex,
) -> Result<ActiveSegment, StorageError> {
    let (disk, dir) = (&*files.disk, &*files.dir);
    let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
    for name in names.iter().filter(|name| name.ends_with(".tmp")) {
        let path = dir.join(name);
        disk.remove(&path).map_err(StorageError::io("remove", &path))?;
    }
    let numbers: Vec<u64> = names.iter().filter_map(|name| segment::parse_number(name)).collect();
    let Some((&first, &last)) = numbers.first().zip(numbers.last()) else {
        let segment = files.create_segment(1, 0, &SegmentCheckpoint::default())?;
        index.segments.insert(1, segment.clone());
        return Ok(ActiveSegment::new(segment, segment::FIRST_RECORD_OFFSET));
    };
    let mut active = None;
    for (expected, &number) in (first..).zip(&numbers) {
        if number != expected {
            return Err(StorageError::MissingSegment { path: segment::file_path(dir, expected) });
        }
        let mut records = Vec::new();
        let (segment, checkpoint, scan_end) = Segment::load(
            disk,
            dir,
            files.owner,
            number,
            files.keys.as_ref(),
            &mut |offset, record| records.push((offset, record)),
        )?;
        if number == first {
            index.checkpoint = checkpoint;
        }
        for (offset, record) in records {
            check_no_gap(index, &segment, offset, &record)?;
            index.replay(number, offset, record);
        }
        index.segments.insert(number, segment.clone());
        // Keep memory bounded while a long log is read.
        index.shrink_cache(files.settings.cache_bytes);
        active = recover_tail(files, index, segment, &scan_end, number == last)?;
    }
    check_first_entry(files, index, first)?;
    let active = active
        .ok_or_else(|| StorageError::MissingSegment { path: segment::file_path(dir, last + 1) })?;
    index.segments.insert(active.segment.number, active.segment.clone());
    Ok(active)
}

/// Rewrites and syncs the recovered bytes. A process that was killed between a write and its sync leaves readable bytes
/// that a power loss can still destroy. A sync alone is not enough: after a failed sync the kernel may have marked the
/// pages clean, and would skip them unless they are written again.
fn make_durable(files: &LogFiles, segment: &Segment, end: usize) -> Result<(), StorageError> {
    let mut bytes = vec![0; end];
    let result = segment.file.read_at(&mut bytes, 0).and_then(|()| {
        segment.file.write_at(&bytes, 0)?;
        segment.file.sync()?;
        files.disk.sync_dir(&files.dir)
    });
    result.map_err(StorageError::io("sync the recovered records of", &segment.path))
}

/// Checks that no entry is missing before this record.
fn check_no_gap(
    index: &EntryIndex,
    segment: &Segment,
    offset: u64,
    record: &LogRecord,
) -> Result<(), StorageError> {
    if let LogRecord::Entry(entry) = record
        && !index.slots.is_empty()
        && entry.position.index > index.next_index()
    {
        return Err(StorageError::corrupted(
            &segment.path,
            offset,
            "entries before this one are missing",
        ));
    }
    Ok(())
}

/// Checks that no entry is missing between the last purged entry and the first entry.
fn check_first_entry(
    files: &LogFiles,
    index: &EntryIndex,
    first_segment: u64,
) -> Result<(), StorageError> {
    let expected = index.checkpoint.purged.map_or(0, |position| position.index + 1);
    if index.slots.is_empty() || index.first_index <= expected {
        return Ok(());
    }
    let path = segment::file_path(&files.dir, first_segment.saturating_sub(1));
    Err(StorageError::MissingSegment { path })
}

/// Handles the end of a segment. For the last segment, returns the segment in which writing continues. Only the last
/// segment may lack a `Seal` record, which marks a segment as complete, or have a torn tail, which is truncated.
fn recover_tail(
    files: &LogFiles,
    index: &EntryIndex,
    segment: Segment,
    scan_end: &ScanEnd,
    is_last: bool,
) -> Result<Option<ActiveSegment>, StorageError> {
    match *scan_end {
        ScanEnd::Sealed if is_last => {
            // The process that wrote the `Seal` record may have died before syncing it.
            let capacity = usize::try_from(segment.capacity).unwrap_or(usize::MAX);
            make_durable(files, &segment, capacity)?;
            let next = files.create_segment(segment.number + 1, 0, &index.checkpoint)?;
            Ok(Some(ActiveSegment::new(next, segment::FIRST_RECORD_OFFSET)))
        }
        ScanEnd::Sealed => Ok(None),
        ScanEnd::Clean { end } | ScanEnd::Torn { end, .. } if !is_last => {
            Err(StorageError::corrupted(&segment.path, end as u64, "the segment's end is missing"))
        }
        ScanEnd::Clean { end } => {
            make_durable(files, &segment, end)?;
            Ok(Some(ActiveSegment::new(segment, end as u64)))
        }
        ScanEnd::Torn { end, dirty_end } => {
            tracing::info!(path = %segment.path.display(), offset = end, bytes = dirty_end - end,
                "truncated a torn write at the end of the log");
            let zeros = vec![0; dirty_end - end];
            let result =
                segment.file.write_at(&zeros, end as u64).and_then(|()| segment.file.sync());
            result.map_err(StorageError::io("truncate the torn tail of", &segment.path))?;
            make_durable(files, &segment, end)?;
            Ok(Some(ActiveSegment::new(segment, end as u64)))
        }
        ScanEnd::Corrupted { offset, detail } => {
            Err(StorageError::corrupted(&segment.path, offset as u64, detail))
        }
    }
}
