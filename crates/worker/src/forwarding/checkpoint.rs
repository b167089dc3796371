//! The forwarding progress of one target: the position in each task's log, and the losses that the target has not been
//! notified of. All functions block.
//!
//! The checkpoint is written after each batch without fsync, because an fsync every second would slow down databases on
//! the node. After a power failure, some lines are sent again.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use cluster_runtime::bookmark::{LogBookmark, MissedRecords};
use serde::{Deserialize, Serialize};

use super::source::SourceLabels;
use crate::node::atomic_file;

const FILE_NAME: &str = "ledger.json";
const VERSION: u32 = 1;
/// Maximum number of gaps (unreported losses) that are recorded for individual tasks. Further losses are aggregated for
/// the whole node.
const GAPS_MAX: usize = 1000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetCheckpoint {
    version: u32,
    /// Lines older than this time are not sent.
    pub since_unix_nanos: u64,
    /// The cursor of each task whose log exists, by task ID. `None` means that the task is excluded or finished.
    pub tasks: BTreeMap<String, Option<TaskCursor>>,
    pub gaps: Vec<LogGap>,
    pub sent_lines: u64,
    pub lost_lines: u64,
    /// Number of losses whose line count is unknown.
    pub uncounted_gaps: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCursor {
    pub source: Arc<SourceLabels>,
    /// The position after the last forwarded line, or `None` while the log is empty.
    #[serde(rename = "place")]
    pub position: Option<CursorPosition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorPosition {
    /// The position in the task's log files.
    pub bookmark: LogBookmark,
    /// The timestamp that the last line was sent with.
    pub unix_nanos: u64,
}

/// Lost lines that the target has not been notified of yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogGap {
    pub source: Arc<SourceLabels>,
    pub cause: GapCause,
    /// Number of lost lines, or `None` if it is unknown.
    pub lines: MissedRecords,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GapCause {
    /// The log file was rotated away before its lines were sent.
    Rotated,
    /// The task's log was deleted before its lines were sent.
    Deleted,
    /// The target rejected the lines.
    Refused,
}

impl TargetCheckpoint {
    /// Loads the checkpoint. Without a usable file, forwarding restarts with all lines since `since_unix_nanos`.
    pub fn load(dir: &Path, since_unix_nanos: u64) -> Self {
        let path = dir.join(FILE_NAME);
        let read = atomic_file::read(&path).map_err(|error| cluster_daemon::error_chain(&error));
        let parse = |bytes: Vec<u8>| match serde_json::from_slice::<Self>(&bytes) {
            Ok(checkpoint) if checkpoint.version == VERSION => Ok(checkpoint),
            Ok(checkpoint) => Err(format!("it has version {}", checkpoint.version)),
            Err(error) => Err(error.to_string()),
        };
        let loaded = read.and_then(|bytes| bytes.map(parse).transpose()).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "failed to load the checkpoint of a log target; lines may be sent twice");
            None
        });
        loaded.unwrap_or(Self { version: VERSION, since_unix_nanos, ..Self::default() })
    }

    pub fn store(&self, dir: &Path) -> Result<(), atomic_file::FileError> {
        atomic_file::replace_unsynced(
            &dir.join(FILE_NAME),
            &serde_json::to_vec(self).unwrap_or_default(),
        )
    }

    /// Counts lost lines, and records a gap so that the target gets a loss notice.
    pub fn record_loss(
        &mut self,
        source: &Arc<SourceLabels>,
        cause: GapCause,
        lines: MissedRecords,
    ) {
        match lines {
            Some(0) => return,
            Some(lines) => self.lost_lines += lines,
            None => self.uncounted_gaps += 1,
        }
        let source = match self.gaps.len() {
            ..GAPS_MAX => source.clone(),
            _ => Arc::new(SourceLabels::for_node(&source.node)),
        };
        let can_merge = |gap: &&mut LogGap| {
            gap.source == source && gap.cause == cause && gap.lines.is_some() == lines.is_some()
        };
        match self.gaps.iter_mut().find(can_merge) {
            Some(gap) => gap.lines = gap.lines.zip(lines).map(|(earlier, more)| earlier + more),
            None => self.gaps.push(LogGap { source, cause, lines }),
        }
    }
}

impl LogGap {
    /// Returns the text of the loss notice, which is sent in place of the missing lines.
    pub fn notice_text(&self) -> String {
        let amount = match self.lines {
            Some(1) => "1 line".to_owned(),
            Some(lines) => format!("{lines} lines"),
            None => "an unknown number of lines".to_owned(),
        };
        let reason = match self.cause {
            GapCause::Rotated => "the log rotated first",
            GapCause::Deleted => "the task was removed first",
            GapCause::Refused => "refused by this target",
        };
        format!("[cluster] lost {amount} of {}: {reason}", self.source.task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = r#"{"version":1,"since_unix_nanos":5,"tasks":{"a":{"source":{"service":"web","stack":"","task":"web.1","task_id":"a","node":"n"},"place":{"bookmark":{"file":6,"offset":70,"number":2},"unix_nanos":7}},"b":null},"gaps":[{"source":{"service":"web","stack":"","task":"web.1","task_id":"a","node":"n"},"cause":"rotated","lines":3}],"sent_lines":2,"lost_lines":3,"uncounted_gaps":0}"#;

    #[test]
    fn format_is_stable_and_unusable_file_is_reset() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, path) = (dir.path(), dir.path().join(FILE_NAME));
        let fresh = TargetCheckpoint::load(dir, 9);
        assert_eq!((fresh.since_unix_nanos, fresh.tasks.len()), (9, 0));
        std::fs::write(&path, STORED).unwrap();
        TargetCheckpoint::load(dir, 9).store(dir).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), STORED);
        for unusable in ["", &STORED[..90], &STORED.replace("\"version\":1", "\"version\":2")] {
            std::fs::write(&path, unusable).unwrap();
            assert_eq!(TargetCheckpoint::load(dir, 9), fresh);
        }
    }

    #[test]
    fn gaps_are_bounded_and_keep_their_sum() {
        let mut checkpoint = TargetCheckpoint::default();
        for task in 0..3000 {
            let source = SourceLabels { task_id: task.to_string(), ..SourceLabels::for_node("n") };
            checkpoint.record_loss(&Arc::new(source), GapCause::Deleted, Some(2));
        }
        let in_gaps: u64 = checkpoint.gaps.iter().filter_map(|gap| gap.lines).sum();
        assert_eq!(
            (checkpoint.gaps.len(), in_gaps, checkpoint.lost_lines),
            (GAPS_MAX + 1, 6000, 6000)
        );
    }
}
