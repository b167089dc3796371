//! The routes of a stack beside those that the cluster has. Values in, values out.

use cluster_client::Error;
use cluster_compose::stack::{Share, Stack, StackService, excludes, is_web_port};
use cluster_pb::types::v1 as pb;

use super::compare::{Refusal, gone};
use super::present::{Present, name_of, stack_of};
use super::share_index::ShareIndex;
use crate::commands::service::routing::{self, RoutingChange};

/// Refuses routes and ports that two services of the file cannot have together.
pub fn check(stack: &Stack) -> Result<(), Refusal> {
    let index = ShareIndex::new(stack.services.iter().map(Share::wanted_by));
    for member in &stack.services {
        // Routes are told from the side that has them; a service may also be in its own way.
        let wanted = Share { port: None, ..Share::wanted_by(member) };
        let others = index.candidates(wanted).into_iter().map(|position| {
            let other = &stack.services[position];
            let held = Share::wanted_by(other);
            let routes = if other.key == member.key { &[] } else { held.routes };
            (other.spec.name.as_str(), Share { routes, ..held })
        });
        refuse(member, wanted, others, "keep either the route or what is in its way")?;
    }
    Ok(())
}

/// Refuses what services outside the file are in the way of.
pub fn admit(stack: &Stack, present: &Present) -> Result<(), Error> {
    check(stack)?;
    let is_outside = |service: &&pb::Service| {
        stack_of(service) != Some(&stack.name)
            || stack.left_out.iter().any(|it| it == name_of(service))
    };
    let hint = "`clusterctl route ls` shows the routes, and `clusterctl service ls` the ports";
    refuse_beside(stack, present.services.iter().filter(is_outside), hint)
}

/// The same for those that only `--prune` removes.
pub fn refuse_left_behind(stack: &Stack, present: &Present) -> Result<(), Error> {
    let hint = "that service is no part of the stack any more: --prune removes it";
    refuse_beside(stack, gone(stack, present), hint)
}

fn refuse_beside<'a>(
    stack: &Stack,
    others: impl Iterator<Item = &'a pb::Service>,
    hint: &str,
) -> Result<(), Error> {
    let others: Vec<_> = others.map(|other| (name_of(other), Share::held_by(other))).collect();
    let index = ShareIndex::new(others.iter().map(|(_, share)| *share));
    for member in &stack.services {
        let wanted = Share::wanted_by(member);
        refuse(member, wanted, index.candidates(wanted).into_iter().map(|at| others[at]), hint)?;
    }
    Ok(())
}

fn refuse<'a>(
    member: &StackService,
    wanted: Share<'_>,
    mut others: impl Iterator<Item = (&'a str, Share<'a>)>,
    hint: &str,
) -> Result<(), Refusal> {
    let Some(why) = others.find_map(|(owner, held)| wanted.clash(held, owner)) else {
        return Ok(());
    };
    let error = Error::refused(format!("services.{}: {why}", member.key)).hint(hint);
    Err(Refusal { place: member.place.clone(), error })
}

/// Whether another service has to give up a route, or port 80 or 443, before this one can be written.
pub fn is_in_the_way(holder: &pb::Service, member: &StackService) -> bool {
    let name = name_of(holder);
    name != member.spec.name
        && Share::wanted_by(member).clash(Share::held_by(holder), name).is_some()
}

/// The holder as it is, without what is in the way.
pub fn released(holder: &pb::Service, member: &StackService) -> (pb::ServiceSpec, pb::Routing) {
    let wanted = Share::wanted_by(member);
    let mut spec = holder.spec.clone().unwrap_or_default();
    if !wanted.routes.is_empty() {
        spec.ports.retain(|port| !is_web_port(port));
        spec.task.get_or_insert_default().host_ports.retain(|port| !is_web_port(port));
    }
    let mut routing = holder.routing.clone().unwrap_or_default();
    let is_wanted = |held: &pb::Route| wanted.routes.iter().any(|route| excludes(held, route));
    routing.routes.retain(|held| wanted.port.is_none() && !is_wanted(held));
    if routing.routes.iter().all(|route| !route.redirect.is_empty()) {
        routing.scaling = None;
    }
    (spec, routing)
}

/// What a deploy does to routes and scaling.
pub fn changes(stack: &Stack, present: &Present, prunes: bool) -> Vec<RoutingChange> {
    let none = pb::Routing::default();
    let pruned = gone(stack, present).filter(|_| prunes).map(|service| (name_of(service), &none));
    let written = stack.services.iter().map(|member| (member.spec.name.as_str(), &member.routing));
    let before = |name| present.service(name).and_then(|service| service.routing.as_ref());
    pruned
        .chain(written)
        .flat_map(|(name, after)| routing::changes(name, before(name), after))
        .collect()
}
