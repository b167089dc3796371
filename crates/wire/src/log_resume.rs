//! Tracks the last delivered log line of each task, so that a stream can resume on another manager without duplicates.
//!
//! Lines have no sequence numbers, and many share a timestamp. A task's lines always arrive in the same order, so a
//! position consists of the latest timestamp and the number of lines delivered with that timestamp.

use std::collections::HashMap;

use cluster_pb::control::v1::{LogLine, LogPosition};

/// Number of tasks that remain after an eviction. Eviction starts at twice this number, and drops the tasks whose last
/// line is oldest, because they terminated long ago.
const RETAINED_TASKS: usize = 10_000;

#[derive(Default)]
pub struct LogDeduplicator(HashMap<String, TaskLogPosition>);

#[derive(Default)]
struct TaskLogPosition {
    unix_nanos: u64,
    /// Number of delivered lines with this timestamp.
    line_count: u64,
    /// Number of these lines that the resumed stream has yet to repeat, or `None` if the stream is past them.
    pending_repeats: Option<u64>,
}

impl LogDeduplicator {
    /// Records the line, and returns false if it was already delivered.
    pub fn is_new(&mut self, line: &LogLine) -> bool {
        if self.0.len() >= 2 * RETAINED_TASKS && !self.0.contains_key(&line.task_id) {
            self.evict_oldest();
        }
        let last = self.0.entry(line.task_id.clone()).or_default();
        if let Some(remaining) = last.pending_repeats {
            if line.unix_nanos < last.unix_nanos {
                return false;
            }
            let is_repeat = line.unix_nanos == last.unix_nanos && remaining > 0;
            last.pending_repeats =
                if is_repeat && remaining > 1 { Some(remaining - 1) } else { None };
            if is_repeat {
                return false;
            }
        }
        if line.unix_nanos != last.unix_nanos {
            *last = TaskLogPosition { unix_nanos: line.unix_nanos, ..TaskLogPosition::default() };
        }
        last.line_count += 1;
        true
    }

    /// Returns the positions from which a new stream resumes, and prepares to skip the lines that it repeats.
    pub fn resume_positions(&mut self) -> Vec<LogPosition> {
        let position = |(task_id, last): (&String, &mut TaskLogPosition)| {
            last.pending_repeats = Some(last.line_count);
            LogPosition { task_id: task_id.clone(), unix_nanos: last.unix_nanos }
        };
        self.0.iter_mut().map(position).collect()
    }

    fn evict_oldest(&mut self) {
        let mut times: Vec<u64> = self.0.values().map(|last| last.unix_nanos).collect();
        let (_, median, _) = times.select_nth_unstable(RETAINED_TASKS);
        let median = *median;
        self.0.retain(|_, last| last.unix_nanos >= median);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(task: usize, unix_nanos: u64, text: &str) -> LogLine {
        let text = text.as_bytes().to_vec();
        LogLine { task_id: task.to_string(), unix_nanos, text, ..Default::default() }
    }

    fn delivered(dedup: &mut LogDeduplicator, lines: &[LogLine]) -> String {
        let new = lines.iter().filter(|line| dedup.is_new(line));
        new.map(|line| String::from_utf8_lossy(&line.text).into_owned()).collect()
    }

    #[test]
    fn stream_resumes_between_lines_with_equal_timestamps() {
        // The last line was written after the clock was set back.
        let all =
            [line(1, 5, "a"), line(1, 7, "b"), line(1, 7, "c"), line(1, 7, "d"), line(1, 2, "e")];
        for interrupted_at in 0..=all.len() {
            for resumed_from in 0..=interrupted_at.min(1) {
                let mut dedup = LogDeduplicator::default();
                let before = delivered(&mut dedup, &all[..interrupted_at]);
                dedup.resume_positions();
                let after = delivered(&mut dedup, &all[resumed_from..]);
                if interrupted_at < all.len() {
                    assert_eq!(before + &after, "abcde", "{interrupted_at} {resumed_from}");
                }
            }
        }
    }

    #[test]
    fn tasks_are_deduplicated_independently() {
        let mut dedup = LogDeduplicator::default();
        assert_eq!(delivered(&mut dedup, &[line(1, 9, "a")]), "a");
        let positions = dedup.resume_positions();
        assert_eq!((positions.len(), positions[0].unix_nanos), (1, 9));
        assert_eq!(
            delivered(&mut dedup, &[line(2, 3, "b"), line(1, 9, "a"), line(1, 9, "c")]),
            "bc"
        );
    }

    #[test]
    fn number_of_tracked_tasks_is_bounded() {
        let mut dedup = LogDeduplicator::default();
        for task in 0..3 * RETAINED_TASKS {
            dedup.is_new(&line(task, 1 + task as u64, "x"));
        }
        assert!(dedup.0.len() <= 2 * RETAINED_TASKS);
        assert!(dedup.0.contains_key(&(3 * RETAINED_TASKS - 1).to_string()));
    }
}
