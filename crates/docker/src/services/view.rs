//! Renders a service as Docker's JSON. This module does no I/O.

use cluster_pb::control::v1::Network;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_pb::types::v1::{NetworkAddress, Service, ServiceSpec};
use cluster_wire::states::{HasState, RolloutKind, RolloutState};
use serde_json::{Value, json};

use crate::access::CallerRights;
use crate::mirror::ClusterSnapshot;
use crate::spec::{self, Port, Spec};
use crate::time::format_time;

pub struct ServiceRenderer<'a> {
    pub objects: &'a ClusterSnapshot,
    pub networks: &'a [Network],
    pub rights: &'a CallerRights,
}

impl ServiceRenderer<'_> {
    pub fn render(&self, service: &Service, insert_defaults: bool) -> Value {
        let mut current = spec::to_docker_spec(service, self.networks);
        let previous_task = self.objects.task_spec_at(&service.id, service.previous);
        let mut previous = spec::previous_spec(service, &current, previous_task, self.networks)
            .map(|before| before.spec);
        for spec in previous.iter_mut().chain([&mut current]) {
            spec::redact(&mut spec.task_template, self.rights);
        }
        if insert_defaults {
            spec::insert_defaults(&mut current);
        }
        let job_status = service.run.as_ref().map(|run| {
            json!({ "JobIteration": { "Index": service.revision }, "LastExecution": format_time(run.started_at_ms) })
        });
        let mut rendered = json!({
            "ID": service.id,
            "CreatedAt": format_time(service.created_at_ms),
            "UpdatedAt": format_time(service.updated_at_ms),
            "Spec": current,
            "PreviousSpec": previous,
        });
        rendered["Version"] = json!({ "Index": service.version });
        rendered["Endpoint"] = self.endpoint(service, &current);
        rendered["UpdateStatus"] = update_status(service, &current.name, self.rights).into();
        rendered["JobStatus"] = job_status.into();
        rendered
    }

    fn endpoint(&self, service: &Service, current: &Spec) -> Value {
        let endpoint_spec = current.endpoint_spec.clone().unwrap_or_default();
        let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
        let ports = service.ports.iter().chain(task.into_iter().flat_map(|task| &task.host_ports));
        let with_name = |mut port: Port| {
            let is_same_port = |spec_port: &&Port| {
                (spec_port.target_port, &spec_port.protocol) == (port.target_port, &port.protocol)
                    && [0, port.published_port].contains(&spec_port.published_port)
            };
            port.name = endpoint_spec
                .ports
                .iter()
                .find(is_same_port)
                .map(|spec_port| spec_port.name.clone())
                .unwrap_or_default();
            port
        };
        let ports: Vec<Port> = ports.map(spec::port).map(with_name).collect();
        let addresses = service.addresses.iter().filter(|_| endpoint_spec.mode != "dnsrr");
        let address_json = |entry: &NetworkAddress| {
            let cidr = spec::cidr(entry, self.networks);
            json!({ "Addr": cidr, "NetworkID": entry.network_id })
        };
        let addresses: Vec<Value> = addresses.map(address_json).collect();
        json!({
            "Spec": endpoint_spec,
            "Ports": (!ports.is_empty()).then_some(ports),
            "VirtualIPs": (!addresses.is_empty()).then_some(addresses),
        })
    }
}

/// Returns the service's mode as the `mode` filter spells it.
pub fn mode(spec: &ServiceSpec) -> &'static str {
    match spec.mode() {
        Mode::Unspecified | Mode::Replicated => "replicated",
        Mode::Global => "global",
        Mode::ReplicatedJob => "replicated-job",
        Mode::GlobalJob => "global-job",
    }
}

pub fn task_counts_json(service: &Service) -> Value {
    // For a job, Docker counts as desired only the tasks that may run now.
    let desired = match service.spec.as_ref().map(|spec| (spec.mode(), spec.max_concurrent)) {
        Some((Mode::ReplicatedJob, max_concurrent @ 1..)) => max_concurrent,
        Some((Mode::GlobalJob, _)) => service.desired.saturating_sub(service.completed),
        _ => service.desired,
    };
    let completed = if service.run.is_some() { service.completed } else { 0 };
    json!({ "RunningTasks": service.running, "DesiredTasks": desired, "CompletedTasks": completed })
}

/// Renders `UpdateStatus`. A completed rollout is reported only if it belongs to the last update, because Docker's CLI
/// stops waiting when it sees `completed`.
fn update_status(service: &Service, name: &str, rights: &CallerRights) -> Option<Value> {
    let rollout = service.rollout.as_ref().filter(|_| !spec::was_scaled_while_paused(service))?;
    let (is_rollback, is_completed) =
        (rollout.is(RolloutKind::Rollback), rollout.is(RolloutState::Completed));
    if is_completed
        && (rollout.since_ms < service.updated_at_ms || (rollout.total == 0 && !is_rollback))
    {
        return None;
    }
    let (state, rollback_state, resume_command) = match rollout.typed() {
        Some(RolloutState::Completed) => ("completed", "rollback_completed", None),
        Some(RolloutState::Running) => ("updating", "rollback_started", None),
        Some(RolloutState::AwaitingPromotion) => ("paused", "rollback_paused", Some("promote")),
        _ => ("paused", "rollback_paused", Some("update --resume")),
    };
    let reason = rights.redact_message(&rollout.message);
    let message = match resume_command {
        Some(verb) => format!("{reason}; go on with `clusterctl service {verb} {name}`"),
        None => reason.to_owned(),
    };
    Some(json!({
        "State": if is_rollback { rollback_state } else { state },
        "StartedAt": format_time(rollout.started_at_ms),
        "CompletedAt": is_completed.then(|| format_time(rollout.since_ms)),
        "Message": message,
    }))
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::{JobRun, Rollout};

    use super::*;

    #[test]
    fn completed_is_reported_only_for_latest_update() {
        let status_for = |kind: &str, state: &str, since_ms, total| {
            let (kind, state, message) = (kind.into(), state.into(), "why".into());
            let rollout =
                Some(Rollout { kind, state, since_ms, total, message, ..Default::default() });
            let service = Service { updated_at_ms: 10, rollout, ..Default::default() };
            update_status(&service, "web", &CallerRights::UNRESTRICTED)
        };
        for (kind, state, since_ms, total, expected) in [
            ("update", "running", 5, 1, Some("updating")),
            ("update", "completed", 11, 1, Some("completed")),
            ("update", "completed", 9, 1, None),
            ("update", "completed", 10, 0, None),
            ("update", "paused-by-user", 5, 1, Some("paused")),
            ("rollback", "running", 10, 1, Some("rollback_started")),
            ("rollback", "paused", 11, 1, Some("rollback_paused")),
            ("rollback", "completed", 10, 0, Some("rollback_completed")),
        ] {
            let status = status_for(kind, state, since_ms, total);
            assert_eq!(
                status.as_ref().and_then(|value| value["State"].as_str()),
                expected,
                "{kind} {state} {since_ms}"
            );
        }
        let waiting = status_for("update", "awaiting-promotion", 11, 1).unwrap();
        assert_eq!(waiting["Message"], "why; go on with `clusterctl service promote web`");
    }

    #[test]
    fn job_desired_count_is_currently_runnable_tasks() {
        let desired = |mode: Mode, max_concurrent| {
            let spec =
                Some(ServiceSpec { mode: mode.into(), max_concurrent, ..Default::default() });
            let run = Some(JobRun::default());
            task_counts_json(&Service { spec, run, desired: 5, completed: 2, ..Default::default() })
                ["DesiredTasks"]
                .clone()
        };
        let rendered = [
            desired(Mode::ReplicatedJob, 1),
            desired(Mode::ReplicatedJob, 0),
            desired(Mode::GlobalJob, 0),
        ];
        assert_eq!(rendered, [1, 5, 3]);
    }
}
