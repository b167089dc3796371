//! Encodes log targets (external destinations for logs, `LogOrder` in the protocol) for workers, and keeps the workers'
//! delivery reports in memory.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use cluster_model::log_target::{self, LogTarget, TARGETS_MAX};
use cluster_model::secrets::FileKind;
use cluster_model::{NodeId, State};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::peer::v1::NodeLogReport;
use cluster_raft::StateView;
use cluster_wire::log_target::filter_to_pb;

/// Maximum number of characters that are kept of a worker's error.
const MAX_ERROR_CHARS: usize = 400;

#[derive(Default)]
pub struct LogTargets {
    /// The encoded targets and the log index at which they were computed. All sessions share them.
    cached: Mutex<(u64, Arc<pb::LogOrders>)>,
    /// The targets for which the sessions were last woken.
    last_notified: Mutex<Option<Arc<pb::LogOrders>>>,
    /// The latest report of each node, with the id of the session that delivered it.
    reports: Mutex<HashMap<NodeId, (u64, pb::LogReport)>>,
}

impl LogTargets {
    /// Returns the encoded log targets, or `None` if the monitoring settings, which include them, were never changed.
    pub fn to_pb(&self, view: &StateView) -> Option<Arc<pb::LogOrders>> {
        if view.state.monitoring_version() == 0 {
            return None;
        }
        let mut cached = lock(&self.cached);
        if cached.0 < view.applied_index {
            let targets = view.state.monitoring().log_targets.iter();
            let targets =
                targets.map(|(name, target)| target_to_pb(&view.state, name, target)).collect();
            let encoded = pb::LogOrders { targets };
            cached.0 = view.applied_index;
            if *cached.1 != encoded {
                cached.1 = Arc::new(encoded);
            }
        }
        Some(cached.1.clone())
    }

    /// Returns whether the targets changed since the last call, in which case the sessions must be woken.
    pub fn have_changed(&self, view: &StateView) -> bool {
        let encoded = self.to_pb(view);
        std::mem::replace(&mut *lock(&self.last_notified), encoded.clone()) != encoded
    }

    pub fn record_report(&self, node: NodeId, session: u64, mut report: pb::LogReport) {
        report.targets.truncate(TARGETS_MAX);
        for target in &mut report.targets {
            for text in [&mut target.error, &mut target.refusal] {
                *text = text.chars().filter(|c| !c.is_control()).take(MAX_ERROR_CHARS).collect();
            }
        }
        lock(&self.reports).insert(node, (session, report));
    }

    pub fn remove_session_report(&self, node: NodeId, session: u64) {
        let mut reports = lock(&self.reports);
        if reports.get(&node).is_some_and(|(id, _)| *id == session) {
            reports.remove(&node);
        }
    }

    /// Returns the reports of the workers that have a session with this manager.
    pub fn reports(&self) -> Vec<NodeLogReport> {
        let reports = lock(&self.reports);
        let reports = reports.iter().map(|(node, (_, report))| NodeLogReport {
            node_id: node.to_string(),
            report: Some(report.clone()),
        });
        reports.collect()
    }
}

fn target_to_pb(state: &State, name: &str, target: &LogTarget) -> pb::LogOrder {
    let spec = &target.spec;
    let mut filter = filter_to_pb(&spec.filter);
    add_launches(state, &mut filter.services);
    add_launches(state, &mut filter.excluded);
    // The services that receive the logs are excluded from forwarding. Finding them requires a scan of all services,
    // and this function runs on every write, so the scan is skipped unless some service uses the target's host or port.
    let is_address_in_use = target.address().is_some_and(|address| {
        state.routes_of_host(&address.host).next().is_some()
            || state.port_owner(address.port).is_some()
            || state.any_host_port_owner(address.port.into()).is_some()
    });
    if target.is_service || is_address_in_use {
        filter.excluded.extend(target.receiver_services(state));
    }
    let secret = spec.header_secret.as_ref().and_then(|name| state.file(FileKind::Secret, name));
    let headers = secret.and_then(|secret| secret.contents.values().next_back());
    let port = || target.address().and_then(|address| log_target::published_port(state, &address));
    pb::LogOrder {
        id: target.id,
        name: name.to_owned(),
        url: spec.url.expose().to_owned(),
        filter: Some(filter),
        headers: headers.map(|content| content.expose().to_vec()).unwrap_or_default(),
        ca: spec.ca.clone().unwrap_or_default(),
        created_at_ms: target.created_at_ms,
        published_port: target.is_service.then(|| port().map_or(0, u32::from)),
    }
}

/// Adds the launches (runs) of each scheduled job in `names`, because workers know a launch only by its own name.
fn add_launches(state: &State, names: &mut Vec<String>) {
    let services = names.iter().filter_map(|name| state.service_named(name));
    let launches = services.flat_map(|service| state.launched_jobs(service));
    let launches: Vec<String> = launches.map(|launch| launch.spec.name.clone()).collect();
    names.extend(launches);
}

#[cfg(test)]
mod tests {
    use cluster_model::cluster::Secret;
    use cluster_model::log_target::{LogTargetFilter, LogTargetSpec};
    use cluster_model::spec::{JobSchedule, OverlapPolicy, ServiceMode};
    use cluster_model::{Command, PlanStep, ServiceId, apply, testing};
    use cluster_wire::log_target::filter_from_pb;

    use super::*;

    #[test]
    fn filter_on_scheduled_job_covers_its_launches() {
        let (mut state, mut spec) = (State::default(), testing::service("backup", 1));
        spec.mode = ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 };
        spec.job.schedule = Some(JobSchedule {
            cron: "* * * * *".into(),
            time_zone: String::new(),
            overlap: OverlapPolicy::Forbid,
            starting_deadline_ms: None,
            keep_succeeded: 3,
            keep_failed: 1,
        });
        let (parent, child, at_ms) = (ServiceId(1), ServiceId(2), 7 * 60_000);
        let create = Command::create_service(parent, Arc::new(spec), 1);
        apply(&mut state, 1, &create).reply.unwrap();
        let changes = vec![PlanStep::Launch { parent, child, scheduled_at_ms: at_ms }];
        apply(&mut state, 2, &Command::Plan { at_ms, changes }).reply.unwrap();
        let selected = |filter| {
            let url = Secret::new("loki+https://logs.example".to_owned());
            let spec = LogTargetSpec { url, filter, header_secret: None, ca: None };
            let target = LogTarget { id: 3, created_at_ms: 1, is_service: false, spec };
            let filter = filter_from_pb(target_to_pb(&state, "logs", &target).filter);
            ["backup-7", "backup-db"].map(|service| filter.selects(service, ""))
        };
        let backup = || vec!["backup".to_owned()];
        assert_eq!(
            selected(LogTargetFilter { services: backup(), ..LogTargetFilter::default() }),
            [true, false]
        );
        assert_eq!(
            selected(LogTargetFilter { excluded: backup(), ..LogTargetFilter::default() }),
            [false, true]
        );
    }
}
