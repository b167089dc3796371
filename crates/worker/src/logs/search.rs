//! Carrying out a search: in the files of this node's tasks, or in the last lines that are kept for another node.
//!
//! The work is done in short steps on other threads, and only so many steps run at once on a worker. A reader that
//! pauses holds no turn, and its pause does not count as time.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::logs::{LogFiles, Reader};
use cluster_runtime::{Runtime, State};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::selection::{Found, Query, Selection, TAIL_BYTES_MAX};
use super::{LINE_MAX, Logs, Outlet, wire_line};
use crate::node::{Node, container_id};

/// Steps at once.
pub const TURNS: usize = 4;
/// For all that was written before the request, and then for each step.
const TIME_MAX: Duration = Duration::from_secs(30);
/// Chunks of a file in one step: a megabyte.
const STEP_CHUNKS: usize = 16;
/// Tasks are merged by time in groups. These bound the open files and the buffered lines of a group.
const MERGED_TASKS_MAX: usize = 256;
const MERGED_BYTES_MAX: usize = 2 * TAIL_BYTES_MAX;
const FOLLOW_PERIOD: Duration = Duration::from_millis(100);
const NANOS_PER_MS: u64 = 1_000_000;

/// Why a search ends early. The texts follow the worker's name.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error("gave up its search after {} s: lines are missing; search a shorter time", TIME_MAX.as_secs())]
    Time,
    #[error("cannot search: {0}")]
    Failed(String),
    #[error("has no reader")]
    Unread,
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

pub async fn run(node: &Node, logs: &Logs, request: pb::LogRequest, outlet: &Outlet) {
    let mut search = Search { turns: &logs.turns, time_left: TIME_MAX, outlet };
    let searched = async {
        let asked = request.clone();
        let query = Arc::new(search.step(move || query_of(&asked)).await??);
        search.in_last_lines(logs, &request.kept, &query).await?;
        search.in_files(&*node.parts.runtime, &request, &query).await
    };
    if let Err(stop) = searched.await {
        outlet.notice(stop.to_string()).await;
    }
}

fn query_of(request: &pb::LogRequest) -> Result<Query, Stop> {
    let search = request.search.clone().unwrap_or_default();
    let pattern = cluster_wire::search::pattern(&search);
    let nanos = |ms: u64| ms.saturating_mul(NANOS_PER_MS);
    Ok(Query {
        pattern: pattern.map_err(|failure| Stop::Failed(failure.to_string()))?,
        lines_before: search.lines_before as usize,
        lines_after: search.lines_after as usize,
        since_unix_nanos: nanos(request.since_ms),
        end_unix_nanos: (search.until_ms > 0).then(|| nanos(search.until_ms.saturating_add(1))),
        tail: request.tail.map(|tail| usize::try_from(tail).unwrap_or(usize::MAX)),
    })
}

struct Search<'a> {
    turns: &'a Arc<Semaphore>,
    time_left: Duration,
    outlet: &'a Outlet,
}

/// How far the search in one task's files is.
struct Scan {
    task: TaskId,
    /// None until the task has a container.
    reader: Option<Reader>,
    selection: Selection,
}

/// A scan whose next lines wait for their turn in the merge.
struct Cursor {
    scan: Scan,
    lines: VecDeque<Found>,
    /// The scan has not yet read all that was written before the request.
    has_more: bool,
}

/// The state of a merge of several tasks.
#[derive(Default)]
struct Merge {
    follow: bool,
    /// The key begins with the time of the cursor's next line.
    cursors: BTreeMap<(u64, TaskId), Cursor>,
    /// The scans that have sent their backlog, and may find more later.
    followed: Vec<Scan>,
}

impl Search<'_> {
    async fn in_last_lines(
        &mut self,
        logs: &Logs,
        tasks: &[pb::KeptTask],
        query: &Arc<Query>,
    ) -> Result<(), Stop> {
        for pb::KeptTask { node_id, task_id } in tasks {
            let Some(kept) = logs.kept.of(node_id, task_id) else { continue };
            let mut selection = Selection::new(query);
            let select = move || {
                selection.take(&kept);
                selection.finish();
                let newest = cluster_runtime::logs::records(&kept).last();
                (selection.found(), newest.map_or(0, |record| record.unix_nanos))
            };
            let (found, kept_until) = self.step(select).await?;
            self.send(task_id, found, kept_until).await?;
        }
        Ok(())
    }

    async fn in_files(
        &mut self,
        runtime: &dyn Runtime,
        request: &pb::LogRequest,
        query: &Arc<Query>,
    ) -> Result<(), Stop> {
        let mut merge = Merge { follow: request.follow, ..Merge::default() };
        let merged = self.backlog(runtime, &request.task_ids, query, &mut merge).await;
        // After a timeout, the reader still gets what was found.
        for cursor in merge.cursors.into_values() {
            self.send(&cursor.scan.task.to_string(), cursor.lines, 0).await?;
        }
        merged?;
        let mut followed = merge.followed;
        while !followed.is_empty() {
            tokio::time::sleep(FOLLOW_PERIOD).await;
            for scan in std::mem::take(&mut followed) {
                self.time_left = TIME_MAX;
                // Asked before reading: what was written before the end is then in what we read.
                let has_ended = match runtime.inspect(&container_id(scan.task)).await {
                    Ok(Some(container)) => matches!(container.state, State::Exited(_)),
                    Ok(None) | Err(_) => scan.reader.is_some(),
                };
                let is_over = has_ended || query.end_unix_nanos.is_some_and(is_past);
                let scan = self.scan(scan, runtime, query).await?;
                followed.extend(self.conclude(scan, is_over).await?);
            }
        }
        Ok(())
    }

    /// Sends what the tasks wrote before the request, in the order of time.
    async fn backlog(
        &mut self,
        runtime: &dyn Runtime,
        tasks: &[String],
        query: &Arc<Query>,
        merge: &mut Merge,
    ) -> Result<(), Stop> {
        let mut bytes = 0;
        for task in tasks.iter().filter_map(|id| id.parse().ok()) {
            let mut scan = Scan { task, reader: None, selection: Selection::new(query) };
            let (files, since) = (runtime.log_files(&container_id(task)), query.since_unix_nanos);
            scan = self.step(move || scan.catch_up(files, since).map(|()| scan)).await??;
            bytes +=
                self.refill(Cursor { scan, lines: VecDeque::new(), has_more: true }, merge).await?;
            if bytes > MERGED_BYTES_MAX || merge.cursors.len() >= MERGED_TASKS_MAX {
                self.drain(merge).await?;
                bytes = 0;
            }
        }
        self.drain(merge).await
    }

    async fn drain(&mut self, merge: &mut Merge) -> Result<(), Stop> {
        while let Some((_, mut cursor)) = merge.cursors.pop_first() {
            let until = merge.cursors.keys().next().map_or(u64::MAX, |(time, _)| *time);
            let due = cursor.lines.iter().take_while(|it| it.line.unix_nanos <= until).count();
            self.send(&cursor.scan.task.to_string(), cursor.lines.drain(..due), 0).await?;
            self.refill(cursor, merge).await?;
        }
        Ok(())
    }

    /// Reads until the cursor has a line, and returns it to the merge. The result is the size of what was buffered.
    async fn refill(&mut self, cursor: Cursor, merge: &mut Merge) -> Result<usize, Stop> {
        let Cursor { mut scan, mut lines, mut has_more } = cursor;
        let (task, mut bytes) = (scan.task, 0);
        while lines.is_empty() && has_more {
            (has_more, scan) = self.step(move || scan.read().map(|more| (more, scan))).await??;
            if !has_more {
                if scan.selection.is_cut {
                    let most = TAIL_BYTES_MAX >> 20;
                    let text = format!("gives only the last {most} MiB of the tail of task {task}");
                    self.outlet.notice(text).await;
                }
                scan.selection.end_tail();
                if !merge.follow || scan.selection.is_over {
                    scan.selection.finish();
                }
            }
            bytes = scan.selection.buffered_bytes();
            lines = scan.selection.found();
        }
        if let Some(next) = lines.front() {
            merge.cursors.insert((next.line.unix_nanos, task), Cursor { scan, lines, has_more });
        } else if merge.follow && !scan.selection.is_over {
            merge.followed.push(scan);
        }
        Ok(bytes)
    }

    /// Goes through what the task has written until now.
    async fn scan(
        &mut self,
        mut scan: Scan,
        runtime: &dyn Runtime,
        query: &Query,
    ) -> Result<Scan, Stop> {
        let (files, since) = (runtime.log_files(&container_id(scan.task)), query.since_unix_nanos);
        scan = self.step(move || scan.catch_up(files, since).map(|()| scan)).await??;
        let mut has_more = scan.reader.as_ref().is_some_and(|reader| reader.left() > 0);
        while has_more {
            (has_more, scan) = self.step(move || scan.read().map(|more| (more, scan))).await??;
            self.send(&scan.task.to_string(), scan.selection.found(), 0).await?;
        }
        Ok(scan)
    }

    /// Sends what was found; returns the scan if more may come.
    async fn conclude(&self, mut scan: Scan, is_over: bool) -> Result<Option<Scan>, Stop> {
        let is_over = is_over || scan.selection.is_over;
        if is_over {
            scan.selection.finish();
        }
        self.send(&scan.task.to_string(), scan.selection.found(), 0).await?;
        Ok((!is_over).then_some(scan))
    }

    async fn step<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stop> {
        let begun = Instant::now();
        let done = tokio::time::timeout(self.time_left, async {
            let turn = self.turns.clone().acquire_owned().await;
            // A step cannot be interrupted, so it keeps its turn also when nobody waits for it any more.
            cluster_daemon::blocking(move || (work(), turn).0).await
        });
        let done = done.await.map_err(|_| Stop::Time)?;
        self.time_left = self.time_left.checked_sub(begun.elapsed()).ok_or(Stop::Time)?;
        done.map_err(|error| Stop::Failed(error.to_string()))
    }

    async fn send(
        &self,
        task_id: &str,
        found: impl IntoIterator<Item = Found>,
        kept_until_unix_nanos: u64,
    ) -> Result<(), Stop> {
        let mut lines = Vec::new();
        for Found { line, after_gap, .. } in found {
            let mut line =
                pb::LogLine { after_gap, kept_until_unix_nanos, ..wire_line(task_id, line) };
            // In the same pieces as without a search.
            while line.text.len() > LINE_MAX {
                let rest = line.text.split_off(LINE_MAX);
                let text = std::mem::take(&mut line.text);
                lines.push(pb::LogLine { text, ..line.clone() });
                (line.text, line.after_gap) = (rest, false);
            }
            lines.push(line);
        }
        if self.outlet.lines(lines).await { Ok(()) } else { Err(Stop::Unread) }
    }
}

impl Scan {
    fn catch_up(&mut self, files: Option<LogFiles>, since_unix_nanos: u64) -> io::Result<()> {
        match (&mut self.reader, files) {
            (Some(reader), _) => reader.catch_up().map(drop),
            (None, Some(files)) => self.reader.insert(files.open()?).seek_time(since_unix_nanos),
            (None, None) => Ok(()),
        }
    }

    /// One step; returns whether there may be more.
    fn read(&mut self) -> io::Result<bool> {
        let Some(reader) = &mut self.reader else { return Ok(false) };
        for _ in 0..STEP_CHUNKS {
            match reader.read()? {
                Some(chunk) if !self.selection.is_over => self.selection.take(&chunk),
                _ => return Ok(false),
            }
            // Each task of a merge buffers the lines of its last step.
            if self.selection.has_found() {
                break;
            }
        }
        Ok(true)
    }
}

fn is_past(unix_nanos: u64) -> bool {
    SystemTime::UNIX_EPOCH.elapsed().is_ok_and(|now| now.as_nanos() > unix_nanos.into())
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_turn_counts_as_time_and_a_readers_pause_does_not() {
        let logs = Logs::default();
        let outlet = Outlet { request_id: String::new(), messages: mpsc::channel(1).0 };
        let mut search = Search { turns: &logs.turns, time_left: TIME_MAX, outlet: &outlet };
        let mut others: Vec<_> = std::iter::from_fn(|| logs.turns.try_acquire().ok()).collect();
        assert_eq!(others.len(), 4);
        let one_ends = async {
            tokio::time::sleep(Duration::from_secs(20)).await;
            others.pop();
        };
        assert!(tokio::join!(search.step(|| ()), one_ends).0.is_ok());
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert!(search.step(|| ()).await.is_ok());
        others.extend(logs.turns.try_acquire());
        let begun = Instant::now();
        assert!(matches!(search.step(|| ()).await, Err(Stop::Time)));
        assert_eq!(begun.elapsed().as_secs(), 10);
    }
}
