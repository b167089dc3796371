//! Advances restores that wait for a node or for their next attempt, and removes data that was set aside when it
//! expires.
//!
//! Data that a restore or takeover (failover to a replica) replaces is *set aside*: it is kept for a while instead of
//! being deleted, and listed in the part's `set_aside`.

use std::collections::BTreeMap;

use cluster_model::volume::change::{DumpLoadReport, PartAtEpoch, PartChange};
use cluster_model::volume::protection::StorageKind;
use cluster_model::volume::restore::{ASIDE_RETENTION_MS, RestoreOrigin};
use cluster_model::{ClusterVersion, Node, NodeId, State};

use super::backups::serving_task;
use super::group::PartGroup;
use super::{DataPlan, backup_sets, find_part, is_ready, ready_node, supports_btrfs};

/// Delay before a failed restore is retried. It is short because the failure is often temporary: a database that has
/// just started does not accept a dump yet.
const RETRY_DELAY_MS: u64 = 10_000;
const BRANCH_RETRY_DELAY_MAX_MS: u64 = 10 * 60_000;

pub(super) fn plan(plan: &mut DataPlan<'_>, group: &PartGroup, part_ref: &PartAtEpoch) {
    let state = plan.state.clone();
    let Some((volume, part)) = find_part(&state, part_ref) else { return };
    let Some(restore) = &part.restore else {
        // Data that was set aside does not expire while the home is down, because users may need to fall back on it.
        let is_expired =
            |at_ms| !state.is_home_down(part) && plan.has_elapsed(at_ms, ASIDE_RETENTION_MS);
        if let Some(aside) = part.set_aside.iter().find(|aside| is_expired(aside.at_ms)) {
            plan.change_part(part_ref, PartChange::DropAside { number: aside.number });
        }
        return;
    };
    let in_place = part.is_restored_in_place();
    if let Some(reason) = backup_sets::member_failure(&state, restore) {
        // Until the home has reported the result of an in-place restore, it is unknown whether there is anything to
        // undo.
        if !in_place || restore.set.is_staged {
            let (operation_id, error) = (restore.operation_id, Some(reason));
            plan.change_part(part_ref, PartChange::Finished { operation_id, error, backup: None });
        }
        return;
    }
    let replaces_data_by_dump = restore.is_dump() && !restore.has_no_other_data;
    match restore.node {
        // An in-place restore is not failed here: it may already have changed the part, and only the home knows that.
        Some(node) if state.is_node_down(node) && !in_place => {
            let name = state.node(node).map_or("", |node| node.name.as_str());
            let (operation_id, error) =
                (restore.operation_id, Some(format!("node {name} went down")));
            plan.change_part(part_ref, PartChange::Finished { operation_id, error, backup: None });
        }
        // Only the worker knows whether the part has some of the dump. It reports that when a task runs again.
        Some(_) if replaces_data_by_dump && restore.dump.may_have_begun => {}
        // A dump is restored through a running task. While the restore waited for one, it would block backups and
        // moves, and it would replace the data whenever a task eventually starts.
        Some(_) if replaces_data_by_dump && group.tasks.is_empty() => {
            let error = Some("no task could read the dump; start its service first".to_owned());
            plan.change_part(
                part_ref,
                PartChange::Finished { operation_id: restore.operation_id, error, backup: None },
            );
        }
        Some(_) => {
            if replaces_data_by_dump
                && state.version() >= ClusterVersion::V0_5
                && serving_task(&state, volume, part).is_some()
            {
                let report = DumpLoadReport { operation_id: restore.operation_id, error: None };
                plan.change_part(part_ref, PartChange::DumpLoad(report));
            }
        }
        None if restore.waits_for_user() => {}
        None => {
            let last_attempt = part
                .last_restore
                .as_ref()
                .filter(|last_attempt| last_attempt.operation_id == restore.operation_id);
            let is_due =
                |at_ms| plan.has_elapsed(at_ms, retry_delay_ms(&state, &part_ref.volume, at_ms));
            if last_attempt.is_some_and(|last_attempt| !is_due(last_attempt.at_ms)) {
                return;
            }
            let node = match restore.origin {
                RestoreOrigin::Backup { .. } if !in_place => {
                    plan.search_node(|| node_for_restore(&state, group, volume.spec.size_bytes))
                }
                RestoreOrigin::Aside { number, .. } => {
                    // Data set aside from another volume is on the node on which this part was created.
                    let aside = part.set_aside.iter().find(|aside| aside.number == number);
                    ready_node(&state, aside.map_or(part.home, |found| found.node))
                        .map(|node| node.id)
                }
                _ => ready_node(&state, part.home).map(|node| node.id),
            };
            if let Some(node) = node {
                let operation_id = (plan.new_operation_id)();
                plan.change_part(part_ref, PartChange::TryRestore { node, operation_id });
            }
        }
    }
}

/// A branch may be forgotten for days, so its delay grows with the time since its latest deploy.
fn retry_delay_ms(state: &State, volume: &str, failed_at_ms: u64) -> u64 {
    let deployed_at_ms = state.branch_of_volume(volume).map(|(branch, _)| branch.deployed_at_ms);
    let failing_ms = failed_at_ms.saturating_sub(deployed_at_ms.unwrap_or(failed_at_ms));
    (failing_ms / 4).clamp(RETRY_DELAY_MS, BRANCH_RETRY_DELAY_MAX_MS)
}

/// Chooses the node to which a backup is restored: the node with the other parts of the group, or else the suitable
/// node with the fewest parts.
pub fn node_for_restore(state: &State, group: &PartGroup, bytes: u64) -> Option<NodeId> {
    let parts = group.parts.iter().filter_map(|part_ref| Some(find_part(state, part_ref)?.1));
    let mut locations = parts.filter_map(|part| match &part.restore {
        Some(restore) if restore.node.is_some() => restore.node,
        _ => (!state.is_home_down(part)).then_some(part.home),
    });
    if let Some(node) = locations.find_map(|node| ready_node(state, node)) {
        return Some(node.id);
    }
    let without_data = group.state_without_data(state);
    let has_free_space =
        |node: &Node| state.free_volume_bytes(node).is_none_or(|free| free >= bytes.into());
    let mut part_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for part in state.volumes().flat_map(|(_, volume)| volume.parts.values()) {
        let destination = part.restore.as_ref().and_then(|restore| restore.node);
        *part_counts.entry(destination.unwrap_or(part.home)).or_default() += 1;
    }
    let mut parts = group.parts.iter().filter_map(|part_ref| find_part(state, part_ref));
    let needs_btrfs =
        parts.any(|(volume, part)| volume.next_storage(part) == Some(StorageKind::Btrfs));
    let is_suitable = if needs_btrfs { supports_btrfs } else { is_ready };
    let mut nodes: Vec<&Node> = state
        .nodes()
        .filter(|candidate| is_suitable(candidate) && has_free_space(candidate))
        .collect();
    nodes.sort_by_cached_key(|node| (part_counts.get(&node.id), node.id));
    nodes.into_iter().find(|node| group.tasks_fit_on(&without_data, node)).map(|node| node.id)
}
