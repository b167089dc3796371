//! Routes and scaling by requests, which stand beside a service's spec: their flags, and how two of them differ.

use cluster_client::Error;
use cluster_input::quote::shortened;
use cluster_pb::types::v1 as pb;
use cluster_values::amount::Replicas;
use cluster_values::route::{name, place, route, written};
use serde::Serialize;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Routes")]
pub struct NewRoutes {
    /// Serve this host, and perhaps only this path, over HTTPS on every worker; may be repeated. Keys: port=N (default: the
    /// only one that the image exposes, else 80), strip, redirect=HOST, tls=auto|internal|off, protocol=http|h2c,
    /// timeout=DURATION, max-body=BYTES, sticky, compress; and any number of auth=USER:HASH, allow=CIDR,
    /// request-header=NAME:VALUE, response-header=NAME:VALUE
    #[arg(long, value_name = "NAME[/PATH][,KEY=VALUE]", value_parser = route)]
    pub route: Vec<pb::Route>,
}

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Routes")]
pub struct RouteLists {
    /// Add a route, or replace the one with this host and path; keys as for `service create --route`. No task is replaced
    #[arg(long, value_name = "NAME[/PATH][,KEY=VALUE]", value_parser = route)]
    route_add: Vec<pb::Route>,

    /// Remove a route
    #[arg(long, value_name = "NAME[/PATH]", value_parser = place)]
    route_rm: Vec<pb::Route>,
}

impl RouteLists {
    pub fn apply(&self, routes: &mut Vec<pb::Route>) -> Result<(), Error> {
        let is_absent = |gone: &&pb::Route| routes.iter().all(|it| !has_same_place(it, gone));
        if let Some(absent) = self.route_rm.iter().find(is_absent) {
            let known = match routes.iter().map(name).collect::<Vec<_>>().join(", ") {
                none if none.is_empty() => "it has none".to_owned(),
                names => format!("it has {}", shortened(&names, 200)),
            };
            let message = format!("--route-rm: the service has no route `{}`", name(absent));
            return Err(Error::refused(message).hint(known));
        }
        routes.retain(|known| !self.route_rm.iter().any(|gone| has_same_place(known, gone)));
        for (count, new) in self.route_add.iter().enumerate() {
            if self.route_add[..count].iter().any(|earlier| has_same_place(earlier, new)) {
                let problem = "is there twice; put its keys into one route";
                return Err(Error::usage(format!("--route-add: `{}` {problem}", name(new))));
            }
            match routes.iter_mut().find(|known| has_same_place(known, new)) {
                Some(known) => known.clone_from(new),
                None => routes.push(new.clone()),
            }
        }
        Ok(())
    }
}

fn has_same_place(one: &pb::Route, other: &pb::Route) -> bool {
    (&one.host, &one.path) == (&other.host, &other.path)
}

/// What `--replicas` and `--per-replica` make of the scaling that a service has.
pub fn scaling(
    before: Option<pb::Scaling>,
    replicas: Option<Replicas>,
    per_replica: Option<u32>,
) -> Result<Option<pb::Scaling>, Error> {
    let range = match replicas {
        Some(Replicas::Range(min, max)) => Some((min, max)),
        Some(Replicas::Count(_)) => None,
        None => before.map(|scaling| (scaling.min_replicas, scaling.max_replicas)),
    };
    match (range, per_replica.or(before.map(|scaling| scaling.requests_per_replica))) {
        (Some((min_replicas, max_replicas)), Some(requests_per_replica)) => {
            Ok(Some(pb::Scaling { min_replicas, max_replicas, requests_per_replica }))
        }
        (Some(_), None) => Err(Error::usage(
            "--replicas: a range needs the requests that one task takes at a time, such as --per-replica 50",
        )),
        (None, _) if per_replica.is_some() => {
            Err(Error::usage("--per-replica: needs a range of replicas, such as --replicas 2..10"))
        }
        (None, _) => Ok(None),
    }
}

/// A route, or the scaling, that is not what it was.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct RoutingChange {
    pub service: String,
    /// `routes` or `scaling`
    pub field: &'static str,
    /// As flags write it; empty: not there.
    pub from: String,
    pub to: String,
}

/// The order of routes means nothing.
pub fn changes(
    service: &str,
    before: Option<&pb::Routing>,
    after: &pb::Routing,
) -> Vec<RoutingChange> {
    let old = before.map_or(&[][..], |routing| &routing.routes);
    let at = |routes: &[pb::Route], place: &pb::Route| {
        routes.iter().find(|it| has_same_place(it, place)).map(written).unwrap_or_default()
    };
    let of_new = after.routes.iter().map(|new| ("routes", at(old, new), written(new)));
    let gone = old.iter().filter(|old| at(&after.routes, old).is_empty());
    let scaling = |it: Option<pb::Scaling>| it.map(written_scaling).unwrap_or_default();
    let all = of_new.chain(gone.map(|old| ("routes", written(old), String::new()))).chain([(
        "scaling",
        scaling(before.and_then(|it| it.scaling)),
        scaling(after.scaling),
    )]);
    all.filter(|(_, from, to)| from != to)
        .map(|(field, from, to)| RoutingChange { service: service.to_owned(), field, from, to })
        .collect()
}

/// For a request: none where nothing changes, so that managers without routes take it.
pub fn if_changed(before: Option<&pb::Routing>, after: &pb::Routing) -> Option<pb::Routing> {
    (!changes("", before, after).is_empty()).then(|| after.clone())
}

pub fn written_scaling(scaling: pb::Scaling) -> String {
    let pb::Scaling { min_replicas: min, max_replicas: max, requests_per_replica } = scaling;
    format!("{min}..{max} replicas, {requests_per_replica} requests each")
}
