//! The list of problems that need the user. It presents the managers' alert conditions and warnings, and the changes
//! that wait for a decision.

use std::collections::HashSet;

use cluster_client::Error;
use cluster_model::alerts::{AlertKind, WarningKind};
use cluster_model::proposal::ProposalStatus;
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1::Service;
use cluster_wire::states::{HasState, RolloutKind, RolloutState};

use crate::html::{Icon, Status, Tone};
use crate::layout::Section;
use crate::snapshot::{ClusterObjects, ServiceExt as _};
use crate::{format, status};

#[derive(Clone, Debug)]
pub struct Trouble {
    pub status: Status,
    pub section: Section,
    /// The service whose own state is described. A service has at most one such trouble.
    pub service: Option<String>,
    /// The name of the affected service, node or volume, if it has a page in `section`.
    pub object: String,
    pub heading: String,
    pub text: String,
    /// The start of the condition, or 0 if it is unknown.
    pub since_ms: u64,
    pub alert_kind: Option<AlertKind>,
}

/// Returns the troubles, the most urgent first.
pub fn list(
    objects: &ClusterObjects,
    warnings: Option<&Result<Vec<pb::Warning>, Error>>,
) -> Vec<Trouble> {
    let mut troubles: Vec<Trouble> =
        objects.alerts.iter().map(|alert| from_alert(objects, alert)).collect();
    troubles.extend(
        objects
            .services
            .iter()
            .filter(|service| objects.branch(service.stack()).is_none())
            .filter_map(from_rollout),
    );
    troubles.extend(objects.queued_changes.iter().filter(|change| !change.failure.is_empty()).map(
        |change| {
            let heading = format!("A queued change of {} was abandoned", change.service);
            about_service(
                &change.service,
                Status::new(Tone::Warn, "Change abandoned"),
                heading,
                &change.failure,
            )
        },
    ));
    troubles.extend(
        objects
            .proposals
            .iter()
            .filter(|proposal| proposal.status == ProposalStatus::Open.name())
            .map(from_proposal),
    );
    let warnings = warnings
        .into_iter()
        .flatten()
        .flatten()
        .filter(|warning| warning.kind != WarningKind::ProposalWaits.name());
    troubles.extend(
        warnings.map(|warning| from_warning(&warning.kind, &warning.object, &warning.text)),
    );
    // The sort is stable, and the managers list causes before their consequences.
    troubles.sort_by_key(|trouble| trouble.status.tone);
    let mut seen = HashSet::new();
    troubles.retain(|trouble| {
        trouble.service.as_ref().is_none_or(|service| seen.insert(service.clone()))
    });
    troubles
}

fn from_proposal(proposal: &pb::Proposal) -> Trouble {
    Trouble {
        status: Status::new(Tone::Info, "Waits for approval"),
        section: Section::Proposals,
        service: None,
        object: proposal.number.to_string(),
        heading: format!("Proposal {} of {} waits for approval", proposal.number, proposal.author),
        text: format::names(&proposal.summary),
        since_ms: proposal.created_at_ms,
        alert_kind: None,
    }
}

fn about_service(name: &str, status: Status, heading: String, text: &str) -> Trouble {
    let (service, object) = (Some(name.to_owned()), name.to_owned());
    Trouble {
        status,
        section: Section::Services,
        service,
        object,
        heading,
        text: text.to_owned(),
        since_ms: 0,
        alert_kind: None,
    }
}

fn from_alert(objects: &ClusterObjects, alert: &pb::Trouble) -> Trouble {
    let (name, service) = (&alert.object, objects.service(&alert.object));
    let rollout = service.and_then(|service| service.rollout.as_ref());
    let of_service = |status, heading| about_service(name, status, heading, &alert.text);
    let of_other = |section, object: &str, heading| Trouble {
        section,
        service: None,
        object: object.to_owned(),
        ..of_service(Status::new(Tone::Bad, ""), heading)
    };
    let alert_kind = AlertKind::ALL.into_iter().find(|kind| kind.name() == alert.kind);
    let trouble = match alert_kind {
        Some(AlertKind::Storm) => {
            of_other(Section::Nodes, "", "Many nodes became unreachable at once".to_owned())
        }
        Some(AlertKind::NodeDown) => of_other(Section::Nodes, name, format!("{name} is down")),
        Some(AlertKind::ManagerSilent) => {
            from_warning(WarningKind::ManagerSilent.name(), name, &alert.text)
        }
        Some(AlertKind::UpdateFailed) => {
            let paused = rollout.filter(|rollout| rollout.is(RolloutState::Paused));
            let trouble = match paused.map(|rollout| &rollout.kind) {
                Some(kind) => of_service(
                    Status::new(Tone::Bad, format::capitalize(&format!("{kind} paused")))
                        .with_icon(Icon::Pause),
                    format!("The {kind} of {name} is paused"),
                ),
                None => of_service(
                    Status::new(Tone::Warn, "Rolled back").with_icon(Icon::Back),
                    format!("The update of {name} was rolled back"),
                ),
            };
            Trouble { since_ms: rollout.map_or(0, |rollout| rollout.since_ms), ..trouble }
        }
        Some(AlertKind::JobFailed) => {
            of_service(Status::new(Tone::Bad, "Failed"), format!("The job {name} failed"))
        }
        Some(AlertKind::ServiceFails) if service.is_some_and(status::is_fully_ready) => {
            of_service(Status::new(Tone::Warn, "Has failures"), format!("{name} has failures"))
        }
        Some(AlertKind::ServiceFails) => {
            of_service(Status::new(Tone::Bad, "Failing"), format!("{name} is failing"))
        }
        Some(AlertKind::ServiceWaits) => of_service(
            Status::new(Tone::Warn, "Pending"),
            format!("{name} has tasks that cannot start"),
        ),
        Some(AlertKind::ServiceDown) => {
            of_service(Status::new(Tone::Bad, "Down"), format!("{name} is down"))
        }
        Some(AlertKind::Warning) => from_warning(&alert.warning, name, &alert.text),
        Some(AlertKind::TargetFails) => {
            of_other(Section::Overview, "", format!("Alerts do not reach {name}"))
        }
        None => from_warning(&alert.kind, name, &alert.text),
    };
    Trouble {
        since_ms: if alert.since_ms > 0 { alert.since_ms } else { trouble.since_ms },
        alert_kind,
        ..trouble
    }
}

fn from_rollout(service: &Service) -> Option<Trouble> {
    let (name, rollout) = (service.name(), service.rollout.as_ref()?);
    let kind = if rollout.is(RolloutKind::Rollback) { "rollback" } else { "update" };
    let (label, heading) = match HasState::<RolloutState>::typed(rollout)? {
        RolloutState::AwaitingPromotion => {
            ("Awaits promotion", format!("The {kind} of {name} waits for your promotion"))
        }
        RolloutState::PausedByUser => {
            ("Paused", format!("The {kind} of {name} is paused on request"))
        }
        _ => return None,
    };
    let text = format!("{} of {} slots have revision {}", rollout.done, rollout.total, rollout.to);
    let trouble =
        about_service(name, Status::new(Tone::Info, label).with_icon(Icon::Pause), heading, &text);
    Some(Trouble { since_ms: rollout.since_ms, ..trouble })
}

fn from_warning(kind_name: &str, object: &str, text: &str) -> Trouble {
    use WarningKind::{
        CertificateExpired, IngressFailed, ManagerSilent, NodeUnhealthy, RouteFails,
        RoutePortClosed, VolumeLost,
    };
    let kind = WarningKind::from_name(kind_name);
    let name = kind.and_then(|kind| object.strip_prefix(&kind.object(""))).unwrap_or_default();
    // The stable name of a kind begins with its subject.
    let (section, object) = match kind_name.split('_').next().unwrap_or_default() {
        "volume" | "second" | "replacement" | "takeover" | "backup" | "restore" | "rollback"
        | "state" => (Section::Volumes, name.split('/').next().unwrap_or_default()),
        "node" => (Section::Nodes, name),
        "manager" | "maintenance" | "releases" => (Section::Nodes, ""),
        "route" | "ingress" | "certificate" | "acme" | "dns" => (Section::Routes, ""),
        "replicas" | "image" => (Section::Services, name),
        _ => (Section::Overview, ""),
    };
    let subject = if kind_name.is_empty() {
        "Warning".to_owned()
    } else {
        format::capitalize(&kind_name.replace('_', " "))
    };
    let heading = match (kind, name) {
        (Some(ManagerSilent), _) => format!("The manager {name} does not answer"),
        (_, "") => subject,
        _ => format!("{subject}: {name}"),
    };
    let is_wrong_now = matches!(
        kind,
        Some(
            CertificateExpired
                | IngressFailed
                | ManagerSilent
                | NodeUnhealthy
                | RouteFails
                | RoutePortClosed
                | VolumeLost
        )
    );
    let status = Status::new(if is_wrong_now { Tone::Bad } else { Tone::Warn }, "");
    Trouble {
        status,
        section,
        service: None,
        object: object.to_owned(),
        heading,
        text: text.to_owned(),
        since_ms: 0,
        alert_kind: None,
    }
}
