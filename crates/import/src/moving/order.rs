//! The order in which an application stops: as in Compose, a service stops before the services that it depends on.

use std::collections::BTreeMap;

use cluster_compose::stack::{Stack, stop_groups};

use super::text;
use crate::Member;

/// The keys of the services that each service depends on, by its own key.
pub type Dependencies = BTreeMap<String, Vec<String>>;

/// Returns the dependencies that the Compose files declare. Compose 1 does not record them in labels.
pub fn dependencies(stack: &Stack) -> Dependencies {
    let mut all = Dependencies::new();
    for service in &stack.services {
        for dependency in &service.after {
            all.entry(service.key.clone()).or_default().push(dependency.on.clone());
        }
    }
    all
}

/// Divides the members into groups that stop one after another. The members of one group can stop concurrently.
pub fn stop_order<'a>(members: &'a [Member], declared: &Dependencies) -> Vec<Vec<&'a Member>> {
    stop_groups(
        members.iter().collect(),
        |member| &member.key,
        |member| depends_on(member, declared),
    )
}

fn depends_on<'a>(member: &'a Member, declared: &'a Dependencies) -> Vec<&'a str> {
    // The label has the form `db:service_healthy:false,cache:service_started:false`.
    let label = text(&member.json["Config"]["Labels"]["com.docker.compose.depends_on"]);
    let labelled = label.split(',').filter_map(|entry| entry.split(':').next());
    labelled.chain(declared.get(&member.key).into_iter().flatten().map(String::as_str)).collect()
}
