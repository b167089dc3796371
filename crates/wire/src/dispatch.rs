//! Converts the messages between managers and workers: task assignments and status reports. A rollout gate holds the
//! conditions that a new task must meet before it is ready.

use std::sync::Arc;

use cluster_model::rollout_gate::{RolloutGate, RouteCheck};
use cluster_model::{DesiredState, ObservedState, Service, StatusReport, Task};
use cluster_pb::dispatcher::v1 as pb;

use crate::assignment_state::AssignmentState;
use crate::spec::{field_error, task_spec_to_pb};
use crate::states::StateName;
use crate::{DecodeError, conditions};

/// Minimum increase of the Raft term when the cluster is recovered, for example from a snapshot. Ordinary elections
/// between two messages increase the term by less.
pub const RECOVERY_TERM_GAP: u64 = 1000;

/// Maximum length of a report's message or error. Longer texts are truncated.
const MAX_TEXT_CHARS: usize = 512;

/// Builds the assignment of a task for its worker. `with_spec` is false if the worker already has the task's spec.
pub fn assignment_to_pb(
    service: &Service,
    task: &Task,
    state: &AssignmentState,
    with_spec: bool,
) -> pb::Assignment {
    let spec = service.task_spec(task.revision).filter(|_| with_spec);
    pb::Assignment {
        task_id: task.id.to_string(),
        service_id: task.service.to_string(),
        service_name: service.spec.name.clone(),
        stack: service.spec.stack_name().unwrap_or_default().to_owned(),
        slot: task.slot,
        revision: task.revision,
        desired_state: state.desired.to_string(),
        withdrawn: state.withdrawn_at_index,
        spec: spec.map(|spec| task_spec_to_pb(spec)),
        target_ports: state.target_ports.iter().copied().map(u32::from).collect(),
        generic: task
            .extras
            .generic
            .iter()
            .map(|(kind, names)| pb::GenericHold { kind: kind.clone(), names: names.clone() })
            .collect(),
        stop_after_ms: state.stop_after_ms,
        addresses: Vec::new(),
        volumes: Vec::new(),
        gate: None,
        parent_name: String::new(),
        can_sleep: service.can_sleep(),
    }
}

pub fn gate_to_pb(gate: RolloutGate) -> pb::RolloutGate {
    let check = |RouteCheck { port, host, path, is_https }| pb::RouteCheck {
        port: port.into(),
        host,
        path,
        https: is_https,
    };
    pb::RolloutGate {
        route_checks: gate.route_checks.into_iter().map(check).collect(),
        baseline_task: gate.baseline_task.map(|task| task.0),
        is_service_down: gate.is_service_down,
        requires_health: gate.requires_health,
        routed_ports: gate.routed_ports.into_iter().map(u32::from).collect(),
        published_ports: gate.published_ports.into_iter().map(u32::from).collect(),
        timeout_ms: gate.timeout_ms,
        idle_timeout_ms: gate.idle_timeout_ms,
        monitor_ms: gate.monitor_ms,
    }
}

pub fn gate_from_pb(gate: pb::RolloutGate) -> Result<RolloutGate, DecodeError> {
    let ports = |field, ports: Vec<u32>| {
        let ports: Result<_, _> = ports.into_iter().map(u16::try_from).collect();
        ports.map_err(|error| field_error(field, error))
    };
    let check = |pb::RouteCheck { port, host, path, https }| {
        let port = u16::try_from(port).map_err(|error| field_error("gate.route_checks", error))?;
        Ok(RouteCheck { port, host, path, is_https: https })
    };
    Ok(RolloutGate {
        route_checks: gate.route_checks.into_iter().map(check).collect::<Result<_, _>>()?,
        baseline_task: gate.baseline_task.map(cluster_model::TaskId),
        is_service_down: gate.is_service_down,
        requires_health: gate.requires_health,
        routed_ports: ports("gate.routed_ports", gate.routed_ports)?,
        published_ports: ports("gate.published_ports", gate.published_ports)?,
        timeout_ms: gate.timeout_ms,
        idle_timeout_ms: gate.idle_timeout_ms,
        monitor_ms: gate.monitor_ms,
    })
}

pub fn report_from_pb(report: pb::TaskReport) -> Result<StatusReport, DecodeError> {
    let task = report.task_id.parse().map_err(|error| field_error("task_id", error))?;
    let truncate = |truncate: String| -> Option<Arc<str>> {
        (!truncate.is_empty())
            .then(|| truncate.chars().take(MAX_TEXT_CHARS).collect::<String>().into())
    };
    let (message, error) = (truncate(report.message), truncate(report.error));
    let texts = [&message, &error].map(|text| text.as_deref().unwrap_or_default());
    Ok(StatusReport {
        conditions: conditions::from_pb(report.conditions.as_ref(), texts[0], texts[1]),
        task,
        state: parse_observed_state(&report.state)?,
        at_ms: report.at_ms,
        message,
        error,
        exit_code: report.exit_code,
        oom: report.oom,
        ready: report.ready,
        readiness_seq: report.readiness,
    })
}

pub fn report_to_pb(report: &StatusReport) -> pb::TaskReport {
    let text = |text: &Option<Arc<str>>| text.as_deref().unwrap_or("").to_owned();
    let (message, error) = (text(&report.message), text(&report.error));
    pb::TaskReport {
        conditions: conditions::to_pb(&report.conditions, &message, &error),
        task_id: report.task.to_string(),
        state: report.state.to_string(),
        at_ms: report.at_ms,
        message,
        error,
        exit_code: report.exit_code,
        oom: report.oom,
        ready: report.ready,
        readiness: report.readiness_seq,
    }
}

pub fn parse_desired_state(text: &str) -> Result<DesiredState, DecodeError> {
    DesiredState::from_name(text)
        .ok_or_else(|| field_error("desired_state", format!("`{text}` is unknown")))
}

pub fn parse_observed_state(text: &str) -> Result<ObservedState, DecodeError> {
    ObservedState::from_name(text)
        .ok_or_else(|| field_error("observed_state", format!("`{text}` is unknown")))
}
