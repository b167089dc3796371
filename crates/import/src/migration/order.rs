//! The order in which an application's members (its Swarm services or containers) stop: as in Compose, a service stops
//! before the services that it depends on.

use std::collections::BTreeMap;

use cluster_compose::stack::{Stack, group_by_stop_order};

use super::json_str;
use crate::ApplicationMember;

/// Maps each service key to the keys of the services that it depends on.
pub type ServiceDependencies = BTreeMap<String, Vec<String>>;

/// Returns the dependencies that the Compose files declare. Compose 1 does not record them in labels.
pub fn dependencies(stack: &Stack) -> ServiceDependencies {
    let mut by_service = ServiceDependencies::new();
    for service in &stack.services {
        for dependency in &service.dependencies {
            by_service.entry(service.key.clone()).or_default().push(dependency.service.clone());
        }
    }
    by_service
}

/// Divides the members into groups that stop one after another. The members of one group can stop concurrently.
pub fn stop_order<'a>(
    members: &'a [ApplicationMember],
    declared: &ServiceDependencies,
) -> Vec<Vec<&'a ApplicationMember>> {
    group_by_stop_order(
        members.iter().collect(),
        |member| &member.key,
        |member| depends_on(member, declared),
    )
}

fn depends_on<'a>(
    member: &'a ApplicationMember,
    declared: &'a ServiceDependencies,
) -> Vec<&'a str> {
    // The label has the form `db:service_healthy:false,cache:service_started:false`.
    let label = json_str(&member.json["Config"]["Labels"]["com.docker.compose.depends_on"]);
    let from_label = label.split(',').filter_map(|entry| entry.split(':').next());
    from_label.chain(declared.get(&member.key).into_iter().flatten().map(String::as_str)).collect()
}
