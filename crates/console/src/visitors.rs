//! Answers whether visitors are served, from the state of routes and published ports. The console sends no request to a site.

use std::collections::HashSet;

use cluster_model::alerts::WarningKind;
use cluster_pb::control::v1::{RouteStatus, Warning};
use cluster_values::route::route_name;
use cluster_values::scaling::is_asleep;

use crate::context::PageContext;
use crate::format;
use crate::html::Tone;
use crate::snapshot::ServiceExt as _;

/// The warnings that name a route or a host whose visitors get errors.
const FAILURES: [WarningKind; 5] = [
    WarningKind::RoutePortClosed,
    WarningKind::RouteFails,
    WarningKind::RouteRedirectLoop,
    WarningKind::RouteAuthMissing,
    WarningKind::CertificateExpired,
];
/// The warnings with which some visitors of any route may get errors.
const DOUBTS: [WarningKind; 2] = [WarningKind::IngressFailed, WarningKind::IngressConstraintsUnmet];

/// The variants are sorted by urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SiteState {
    Failing,
    Doubtful,
    Paused,
    Served,
}

pub struct VisitorStatus {
    pub tone: Tone,
    pub heading: String,
    pub details: String,
}

/// Returns `None` if the cluster has no route and no published port, or if not everything could be read.
pub fn status(context: &PageContext) -> Option<VisitorStatus> {
    let objects = &context.objects;
    let warnings = context
        .snapshot
        .warnings
        .as_deref()?
        .as_ref()
        .ok()
        .filter(|_| objects.errors.is_empty())?;
    let of_kinds = |kinds: &[WarningKind]| -> HashSet<&str> {
        let has_kind = |warning: &&Warning| kinds.iter().any(|kind| kind.name() == warning.kind);
        warnings.iter().filter(has_kind).map(|warning| warning.object.as_str()).collect()
    };
    let (failures, has_doubts) = (of_kinds(&FAILURES), !of_kinds(&DOUBTS).is_empty());
    // The route of the shared console has no service, and a branch has no visitors.
    let routes = objects.routes.iter().filter(|route| {
        objects
            .service(&route.service)
            .is_some_and(|service| objects.branch(service.stack()).is_none())
    });
    let mut sites: Vec<(SiteState, String)> =
        routes.filter_map(|route| of_route(route, &failures, has_doubts)).collect();
    for service in objects
        .services
        .iter()
        .filter(|service| service.run.is_none() && !crate::status::is_scheduled(service))
    {
        let state = if service.running > 0 || is_asleep(service) {
            SiteState::Served
        } else {
            SiteState::Failing
        };
        sites.extend(
            service
                .ports
                .first()
                .map(|port| (state, format!("{} (port {})", service.name(), port.published))),
        );
    }
    let worst = sites.iter().map(|(state, _)| *state).min()?;
    let names =
        Vec::from_iter(sites.iter().filter(|(state, _)| *state == worst).map(|(_, name)| name));
    let subject = match names.as_slice() {
        [only] => format::shorten(only),
        _ => format!("{} of {} sites", names.len(), sites.len()),
    };
    let (tone, heading) = match worst {
        SiteState::Failing => (Tone::Bad, format!("Visitors of {subject} get errors")),
        SiteState::Doubtful => (Tone::Warn, format!("Visitors of {subject} may get errors")),
        SiteState::Paused => (Tone::Info, format!("Visitors of {subject} see a maintenance page")),
        SiteState::Served => (Tone::Good, "Visitors are being served".to_owned()),
    };
    let details = match (worst, names.as_slice()) {
        (SiteState::Served, [only]) => format!("{only} is up."),
        (SiteState::Served, _) => format!("All {} sites are up.", names.len()),
        (_, [_]) => String::new(),
        _ => format!("These are {}.", format::names(&names)),
    };
    Some(VisitorStatus { tone, heading, details })
}

fn of_route(
    status: &RouteStatus,
    failures: &HashSet<&str>,
    has_doubts: bool,
) -> Option<(SiteState, String)> {
    let route = status.route.as_ref()?;
    let names = [format!("{}{}", route.host, route.path), route_name(route), route.host.clone()];
    let is_warned = |kind: &WarningKind| {
        let names =
            if *kind == WarningKind::CertificateExpired { &names[2..] } else { &names[..2] };
        names.iter().any(|name| failures.contains(kind.object(name).as_str()))
    };
    let state = match status {
        _ if status.paused => SiteState::Paused,
        _ if status.ready == 0 && route.redirect.is_empty() && !status.asleep => SiteState::Failing,
        _ if !failures.is_empty() && FAILURES.iter().any(is_warned) => SiteState::Failing,
        _ if has_doubts || status.awaits_certificate || !status.problem.is_empty() => {
            SiteState::Doubtful
        }
        _ => SiteState::Served,
    };
    Some((state, route_name(route)))
}
