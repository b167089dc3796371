//! Warnings about individual managers and workers.

use cluster_model::alerts::{Warning, WarningKind as Kind};
use cluster_model::legacy::messages::NoticeKind;
use cluster_model::{Availability, Node, NodeState, State};
use cluster_pb::control::v1::ManagerStatus;
use cluster_pb::dispatcher::v1::Usage;

use super::{last_known, space};

/// The warnings that `manager ls` shows too.
pub fn of_membership(managers: &[ManagerStatus]) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for manager in managers {
        let ManagerStatus { name, role, .. } = manager;
        let mut warn = |kind, text: &str| {
            warnings.push(Warning::new(kind, name, format!("manager {name} {text}")))
        };
        let remove = format!("`clusterctl manager rm {name}`");
        if role == "leaving" {
            let text = format!("is no longer in the group and still listed; finish with {remove}");
            warn(Kind::ManagerLeaving, &text);
        } else if !manager.heard && manager.silent_ms > 0 {
            let seconds = manager.silent_ms / 1000;
            let text = format!(
                "({role}) is not heard for {seconds} s; start it, or, if it is gone for good, \
                 {remove} and join another"
            );
            warn(Kind::ManagerSilent, &text);
        }
        if manager.busy {
            let text = "cannot keep up: lost nodes are noticed later, by up to 45 s while that \
                        lasts; give it more processors, or move other programs off its machine";
            warn(Kind::ManagerOverloaded, text);
        }
        if !manager.snapshot_failure.is_empty() {
            let text = format!("could not write its last snapshot: {}", manager.snapshot_failure);
            warn(Kind::ManagerSnapshotFailed, &text);
        }
    }
    warnings
}

pub(super) fn of_manager(state: &State, manager: &ManagerStatus) -> Vec<Warning> {
    let name = &manager.name;
    let mut found = vec![space::of_disk(state, Kind::ManagerDiskAlmostFull, name, manager.disk)];
    // The version is unknown until the manager has reported to this leader.
    if manager.version.is_empty() {
        let kinds = [
            Kind::ManagerCertificateNotRenewed,
            Kind::ManagerPanicked,
            Kind::ManagerSnapshotFailed,
        ];
        found.extend(kinds.map(|kind| last_known(state, kind, name)));
    }
    let overdue = manager.overdue_certificate_not_after;
    found.push(overdue.map(|at| not_renewed(Kind::ManagerCertificateNotRenewed, name, at)));
    found.push(
        (!manager.panic.is_empty()).then(|| panicked(Kind::ManagerPanicked, name, &manager.panic)),
    );
    found.into_iter().flatten().collect()
}

pub(super) fn of_worker(state: &State, node: &Node, usage: Option<&Usage>) -> Vec<Warning> {
    let name = &node.name;
    let is_drained = node.spec.availability == Availability::Drain;
    if node.state != NodeState::Ready {
        let kinds = [
            Kind::NodeUnhealthy,
            Kind::NodeDiskAlmostFull,
            Kind::NodeCertificateNotRenewed,
            Kind::NodePanicked,
            Kind::IngressFailed,
        ];
        let kinds = kinds.into_iter().filter(|_| !is_drained);
        return kinds.filter_map(|kind| last_known(state, kind, name)).collect();
    }
    let unhealthy = node.description.trouble().filter(|_| !is_drained);
    let panic = NoticeKind::Panic.find(&node.description.notices);
    let certificate = Kind::NodeCertificateNotRenewed;
    let found = [
        unhealthy.map(|why| {
            Warning::new(Kind::NodeUnhealthy, name, format!("{name} takes no tasks: {why}"))
        }),
        space::of_disk(state, Kind::NodeDiskAlmostFull, name, usage.and_then(|it| it.disk)),
        match usage {
            Some(usage) => {
                usage.overdue_certificate_not_after.map(|at| not_renewed(certificate, name, at))
            }
            None => last_known(state, certificate, name),
        },
        panic.map(|place| panicked(Kind::NodePanicked, name, place)),
    ];
    found.into_iter().flatten().collect()
}

fn not_renewed(kind: Kind, name: &str, not_after: u64) -> Warning {
    let (object, date) = (kind.object(name), cluster_identity::date(not_after));
    let text =
        format!("{object} has not renewed its certificate, which expires at {date}; see its log");
    Warning::new(kind, name, text)
}

fn panicked(kind: Kind, name: &str, place: &str) -> Warning {
    let text = format!("{} had a panic in {place}; see its log", kind.object(name));
    Warning::new(kind, name, text)
}
