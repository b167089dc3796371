//! Executes a log search, in the log files of local tasks or in the *last lines*: the recent output of another node's
//! tasks, which is replicated to this worker.
//!
//! The work runs in short steps on blocking threads, and a semaphore limits the concurrent steps on a worker. While a
//! search waits for a slow reader, it holds no permit and its time budget is not charged.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::logs::{LogFileReader, LogFiles};
use cluster_runtime::{ContainerState, Runtime};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::selection::{LineSelector, MAX_TAIL_BYTES, SearchQuery, SelectedLine};
use super::{LogResponseStream, LogService, MAX_LINE_BYTES, line_to_pb};
use crate::node::{Node, container_id};

/// Maximum number of concurrent search steps on a worker.
pub const MAX_CONCURRENT_STEPS: usize = 4;
/// Time budget for searching the backlog (the lines written before the request), and then for each poll of a followed
/// task.
const TIME_BUDGET: Duration = Duration::from_secs(30);
/// Number of file chunks read in one step, one megabyte in total.
const CHUNKS_PER_STEP: usize = 16;
/// Tasks are merged by timestamp in groups. These two limits bound a group's open files and buffered lines.
const MAX_MERGED_TASKS: usize = 256;
const MAX_MERGED_BYTES: usize = 2 * MAX_TAIL_BYTES;
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);
const NANOS_PER_MS: u64 = 1_000_000;

/// The reason why a search ended early. Users see each message after the worker's name.
#[derive(Debug, thiserror::Error)]
enum SearchError {
    #[error("gave up its search after {} s: lines are missing; search a shorter time", TIME_BUDGET.as_secs())]
    TimedOut,
    #[error("cannot search: {0}")]
    Failed(String),
    #[error("has no reader")]
    ReaderGone,
}

impl From<io::Error> for SearchError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

pub async fn run(
    node: &Node,
    logs: &LogService,
    request: pb::LogRequest,
    response: &LogResponseStream,
) {
    let mut search = LogSearch { permits: &logs.search_permits, time_left: TIME_BUDGET, response };
    let searching = async {
        let request_copy = request.clone();
        let query = Arc::new(search.run_step(move || build_query(&request_copy)).await??);
        search.search_last_lines(logs, &request.kept, &query).await?;
        search.search_files(&*node.drivers.runtime, &request, &query).await
    };
    if let Err(error) = searching.await {
        response.send_notice(error.to_string()).await;
    }
}

fn build_query(request: &pb::LogRequest) -> Result<SearchQuery, SearchError> {
    let search = request.search.clone().unwrap_or_default();
    let pattern = cluster_wire::search::compile_pattern(&search);
    let nanos = |ms: u64| ms.saturating_mul(NANOS_PER_MS);
    Ok(SearchQuery {
        pattern: pattern.map_err(|failure| SearchError::Failed(failure.to_string()))?,
        lines_before: search.lines_before as usize,
        lines_after: search.lines_after as usize,
        since_unix_nanos: nanos(request.since_ms),
        end_unix_nanos: (search.until_ms > 0).then(|| nanos(search.until_ms.saturating_add(1))),
        tail: request.tail.map(|tail| usize::try_from(tail).unwrap_or(usize::MAX)),
    })
}

struct LogSearch<'a> {
    permits: &'a Arc<Semaphore>,
    time_left: Duration,
    response: &'a LogResponseStream,
}

/// The progress of a search in one task's log files.
struct TaskScan {
    task: TaskId,
    /// `None` until the task has a container.
    reader: Option<LogFileReader>,
    selector: LineSelector,
}

/// A scan with buffered lines that are waiting to be merged.
struct MergeCursor {
    scan: TaskScan,
    lines: VecDeque<SelectedLine>,
    /// Whether the scan has more backlog to read.
    has_more: bool,
}

/// The state of a merge of several tasks' lines by timestamp.
#[derive(Default)]
struct MergeState {
    follow: bool,
    /// Cursors ordered by the timestamp of their next line.
    cursors: BTreeMap<(u64, TaskId), MergeCursor>,
    /// Scans that have sent their backlog and are now polled for new lines.
    followed_scans: Vec<TaskScan>,
}

impl LogSearch<'_> {
    async fn search_last_lines(
        &mut self,
        logs: &LogService,
        tasks: &[pb::KeptTask],
        query: &Arc<SearchQuery>,
    ) -> Result<(), SearchError> {
        for pb::KeptTask { node_id, task_id } in tasks {
            let Some(stored) = logs.last_lines.get(node_id, task_id) else { continue };
            let mut selector = LineSelector::new(query);
            let select = move || {
                selector.feed(&stored);
                selector.finish();
                let newest = cluster_runtime::logs::parse_records(&stored).last();
                (selector.take_selected(), newest.map_or(0, |record| record.unix_nanos))
            };
            let (found, newest_record_nanos) = self.run_step(select).await?;
            self.send(task_id, found, newest_record_nanos).await?;
        }
        Ok(())
    }

    async fn search_files(
        &mut self,
        runtime: &dyn Runtime,
        request: &pb::LogRequest,
        query: &Arc<SearchQuery>,
    ) -> Result<(), SearchError> {
        let mut merge = MergeState { follow: request.follow, ..MergeState::default() };
        let backlog_result = self.send_backlog(runtime, &request.task_ids, query, &mut merge).await;
        // Send the buffered lines even if the search has timed out.
        for cursor in merge.cursors.into_values() {
            self.send(&cursor.scan.task.to_string(), cursor.lines, 0).await?;
        }
        backlog_result?;
        let mut followed = merge.followed_scans;
        while !followed.is_empty() {
            tokio::time::sleep(FOLLOW_INTERVAL).await;
            for scan in std::mem::take(&mut followed) {
                self.time_left = TIME_BUDGET;
                // Check for an exit before reading, so that the read includes everything written before the exit.
                let has_ended = match runtime.inspect(&container_id(scan.task)).await {
                    Ok(Some(container)) => matches!(container.state, ContainerState::Exited(_)),
                    Ok(None) | Err(_) => scan.reader.is_some(),
                };
                let is_finished = has_ended || query.end_unix_nanos.is_some_and(is_past);
                let scan = self.poll_task(scan, runtime, query).await?;
                followed.extend(self.flush_scan(scan, is_finished).await?);
            }
        }
        Ok(())
    }

    /// Sends the lines that the tasks wrote before the request, in timestamp order.
    async fn send_backlog(
        &mut self,
        runtime: &dyn Runtime,
        tasks: &[String],
        query: &Arc<SearchQuery>,
        merge: &mut MergeState,
    ) -> Result<(), SearchError> {
        let mut bytes = 0;
        for task in tasks.iter().filter_map(|id| id.parse().ok()) {
            let mut scan = TaskScan { task, reader: None, selector: LineSelector::new(query) };
            let (files, since) = (runtime.log_files(&container_id(task)), query.since_unix_nanos);
            scan = self.run_step(move || scan.catch_up(files, since).map(|()| scan)).await??;
            bytes += self
                .refill(MergeCursor { scan, lines: VecDeque::new(), has_more: true }, merge)
                .await?;
            if bytes > MAX_MERGED_BYTES || merge.cursors.len() >= MAX_MERGED_TASKS {
                self.drain_merge(merge).await?;
                bytes = 0;
            }
        }
        self.drain_merge(merge).await
    }

    async fn drain_merge(&mut self, merge: &mut MergeState) -> Result<(), SearchError> {
        while let Some((_, mut cursor)) = merge.cursors.pop_first() {
            let next_cursor_time = merge.cursors.keys().next().map_or(u64::MAX, |(time, _)| *time);
            let ready_count =
                cursor.lines.iter().take_while(|l| l.line.unix_nanos <= next_cursor_time).count();
            self.send(&cursor.scan.task.to_string(), cursor.lines.drain(..ready_count), 0).await?;
            self.refill(cursor, merge).await?;
        }
        Ok(())
    }

    /// Reads until the cursor has a line, then puts the cursor back into the merge. Returns the number of bytes
    /// buffered.
    async fn refill(
        &mut self,
        cursor: MergeCursor,
        merge: &mut MergeState,
    ) -> Result<usize, SearchError> {
        let MergeCursor { mut scan, mut lines, mut has_more } = cursor;
        let (task, mut bytes) = (scan.task, 0);
        while lines.is_empty() && has_more {
            (has_more, scan) =
                self.run_step(move || scan.read().map(|more| (more, scan))).await??;
            if !has_more {
                if scan.selector.is_truncated {
                    let limit = MAX_TAIL_BYTES >> 20;
                    let text =
                        format!("gives only the last {limit} MiB of the tail of task {task}");
                    self.response.send_notice(text).await;
                }
                scan.selector.end_backlog();
                if !merge.follow || scan.selector.is_past_end {
                    scan.selector.finish();
                }
            }
            bytes = scan.selector.buffered_bytes();
            lines = scan.selector.take_selected();
        }
        if let Some(next) = lines.front() {
            merge
                .cursors
                .insert((next.line.unix_nanos, task), MergeCursor { scan, lines, has_more });
        } else if merge.follow && !scan.selector.is_past_end {
            merge.followed_scans.push(scan);
        }
        Ok(bytes)
    }

    /// Searches the output that the task has written since the last poll, and sends the matches.
    async fn poll_task(
        &mut self,
        mut scan: TaskScan,
        runtime: &dyn Runtime,
        query: &SearchQuery,
    ) -> Result<TaskScan, SearchError> {
        let (files, since) = (runtime.log_files(&container_id(scan.task)), query.since_unix_nanos);
        scan = self.run_step(move || scan.catch_up(files, since).map(|()| scan)).await??;
        let mut has_more = scan.reader.as_ref().is_some_and(|reader| reader.remaining_bytes() > 0);
        while has_more {
            (has_more, scan) =
                self.run_step(move || scan.read().map(|more| (more, scan))).await??;
            self.send(&scan.task.to_string(), scan.selector.take_selected(), 0).await?;
        }
        Ok(scan)
    }

    /// Sends the remaining selected lines. Returns the scan if it may produce more.
    async fn flush_scan(
        &self,
        mut scan: TaskScan,
        is_finished: bool,
    ) -> Result<Option<TaskScan>, SearchError> {
        let is_finished = is_finished || scan.selector.is_past_end;
        if is_finished {
            scan.selector.finish();
        }
        self.send(&scan.task.to_string(), scan.selector.take_selected(), 0).await?;
        Ok((!is_finished).then_some(scan))
    }

    async fn run_step<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, SearchError> {
        let start = Instant::now();
        let result = tokio::time::timeout(self.time_left, async {
            let permit = self.permits.clone().acquire_owned().await;
            // A step cannot be cancelled, so it holds its permit until it finishes, even if the caller has timed out.
            cluster_daemon::run_blocking(move || (work(), permit).0).await
        });
        let result = result.await.map_err(|_| SearchError::TimedOut)?;
        self.time_left =
            self.time_left.checked_sub(start.elapsed()).ok_or(SearchError::TimedOut)?;
        result.map_err(|error| SearchError::Failed(error.to_string()))
    }

    /// Sends the lines. `kept_until_unix_nanos` is the time of the newest replicated last line, or 0 for a local task.
    async fn send(
        &self,
        task_id: &str,
        found: impl IntoIterator<Item = SelectedLine>,
        kept_until_unix_nanos: u64,
    ) -> Result<(), SearchError> {
        let mut lines = Vec::new();
        for SelectedLine { line, after_gap, .. } in found {
            let mut line =
                pb::LogLine { after_gap, kept_until_unix_nanos, ..line_to_pb(task_id, line) };
            // Split long lines at the same length as a log request without a search does.
            while line.text.len() > MAX_LINE_BYTES {
                let rest = line.text.split_off(MAX_LINE_BYTES);
                let text = std::mem::take(&mut line.text);
                lines.push(pb::LogLine { text, ..line.clone() });
                (line.text, line.after_gap) = (rest, false);
            }
            lines.push(line);
        }
        if self.response.send_lines(lines).await { Ok(()) } else { Err(SearchError::ReaderGone) }
    }
}

impl TaskScan {
    /// Extends the scan to the current end of the log. If the log is not open yet, opens it at `since_unix_nanos`.
    fn catch_up(&mut self, files: Option<LogFiles>, since_unix_nanos: u64) -> io::Result<()> {
        match (&mut self.reader, files) {
            (Some(reader), _) => reader.refresh_length().map(drop),
            (None, Some(files)) => self.reader.insert(files.open()?).seek_time(since_unix_nanos),
            (None, None) => Ok(()),
        }
    }

    /// Reads one step's worth of chunks. Returns whether there may be more.
    fn read(&mut self) -> io::Result<bool> {
        let Some(reader) = &mut self.reader else { return Ok(false) };
        for _ in 0..CHUNKS_PER_STEP {
            match reader.read()? {
                Some(chunk) if !self.selector.is_past_end => self.selector.feed(&chunk),
                _ => return Ok(false),
            }
            // Stop early, because every task in a merge buffers the lines of its last step.
            if self.selector.has_selected() {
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
    async fn time_budget_counts_permit_waits_but_not_reader_stalls() {
        let logs = LogService::default();
        let response =
            LogResponseStream { request_id: String::new(), messages: mpsc::channel(1).0 };
        let mut search = LogSearch {
            permits: &logs.search_permits,
            time_left: TIME_BUDGET,
            response: &response,
        };
        let mut held: Vec<_> =
            std::iter::from_fn(|| logs.search_permits.try_acquire().ok()).collect();
        assert_eq!(held.len(), 4);
        let release_one = async {
            tokio::time::sleep(Duration::from_secs(20)).await;
            held.pop();
        };
        assert!(tokio::join!(search.run_step(|| ()), release_one).0.is_ok());
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert!(search.run_step(|| ()).await.is_ok());
        held.extend(logs.search_permits.try_acquire());
        let start = Instant::now();
        assert!(matches!(search.run_step(|| ()).await, Err(SearchError::TimedOut)));
        assert_eq!(start.elapsed().as_secs(), 10);
    }
}
