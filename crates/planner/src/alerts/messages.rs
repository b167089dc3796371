//! Formats tasks, durations and times for alert messages.

use cluster_model::{ObservedState, State, Task};

use super::{HOUR_MS, MINUTE_MS, SECOND_MS};
use crate::schedule::task_name;

const DAY_MS: u64 = 24 * HOUR_MS;
const MAX_LINE_CHARS: usize = 300;

/// Returns the text on one line and truncated, because it may contain errors from registries and health checks.
pub(super) fn single_line(text: &str) -> String {
    let mut chars = text.trim_end().chars().map(|c| if c.is_control() { ' ' } else { c });
    let mut line: String = chars.by_ref().take(MAX_LINE_CHARS).collect();
    line.extend(chars.next().map(|_| '…'));
    line
}

pub(super) fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats the time of day. The time zone is included because readers may be anywhere.
pub(super) fn format_time_of_day(at_ms: u64) -> String {
    let (hour, minute) = (at_ms % DAY_MS / HOUR_MS, at_ms % HOUR_MS / MINUTE_MS);
    format!("{hour:02}:{minute:02}:{:02} UTC", at_ms % MINUTE_MS / SECOND_MS)
}

/// Describes a task's failure, such as `api.2 ended on worker-3 at 14:20:40 UTC: exited with code 1`.
pub(super) fn describe_failure(state: &State, task: &Task) -> String {
    let (status, name) = (&task.status, task_name(state, task));
    let node = task.node.and_then(|node| state.node(node));
    let location = node.map(|node| format!(" on {}", node.name)).unwrap_or_default();
    if !status.state.is_terminal() {
        let message = status.details.message.as_deref();
        return match message {
            Some(message) if task.is_unhealthy() => format!("{name}{location} is {message}"),
            Some(message) => format!("{name}{location}: {message}"),
            None => format!("{name}{location} is not ready"),
        };
    }
    let verb = if status.state == ObservedState::Rejected { "could not start" } else { "ended" };
    let reason = match (&status.details.error, status.details.exit_code) {
        (Some(error), _) => format!(": {error}"),
        (None, Some(code)) => format!(": exited with code {code}"),
        (None, None) => String::new(),
    };
    format!("{name} {verb}{location} at {}{reason}", format_time_of_day(status.at_ms))
}

/// Describes a pending task, such as `db.1 has no node: its data is on worker-2`.
pub(super) fn describe_pending(state: &State, task: &Task) -> String {
    let reason = task.status.details.message.as_ref().map(|reason| format!(": {reason}"));
    format!("{} has no node{}", task_name(state, task), reason.unwrap_or_default())
}
