//! Converts a deploy into a list of changes that the managers can simulate without applying them.
//!
//! A `member` is one service of the stack, as the Compose file defines it.

use std::collections::BTreeSet;

use cluster_compose::stack::{ExternalKind, Stack, StackService};
use cluster_model::network::is_reserved;
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1 as pb;

use super::cluster_objects::{ClusterObjects, stack_of};
use super::compare::{desired_spec, keeps_file_version, orphaned_services};
use super::immutable::needs_recreate;
use super::routes::conflicts_with;
use crate::commands::service::{check, routing};

/// Returns the changes of a deploy that neither remove nor replace a service, for validation.
pub fn changes_without_removals(stack: &Stack, cluster: &ClusterObjects) -> Vec<Change> {
    plan(stack, cluster, &[], None)
}

/// Returns all changes of a deploy. Networks, secrets and configs that do not exist yet are ignored. Services that use
/// a config in `changed_configs` get new tasks.
pub fn all_changes(
    stack: &Stack,
    cluster: &ClusterObjects,
    changed_configs: &[(i32, String)],
    prunes_orphans: bool,
) -> Vec<Change> {
    let removals =
        orphaned_services(stack, cluster).filter(|_| prunes_orphans).map(removal_change).collect();
    plan(stack, cluster, changed_configs, Some(removals))
}

pub fn removal_change(service: &pb::Service) -> Change {
    let (service, version) = (service.id.clone(), Some(service.version));
    Change::Remove(control::RemoveServiceRequest { service, version })
}

/// Returns `removals`, followed by the changes to the stack's services. If `removals` is `None`, no service is removed,
/// so services that must be recreated are omitted.
fn plan(
    stack: &Stack,
    cluster: &ClusterObjects,
    changed_configs: &[(i32, String)],
    removals: Option<Vec<Change>>,
) -> Vec<Change> {
    let changed_configs = BTreeSet::from_iter(changed_configs.iter().cloned());
    let allows_removals = removals.is_some();
    let mut changes = removals.unwrap_or_default();
    // A forecast cannot simulate a route handover, so services that take over a route or port come last and are planned
    // without routes.
    let takes_over = |member: &StackService| {
        cluster
            .possible_conflicts(member)
            .any(|owner| stack_of(owner) == Some(&stack.name) && conflicts_with(owner, member))
    };
    let mut members: Vec<&StackService> = stack.services.iter().collect();
    members.sort_by_cached_key(|member| takes_over(member));
    let keeps_version = keeps_file_version(stack, cluster);
    for member in members {
        let existing = cluster.service(&member.spec.name);
        let new_routing =
            if takes_over(member) { pb::Routing::default() } else { member.routing.clone() };
        let routing = routing::routing_if_changed(
            existing.and_then(|service| service.routing.as_ref()),
            &new_routing,
        );
        let mut spec = desired_spec(member, existing, &keeps_version);
        let before = existing.and_then(|service| service.spec.as_ref());
        let task = spec.task.get_or_insert_default();
        let files = task.container.iter().flat_map(|container| &container.options);
        let has_new_version = |file_use: &pb::FileUse| {
            changed_configs.contains(&(file_use.kind, file_use.name.clone()))
        };
        if before.is_some() && files.flat_map(|options| &options.files).any(has_new_version) {
            task.force_update += 1;
        }
        let recreated = existing.filter(|existing| needs_recreate(existing, &spec));
        let is_omitted = recreated.is_some() && !allows_removals;
        let is_same = before.is_some_and(|before| check::is_equivalent(before, &spec));
        if is_omitted || is_same && routing.is_none() {
            continue;
        }
        let container = spec.task.get_or_insert_default().container.get_or_insert_default();
        let options = container.options.get_or_insert_default();
        options.networks.retain(|attachment| {
            let name = &attachment.network;
            is_reserved(name) || cluster.contains(ExternalKind::Network, name)
        });
        let kind = |file_use: &pb::FileUse| match file_use.kind() {
            pb::FileKind::Config => FileKind::Config,
            _ => FileKind::Secret,
        };
        options
            .files
            .retain(|file_use| cluster.secret_or_config(kind(file_use), &file_use.name).is_some());
        changes.extend(recreated.map(removal_change));
        changes.push(match existing.filter(|_| recreated.is_none()) {
            None => Change::Create(control::CreateServiceRequest {
                spec: Some(spec),
                routing: routing::routing_if_changed(None, &new_routing),
                keep_tag: true,
                ..Default::default()
            }),
            Some(service) => Change::Update(control::UpdateServiceRequest {
                id: service.id.clone(),
                version: service.version,
                spec: Some(spec),
                routing,
                keep_tag: true,
                ..Default::default()
            }),
        });
    }
    changes
}
