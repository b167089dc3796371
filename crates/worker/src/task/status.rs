//! The message of a task's status, together with the typed conditions that it describes.
//!
//! Managers and clients of 0.3.0 recognize a reason by the message's prefix, such as `unhealthy:`, so these prefixes
//! must not change while a rolling upgrade from that release is supported.

use std::sync::Arc;

use cluster_model::StatusReport;
use cluster_model::task::{ClosedPorts, StatusConditions, StatusReason};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusMessage {
    pub text: String,
    pub conditions: StatusConditions,
}

impl StatusMessage {
    /// Creates a message without machine-readable conditions.
    pub fn plain(text: String) -> Self {
        Self { text, conditions: StatusConditions::NONE }
    }

    pub fn new(reason: StatusReason, text: impl Into<String>) -> Self {
        Self { text: text.into(), conditions: reason.into() }
    }

    pub fn unhealthy(cause: &str) -> Self {
        Self::new(StatusReason::Unhealthy, format!("unhealthy: {cause}"))
    }

    pub fn not_healthy_yet(cause: Option<&str>) -> Self {
        let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
        Self::new(StatusReason::NotHealthyYet, format!("not healthy yet{cause}"))
    }

    pub fn not_ready(cause: &str) -> Self {
        Self::new(StatusReason::NotReady, format!("not ready: {cause}"))
    }

    pub fn not_listening(ports: &[u16]) -> Self {
        let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
        Self::new(
            StatusReason::NotListening,
            format!("nothing listens on port {} yet", ports.join(" or ")),
        )
    }

    /// Creates the message for a rollout's new task that exited before it met the rollout's readiness conditions (the
    /// *gate*), or during the monitoring period that follows.
    pub fn failed_gate() -> Self {
        Self::new(
            StatusReason::FailedGate,
            "ended before it had been ready for the update's monitor time",
        )
    }

    pub fn failed_while_ready() -> Self {
        Self::new(StatusReason::FailedWhileReady, "was ready before it failed")
    }

    pub fn oom_kills(count: u64) -> Self {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let processes = if count == 1 { "one".to_owned() } else { count.to_string() };
        let text = format!(
            "out of memory: the kernel killed {processes} of its processes; a higher --limit-memory helps"
        );
        Self { text, conditions: StatusConditions { oom_kills: count, ..StatusConditions::NONE } }
    }

    /// Appends another message. The reason and the first closed port of `self` take precedence.
    pub fn merge(mut self, other: Self) -> Self {
        // A gate and a warning may describe the same closed port.
        if !self.text.ends_with(&other.text) {
            self.text = format!("{}; {}", self.text, other.text);
        }
        let (own, other) = (self.conditions, other.conditions);
        let closed_ports = match (own.closed_ports, other.closed_ports) {
            (Some(own), Some(other)) => Some(Arc::new(ClosedPorts {
                targets: other.targets.clone(),
                default_target: other.default_target,
                ..Arc::unwrap_or_clone(own)
            })),
            (own, other) => own.or(other),
        };
        let oom_kills = own.oom_kills.max(other.oom_kills);
        Self { text: self.text, conditions: StatusConditions { closed_ports, oom_kills, ..own } }
    }

    /// Adds the message, if there is one, to the report.
    pub fn add_to_report(message: Option<Self>, report: StatusReport) -> StatusReport {
        let Some(Self { text, conditions }) = message else { return report };
        StatusReport { message: Some(text.into()), conditions, ..report }
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::legacy::messages;

    use super::*;

    #[test]
    fn older_managers_derive_the_same_conditions_from_the_text() {
        for message in [
            StatusMessage::unhealthy("exit code 1"),
            StatusMessage::not_healthy_yet(None),
            StatusMessage::not_healthy_yet(Some("refused")),
            StatusMessage::not_ready("refused").merge(StatusMessage::oom_kills(1)),
            StatusMessage::not_listening(&[80, 443]),
            StatusMessage::failed_gate(),
            StatusMessage::failed_while_ready().merge(StatusMessage::oom_kills(7)),
        ] {
            assert_eq!(
                messages::conditions(Some(&message.text), None),
                message.conditions,
                "{}",
                message.text
            );
        }
    }
}
