//! From log files to the entries of one batch, and from the target's answer to the ledger. Blocking.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use cluster_daemon::chain;
use cluster_model::log_target::Filter;
use cluster_runtime::bookmark::{Bookmark, LogFiles};
use cluster_runtime::{LogLine, OutputStream};

use super::batch::{Batch, Entry, Stream, now};
use super::delivery::Delivery;
use super::ledger::{Cause, Followed, Ledger, Place};
use super::source::Source;
use super::{Assigned, ended};
use crate::node::durable;

/// Pieces of a line are joined up to this length, half of what Loki takes by default.
const LINE_BYTES_MAX: usize = 128 << 10;
/// About what time and framing add to a line.
const ENTRY_BYTES: usize = 48;
/// How long the rest of a line is waited for.
const PIECE_PATIENCE_NANOS: u64 = 1_000_000_000;
/// A line that is older than the one before it by more follows a step of the clock.
const SAME_TIME_NANOS: u64 = 1_000_000;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("creating {}: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error("{}", chain(.0))]
    Ledger(#[from] durable::Error),
}

/// The logs of a node as one target reads them.
pub struct Reader {
    pub ledger: Ledger,
    stored: Option<Ledger>,
    /// The target's own.
    folder: PathBuf,
    containers: PathBuf,
}

impl Reader {
    pub fn open(folder: PathBuf, containers: PathBuf, created_at_ms: u64) -> Self {
        // This machine's date may be behind that of the managers.
        let ledger = Ledger::load(&folder, now().min(created_at_ms.saturating_mul(1_000_000)));
        Self { ledger, stored: None, folder, containers }
    }

    /// Decides on new tasks, once: a service that is being removed no longer counts as the target's own.
    pub fn discover(&mut self, assigned: &Assigned, node: &str, filter: &Filter) {
        let followed = |source: Option<Source>| {
            let chosen = source.filter(|source| filter.chooses(&source.service, &source.stack));
            chosen.map(|source| Followed { source: Arc::new(source), place: None })
        };
        for (task, assignment) in assigned {
            let task = task.to_string();
            if !self.ledger.tasks.contains_key(&task) && self.containers.join(&task).exists() {
                self.ledger.tasks.insert(task, followed(Source::of(assignment, node)));
            }
        }
        for task in ended::tasks(&self.folder) {
            let entry = self.ledger.tasks.entry(task);
            entry.or_insert_with_key(|task| followed(ended::source(&self.folder, task)));
        }
    }

    /// Lines of about `bytes` in all. Losses are noticed in every log, also in those for which no room is left.
    pub fn read(&mut self, bytes: usize) -> Batch {
        let mut batch = Batch::default();
        for (task, followed) in self.longest_waiting() {
            let read = self.resume(&task, &followed).and_then(|found| match found {
                Some((files, place)) => take(&files, place, &followed.source, bytes, &mut batch),
                None => Ok(()),
            });
            if let Some(error) = read.err().filter(|it| it.kind() != io::ErrorKind::Interrupted) {
                batch.unreadable = Some(format!("reading the log of {task}: {error}"));
            }
        }
        batch.entries.splice(..0, self.ledger.gaps.iter().map(Entry::notice));
        batch
    }

    /// Moves on behind what the target has taken or refused.
    pub fn settle(&mut self, batch: &Batch, delivery: &Delivery) {
        let ledger = &mut self.ledger;
        let settled = &batch.entries[..delivery.settled];
        let notices = settled.iter().take_while(|entry| entry.behind.is_none()).count();
        ledger.gaps.drain(..notices);
        for lines in settled[notices..].chunk_by(|one, next| Arc::ptr_eq(&one.source, &next.source))
        {
            if let Some(Some(followed)) = ledger.tasks.get_mut(&lines[0].source.task_id) {
                followed.place = lines[lines.len() - 1].behind;
            }
        }
        let lost_before = ledger.lost_lines;
        ledger.lost_lines += u64::from(delivery.has_told_of_one);
        for (source, lines) in &delivery.refused {
            ledger.lose(source, Cause::Refused, Some(*lines));
        }
        ledger.sent_lines += (settled.len() - notices) as u64 - (ledger.lost_lines - lost_before);
    }

    /// Stores the ledger, and deletes the logs of removed containers that are sent or too many.
    pub fn finish_round(&mut self) -> Result<(), StoreError> {
        let kept = ended::all(&self.folder);
        let made = fs::create_dir_all(&kept);
        made.map_err(|source| StoreError::Directory { path: kept.clone(), source })?;
        self.give_up_ended();
        // Before the logs go, or the ledger of a process that dies in between would miss them.
        let stored = self.store();
        let Self { ledger, containers, .. } = self;
        let mut vanished = Vec::new();
        ledger.tasks.retain(|task, followed| {
            // In this order: a log is kept before its container is removed.
            if containers.join(task).exists() {
                return true;
            }
            match followed {
                None => drop(fs::remove_dir_all(kept.join(task))),
                Some(_) if kept.join(task).exists() => return true,
                Some(followed) => vanished.extend(followed.place.map(|_| followed.source.clone())),
            }
            kept.join(task).exists()
        });
        vanished.iter().for_each(|source| ledger.lose(source, Cause::Deleted, None));
        stored
    }

    fn store(&mut self) -> Result<(), StoreError> {
        if self.stored.as_ref() != Some(&self.ledger) {
            self.ledger.store(&self.folder)?;
            self.stored = Some(self.ledger.clone());
        }
        Ok(())
    }

    /// Ends the following of removed containers that have no more lines, and of the oldest beyond the bounds.
    fn give_up_ended(&mut self) {
        let kept = ended::tasks(&self.folder);
        let (mut tasks, mut bytes) = (0, 0);
        for (task, followed) in self.longest_waiting().into_iter().rev() {
            if !kept.contains(&task) || self.containers.join(&task).exists() {
                continue;
            }
            let lost = self.resume(&task, &followed).and_then(|found| {
                let Some((files, Place { bookmark, .. })) = found else { return Ok(Some(0)) };
                if files.read(bookmark, 1)?.is_empty() {
                    return Ok(Some(0));
                }
                (tasks, bytes) = (tasks + 1, bytes + files.bytes());
                let is_beyond = tasks > ended::TASKS_MAX || bytes > ended::BYTES_MAX;
                is_beyond.then(|| files.count(bookmark)).transpose()
            });
            if let Some(lost) = lost.transpose() {
                self.ledger.lose(&followed.source, Cause::Deleted, lost.ok());
                self.ledger.tasks.insert(task, None);
            }
        }
    }

    /// The order in which no task is starved, and the tasks of a slot are sent one after the other.
    fn longest_waiting(&self) -> Vec<(String, Followed)> {
        let tasks = self.ledger.tasks.iter();
        let mut tasks: Vec<_> =
            tasks.filter_map(|(task, followed)| Some((task.clone(), followed.clone()?))).collect();
        tasks.sort_by_key(|(_, it)| it.place.map_or(u64::MAX, |place| place.unix_nanos));
        tasks
    }

    /// Opens a task's log, and counts what has rotated away. None: it is empty.
    fn resume(&mut self, task: &str, was: &Followed) -> io::Result<Option<(LogFiles, Place)>> {
        let from = was.place.map(|place| place.bookmark);
        let mut files = LogFiles::open(&self.containers.join(task), from);
        // Looked for afterwards: the container's removal may have begun meanwhile.
        let kept = ended::all(&self.folder).join(task);
        if kept.exists() {
            files = LogFiles::open(&kept, from);
        }
        let files = files?;
        let found = match from {
            Some(from) => Some(files.resume(from)),
            None => files.find(self.ledger.since_unix_nanos)?,
        };
        let Some((bookmark, missed)) = found else { return Ok(None) };
        self.ledger.lose(&was.source, Cause::Rotated, missed);
        let before_all = bookmark.file_began().saturating_sub(1);
        let place =
            Place { bookmark, unix_nanos: was.place.map_or(before_all, |it| it.unix_nanos) };
        let followed = Followed { source: was.source.clone(), place: Some(place) };
        self.ledger.tasks.insert(task.to_owned(), Some(followed));
        Ok(Some((files, place)))
    }
}

/// Adds lines of one log until the batch has `bytes`.
fn take(
    files: &LogFiles,
    mut place: Place,
    source: &Arc<Source>,
    bytes: usize,
    batch: &mut Batch,
) -> io::Result<()> {
    if batch.bytes >= bytes {
        return Ok(());
    }
    // So much more that the last line is whole.
    let records = files.read(place.bookmark, bytes - batch.bytes + 2 * LINE_BYTES_MAX)?;
    let mut records = records.into_iter().peekable();
    while let Some((mut line, mut bookmark)) = records.next().filter(|_| batch.bytes < bytes) {
        while let Some((piece, behind)) = records.next_if(|next| goes_on(&line, next)) {
            line.text.extend(piece.text);
            (line.partial, bookmark) = (piece.partial, behind);
        }
        let is_unfinished = line.partial && records.peek().is_none();
        if is_unfinished && now().abs_diff(line.unix_nanos) < PIECE_PATIENCE_NANOS {
            break;
        }
        // Lines that were written at once have one time, and of equal ones among them Loki would keep only one.
        let unix_nanos = match place.unix_nanos.checked_sub(line.unix_nanos) {
            Some(..SAME_TIME_NANOS) => place.unix_nanos + 1,
            _ => line.unix_nanos,
        };
        place = Place { bookmark, unix_nanos };
        let stream = match line.stream {
            OutputStream::Stdout => Stream::Stdout,
            OutputStream::Stderr => Stream::Stderr,
        };
        batch.bytes += line.text.len() + ENTRY_BYTES;
        let (source, text) = (source.clone(), line.text);
        batch.entries.push(Entry { source, stream, unix_nanos, text, behind: Some(place) });
    }
    Ok(())
}

fn goes_on(line: &LogLine, (next, _): &(LogLine, Bookmark)) -> bool {
    line.partial
        && next.stream == line.stream
        && line.text.len() + next.text.len() <= LINE_BYTES_MAX
}
