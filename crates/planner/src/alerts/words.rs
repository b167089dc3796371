//! Tasks, spans and moments in the words of messages.

use cluster_model::{Observed, State, Task};

use super::{HOUR_MS, MINUTE_MS, SECOND_MS};
use crate::schedule::name;

const DAY_MS: u64 = 24 * HOUR_MS;
const LINE_CHARS_MAX: usize = 300;

/// On one line, and bounded: errors come from registries and health checks.
pub(super) fn line(text: &str) -> String {
    let mut chars = text.trim_end().chars().map(|c| if c.is_control() { ' ' } else { c });
    let mut line: String = chars.by_ref().take(LINE_CHARS_MAX).collect();
    line.extend(chars.next().map(|_| '…'));
    line
}

pub(super) fn counted(count: usize, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

/// The time of day. Readers are anywhere, so it names its zone.
pub(super) fn clock(at_ms: u64) -> String {
    let (hour, minute) = (at_ms % DAY_MS / HOUR_MS, at_ms % HOUR_MS / MINUTE_MS);
    format!("{hour:02}:{minute:02}:{:02} UTC", at_ms % MINUTE_MS / SECOND_MS)
}

/// `api.2 ended on worker-3 at 14:20:40 UTC: exited with code 1`
pub(super) fn failure(state: &State, task: &Task) -> String {
    let (status, name) = (&task.status, name(state, task));
    let node = task.node.and_then(|node| state.node(node));
    let place = node.map(|node| format!(" on {}", node.name)).unwrap_or_default();
    if !status.state.is_terminal() {
        let message = status.details.message.as_deref();
        return match message {
            Some(message) if task.is_unhealthy() => format!("{name}{place} is {message}"),
            Some(message) => format!("{name}{place}: {message}"),
            None => format!("{name}{place} is not ready"),
        };
    }
    let what = if status.state == Observed::Rejected { "could not start" } else { "ended" };
    let why = match (&status.details.error, status.details.exit_code) {
        (Some(error), _) => format!(": {error}"),
        (None, Some(code)) => format!(": exited with code {code}"),
        (None, None) => String::new(),
    };
    format!("{name} {what}{place} at {}{why}", clock(status.at_ms))
}

/// `db.1 has no node: its data is on worker-2`
pub(super) fn waiting(state: &State, task: &Task) -> String {
    let why = task.status.details.message.as_ref().map(|why| format!(": {why}"));
    format!("{} has no node{}", name(state, task), why.unwrap_or_default())
}
