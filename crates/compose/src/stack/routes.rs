//! Parses `x-routes` and `x-scaling`, and detects conflicts between the routes and ports of two services.

use cluster_model::ingress::{PORTS, RouteTls};
use cluster_model::validate;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_values::amount::{ReplicaSetting, per_replica, replicas_or_range};
use cluster_values::route::{is_route_option, route, route_name};
use cluster_values::scaling::{policy, sleep_after};
use cluster_wire::ingress::{route_from_pb, routing_from_pb};
use cluster_wire::spec::service_spec_from_pb;

use super::extensions::{ROUTES_KEY, SCALING_KEY};
use super::field::YamlField;
use super::{StackNotice, StackService};
use crate::{ComposeError, YamlValue};

pub fn read(service: &YamlField<'_>, member: &mut StackService) -> Result<(), ComposeError> {
    if let Some(routes) = service.get(ROUTES_KEY) {
        // YAML reads `[a.test/api,strip]` as two items, and the option `strip` would then be accepted as a host name.
        let is_stray_option = |item: &&YamlField<'_>| matches!(&item.node.value, YamlValue::Plain(text) if is_route_option(text));
        if let Some(option) = routes.items()?.iter().skip(1).find(is_stray_option) {
            return Err(option.error(
                "is a key of a route; between [ and ], a route with commas needs quotes, as in \
                 [\"app.example.com/api,strip\"]",
            ));
        }
        member.routing.routes = routes.parse_each(route)?;
    }
    let Some(scaling) = service.get(SCALING_KEY) else { return Ok(()) };
    let examples = r#"write for example {replicas: "2..10", per-replica: 50} or {replicas: "0..1", sleep-after: 15m}"#;
    let syntax_error = || scaling.error(format!("needs a range in `replicas`; {examples}"));
    let is_known = |key: &str| ["replicas", "per-replica", "sleep-after"].contains(&key);
    if let Some((_, field)) = scaling.entries()?.into_iter().find(|(key, _)| !is_known(key)) {
        return Err(field.error(format!("no such key; {examples}")));
    }
    let replicas = scaling.get("replicas").ok_or_else(syntax_error)?.parse(replicas_or_range)?;
    let ReplicaSetting::Range(min, max) = replicas else {
        return Err(syntax_error());
    };
    let requests = scaling.get("per-replica").map(|field| field.parse(per_replica)).transpose()?;
    let sleep_after_ms =
        scaling.get("sleep-after").map(|field| field.parse(sleep_after)).transpose()?;
    member.routing.scaling = Some(
        policy((min, max), requests, sleep_after_ms)
            .ok_or_else(|| scaling.error(format!("this range needs `per-replica`; {examples}")))?,
    );
    if !member.has_replicas && !member.is_global() {
        member.spec.replicas = replicas.initial_count();
    }
    Ok(())
}

/// Replaces the key of a service of the file in `forward-auth` with the service's name in the cluster. Any other name
/// already is one.
pub fn resolve_auth_services(
    members: &mut [StackService],
    name_of_key: impl Fn(&str) -> Option<String>,
) {
    let routes = members.iter_mut().flat_map(|member| &mut member.routing.routes);
    for auth in routes.filter_map(|route| route.forward_auth.as_mut()) {
        if let Some(name) = name_of_key(&auth.service) {
            auth.service = name;
        }
    }
}

/// Returns a notice for each service that can sleep although another service depends on it.
pub fn sleeping_dependency_notices(
    services: &YamlField<'_>,
    members: &[StackService],
) -> Vec<StackNotice> {
    let can_sleep = |member: &&StackService| {
        member.routing.scaling.is_some_and(|scaling| scaling.min_replicas == 0)
    };
    let notice = |sleeper: &StackService| {
        let depends_on_it = |other: &&StackService| {
            other.dependencies.iter().any(|dependency| dependency.service == sleeper.key)
        };
        let dependent = &members.iter().find(depends_on_it)?.key;
        Some(services.get(&sleeper.key)?.get(SCALING_KEY)?.notice(format!(
            "only routes wake the service, so `{dependent}` cannot reach it by its name while it sleeps"
        )))
    };
    members.iter().filter(can_sleep).filter_map(notice).collect()
}

/// Rejects routing that managers would reject. Call it after all routes of the service are known.
pub fn check(service: &YamlField<'_>, member: &StackService) -> Result<(), ComposeError> {
    let Some((field_path, problem)) = validation_error(&member.spec, &member.routing) else {
        return Ok(());
    };
    let key = if field_path.starts_with("scaling") { SCALING_KEY } else { ROUTES_KEY };
    // If autoscaling has no route, the managers' error message suggests CLI flags. Replace it with a message that names
    // the Compose key.
    let is_replicated = matches!(member.spec.mode(), Mode::Unspecified | Mode::Replicated);
    let has_only_redirects = member.routing.routes.iter().all(|route| !route.redirect.is_empty());
    let problem = if field_path == "scaling" && is_replicated && has_only_redirects {
        "counts the requests of routes other than redirects, and there is none; add one in `x-routes`".to_owned()
    } else {
        problem
    };
    let problem = if field_path == "scaling.sleep_after" {
        format!("sleep-after {problem}")
    } else {
        problem
    };
    let key_prefix =
        field_path.split_once("].").map(|(_, key)| format!("{key} ")).unwrap_or_default();
    Err(service.get(key).as_ref().unwrap_or(service).error(key_prefix + &problem))
}

/// Validates the routing as managers do, and returns the invalid field and the error message.
pub fn validation_error(spec: &pb::ServiceSpec, routing: &pb::Routing) -> Option<(String, String)> {
    // If this release cannot decode the spec, skip the validation. A newer manager that can decode it will validate it.
    let spec = service_spec_from_pb(spec.clone()).ok()?;
    let routing = routing_from_pb(routing.clone()).ok()?;
    validate::routing(&spec, &routing).err().map(|invalid| (invalid.field, invalid.problem))
}

/// A service's use of ports 80 and 443: it either publishes one of these ports, or has routes, which need both.
#[derive(Clone, Copy)]
pub struct WebPortUsage<'a> {
    pub published_port: Option<u32>,
    pub routes: &'a [pb::Route],
}

impl<'a> WebPortUsage<'a> {
    pub fn from_stack_service(member: &'a StackService) -> Self {
        Self { published_port: web_port(&member.spec), routes: &member.routing.routes }
    }

    pub fn from_deployed_service(service: &'a pb::Service) -> Self {
        Self {
            published_port: service.spec.as_ref().and_then(web_port),
            routes: service.routing.as_ref().map_or(&[], |routing| &routing.routes),
        }
    }

    /// Describes the conflict, if any, between this usage and `existing`, which is the usage of the service named
    /// `owner`. Conflicts between two published ports are detected elsewhere.
    pub fn conflict_with(self, existing: WebPortUsage<'_>, owner: &str) -> Option<String> {
        if let (Some(port), Some(route)) = (self.published_port, existing.routes.first()) {
            let route = route_name(route);
            return Some(format!(
                "port {port} serves routes, such as {route} of service `{owner}`"
            ));
        }
        if let (Some(port), Some(_)) = (existing.published_port, self.routes.first()) {
            return Some(format!("routes need port {port}, which service `{owner}` publishes"));
        }
        self.routes.iter().find_map(|route| {
            let other = existing.routes.iter().find(|other| routes_conflict(other, route))?;
            Some(if other.path == route.path {
                format!("service `{owner}` has the route {}", route_name(route))
            } else {
                format!("service `{owner}` serves {} with another `tls`", route.host)
            })
        })
    }
}

/// Returns whether two routes conflict. Only one service may serve a given host and path, and all routes of a host must
/// use the same TLS mode, because a host has one certificate.
pub fn routes_conflict(left: &pb::Route, right: &pb::Route) -> bool {
    let tls = |route: &pb::Route| -> Option<RouteTls> {
        route_from_pb(route.clone()).ok().map(|route| route.effective_tls())
    };
    left.host == right.host && (left.path == right.path || tls(left) != tls(right))
}

pub fn is_web_port(port: &pb::PortSpec) -> bool {
    PORTS.map(u32::from).contains(&port.published)
        && port.protocol() != pb::port_spec::Protocol::Udp
}

fn web_port(spec: &pb::ServiceSpec) -> Option<u32> {
    let host_ports = spec.task.iter().flat_map(|task| &task.host_ports);
    spec.ports.iter().chain(host_ports).find(|port| is_web_port(port)).map(|port| port.published)
}
