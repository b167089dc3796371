//! A service as Docker shows it. Values in, values out.

use cluster_pb::control::v1::Network;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_pb::types::v1::{NetworkAddress, Service, ServiceSpec};
use cluster_wire::states::{HasState, RolloutKind, RolloutState};
use serde_json::{Value, json};

use crate::access::Rights;
use crate::mirror::Objects;
use crate::spec::{self, Port, Spec};
use crate::time::moment;

pub struct View<'a> {
    pub objects: &'a Objects,
    pub networks: &'a [Network],
    pub rights: &'a Rights,
}

impl View<'_> {
    pub fn service(&self, service: &Service, inserts_defaults: bool) -> Value {
        let mut shown = spec::present(service, self.networks);
        let revision = self.objects.revision(&service.id, service.previous);
        let mut previous =
            spec::previous(service, &shown, revision, self.networks).map(|it| it.spec);
        for spec in previous.iter_mut().chain([&mut shown]) {
            spec::conceal(&mut spec.task_template, self.rights);
        }
        if inserts_defaults {
            spec::with_defaults(&mut shown);
        }
        let job = service.run.as_ref().map(|run| {
            json!({ "JobIteration": { "Index": service.revision }, "LastExecution": moment(run.started_at_ms) })
        });
        let mut all = json!({
            "ID": service.id,
            "CreatedAt": moment(service.created_at_ms),
            "UpdatedAt": moment(service.updated_at_ms),
            "Spec": shown,
            "PreviousSpec": previous,
        });
        all["Version"] = json!({ "Index": service.version });
        all["Endpoint"] = self.endpoint(service, &shown);
        all["UpdateStatus"] = update_status(service, &shown.name, self.rights).into();
        all["JobStatus"] = job.into();
        all
    }

    fn endpoint(&self, service: &Service, shown: &Spec) -> Value {
        let asked = shown.endpoint_spec.clone().unwrap_or_default();
        let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
        let ports = service.ports.iter().chain(task.into_iter().flat_map(|task| &task.host_ports));
        let named = |mut port: Port| {
            let is_it = |it: &&Port| {
                (it.target_port, &it.protocol) == (port.target_port, &port.protocol)
                    && [0, port.published_port].contains(&it.published_port)
            };
            port.name =
                asked.ports.iter().find(is_it).map(|it| it.name.clone()).unwrap_or_default();
            port
        };
        let ports: Vec<Port> = ports.map(spec::port).map(named).collect();
        let addresses = service.addresses.iter().filter(|_| asked.mode != "dnsrr");
        let address = |it: &NetworkAddress| {
            let address = spec::cidr(it, self.networks);
            json!({ "Addr": address, "NetworkID": it.network_id })
        };
        let addresses: Vec<Value> = addresses.map(address).collect();
        json!({
            "Spec": asked,
            "Ports": (!ports.is_empty()).then_some(ports),
            "VirtualIPs": (!addresses.is_empty()).then_some(addresses),
        })
    }
}

/// As the filter names it.
pub fn mode(spec: &ServiceSpec) -> &'static str {
    match spec.mode() {
        Mode::Unspecified | Mode::Replicated => "replicated",
        Mode::Global => "global",
        Mode::ReplicatedJob => "replicated-job",
        Mode::GlobalJob => "global-job",
    }
}

pub fn status(service: &Service) -> Value {
    // Of a job, Docker desires those that may run now.
    let desired = match service.spec.as_ref().map(|spec| (spec.mode(), spec.max_concurrent)) {
        Some((Mode::ReplicatedJob, at_once @ 1..)) => at_once,
        Some((Mode::GlobalJob, _)) => service.desired.saturating_sub(service.completed),
        _ => service.desired,
    };
    let completed = if service.run.is_some() { service.completed } else { 0 };
    json!({ "RunningTasks": service.running, "DesiredTasks": desired, "CompletedTasks": completed })
}

/// Docker's CLI stops waiting at `completed`, so a rollout that is over shows only while it is that of the last update.
fn update_status(service: &Service, name: &str, rights: &Rights) -> Option<Value> {
    let rollout = service.rollout.as_ref().filter(|_| !spec::was_scaled_while_paused(service))?;
    let (is_back, is_over) =
        (rollout.is(RolloutKind::Rollback), rollout.is(RolloutState::Completed));
    if is_over && (rollout.since_ms < service.updated_at_ms || (rollout.total == 0 && !is_back)) {
        return None;
    }
    let (state, back_state, way_on) = match rollout.typed() {
        Some(RolloutState::Completed) => ("completed", "rollback_completed", None),
        Some(RolloutState::Running) => ("updating", "rollback_started", None),
        Some(RolloutState::AwaitingPromotion) => ("paused", "rollback_paused", Some("promote")),
        _ => ("paused", "rollback_paused", Some("update --resume")),
    };
    let why = rights.message(&rollout.message);
    let message = match way_on {
        Some(verb) => format!("{why}; go on with `clusterctl service {verb} {name}`"),
        None => why.to_owned(),
    };
    Some(json!({
        "State": if is_back { back_state } else { state },
        "StartedAt": moment(rollout.started_at_ms),
        "CompletedAt": is_over.then(|| moment(rollout.since_ms)),
        "Message": message,
    }))
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::{JobRun, Rollout};

    use super::*;

    #[test]
    fn only_the_rollout_of_the_last_update_can_end_a_wait() {
        let shown = |kind: &str, state: &str, since_ms, total| {
            let (kind, state, message) = (kind.into(), state.into(), "why".into());
            let rollout =
                Some(Rollout { kind, state, since_ms, total, message, ..Default::default() });
            let service = Service { updated_at_ms: 10, rollout, ..Default::default() };
            update_status(&service, "web", &Rights::OF_USERS)
        };
        for (kind, state, since_ms, total, wanted) in [
            ("update", "running", 5, 1, Some("updating")),
            ("update", "completed", 11, 1, Some("completed")),
            ("update", "completed", 9, 1, None),
            ("update", "completed", 10, 0, None),
            ("update", "paused-by-user", 5, 1, Some("paused")),
            ("rollback", "running", 10, 1, Some("rollback_started")),
            ("rollback", "paused", 11, 1, Some("rollback_paused")),
            ("rollback", "completed", 10, 0, Some("rollback_completed")),
        ] {
            let status = shown(kind, state, since_ms, total);
            assert_eq!(
                status.as_ref().and_then(|it| it["State"].as_str()),
                wanted,
                "{kind} {state} {since_ms}"
            );
        }
        let waiting = shown("update", "awaiting-promotion", 11, 1).unwrap();
        assert_eq!(waiting["Message"], "why; go on with `clusterctl service promote web`");
    }

    #[test]
    fn a_job_desires_the_tasks_that_may_run_now() {
        let desired = |mode: Mode, max_concurrent| {
            let spec =
                Some(ServiceSpec { mode: mode.into(), max_concurrent, ..Default::default() });
            let run = Some(JobRun::default());
            status(&Service { spec, run, desired: 5, completed: 2, ..Default::default() })["DesiredTasks"].clone()
        };
        let all = [
            desired(Mode::ReplicatedJob, 1),
            desired(Mode::ReplicatedJob, 0),
            desired(Mode::GlobalJob, 0),
        ];
        assert_eq!(all, [1, 5, 3]);
    }
}
