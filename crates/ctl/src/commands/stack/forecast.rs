//! A deploy as changes that managers can plan without doing them.

use std::collections::BTreeSet;

use cluster_compose::stack::{ExternalKind, Stack, StackService};
use cluster_model::network::is_reserved;
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1 as pb;

use super::compare::{gone, is_kept, wanted};
use super::fixed::is_made_anew;
use super::present::{Present, stack_of};
use super::routes::is_in_the_way;
use crate::commands::service::{check, routing};

/// Returns the changes of a deploy that remove and replace no service, for validation.
pub fn without_removals(stack: &Stack, present: &Present) -> Vec<Change> {
    plan(stack, present, &[], None)
}

/// Returns all changes of a deploy. Networks and files that do not exist yet are ignored. Services get new tasks for
/// the configs in `changed`.
pub fn all_changes(
    stack: &Stack,
    present: &Present,
    changed: &[(i32, String)],
    prunes: bool,
) -> Vec<Change> {
    let gone = gone(stack, present).filter(|_| prunes).map(removal).collect();
    plan(stack, present, changed, Some(gone))
}

fn removal(service: &pb::Service) -> Change {
    let (service, version) = (service.id.clone(), Some(service.version));
    Change::Remove(control::RemoveServiceRequest { service, version })
}

/// `removals`: those that come first; none: there are to be none.
fn plan(
    stack: &Stack,
    present: &Present,
    changed: &[(i32, String)],
    removals: Option<Vec<Change>>,
) -> Vec<Change> {
    let changed = BTreeSet::from_iter(changed.iter().cloned());
    let removes = removals.is_some();
    let mut changes = removals.unwrap_or_default();
    // A forecast knows no service that makes way: those that take over come last, and are planned without routes.
    let takes_over = |member: &StackService| {
        present
            .possible_conflicts(member)
            .any(|holder| stack_of(holder) == Some(&stack.name) && is_in_the_way(holder, member))
    };
    let mut members: Vec<&StackService> = stack.services.iter().collect();
    members.sort_by_cached_key(|member| takes_over(member));
    let is_kept = is_kept(stack, present);
    for member in members {
        let existing = present.service(&member.spec.name);
        let routed =
            if takes_over(member) { pb::Routing::default() } else { member.routing.clone() };
        let routing = routing::if_changed(existing.and_then(|it| it.routing.as_ref()), &routed);
        let mut spec = wanted(member, existing, &is_kept);
        let before = existing.and_then(|service| service.spec.as_ref());
        let task = spec.task.get_or_insert_default();
        let files = task.container.iter().flat_map(|container| &container.options);
        let has_new = |using: &pb::FileUse| changed.contains(&(using.kind, using.name.clone()));
        if before.is_some() && files.flat_map(|options| &options.files).any(has_new) {
            task.force_update += 1;
        }
        let anew = existing.filter(|existing| is_made_anew(existing, &spec));
        let is_left_out = anew.is_some() && !removes;
        let is_same = before.is_some_and(|before| check::is_same(before, &spec));
        if is_left_out || is_same && routing.is_none() {
            continue;
        }
        let container = spec.task.get_or_insert_default().container.get_or_insert_default();
        let options = container.options.get_or_insert_default();
        options.networks.retain(|attachment| {
            let name = &attachment.network;
            is_reserved(name) || present.has(ExternalKind::Network, name)
        });
        let kind = |using: &pb::FileUse| match using.kind() {
            pb::FileKind::Config => FileKind::Config,
            _ => FileKind::Secret,
        };
        options.files.retain(|using| present.file(kind(using), &using.name).is_some());
        changes.extend(anew.map(removal));
        changes.push(match existing.filter(|_| anew.is_none()) {
            None => Change::Create(control::CreateServiceRequest {
                spec: Some(spec),
                routing: routing::if_changed(None, &routed),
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
