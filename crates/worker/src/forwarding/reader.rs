//! Reads batches from the log files for one log target, and updates the target's checkpoint with the result of each
//! delivery. A *retained* log is that of a removed container, which is kept until it has been sent. All functions
//! block.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use cluster_daemon::error_chain;
use cluster_model::log_target::LogTargetFilter;
use cluster_runtime::bookmark::{LogBookmark, LogSnapshot};
use cluster_runtime::{LogLine, OutputStream};

use super::batch::{BatchEntry, EntryStream, LogBatch, now_unix_nanos};
use super::checkpoint::{CursorPosition, GapCause, TargetCheckpoint, TaskCursor};
use super::delivery::BatchDelivery;
use super::source::SourceLabels;
use super::{AssignedTasks, retained};
use crate::node::atomic_file;

/// Partial lines are joined up to this length, which is half of Loki's default limit.
const LINE_BYTES_MAX: usize = 128 << 10;
/// Approximate number of bytes that the timestamp and framing add to a line.
const ENTRY_OVERHEAD_BYTES: usize = 48;
/// Maximum time to wait for the rest of a partial line.
const PARTIAL_LINE_TIMEOUT_NANOS: u64 = 1_000_000_000;
/// If a line is older than its predecessor by at least this much, the clock was set back and the line keeps its
/// timestamp. With a smaller difference, the line is sent as one nanosecond newer than its predecessor.
const CLOCK_STEP_NANOS: u64 = 1_000_000;

#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("creating {}: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error("{}", error_chain(.0))]
    Write(#[from] atomic_file::FileError),
}

/// Reads this node's task logs for one target.
pub struct TargetReader {
    pub checkpoint: TargetCheckpoint,
    saved_checkpoint: Option<TargetCheckpoint>,
    /// The target's state directory.
    dir: PathBuf,
    containers_dir: PathBuf,
}

impl TargetReader {
    pub fn open(dir: PathBuf, containers_dir: PathBuf, created_at_ms: u64) -> Self {
        // This host's clock may be behind the managers' clocks.
        let checkpoint = TargetCheckpoint::load(
            &dir,
            now_unix_nanos().min(created_at_ms.saturating_mul(1_000_000)),
        );
        Self { checkpoint, saved_checkpoint: None, dir, containers_dir }
    }

    /// Adds new tasks to the checkpoint. The filter is evaluated only once for each task. If the target runs as a
    /// service of the cluster, the filter excludes that service, but only until the service's removal begins. A second
    /// evaluation would then forward the target's own logs.
    pub fn discover_tasks(
        &mut self,
        assigned: &AssignedTasks,
        node: &str,
        filter: &LogTargetFilter,
    ) {
        let new_cursor = |source: Option<SourceLabels>| {
            let selected = source.filter(|source| filter.selects(&source.service, &source.stack));
            selected.map(|source| TaskCursor { source: Arc::new(source), position: None })
        };
        for (task, assignment) in assigned {
            let task = task.to_string();
            if !self.checkpoint.tasks.contains_key(&task)
                && self.containers_dir.join(&task).exists()
            {
                self.checkpoint
                    .tasks
                    .insert(task, new_cursor(SourceLabels::from_assignment(assignment, node)));
            }
        }
        for task in retained::task_ids(&self.dir) {
            let entry = self.checkpoint.tasks.entry(task);
            entry.or_insert_with_key(|task| new_cursor(retained::load_source(&self.dir, task)));
        }
    }

    /// Reads a batch of about `max_bytes` bytes. Losses are detected in every log, even after the batch is full.
    pub fn read(&mut self, max_bytes: usize) -> LogBatch {
        let mut batch = LogBatch::default();
        for (task, cursor) in self.cursors_oldest_first() {
            let read = self.open_at_cursor(&task, &cursor).and_then(|opened| match opened {
                Some((files, position)) => {
                    append_lines(&files, position, &cursor.source, max_bytes, &mut batch)
                }
                None => Ok(()),
            });
            if let Some(error) = read.err().filter(|err| err.kind() != io::ErrorKind::Interrupted) {
                batch.read_error = Some(format!("reading the log of {task}: {error}"));
            }
        }
        batch.entries.splice(..0, self.checkpoint.gaps.iter().map(BatchEntry::loss_notice));
        batch
    }

    /// Advances the cursors past the entries that were accepted or dropped.
    pub fn commit(&mut self, batch: &LogBatch, delivery: &BatchDelivery) {
        let checkpoint = &mut self.checkpoint;
        let completed = &batch.entries[..delivery.completed_entries];
        let notice_count =
            completed.iter().take_while(|entry| entry.end_position.is_none()).count();
        checkpoint.gaps.drain(..notice_count);
        for lines in
            completed[notice_count..].chunk_by(|prev, next| Arc::ptr_eq(&prev.source, &next.source))
        {
            if let Some(Some(cursor)) = checkpoint.tasks.get_mut(&lines[0].source.task_id) {
                cursor.position = lines[lines.len() - 1].end_position;
            }
        }
        let lost_before = checkpoint.lost_lines;
        checkpoint.lost_lines += u64::from(delivery.sent_loss_notice);
        for (source, lines) in &delivery.dropped_lines {
            checkpoint.record_loss(source, GapCause::Refused, Some(*lines));
        }
        checkpoint.sent_lines +=
            (completed.len() - notice_count) as u64 - (checkpoint.lost_lines - lost_before);
    }

    /// Saves the checkpoint, and deletes retained logs that are fully sent or exceed the limits.
    pub fn save_and_prune(&mut self) -> Result<(), CheckpointError> {
        let retained_dir = retained::root_dir(&self.dir);
        let created = fs::create_dir_all(&retained_dir);
        created
            .map_err(|source| CheckpointError::Directory { path: retained_dir.clone(), source })?;
        self.release_retained_logs();
        // Save before deleting logs. Otherwise, after a crash in between, the checkpoint would refer to missing logs.
        let stored = self.store();
        let Self { checkpoint, containers_dir, .. } = self;
        let mut vanished = Vec::new();
        checkpoint.tasks.retain(|task, cursor| {
            // Check for the container before the retained log, because the log is retained before the container is
            // removed.
            if containers_dir.join(task).exists() {
                return true;
            }
            match cursor {
                None => drop(fs::remove_dir_all(retained_dir.join(task))),
                Some(_) if retained_dir.join(task).exists() => return true,
                Some(cursor) => vanished.extend(cursor.position.map(|_| cursor.source.clone())),
            }
            retained_dir.join(task).exists()
        });
        vanished.iter().for_each(|source| checkpoint.record_loss(source, GapCause::Deleted, None));
        stored
    }

    fn store(&mut self) -> Result<(), CheckpointError> {
        if self.saved_checkpoint.as_ref() != Some(&self.checkpoint) {
            self.checkpoint.store(&self.dir)?;
            self.saved_checkpoint = Some(self.checkpoint.clone());
        }
        Ok(())
    }

    /// Stops tracking retained logs that have no more lines, and the oldest ones beyond the limits.
    fn release_retained_logs(&mut self) {
        let retained_ids = retained::task_ids(&self.dir);
        let (mut task_count, mut bytes) = (0, 0);
        for (task, cursor) in self.cursors_oldest_first().into_iter().rev() {
            if !retained_ids.contains(&task) || self.containers_dir.join(&task).exists() {
                continue;
            }
            // `Ok(None)` keeps the log. `Ok(Some(n))` releases it, with `n` lines unsent.
            let lost = self.open_at_cursor(&task, &cursor).and_then(|opened| {
                let Some((files, CursorPosition { bookmark, .. })) = opened else {
                    return Ok(Some(0));
                };
                if files.read(bookmark, 1)?.is_empty() {
                    return Ok(Some(0));
                }
                (task_count, bytes) = (task_count + 1, bytes + files.total_bytes());
                let over_limit = task_count > retained::TASKS_MAX || bytes > retained::BYTES_MAX;
                over_limit.then(|| files.count_records_after(bookmark)).transpose()
            });
            if let Some(lost) = lost.transpose() {
                self.checkpoint.record_loss(&cursor.source, GapCause::Deleted, lost.ok());
                self.checkpoint.tasks.insert(task, None);
            }
        }
    }

    /// Returns the cursors, furthest behind first. This order starves no task, and sends the log of a replaced task
    /// before the log of its successor.
    fn cursors_oldest_first(&self) -> Vec<(String, TaskCursor)> {
        let tasks = self.checkpoint.tasks.iter();
        let mut cursors: Vec<_> =
            tasks.filter_map(|(task, cursor)| Some((task.clone(), cursor.clone()?))).collect();
        cursors.sort_by_key(|(_, cursor)| cursor.position.map_or(u64::MAX, |last| last.unix_nanos));
        cursors
    }

    /// Opens a task's log at its cursor, and records lines that were lost to rotation. Returns `None` if the log is
    /// empty.
    fn open_at_cursor(
        &mut self,
        task: &str,
        old_cursor: &TaskCursor,
    ) -> io::Result<Option<(LogSnapshot, CursorPosition)>> {
        let from = old_cursor.position.map(|position| position.bookmark);
        let mut files = LogSnapshot::open(&self.containers_dir.join(task), from);
        // Check for a retained log only after opening the container's log, because the container's removal may have
        // started in the meantime.
        let retained_dir = retained::root_dir(&self.dir).join(task);
        if retained_dir.exists() {
            files = LogSnapshot::open(&retained_dir, from);
        }
        let files = files?;
        let start = match from {
            Some(from) => Some(files.resume_position(from)),
            None => files.seek_time(self.checkpoint.since_unix_nanos)?,
        };
        let Some((bookmark, missed)) = start else { return Ok(None) };
        self.checkpoint.record_loss(&old_cursor.source, GapCause::Rotated, missed);
        let initial_nanos = bookmark.file_start_time().saturating_sub(1);
        let position = CursorPosition {
            bookmark,
            unix_nanos: old_cursor.position.map_or(initial_nanos, |last| last.unix_nanos),
        };
        let cursor = TaskCursor { source: old_cursor.source.clone(), position: Some(position) };
        self.checkpoint.tasks.insert(task.to_owned(), Some(cursor));
        Ok(Some((files, position)))
    }
}

/// Appends lines from one log until the batch holds `max_bytes` bytes.
fn append_lines(
    files: &LogSnapshot,
    mut position: CursorPosition,
    source: &Arc<SourceLabels>,
    max_bytes: usize,
    batch: &mut LogBatch,
) -> io::Result<()> {
    if batch.bytes >= max_bytes {
        return Ok(());
    }
    // Read extra bytes, so that the last line is complete.
    let records = files.read(position.bookmark, max_bytes - batch.bytes + 2 * LINE_BYTES_MAX)?;
    let mut records = records.into_iter().peekable();
    while let Some((mut line, mut bookmark)) = records.next().filter(|_| batch.bytes < max_bytes) {
        while let Some((piece, end)) = records.next_if(|next| continues_line(&line, next)) {
            line.text.extend(piece.text);
            (line.partial, bookmark) = (piece.partial, end);
        }
        let is_unfinished = line.partial && records.peek().is_none();
        if is_unfinished && now_unix_nanos().abs_diff(line.unix_nanos) < PARTIAL_LINE_TIMEOUT_NANOS
        {
            break;
        }
        // Make timestamps unique: lines from one write share a timestamp, and Loki would deduplicate identical ones.
        let unix_nanos = match position.unix_nanos.checked_sub(line.unix_nanos) {
            Some(..CLOCK_STEP_NANOS) => position.unix_nanos + 1,
            _ => line.unix_nanos,
        };
        position = CursorPosition { bookmark, unix_nanos };
        let stream = match line.stream {
            OutputStream::Stdout => EntryStream::Stdout,
            OutputStream::Stderr => EntryStream::Stderr,
        };
        batch.bytes += line.text.len() + ENTRY_OVERHEAD_BYTES;
        let (source, text) = (source.clone(), line.text);
        batch.entries.push(BatchEntry {
            source,
            stream,
            unix_nanos,
            text,
            end_position: Some(position),
        });
    }
    Ok(())
}

fn continues_line(line: &LogLine, (next, _): &(LogLine, LogBookmark)) -> bool {
    line.partial
        && next.stream == line.stream
        && line.text.len() + next.text.len() <= LINE_BYTES_MAX
}
