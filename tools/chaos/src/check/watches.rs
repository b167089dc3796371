//! Checks the watch of one service: no repeated or reordered messages, and task states that only move forward.
//!
//! The API sends complete views and may skip some under load. A gap is therefore either a view that omits a write at or
//! below its index (detected by `check::writes`), or a final state that is never delivered (checked at the end of the
//! run).

use std::collections::BTreeMap;

use super::RuleViolation;

/// Non-terminal task states in lifecycle order. All terminal states rank equally, after these.
const STATE_ORDER: [&str; 8] =
    ["new", "pending", "assigned", "accepted", "preparing", "ready", "starting", "running"];
const LOST: &str = "lost";

/// One message of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchMessage {
    pub index: u64,
    pub id: String,
    pub version: u64,
    /// Task id, its version, and its observed state.
    pub tasks: Vec<(String, u64, String)>,
    /// Identifies the content of the message, excluding its index.
    pub digest: u64,
}

/// Checks the messages of one watcher across reconnects.
#[derive(Debug, Default)]
pub struct WatchChecker {
    service: String,
    last: Option<WatchMessage>,
    tasks: BTreeMap<String, (u64, String)>,
    first_of_stream: bool,
}

fn rank(state: &str) -> usize {
    STATE_ORDER.iter().position(|name| *name == state).unwrap_or(STATE_ORDER.len())
}

impl WatchChecker {
    pub fn new(service: impl Into<String>) -> Self {
        Self { service: service.into(), first_of_stream: true, ..Self::default() }
    }

    /// Records that the stream was reopened. The new stream starts with the current view, which may be a repeat.
    pub fn on_reopen(&mut self) {
        self.first_of_stream = true;
    }

    pub fn check_message(&mut self, message: WatchMessage) -> Vec<RuleViolation> {
        let mut violations = Vec::new();
        let mut report = |problem: String| {
            let detail = format!("watch of {}: {problem}", self.service);
            violations.push(RuleViolation::new("watch", detail));
        };
        let first = std::mem::take(&mut self.first_of_stream);
        if let Some(last) = &self.last {
            let (index, before) = (message.index, last.index);
            if index < before {
                report(format!("index {index} after {before}"));
            }
            if !first && index == before {
                report(format!("index {index} twice"));
            }
            if last.id == message.id {
                if !first && last.digest == message.digest {
                    report(format!("the same view at index {before} and {index}"));
                }
                if message.version < last.version {
                    report(format!("version {} after {}", message.version, last.version));
                }
            } else {
                self.tasks.clear();
            }
        }
        for (task, version, state) in &message.tasks {
            let before = self.tasks.insert(task.clone(), (*version, state.clone()));
            let Some((old_version, old_state)) = before else { continue };
            if *version < old_version {
                report(format!("task {task}: version {version} after {old_version}"));
            }
            // The node of a lost task may still report the task's real terminal state.
            let left_terminal_state =
                rank(&old_state) == STATE_ORDER.len() && *state != old_state && old_state != LOST;
            if rank(state) < rank(&old_state) || left_terminal_state {
                report(format!("task {task}: {state} after {old_state}"));
            }
        }
        self.last = Some(message);
        violations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(index: u64, version: u64, state: &str) -> WatchMessage {
        let tasks = vec![("t".to_owned(), index, state.to_owned())];
        WatchMessage { index, id: "a".to_owned(), version, tasks, digest: index }
    }

    fn count_violations(messages: &[WatchMessage]) -> usize {
        let mut checker = WatchChecker::new("web");
        messages.iter().flat_map(|message| checker.check_message(message.clone())).count()
    }

    #[test]
    fn monotonic_messages_are_accepted() {
        let (one, two) = (message(5, 3, "new"), message(7, 3, "running"));
        assert_eq!(count_violations(&[one.clone(), two.clone(), message(9, 8, "failed")]), 0);
        // A reopened stream may start by repeating the last view.
        let mut checker = WatchChecker::new("web");
        checker.check_message(one);
        checker.check_message(two.clone());
        checker.on_reopen();
        assert_eq!(checker.check_message(two), []);
    }

    #[test]
    fn repeated_messages_are_detected() {
        assert!(count_violations(&[message(5, 3, "new"), message(5, 3, "new")]) > 0);
        let repeat = WatchMessage { index: 6, ..message(5, 3, "new") };
        assert_eq!(count_violations(&[message(5, 3, "new"), repeat]), 1);
    }

    #[test]
    fn index_version_and_state_regressions_are_detected() {
        assert!(count_violations(&[message(5, 3, "new"), message(4, 3, "new")]) > 0);
        assert_eq!(count_violations(&[message(5, 3, "new"), message(6, 2, "new")]), 1);
        assert_eq!(count_violations(&[message(5, 3, "running"), message(6, 3, "starting")]), 1);
        assert_eq!(count_violations(&[message(5, 3, "lost"), message(6, 3, "running")]), 1);
        assert_eq!(count_violations(&[message(5, 3, "failed"), message(6, 3, "complete")]), 1);
        assert_eq!(
            count_violations(&[message(5, 3, "lost"), message(6, 3, "shutdown")]),
            0,
            "late report"
        );
        let mut checker = WatchChecker::new("web");
        checker.check_message(message(9, 3, "new"));
        checker.on_reopen();
        assert_eq!(
            checker.check_message(message(8, 3, "new")).len(),
            2,
            "the index and the task's version"
        );
    }
}
