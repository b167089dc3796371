//! Warnings about individual managers and workers.

use cluster_model::alerts::{ClusterWarning, WarningKind as Kind};
use cluster_model::legacy::messages::NoticeKind;
use cluster_model::{Node, NodeAvailability, NodeState, State};
use cluster_pb::control::v1::ManagerStatus;
use cluster_pb::dispatcher::v1::broken_path::Kind as PathKind;
use cluster_pb::dispatcher::v1::{BrokenPath, Usage};

use super::{carry_over_warning, space};
use cluster_daemon::delays::HIGH_STEAL_PERCENT;

/// A shorter silence may be a pause or a restart.
const MIN_SILENCE_FOR_REMOVAL_SECS: u64 = 60;
/// A refused copy does not connect again, so the managers never learn whether it still exists.
const DUPLICATE_WARNING_MS: u64 = 24 * 3_600_000;

/// Returns the warnings about the Raft membership, which `manager ls` shows too.
pub fn membership_warnings(managers: &[ManagerStatus]) -> Vec<ClusterWarning> {
    let mut warnings = Vec::new();
    for manager in managers {
        let ManagerStatus { name, role, .. } = manager;
        let mut warn = |kind, text: &str| {
            warnings.push(ClusterWarning::new(kind, name, format!("manager {name} {text}")))
        };
        let remove_command = format!("`clusterctl manager rm {name}`");
        if role == "leaving" {
            let text =
                format!("is no longer in the group and still listed; finish with {remove_command}");
            warn(Kind::ManagerLeaving, &text);
        // `heard` means reachable, and `silent_ms` is the time for which the manager has been unreachable.
        } else if !manager.heard && manager.silent_ms > 0 {
            let seconds = manager.silent_ms / 1000;
            let mut text = format!("({role}) has been unreachable for {seconds} s");
            if seconds >= MIN_SILENCE_FOR_REMOVAL_SECS {
                text += &format!(
                    "; start it, or, if it is gone for good, {remove_command} and join another"
                );
            }
            warn(Kind::ManagerSilent, &text);
        }
        if manager.busy {
            let delays = manager.delays.clone().unwrap_or_default();
            let remedy = match delays.steal_percent {
                steal @ HIGH_STEAL_PERCENT.. => {
                    format!(
                        "its provider withholds {steal} % of its CPU time, so choose a server with dedicated cores"
                    )
                }
                _ if delays.pauses > 0 => {
                    "it has paused, so look for swapping, snapshots or migrations of its server"
                        .to_owned()
                }
                _ => "give it more processors, or move other programs off its machine".to_owned(),
            };
            let text =
                format!("cannot keep up: lost nodes are noticed later while that lasts; {remedy}");
            warn(Kind::ManagerOverloaded, &text);
        }
        if !manager.snapshot_failure.is_empty() {
            let text = format!("could not write its last snapshot: {}", manager.snapshot_failure);
            warn(Kind::ManagerSnapshotFailed, &text);
        }
    }
    warnings
}

pub(super) fn two_managers_warning(managers: &[ManagerStatus]) -> Option<ClusterWarning> {
    (managers.iter().filter(|manager| manager.voter).count() == 2).then(|| {
        let text = "the cluster has two voting managers, so it can change nothing while either is down; add a third \
                    with `clusterctl node add`, or remove one with `clusterctl manager rm --force` while it runs";
        ClusterWarning::new(Kind::TwoManagers, "", text)
    })
}

pub(super) fn manager_warnings(state: &State, manager: &ManagerStatus) -> Vec<ClusterWarning> {
    let name = &manager.name;
    let mut warnings =
        vec![space::disk_warning(state, Kind::ManagerDiskAlmostFull, name, manager.disk, &[])];
    // The version is unknown until the manager has reported to this leader.
    if manager.version.is_empty() {
        let kinds = [
            Kind::ManagerCertificateNotRenewed,
            Kind::ManagerPanicked,
            Kind::ManagerSnapshotFailed,
        ];
        warnings.extend(kinds.map(|kind| carry_over_warning(state, kind, name)));
    }
    let overdue_not_after = manager.overdue_certificate_not_after;
    warnings.push(
        overdue_not_after.map(|not_after| {
            not_renewed_warning(Kind::ManagerCertificateNotRenewed, name, not_after)
        }),
    );
    warnings.push(
        (!manager.panic.is_empty())
            .then(|| panic_warning(Kind::ManagerPanicked, name, &manager.panic)),
    );
    warnings.into_iter().flatten().collect()
}

pub(super) fn worker_warnings(
    state: &State,
    node: &Node,
    usage: Option<&Usage>,
) -> Vec<ClusterWarning> {
    let name = &node.name;
    let is_drained = node.spec.availability == NodeAvailability::Drain;
    if node.state != NodeState::Ready {
        let kinds = [
            Kind::NodeUnhealthy,
            Kind::NodeDiskAlmostFull,
            Kind::NodeCertificateNotRenewed,
            Kind::NodePanicked,
            Kind::NodePathBroken,
            Kind::IngressFailed,
        ];
        let kinds = kinds.into_iter().filter(|_| !is_drained);
        let carried_over = kinds.filter_map(|kind| carry_over_warning(state, kind, name));
        return carried_over.chain(outdated_warning(node)).collect();
    }
    let unhealthy_reason = node.description.unhealthy_reason().filter(|_| !is_drained);
    let panic_location = NoticeKind::Panic.find(&node.description.notices);
    let certificate_kind = Kind::NodeCertificateNotRenewed;
    let warnings = [
        unhealthy_reason.map(|reason| {
            ClusterWarning::new(
                Kind::NodeUnhealthy,
                name,
                format!("{name} takes no tasks: {reason}"),
            )
        }),
        space::disk_warning(
            state,
            Kind::NodeDiskAlmostFull,
            name,
            usage.and_then(|report| report.disk),
            usage.map_or(&[], |report| &report.services),
        ),
        match usage {
            Some(usage) => usage
                .overdue_certificate_not_after
                .map(|not_after| not_renewed_warning(certificate_kind, name, not_after)),
            None => carry_over_warning(state, certificate_kind, name),
        },
        match usage {
            Some(usage) => broken_path_warning(state, name, &usage.broken_paths),
            None => carry_over_warning(state, Kind::NodePathBroken, name),
        },
        panic_location.map(|location| panic_warning(Kind::NodePanicked, name, location)),
    ];
    warnings.into_iter().flatten().collect()
}

/// A path to a node that is down is not reported, because that node has a warning of its own.
fn broken_path_warning(state: &State, name: &str, paths: &[BrokenPath]) -> Option<ClusterWarning> {
    let mut paths = paths.iter().filter_map(|path| {
        let peer = state.node(path.node_id.parse().ok()?)?;
        (peer.state == NodeState::Ready).then_some((peer, path))
    });
    let (peer, path) = paths.next()?;
    let mut others: Vec<&str> =
        paths.map(|(other, _)| other.name.as_str()).filter(|other| *other != peer.name).collect();
    others.dedup();
    let (peer_name, address) = (&peer.name, &peer.description.address);
    let port = match path.kind() {
        PathKind::MeshPort => format!("TCP port {}", peer.description.mesh_port),
        PathKind::Encrypted => "UDP port 7103".to_owned(),
        PathKind::Tunnel | PathKind::Unspecified => "UDP port 7102".to_owned(),
    };
    let mut text = if path.only_large_packets {
        format!(
            "{name} loses full-sized packets to {peer_name}, so large responses between their tasks hang; lower the \
             `--mtu` of both workers"
        )
    } else {
        format!(
            "{name} cannot reach {peer_name} at {address} on {port}; open that port in the firewalls between them, and \
             give a worker behind NAT its public address with `--advertise`"
        )
    };
    if !others.is_empty() {
        text += &format!("; its paths to {} fail too", others.join(", "));
    }
    Some(ClusterWarning::new(Kind::NodePathBroken, name, text))
}

pub(super) fn duplicate_warning(state: &State, node: &Node, now_ms: u64) -> Option<ClusterWarning> {
    let claim = node.instance.claim.as_ref()?;
    let is_recent = now_ms.saturating_sub(claim.refused_at_ms?) < DUPLICATE_WARNING_MS;
    let has_joined = || state.nodes().any(|other| other.description.address == claim.address);
    (is_recent && !has_joined()).then(|| {
        let text = format!(
            "two servers have the disk of {}: the node runs at {}, and the worker at {} was refused and has \
             stopped; `clusterctl node add` makes that server a new node",
            node.name, node.description.address, claim.address
        );
        ClusterWarning::new(Kind::NodeDuplicated, &node.name, text)
    })
}

fn outdated_warning(node: &Node) -> Option<ClusterWarning> {
    node.is_outdated().then(|| {
        let text = format!(
            "{} cannot connect, because its worker is more than one release older than the managers; upgrade it \
             (docs/guides/upgrade.md)",
            node.name
        );
        ClusterWarning::new(Kind::NodeOutdated, &node.name, text)
    })
}

fn not_renewed_warning(kind: Kind, name: &str, not_after: u64) -> ClusterWarning {
    let (object, date) = (kind.object(name), cluster_identity::format_date(not_after));
    let text =
        format!("{object} has not renewed its certificate, which expires at {date}; see its log");
    ClusterWarning::new(kind, name, text)
}

fn panic_warning(kind: Kind, name: &str, location: &str) -> ClusterWarning {
    let text = format!("{} had a panic in {location}; see its log", kind.object(name));
    ClusterWarning::new(kind, name, text)
}
