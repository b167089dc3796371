//! Converts a task's typed conditions to and from protobuf. Older releases send no conditions; the conditions are then
//! derived from the status's message and error.

use std::sync::Arc;

use cluster_model::legacy::messages;
use cluster_model::task::{
    ClosedPorts, FailureReason, PendingReason, StatusConditions, StatusReason,
};
use cluster_pb::types::v1::task_conditions::{self as pb, Failure, Reason};
use cluster_pb::types::v1::{Task, TaskConditions};

/// Maximum number of ports in a list that is accepted from a worker.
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

/// Returns the conditions of a task in an API response.
pub fn from_task(task: &Task) -> StatusConditions {
    from_pb(task.conditions.as_ref(), &task.message, &task.error)
}

/// Encodes the conditions. Returns `None` if `message` and `error` are both empty, because such a status has no
/// conditions.
pub fn to_pb(conditions: &StatusConditions, message: &str, error: &str) -> Option<TaskConditions> {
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

/// Decodes the conditions, or derives them from the texts if they are absent. A reason that a later release added is
/// decoded as `None`.
pub(crate) fn from_pb(
    conditions: Option<&TaskConditions>,
    message: &str,
    error: &str,
) -> StatusConditions {
    let Some(conditions) = conditions else {
        let has_no_text = message.is_empty() && error.is_empty();
        return if has_no_text {
            StatusConditions::NONE
        } else {
            messages::conditions(Some(message), Some(error))
        };
    };
    let port = |port: &u32| u16::try_from(*port).ok();
    let ports = |ports: &[u32]| ports.iter().filter_map(port).take(MAX_PORTS).collect();
    StatusConditions {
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
    fn conditions_round_trip_independently_of_message() {
        let closed = ClosedPorts {
            first: 80,
            is_loopback_only: true,
            open: vec![22],
            targets: vec![81],
            default_target: Some(80),
        };
        for ((reason, _), (failure, _)) in REASONS.into_iter().zip(FAILURES.into_iter().cycle()) {
            let closed_ports = Some(Arc::new(closed.clone()));
            let sent = StatusConditions {
                reason: Some(reason),
                failure: Some(failure),
                oom_kills: 2,
                closed_ports,
            };
            assert_eq!(from_pb(to_pb(&sent, "text", "").as_ref(), "text", ""), sent);
        }
        let message = "unhealthy, but only in words";
        assert_eq!(
            from_pb(to_pb(&StatusConditions::NONE, message, "").as_ref(), message, ""),
            StatusConditions::NONE
        );
    }

    #[test]
    fn missing_conditions_are_derived_from_message() {
        let task = Task { message: "unhealthy: exit code 1".into(), ..Task::default() };
        assert_eq!(from_task(&task).reason, Some(StatusReason::Unhealthy));
    }
}
