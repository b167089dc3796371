//! Log targets as workers receive them, and what workers report of them, which is kept in memory only.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use cluster_model::log_target::{self, LogTarget, TARGETS_MAX};
use cluster_model::secrets::FileKind;
use cluster_model::{NodeId, State};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::peer::v1::NodeLogReport;
use cluster_raft::View;
use cluster_wire::log_target::filter_to_pb;

/// Characters of a worker's error that are kept.
const ERROR_MAX: usize = 400;

#[derive(Default)]
pub struct LogTargets {
    /// With the log index that they are of. All sessions send the same.
    orders: Mutex<(u64, Arc<pb::LogOrders>)>,
    /// Those for which sessions were last woken.
    announced: Mutex<Option<Arc<pb::LogOrders>>>,
    /// With the session that brought it.
    reports: Mutex<HashMap<NodeId, (u64, pb::LogReport)>>,
}

impl LogTargets {
    /// None: the cluster cannot have had any.
    pub fn orders(&self, view: &View) -> Option<Arc<pb::LogOrders>> {
        if view.state.monitoring_version() == 0 {
            return None;
        }
        let mut known = lock(&self.orders);
        if known.0 < view.applied_index {
            let targets = view.state.monitoring().log_targets.iter();
            let targets = targets.map(|(name, target)| order(&view.state, name, target)).collect();
            let orders = pb::LogOrders { targets };
            known.0 = view.applied_index;
            if *known.1 != orders {
                known.1 = Arc::new(orders);
            }
        }
        Some(known.1.clone())
    }

    /// Whether sessions have to look again.
    pub fn have_changed(&self, view: &View) -> bool {
        let orders = self.orders(view);
        std::mem::replace(&mut *lock(&self.announced), orders.clone()) != orders
    }

    pub fn reported(&self, node: NodeId, session: u64, mut report: pb::LogReport) {
        report.targets.truncate(TARGETS_MAX);
        for target in &mut report.targets {
            for text in [&mut target.error, &mut target.refusal] {
                *text = text.chars().filter(|c| !c.is_control()).take(ERROR_MAX).collect();
            }
        }
        lock(&self.reports).insert(node, (session, report));
    }

    pub fn session_ended(&self, node: NodeId, session: u64) {
        let mut reports = lock(&self.reports);
        if reports.get(&node).is_some_and(|(known, _)| *known == session) {
            reports.remove(&node);
        }
    }

    /// Of the workers whose sessions are here.
    pub fn reports(&self) -> Vec<NodeLogReport> {
        let reports = lock(&self.reports);
        let reports = reports.iter().map(|(node, (_, report))| NodeLogReport {
            node_id: node.to_string(),
            report: Some(report.clone()),
        });
        reports.collect()
    }
}

fn order(state: &State, name: &str, target: &LogTarget) -> pb::LogOrder {
    let spec = &target.spec;
    let mut filter = filter_to_pb(&spec.filter);
    add_launches(state, &mut filter.services);
    add_launches(state, &mut filter.excluded);
    // This runs at each write, so all services are searched only if one has the target's host or port.
    let is_in_use = target.address().is_some_and(|address| {
        state.routes_of_host(&address.host).next().is_some()
            || state.port_owner(address.port).is_some()
            || state.any_host_port_owner(address.port.into()).is_some()
    });
    if target.is_service || is_in_use {
        filter.excluded.extend(target.own_services(state));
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

/// The name of a scheduled job stands for its launches, which workers know only by their own names.
fn add_launches(state: &State, names: &mut Vec<String>) {
    let services = names.iter().filter_map(|name| state.service_named(name));
    let launches = services.flat_map(|service| state.children(service));
    let launches: Vec<String> = launches.map(|launch| launch.spec.name.clone()).collect();
    names.extend(launches);
}

#[cfg(test)]
mod tests {
    use cluster_model::cluster::Secret;
    use cluster_model::log_target::{Filter, LogTargetSpec};
    use cluster_model::spec::{Mode, Overlap, Schedule};
    use cluster_model::{Change, Command, ServiceId, apply, testing};
    use cluster_wire::log_target::filter_from_pb;

    use super::*;

    #[test]
    fn a_scheduled_job_is_chosen_and_excluded_with_its_launches() {
        let (mut state, mut spec) = (State::default(), testing::service("backup", 1));
        spec.mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
        spec.job.schedule = Some(Schedule {
            cron: "* * * * *".into(),
            time_zone: String::new(),
            overlap: Overlap::Forbid,
            starting_deadline_ms: None,
            keep_succeeded: 3,
            keep_failed: 1,
        });
        let (parent, child, at_ms) = (ServiceId(1), ServiceId(2), 7 * 60_000);
        let create = Command::create_service(parent, Arc::new(spec), 1);
        apply(&mut state, 1, &create).reply.unwrap();
        let changes = vec![Change::Launch { parent, child, scheduled_at_ms: at_ms }];
        apply(&mut state, 2, &Command::Plan { at_ms, changes }).reply.unwrap();
        let chosen = |filter| {
            let url = Secret::new("loki+https://logs.example".to_owned());
            let spec = LogTargetSpec { url, filter, header_secret: None, ca: None };
            let target = LogTarget { id: 3, created_at_ms: 1, is_service: false, spec };
            let filter = filter_from_pb(order(&state, "logs", &target).filter);
            ["backup-7", "backup-db"].map(|service| filter.chooses(service, ""))
        };
        let backup = || vec!["backup".to_owned()];
        assert_eq!(chosen(Filter { services: backup(), ..Filter::default() }), [true, false]);
        assert_eq!(chosen(Filter { excluded: backup(), ..Filter::default() }), [false, true]);
    }
}
