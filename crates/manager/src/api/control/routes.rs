//! Handlers for listing and pausing routes, and the diagnosis of routes that cannot serve requests.

mod not_listening;
mod server_errors;

use std::collections::BTreeSet;

use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_model::ingress::{CONSOLE_ID, ForwardAuth, IngressChange, Route};
use cluster_model::rights::Rights;
use cluster_model::{Command, NodeState, Service, State};
use cluster_pb::control::v1 as pb;
use cluster_planner::acme::serving_nodes;
use cluster_wire::ApiError;
use cluster_wire::ingress::route_to_pb;
use cluster_wire::object::{self, TaskCounts};

pub use self::server_errors::FailingRoutes;
use super::pagination::{page_limit, take_page};
use super::route_certificates;
use crate::access::masks;
use crate::context::ManagerContext;
use crate::lookup;
use crate::warnings::carry_over_warning;

/// Maximum number of names in one warning, and of warnings about individual nodes.
const LISTED_NAMES_MAX: usize = 10;
/// Maximum length of a redirect loop that is detected.
const REDIRECTS_MAX: usize = 8;
const MAX_AUTH_WARNINGS: usize = 20;
const DEFAULT_PAUSE_MESSAGE: &str = "This site is paused for maintenance. Please try again later.";

pub async fn list_routes(
    context: &ManagerContext,
    request: pb::ListRoutesRequest,
) -> Result<pb::ListRoutesResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let state = &view.state;
    let (only_service, only_host) = match request.service.as_str() {
        "" => (None, None),
        name => match context.find_service(state, name) {
            Ok(service) => (Some(service.id), None),
            Err(failure) => (
                None,
                Some(lookup::matching_route_host(state, &context.rights, name).ok_or(failure)?),
            ),
        },
    };
    let failing = if request.with_responses && state.has_routes() {
        Box::pin(FailingRoutes::gather(context, state)).await
    } else {
        FailingRoutes::default()
    };
    let (host, path) = request.after.split_at(request.after.find('/').unwrap_or(0));
    let matching = state.routes_after(host, path).filter(|(route, service)| {
        only_service.is_none_or(|id| id == service.id)
            && context.rights.covers_service(service)
            && only_host.as_ref().is_none_or(|host| *host == route.host)
    });
    let (now_ms, has_ingress_worker) =
        (context.clock.wall_clock_ms(), serving_nodes(state).next().is_some());
    let mut counts = context.dispatch.task_counts.reader(state);
    let routes = matching.map(|(route, service)| {
        let mut status = route_status(
            state,
            route,
            service,
            counts.get(service),
            has_ingress_worker,
            &failing,
            now_ms,
        );
        status.route.iter_mut().for_each(|route| masks::mask_route(&context.rights, route));
        status
    });
    let (routes, more) = take_page(routes, page_limit(request.limit));
    counts.commit();
    let last = routes.last().filter(|_| more).and_then(|last| last.route.as_ref());
    let next = last.map(|route| format!("{}{}", route.host, route.path)).unwrap_or_default();
    let mut warnings = Vec::new();
    if request.after.is_empty() {
        warnings = ingress_node_warnings(state);
        warnings.extend(super::dns::failure_text(state));
        let lists_all = request.service.is_empty() && !context.rights.is_limited_to_stacks();
        warnings.extend(lists_all.then(|| unused_uploads_warning(state)).flatten());
    }
    Ok(pb::ListRoutesResponse { routes, index: view.applied_index, next, warnings, now_ms })
}

fn route_status(
    state: &State,
    route: &Route,
    service: &Service,
    counts: TaskCounts,
    has_ingress_worker: bool,
    failing: &FailingRoutes,
    now_ms: u64,
) -> pb::RouteStatus {
    let name = &service.spec.name;
    // The managers serve the console, and one of them is answering this request.
    let (ready, desired) = if service.id == CONSOLE_ID {
        (1, 1)
    } else {
        (counts.running, object::desired_task_count(state, service, counts))
    };
    let paused = state.paused_hosts().contains_key(&route.host);
    let tls = route_certificates::tls_status(state, route, now_ms);
    let lacks_ready_task = ready == 0 && route.redirect.is_none() && !service.is_asleep();
    let problems = [
        (!has_ingress_worker).then(|| "no worker serves routes: `clusterctl node ls`".to_owned()),
        paused.then(|| format!("paused: `clusterctl route resume {}`", route.host)),
        lacks_ready_task.then(|| match service.replicas() {
            0 if !service.spec.mode.is_global() => {
                format!("no replicas: `clusterctl service scale {name}=1`")
            }
            _ => format!("no ready task: `clusterctl explain {name}`"),
        }),
        misconfiguration(state, route, service).map(|(_, problem)| problem),
        super::dns::conflict_text(state, &route.host),
        failing.diagnose(route, name),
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
        awaits_certificate: tls.is_pending,
        asleep: service.is_asleep(),
    }
}

fn misconfiguration(
    state: &State,
    route: &Route,
    service: &Service,
) -> Option<(WarningKind, String)> {
    if let Some(problem) = route.forward_auth.as_ref().and_then(|auth| auth_problem(state, auth)) {
        return Some((
            WarningKind::RouteAuthMissing,
            format!("refuses all requests, because {problem}"),
        ));
    }
    match route.redirect {
        None => {
            Some((WarningKind::RoutePortClosed, not_listening::diagnose(state, route, service)?))
        }
        Some(_) => redirect_loop(state, route).map(|_| {
            let problem = "its redirects lead back to it; remove one of them";
            (WarningKind::RouteRedirectLoop, problem.to_owned())
        }),
    }
}

/// Returns the reason why ingress cannot reach an authentication service. It uses the ports of that service's own routes.
fn auth_problem(state: &State, auth: &ForwardAuth) -> Option<String> {
    let name = &auth.service;
    let service = state.service_named(name).and_then(|id| state.service(id));
    let ports = service.map(Service::route_ports).unwrap_or_default();
    match auth.port {
        _ if ports.is_empty() => {
            Some(format!("its authentication service {name} does not exist or has no route"))
        }
        0 if ports.len() > 1 => Some(format!(
            "the routes of {name} have several ports; write forward-auth={name}:PORT/…"
        )),
        port if port != 0 && !ports.contains(&port) => Some(format!(
            "no route of its authentication service {name} has `port={port}`; add that key, or omit the port in `forward-auth`"
        )),
        _ => None,
    }
}

/// Returns a warning for each route that the caller can see, and whose authentication service a change makes unreachable.
pub fn new_auth_warnings(before: &State, after: &State, rights: &Rights) -> Vec<String> {
    let problem = |state: &State, route: &Route| auth_problem(state, route.forward_auth.as_ref()?);
    let had_problem = |route: &Route| {
        before
            .routes_of_host(&route.host)
            .any(|(old, _)| old == route && problem(before, old).is_some())
    };
    let warnings = after.routes().filter_map(|(route, service)| {
        let problem = problem(after, route)
            .filter(|_| rights.covers_service(service) && !had_problem(route))?;
        Some(format!("route {}{} refuses all requests, because {problem}", route.host, route.path))
    });
    warnings.take(MAX_AUTH_WARNINGS).collect()
}

/// Returns all warnings about routes and ingress workers, except certificate warnings.
pub fn warnings(state: &State) -> Vec<ClusterWarning> {
    let route_warnings = state.routes().filter_map(|(route, service)| {
        // All routes of a loop share one object name, so that the loop raises one alert.
        let first_host =
            redirect_loop(state, route).into_iter().flatten().map(|hop| &hop.host).min();
        let name = || format!("{}{}", first_host.unwrap_or(&route.host), route.path);
        let tasks = || state.tasks_of_service(service.id);
        let warning = match misconfiguration(state, route, service) {
            Some((kind, problem)) => ClusterWarning::new(
                kind,
                &name(),
                format!("route {}{}: {problem}", route.host, route.path),
            ),
            // Without a ready task the port cannot be checked, so an existing warning is kept.
            None if tasks().any(|task| task.should_run())
                && !tasks().any(|task| task.is_serving()) =>
            {
                carry_over_warning(state, WarningKind::RoutePortClosed, &name())?
            }
            None => return None,
        };
        Some(ClusterWarning { services: vec![service.spec.name.clone()], ..warning })
    });
    route_warnings.chain(ingress_warnings(state)).collect()
}

/// Returns the routes in the redirect chain of `route`, if the chain leads back to it.
fn redirect_loop<'a>(state: &'a State, route: &'a Route) -> Option<Vec<&'a Route>> {
    let hops = std::iter::successors(Some(route), |from| {
        let host = from.redirect.as_deref().filter(|_| !from.strip)?;
        state.routes_of_host(host).map(|(to, _)| to).find(|to| to.path == from.path)
    });
    let hops: Vec<_> = hops.skip(1).take(REDIRECTS_MAX).collect();
    hops.iter().any(|to| to.host == route.host).then_some(hops)
}

/// Returns a warning about uploaded certificates that no route uses. The route list does not show them, so their
/// private keys would be kept forever, and a mistyped host would go unnoticed.
fn unused_uploads_warning(state: &State) -> Option<String> {
    let certificates = state.certificates();
    let mut unused: BTreeSet<&str> = certificates.uploaded_hosts().collect();
    unused.first()?;
    for (route, _) in state.routes().filter(|(route, _)| route.is_https()) {
        if let Some((name, _)) = certificates.uploaded_certificate(&route.host) {
            unused.remove(name);
        }
    }
    let first = unused.first()?;
    let more = if unused.len() > LISTED_NAMES_MAX { ", …" } else { "" };
    Some(format!(
        "no route uses the certificate uploaded for {}{more}; `clusterctl route cert --rm '{first}'` \
         removes it",
        unused.iter().take(LISTED_NAMES_MAX).copied().collect::<Vec<_>>().join(", ")
    ))
}

/// Returns the warnings about workers that should serve routes but do not.
pub fn ingress_node_warnings(state: &State) -> Vec<String> {
    let warnings = ingress_warnings(state);
    let failed_count =
        warnings.iter().take_while(|warning| warning.kind == WarningKind::IngressFailed).count();
    let mut texts: Vec<String> = warnings.into_iter().map(|warning| warning.text).collect();
    if failed_count > LISTED_NAMES_MAX {
        let summary = format!("{} more workers serve no routes", failed_count - LISTED_NAMES_MAX);
        texts.splice(LISTED_NAMES_MAX..failed_count, [summary]);
    }
    texts
}

fn ingress_warnings(state: &State) -> Vec<ClusterWarning> {
    if !state.has_routes() {
        return Vec::new();
    }
    let ready = || state.nodes().filter(|node| node.state == NodeState::Ready);
    let failures = ready().filter(|node| state.serves_routes(node)).filter_map(|node| {
        let error = state.ingress_errors().get(&node.id)?;
        let text = format!("worker {} serves no routes: {error}", node.name);
        Some(ClusterWarning::new(WarningKind::IngressFailed, &node.name, text))
    });
    let mut warnings: Vec<ClusterWarning> = failures.collect();
    if ready().next().is_some() && !ready().any(|node| state.is_ingress_node(node)) {
        let fix = "`clusterctl cluster update --ingress-nodes none` lets all serve";
        let text = format!("no ready worker meets the constraints for serving routes; {fix}");
        warnings.push(ClusterWarning::new(WarningKind::IngressConstraintsUnmet, "", text));
    }
    // If no ingress worker is left, every site is down, so alert targets that filter by service must be notified too.
    if let Some(first) = warnings.first_mut().filter(|_| serving_nodes(state).next().is_none()) {
        let routed_services =
            state.services().filter(|service| !service.removed && !service.routes().is_empty());
        first.services = routed_services.map(|service| service.spec.name.clone()).collect();
    }
    warnings
}

pub async fn pause_host(
    context: &ManagerContext,
    request: pb::PauseHostRequest,
) -> Result<pb::PauseHostResponse, ApiError> {
    let host = lookup::exact_route_host(
        &context.read(false).await?.state,
        &context.rights,
        &request.host,
    )?;
    let message =
        if request.message.is_empty() { DEFAULT_PAUSE_MESSAGE.to_owned() } else { request.message };
    let message = request.paused.then_some(message);
    context
        .propose(Command::ChangeIngress(IngressChange::Pause { host: host.clone(), message }))
        .await?;
    tracing::info!(host, paused = request.paused, "host paused or resumed");
    Ok(pb::PauseHostResponse {})
}
