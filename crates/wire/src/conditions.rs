//! Converts the typed conditions of a task. A message of an older release has none, so they are derived from its texts.

use std::sync::Arc;

use cluster_model::legacy::messages;
use cluster_model::task::{ClosedPorts, Conditions, FailureReason, PendingReason, StatusReason};
use cluster_pb::types::v1::task_conditions::{self as pb, Failure, Reason};
use cluster_pb::types::v1::{Task, TaskConditions};

/// The maximum length of a list of ports that is accepted from a worker.
const MAX_PORTS: usize = 32;

const REASONS: [(StatusReason, Reason); 15] = [
    (StatusReason::Pending(PendingReason::Backoff), Reason::PendingBackoff),
    (StatusReason::Pending(PendingReason::Volume), Reason::PendingVolume),
    (StatusReason::Pending(PendingReason::Resources), Reason::PendingResources),
    (StatusReason::Pending(PendingReason::Placement), Reason::PendingPlacement),
    (StatusReason::Pending(PendingReason::Nodes), Reason::PendingNodes),
    (StatusReason::Pending(PendingReason::Other), Reason::PendingOther),
    (StatusReason::Pulling, Reason::Pulling),
    (StatusReason::PullFailed, Reason::PullFailed),
    (StatusReason::NotListening, Reason::NotListening),
    (StatusReason::NotHealthyYet, Reason::NotHealthyYet),
    (StatusReason::ReadinessUnknown, Reason::ReadinessUnknown),
    (StatusReason::NotReady, Reason::NotReady),
    (StatusReason::Unhealthy, Reason::Unhealthy),
    (StatusReason::FailedGate, Reason::FailedGate),
    (StatusReason::FailedWhileReady, Reason::FailedWhileReady),
];

const FAILURES: [(FailureReason, Failure); 4] = [
    (FailureReason::Unhealthy, Failure::Unhealthy),
    (FailureReason::NotListening, Failure::NotListening),
    (FailureReason::PullFailed, Failure::PullFailed),
    (FailureReason::ImageMismatch, Failure::ImageMismatch),
];

/// Returns the conditions of a task as a client received it.
pub fn of_task(task: &Task) -> Conditions {
    from_pb(task.conditions.as_ref(), &task.message, &task.error)
}

/// Returns `None` for a status without any text, which has no conditions either.
pub fn to_pb(conditions: &Conditions, message: &str, error: &str) -> Option<TaskConditions> {
    let reason = REASONS.iter().find(|(reason, _)| Some(*reason) == conditions.reason);
    let failure = FAILURES.iter().find(|(failure, _)| Some(*failure) == conditions.failure);
    let ports = |ports: &[u16]| ports.iter().copied().map(u32::from).collect();
    (!message.is_empty() || !error.is_empty()).then(|| TaskConditions {
        reason: reason.map_or(Reason::Unspecified, |(_, reason)| *reason).into(),
        failure: failure.map_or(Failure::Unspecified, |(_, failure)| *failure).into(),
        oom_kills: conditions.oom_kills,
        closed_ports: conditions.closed_ports.as_deref().map(|closed| {
            Box::new(pb::ClosedPorts {
                first: closed.first.into(),
                is_loopback_only: closed.is_loopback_only,
                open: ports(&closed.open),
                targets: ports(&closed.targets),
                default_target: closed.default_target.map(u32::from),
            })
        }),
    })
}

/// A reason of a later release is read as none.
pub(crate) fn from_pb(
    conditions: Option<&TaskConditions>,
    message: &str,
    error: &str,
) -> Conditions {
    let Some(conditions) = conditions else {
        let is_silent = message.is_empty() && error.is_empty();
        return if is_silent {
            Conditions::NONE
        } else {
            messages::conditions(Some(message), Some(error))
        };
    };
    let port = |port: &u32| u16::try_from(*port).ok();
    let ports = |ports: &[u32]| ports.iter().filter_map(port).take(MAX_PORTS).collect();
    Conditions {
        reason: REASONS
            .iter()
            .find(|(_, reason)| *reason == conditions.reason())
            .map(|(reason, _)| *reason),
        failure: FAILURES
            .iter()
            .find(|(_, failure)| *failure == conditions.failure())
            .map(|(failure, _)| *failure),
        oom_kills: conditions.oom_kills,
        closed_ports: conditions.closed_ports.as_ref().and_then(|closed| {
            Some(Arc::new(ClosedPorts {
                first: port(&closed.first)?,
                is_loopback_only: closed.is_loopback_only,
                open: ports(&closed.open),
                targets: ports(&closed.targets),
                default_target: closed.default_target.as_ref().and_then(port),
            }))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_survive_the_wire_whatever_the_message_is() {
        let closed = ClosedPorts {
            first: 80,
            is_loopback_only: true,
            open: vec![22],
            targets: vec![81],
            default_target: Some(80),
        };
        for ((reason, _), (failure, _)) in REASONS.into_iter().zip(FAILURES.into_iter().cycle()) {
            let closed_ports = Some(Arc::new(closed.clone()));
            let sent = Conditions {
                reason: Some(reason),
                failure: Some(failure),
                oom_kills: 2,
                closed_ports,
            };
            assert_eq!(from_pb(to_pb(&sent, "text", "").as_ref(), "text", ""), sent);
        }
        let message = "unhealthy, but only in words";
        assert_eq!(
            from_pb(to_pb(&Conditions::NONE, message, "").as_ref(), message, ""),
            Conditions::NONE
        );
    }

    #[test]
    fn conditions_of_an_older_release_are_derived_from_its_message() {
        let task = Task { message: "unhealthy: exit code 1".into(), ..Task::default() };
        assert_eq!(of_task(&task).reason, Some(StatusReason::Unhealthy));
    }
}
