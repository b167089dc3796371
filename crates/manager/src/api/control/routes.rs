//! Routes as users list and pause them, with what keeps each from answering.

mod unheard;

use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::alerts::{Warning, WarningKind};
use cluster_model::ingress::{IngressChange, Route};
use cluster_model::{Command, NodeState, Service, State};
use cluster_pb::control::v1 as pb;
use cluster_planner::acme::serving_nodes;
use cluster_wire::Failure;
use cluster_wire::ingress::route_to_pb;
use cluster_wire::object::{self, Counts};

use super::page::{page, page_limit};
use super::route_certificates;
use crate::context::Context;
use crate::lookup;
use crate::warnings::last_known;

/// Nodes that one warning names, and warnings about single nodes.
const NAMED_MAX: usize = 10;
/// A longer circle of redirects goes unnoticed.
const REDIRECTS_MAX: usize = 8;
const PAUSED: &str = "This site is paused for maintenance. Please try again later.";

pub async fn list_routes(
    context: &Context,
    request: pb::ListRoutesRequest,
) -> Result<pb::ListRoutesResponse, Failure> {
    let view = context.read(request.stale).await?;
    let state = &view.state;
    let (only_service, only_host) = match request.service.as_str() {
        "" => (None, None),
        name => match lookup::service(state, name) {
            Ok(service) => (Some(service.id), None),
            Err(failure) => (None, Some(lookup::serving_host(state, name).ok_or(failure)?)),
        },
    };
    let (host, path) = request.after.split_at(request.after.find('/').unwrap_or(0));
    let asked = state.routes_after(host, path).filter(|(route, service)| {
        only_service.is_none_or(|id| id == service.id)
            && only_host.as_ref().is_none_or(|host| *host == route.host)
    });
    let (now_ms, is_served) = (context.clock.date_ms(), serving_nodes(state).next().is_some());
    let mut counts = context.dispatch.counts.reader(state);
    let routes = asked.map(|(route, service)| {
        status(state, route, service, counts.of(service), is_served, now_ms)
    });
    let (routes, more) = page(routes, page_limit(request.limit));
    counts.keep();
    let last = routes.last().filter(|_| more).and_then(|last| last.route.as_ref());
    let next = last.map(|route| format!("{}{}", route.host, route.path)).unwrap_or_default();
    let mut warnings = Vec::new();
    if request.after.is_empty() {
        warnings = node_warnings(state);
        warnings.extend(request.service.is_empty().then(|| unused_uploads(state)).flatten());
    }
    Ok(pb::ListRoutesResponse { routes, index: view.applied_index, next, warnings, now_ms })
}

fn status(
    state: &State,
    route: &Route,
    service: &Service,
    counts: Counts,
    is_served: bool,
    now_ms: u64,
) -> pb::RouteStatus {
    let name = &service.spec.name;
    let (ready, desired) = (counts.running, object::desired(state, service, counts));
    let paused = state.paused_hosts().contains_key(&route.host);
    let tls = route_certificates::status(state, route, now_ms);
    let lacks_tasks = ready == 0 && route.redirect.is_none();
    let problems = [
        (!is_served).then(|| "no worker serves routes: `clusterctl node ls`".to_owned()),
        paused.then(|| format!("paused: `clusterctl route resume {}`", route.host)),
        lacks_tasks.then(|| match service.replicas() {
            0 if !service.spec.mode.is_global() => {
                format!("no replicas: `clusterctl service scale {name}=1`")
            }
            _ => format!("no ready task: `clusterctl explain {name}`"),
        }),
        misconfiguration(state, route, service).map(|(_, problem)| problem),
        Some(tls.problem).filter(|problem| !problem.is_empty()),
    ];
    pb::RouteStatus {
        route: Some(route_to_pb(route)),
        service: name.clone(),
        ready,
        desired,
        https: route.is_https(),
        certificate: tls.certificate,
        problem: problems.into_iter().flatten().collect::<Vec<_>>().join("; "),
        paused,
        awaits_certificate: tls.is_awaited,
    }
}

fn misconfiguration(
    state: &State,
    route: &Route,
    service: &Service,
) -> Option<(WarningKind, String)> {
    match route.redirect {
        None => Some((WarningKind::RoutePortClosed, unheard::problem(state, route, service)?)),
        Some(_) => redirect_loop(state, route).map(|_| {
            let problem = "its redirects lead back to it; remove one of them";
            (WarningKind::RouteRedirectLoop, problem.to_owned())
        }),
    }
}

/// All warnings about routes and about the workers that serve them, except for certificates.
pub fn warnings(state: &State) -> Vec<Warning> {
    let of_routes = state.routes().filter_map(|(route, service)| {
        // All routes of a loop share one object, so that the loop causes one alert.
        let first = redirect_loop(state, route).into_iter().flatten().map(|it| &it.host).min();
        let name = || format!("{}{}", first.unwrap_or(&route.host), route.path);
        let tasks = || state.tasks_of_service(service.id);
        let warning = match misconfiguration(state, route, service) {
            Some((kind, problem)) => Warning::new(
                kind,
                &name(),
                format!("route {}{}: {problem}", route.host, route.path),
            ),
            None if tasks().any(|it| it.is_wanted()) && !tasks().any(|it| it.serves()) => {
                last_known(state, WarningKind::RoutePortClosed, &name())?
            }
            None => return None,
        };
        Some(Warning { services: vec![service.spec.name.clone()], ..warning })
    });
    of_routes.chain(ingress_warnings(state)).collect()
}

/// The routes that the redirects of `route` lead through, if they lead back to it.
fn redirect_loop<'a>(state: &'a State, route: &'a Route) -> Option<Vec<&'a Route>> {
    let targets = std::iter::successors(Some(route), |from| {
        let host = from.redirect.as_deref().filter(|_| !from.strip)?;
        state.routes_of_host(host).map(|(to, _)| to).find(|to| to.path == from.path)
    });
    let targets: Vec<_> = targets.skip(1).take(REDIRECTS_MAX).collect();
    targets.iter().any(|to| to.host == route.host).then_some(targets)
}

/// No row shows these, so their private keys would be kept for ever, and a mistyped host would go unnoticed.
fn unused_uploads(state: &State) -> Option<String> {
    let certificates = state.certificates();
    let mut unused: BTreeSet<&str> = certificates.uploaded_hosts().collect();
    unused.first()?;
    for (route, _) in state.routes().filter(|(route, _)| route.is_https()) {
        if let Some((name, _)) = certificates.uploaded_for(&route.host) {
            unused.remove(name);
        }
    }
    let first = unused.first()?;
    let more = if unused.len() > NAMED_MAX { ", …" } else { "" };
    Some(format!(
        "no route uses the certificate uploaded for {}{more}; `clusterctl route cert --rm '{first}'` \
         removes it",
        unused.iter().take(NAMED_MAX).copied().collect::<Vec<_>>().join(", ")
    ))
}

/// About workers that should serve routes and do not.
pub fn node_warnings(state: &State) -> Vec<String> {
    let warnings = ingress_warnings(state);
    let failed = warnings.iter().take_while(|it| it.kind == WarningKind::IngressFailed).count();
    let mut texts: Vec<String> = warnings.into_iter().map(|it| it.text).collect();
    if failed > NAMED_MAX {
        let summary = format!("{} more workers serve no routes", failed - NAMED_MAX);
        texts.splice(NAMED_MAX..failed, [summary]);
    }
    texts
}

fn ingress_warnings(state: &State) -> Vec<Warning> {
    if !state.has_routes() {
        return Vec::new();
    }
    let ready = || state.nodes().filter(|node| node.state == NodeState::Ready);
    let troubled = ready().filter(|node| state.serves_routes(node)).filter_map(|node| {
        let trouble = state.ingress_troubles().get(&node.id)?;
        let text = format!("worker {} serves no routes: {trouble}", node.name);
        Some(Warning::new(WarningKind::IngressFailed, &node.name, text))
    });
    let mut warnings: Vec<Warning> = troubled.collect();
    let older = ready().filter(|node| !node.supports(ClusterVersion::V0_3));
    let older: Vec<&str> = older.map(|node| node.name.as_str()).collect();
    if !older.is_empty() {
        let more = if older.len() > NAMED_MAX { ", …" } else { "" };
        let text = format!(
            "workers of an older release serve no routes, and their tasks get no requests: {}{more}; \
             upgrade them (docs/upgrades.md)",
            older[..older.len().min(NAMED_MAX)].join(", ")
        );
        warnings.push(Warning::new(WarningKind::IngressOutdated, "", text));
    }
    if ready().next().is_some() && !ready().any(|node| state.is_ingress_node(node)) {
        let fix = "`clusterctl cluster update --ingress-nodes none` lets all serve";
        let text = format!("no ready worker meets the constraints for serving routes; {fix}");
        warnings.push(Warning::new(WarningKind::IngressConstraintsUnmet, "", text));
    }
    // If no worker is left, every site is down, which targets with a filter must learn too.
    if let Some(first) = warnings.first_mut().filter(|_| serving_nodes(state).next().is_none()) {
        let routed = state.services().filter(|it| !it.removed && !it.routes().is_empty());
        first.services = routed.map(|it| it.spec.name.clone()).collect();
    }
    warnings
}

pub async fn pause_host(
    context: &Context,
    request: pb::PauseHostRequest,
) -> Result<pb::PauseHostResponse, Failure> {
    let host = lookup::routed_host(&context.read(false).await?.state, &request.host)?;
    let message = if request.message.is_empty() { PAUSED.to_owned() } else { request.message };
    let message = request.paused.then_some(message);
    context
        .propose(Command::ChangeIngress(IngressChange::Pause { host: host.clone(), message }))
        .await?;
    tracing::info!(host, paused = request.paused, "host paused or resumed");
    Ok(pb::PauseHostResponse {})
}
