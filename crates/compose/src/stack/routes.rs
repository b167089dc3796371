//! `x-routes` and `x-scaling`, and what keeps two services from having their routes at the same time.

use cluster_model::ingress::{PORTS, Tls};
use cluster_model::validate;
use cluster_pb::types::v1 as pb;
use cluster_values::amount::{Replicas, per_replica, replicas_or_range};
use cluster_values::route::{is_key, name, route};
use cluster_wire::ingress::{route_from_pb, routing_from_pb};
use cluster_wire::spec::service_spec_from_pb;

use super::part::Part;
use super::{Notice, StackService};
use crate::{Problem, Value};

pub const ROUTES: &str = "x-routes";
const SCALING: &str = "x-scaling";
/// Other `x-` keys are the user's own, so even these are not refused.
const MISTYPED: [(&str, &str); 4] =
    [("x-route", ROUTES), ("x-routing", ROUTES), ("x-scale", SCALING), ("x-autoscaling", SCALING)];

pub fn read(
    service: &Part<'_>,
    member: &mut StackService,
    notices: &mut Vec<Notice>,
) -> Result<(), Problem> {
    notices.extend(without_effect(service));
    if let Some(routes) = service.get(ROUTES) {
        // YAML reads `[a.test/api,strip]` as two items, and `strip` would pass as a host.
        let is_split =
            |item: &&Part<'_>| matches!(&item.node.value, Value::Plain(text) if is_key(text));
        if let Some(key) = routes.items()?.iter().skip(1).find(is_split) {
            return Err(key.refuse(
                "is a key of a route; between [ and ], a route with commas needs quotes, as in \
                 [\"app.example.com/api,strip\"]",
            ));
        }
        member.routing.routes = routes.parse_each(route)?;
    }
    let Some(scaling) = service.get(SCALING) else { return Ok(()) };
    let form = || scaling.refuse("write for example {replicas: \"2..10\", per-replica: 50}");
    if scaling.entries()?.len() != 2 {
        return Err(form());
    }
    let replicas = scaling.get("replicas").ok_or_else(form)?.parse(replicas_or_range)?;
    let requests_per_replica = scaling.get("per-replica").ok_or_else(form)?.parse(per_replica)?;
    let Replicas::Range(min_replicas, max_replicas) = replicas else { return Err(form()) };
    member.routing.scaling = Some(pb::Scaling { min_replicas, max_replicas, requests_per_replica });
    if !member.has_replicas && !member.is_global() {
        member.spec.replicas = min_replicas;
    }
    Ok(())
}

fn without_effect(service: &Part<'_>) -> Vec<Notice> {
    let mistyped = MISTYPED.into_iter().filter_map(|(typed, meant)| {
        Some(service.get(typed)?.notice(format!("has no effect; did you mean `{meant}`?")))
    });
    let misplaced = [ROUTES, SCALING].into_iter().filter_map(|key| {
        Some(service.get("deploy")?.get(key)?.notice("has no effect here; write it beside `image`"))
    });
    mistyped.chain(misplaced).collect()
}

/// Refuses what no manager would take, once the service has all its routes.
pub fn check(service: &Part<'_>, member: &StackService) -> Result<(), Problem> {
    let Some((field, problem)) = problem(&member.spec, &member.routing) else { return Ok(()) };
    let key = if field.starts_with("scaling") { SCALING } else { ROUTES };
    let problem = problem.replace("with --route, or give --replicas one number", "in `x-routes`");
    let of_key = field.split_once("].").map(|(_, key)| format!("{key} ")).unwrap_or_default();
    Err(service.get(key).as_ref().unwrap_or(service).refuse(of_key + &problem))
}

/// The field and the problem that the managers would refuse routes for.
pub fn problem(spec: &pb::ServiceSpec, routing: &pb::Routing) -> Option<(String, String)> {
    // What only a later release can read is for its managers to judge.
    let spec = service_spec_from_pb(spec.clone()).ok()?;
    let routing = routing_from_pb(routing.clone()).ok()?;
    validate::routing(&spec, &routing).err().map(|invalid| (invalid.field, invalid.problem))
}

/// What a service has of ports 80 and 443: either one of them for itself, or routes.
#[derive(Clone, Copy)]
pub struct Share<'a> {
    pub port: Option<u32>,
    pub routes: &'a [pb::Route],
}

impl<'a> Share<'a> {
    pub fn wanted_by(member: &'a StackService) -> Self {
        Self { port: web_port(&member.spec), routes: &member.routing.routes }
    }

    pub fn held_by(service: &'a pb::Service) -> Self {
        Self {
            port: service.spec.as_ref().and_then(web_port),
            routes: service.routing.as_ref().map_or(&[], |routing| &routing.routes),
        }
    }

    /// Why it cannot be had while the service `owner` has `held`. Two published ports are compared elsewhere.
    pub fn clash(self, held: Share<'_>, owner: &str) -> Option<String> {
        if let (Some(port), Some(route)) = (self.port, held.routes.first()) {
            let route = name(route);
            return Some(format!(
                "port {port} serves routes, such as {route} of service `{owner}`"
            ));
        }
        if let (Some(port), Some(_)) = (held.port, self.routes.first()) {
            return Some(format!("routes need port {port}, which service `{owner}` publishes"));
        }
        self.routes.iter().find_map(|route| {
            let known = held.routes.iter().find(|known| excludes(known, route))?;
            Some(match known.path == route.path {
                true => format!("service `{owner}` has the route {}", name(route)),
                false => format!("service `{owner}` serves {} with another `tls`", route.host),
            })
        })
    }
}

/// A host and path belong to one service, and a host has one certificate.
pub fn excludes(one: &pb::Route, other: &pb::Route) -> bool {
    let tls = |route: &pb::Route| -> Option<Tls> {
        route_from_pb(route.clone()).ok().map(|route| route.tls_in_force())
    };
    one.host == other.host && (one.path == other.path || tls(one) != tls(other))
}

pub fn is_web_port(port: &pb::PortSpec) -> bool {
    PORTS.map(u32::from).contains(&port.published)
        && port.protocol() != pb::port_spec::Protocol::Udp
}

fn web_port(spec: &pb::ServiceSpec) -> Option<u32> {
    let of_hosts = spec.task.iter().flat_map(|task| &task.host_ports);
    spec.ports.iter().chain(of_hosts).find(|port| is_web_port(port)).map(|port| port.published)
}
