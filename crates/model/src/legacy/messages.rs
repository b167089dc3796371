//! Derives typed conditions from the messages of releases up to 0.3.0, which had no field for them.
//!
//! This is the only place that searches the product's own status messages. It serves older workers and managers, and tasks
//! in the old stored format. Programs of 0.3.0 search for the same phrases, so workers must keep them while a rolling
//! upgrade from that release is supported.

use std::sync::Arc;

use crate::node::NodeDescription;
use crate::service::Service;
use crate::task::{
    ClosedPorts, FailureReason, PendingReason, StatusConditions, StatusReason, Task,
};

const UNHEALTHY: &str = "unhealthy";
const CLOSED_PORT_MARKER: &str = " is published, but ";

/// The first matching prefix counts.
const REASON_PREFIXES: [(&str, StatusReason); 9] = [
    (UNHEALTHY, StatusReason::Unhealthy),
    ("not healthy yet", StatusReason::NotHealthyYet),
    ("not ready: its readiness is not known yet", StatusReason::ReadinessUnknown),
    ("not ready", StatusReason::NotReady),
    ("nothing listens on port ", StatusReason::NotListening),
    ("ended before it had been ready for the update's monitor time", StatusReason::FailedGate),
    ("was ready before it failed", StatusReason::FailedWhileReady),
    ("looking for", StatusReason::Pulling),
    ("pulling", StatusReason::Pulling),
];

/// The first reason with a matching phrase counts, in the order of [`PendingReason`].
const PENDING_PHRASES: [(PendingReason, &[&str]); 5] = [
    (PendingReason::Backoff, &["waits before the next attempt"]),
    (PendingReason::Volume, &["data of volume ", "its volume", "its data", "for data that"]),
    (PendingReason::Resources, &[" insufficient ", " room", "no free address"]),
    (PendingReason::Placement, &["meet constraint", " port ", "allowed per node"]),
    (
        PendingReason::Nodes,
        &[" down", " drained", " paused", "heard from", "trouble of", "no workers"],
    ),
];

/// Returns the conditions that the message and the error of a worker's report describe.
pub fn conditions(message: Option<&str>, error: Option<&str>) -> StatusConditions {
    let message = message.unwrap_or_default();
    let by_prefix = REASON_PREFIXES
        .iter()
        .find(|(prefix, _)| message.starts_with(prefix))
        .map(|(_, reason)| *reason);
    // A count of 1 is written as a word, so a count that does not parse means 1.
    let oom_kills = message
        .split_once("out of memory: the kernel killed ")
        .map(|(_, rest)| rest.split(' ').next().and_then(|count| count.parse().ok()).unwrap_or(1));
    StatusConditions {
        reason: by_prefix.or(is_pull_failure(message).then_some(StatusReason::PullFailed)),
        failure: error.and_then(failure_reason),
        oom_kills: oom_kills.unwrap_or(0),
        closed_ports: closed_ports(message).map(Arc::new),
    }
}

/// Returns the reason that the scheduler's explanation describes.
pub fn pending_reason(message: &str) -> PendingReason {
    let matches = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
    PENDING_PHRASES
        .iter()
        .find(|(_, phrases)| matches(phrases))
        .map_or(PendingReason::Other, |(reason, _)| *reason)
}

/// Strips the prefix `unhealthy:` from a task's status text. Events have recorded the text in this form since 0.3.0.
pub(crate) fn without_unhealthy_label(text: &str) -> &str {
    text.strip_prefix(UNHEALTHY).unwrap_or(text).trim_start_matches([':', ' '])
}

/// The kind of a node's notice. The stored state and the API have only the text, whose prefix encodes the kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeKind {
    /// Explains why the node is unhealthy.
    Unhealthy,
    /// Reports a recent panic of one of the node's processes.
    Panic,
}

impl NodeDescription {
    /// The prefix of a [`NoticeKind::Unhealthy`] notice.
    pub const UNHEALTHY_PREFIX: &str = "unhealthy: ";
    /// The prefix of a [`NoticeKind::Panic`] notice.
    pub const PANIC_PREFIX: &str = "panic in ";
}

impl NoticeKind {
    fn prefix(self) -> &'static str {
        match self {
            Self::Unhealthy => NodeDescription::UNHEALTHY_PREFIX,
            Self::Panic => NodeDescription::PANIC_PREFIX,
        }
    }

    /// Returns a notice of this kind.
    pub fn notice(self, detail: &str) -> String {
        format!("{}{detail}", self.prefix())
    }

    /// Returns the detail of the first notice of this kind.
    pub fn find(self, notices: &[String]) -> Option<&str> {
        notices.iter().find_map(|notice| notice.strip_prefix(self.prefix()))
    }

    pub fn remove(self, notices: &mut Vec<String>) {
        notices.retain(|notice| !notice.starts_with(self.prefix()));
    }
}

/// Returns the time and the cause of the last automatic rollback to `revision`. Only the service's history records them.
pub(crate) fn automatic_rollback(service: &Service, revision: u32) -> Option<(u64, &str)> {
    let prefix = Service::rollback_note(revision, "");
    service.events.iter().rev().find_map(|it| Some((it.at_ms, it.text.strip_prefix(&prefix)?)))
}

/// Inserts the user's name into the stored message of a rollout, which does not name the user.
pub(crate) fn with_user(message: &str, user: &str) -> String {
    message.replace("a user", user)
}

/// Fills in the conditions of a task that was read from an old snapshot.
pub(super) fn derive_conditions(task: &mut Task) {
    if task.status.details.is_absent() {
        return;
    }
    let is_unassigned = task.node.is_none();
    task.status.details.edit(|details| {
        details.conditions = match details.message.as_deref() {
            Some(message) if is_unassigned => StatusReason::Pending(pending_reason(message)).into(),
            message => conditions(message, details.error.as_deref()),
        };
    });
}

fn is_pull_failure(text: &str) -> bool {
    text.contains("registry `") || text.contains("cannot be pulled")
}

fn failure_reason(error: &str) -> Option<FailureReason> {
    if error.starts_with(UNHEALTHY) {
        Some(FailureReason::Unhealthy)
    } else if error.contains(CLOSED_PORT_MARKER) {
        Some(FailureReason::NotListening)
    } else if error.contains("is another image on this node") {
        Some(FailureReason::ImageMismatch)
    } else {
        is_pull_failure(error).then_some(FailureReason::PullFailed)
    }
}

fn closed_ports(message: &str) -> Option<ClosedPorts> {
    let (before, after) = message.split_once(CLOSED_PORT_MARKER)?;
    let open = ["(its programs listen on ", "(open ports: "];
    let open = open.iter().find_map(|label| after.split_once(label)?.1.split_once(')'));
    let list = message.split_once("; closed ports: ").and_then(|(_, list)| list.split(';').next());
    let entries = || list.unwrap_or_default().split(", ");
    Some(ClosedPorts {
        first: before.rsplit(' ').next()?.parse().ok()?,
        is_loopback_only: after.contains("127.0.0.1 only"),
        open: open
            .map_or("", |(list, _)| list)
            .split(", ")
            .filter_map(|port| port.parse().ok())
            .collect(),
        targets: entries().filter_map(|entry| entry.parse().ok()).collect(),
        default_target: entries().find_map(|entry| entry.strip_suffix(" (default)")?.parse().ok()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_0_3_0_yield_their_reason() {
        for (message, reason) in [
            ("unhealthy: exit code 1", Some(StatusReason::Unhealthy)),
            ("not healthy yet", Some(StatusReason::NotHealthyYet)),
            ("not ready: its readiness is not known yet", Some(StatusReason::ReadinessUnknown)),
            ("not ready: HTTP 503", Some(StatusReason::NotReady)),
            ("nothing listens on port 80 yet", Some(StatusReason::NotListening)),
            ("pulling web:1: 1 of 2 layers, 3 of 4 MiB", Some(StatusReason::Pulling)),
            ("registry `ghcr.io` cannot be reached", Some(StatusReason::PullFailed)),
            ("has 20 zombie processes", None),
        ] {
            assert_eq!(conditions(Some(message), None).reason, reason, "{message}");
        }
        assert_eq!(conditions(None, Some("exited with code 1")), StatusConditions::default());
        assert_eq!(
            conditions(None, Some("unhealthy: timeout")).failure,
            Some(FailureReason::Unhealthy)
        );
    }

    #[test]
    fn closed_ports_and_oom_kills_are_found_between_other_warnings() {
        let message = "a; port 80 is published, but nothing listens on it in the container (its programs listen on 22, \
                       3000); closed ports: 80 (default), 9229; out of memory: the kernel killed 3 of its processes";
        let found = conditions(Some(message), None);
        let (open, targets) = (vec![22, 3000], vec![9229]);
        let closed = ClosedPorts {
            first: 80,
            is_loopback_only: false,
            open,
            targets,
            default_target: Some(80),
        };
        assert_eq!((found.closed_ports.as_deref(), found.oom_kills), (Some(&closed), 3));
    }
}
