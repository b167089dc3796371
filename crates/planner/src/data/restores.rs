//! Restores that wait for a node or for their next try, and the end of what was set aside.

use std::collections::BTreeMap;

use cluster_model::volume::change::{PartAt, PartChange};
use cluster_model::volume::protection::Form;
use cluster_model::volume::restoring::{ASIDE_MS, Origin};
use cluster_model::{Node, NodeId, State};

use super::group::Group;
use super::{Plan, able_node, backup_sets, find, is_able, supports_btrfs};

/// After a try that failed. A database that has only just started refuses its dump, so this is short.
const AGAIN_MS: u64 = 10_000;

pub(super) fn plan(plan: &mut Plan<'_>, group: &Group, at: &PartAt) {
    let state = plan.state.clone();
    let Some((volume, part)) = find(&state, at) else { return };
    let Some(restore) = &part.restore else {
        // While the home is away, this may be what users turn to.
        let is_over = |at_ms| !state.is_away(part) && plan.has_lasted(at_ms, ASIDE_MS);
        if let Some(aside) = part.asides.iter().find(|aside| is_over(aside.at_ms)) {
            plan.change(at, PartChange::DropAside { number: aside.number });
        }
        return;
    };
    let in_place = part.is_restored_in_place();
    if let Some(why) = backup_sets::failed_member(&state, restore) {
        // Until the home has reported a restore in place, it is unknown whether there is anything to undo.
        if !in_place || restore.set.is_staged {
            let (ticket, error) = (restore.ticket, Some(why));
            plan.change(at, PartChange::Finished { ticket, error, backup: None });
        }
        return;
    }
    match restore.node {
        // What changes the part itself may have been done, and only its home knows.
        Some(node) if state.is_down(node) && !in_place => {
            let name = state.node(node).map_or("", |node| node.name.as_str());
            let (ticket, error) = (restore.ticket, Some(format!("node {name} went down")));
            plan.change(at, PartChange::Finished { ticket, error, backup: None });
        }
        // It would hold up backups and moves, and replace the data whenever a task comes.
        Some(_) if restore.is_dump() && !restore.is_needed && group.tasks.is_empty() => {
            let error = Some("no task could read the dump; start its service first".to_owned());
            plan.change(at, PartChange::Finished { ticket: restore.ticket, error, backup: None });
        }
        Some(_) => {}
        None => {
            let last = part.restored.as_ref().filter(|last| last.ticket == restore.ticket);
            if last.is_some_and(|last| !plan.has_lasted(last.at_ms, AGAIN_MS)) {
                return;
            }
            let node = match restore.origin {
                Origin::Backup { .. } if !in_place => {
                    plan.search(|| node_for(&state, group, volume.spec.size_bytes))
                }
                Origin::Aside { number, .. } => {
                    // Of another volume it is on the node that this one was made on.
                    let aside = part.asides.iter().find(|aside| aside.number == number);
                    able_node(&state, aside.map_or(part.home, |it| it.node)).map(|node| node.id)
                }
                _ => able_node(&state, part.home).map(|node| node.id),
            };
            if let Some(node) = node {
                let ticket = (plan.mint)();
                plan.change(at, PartChange::TryRestore { node, ticket });
            }
        }
    }
}

/// Where a backup goes: to the other parts of its tasks, or else to a node that fits and has the least to do.
pub fn node_for(state: &State, group: &Group, bytes: u64) -> Option<NodeId> {
    let parts = group.parts.iter().filter_map(|at| Some(find(state, at)?.1));
    let mut places = parts.filter_map(|part| match &part.restore {
        Some(restore) if restore.node.is_some() => restore.node,
        _ => (!state.is_away(part)).then_some(part.home),
    });
    if let Some(node) = places.find_map(|node| able_node(state, node)) {
        return Some(node.id);
    }
    let unbound = group.unbound(state);
    let has_room =
        |node: &Node| state.free_volume_bytes(node).is_none_or(|free| free >= bytes.into());
    let mut homes: BTreeMap<NodeId, usize> = BTreeMap::new();
    for part in state.volumes().flat_map(|(_, volume)| volume.parts.values()) {
        let going = part.restore.as_ref().and_then(|restore| restore.node);
        *homes.entry(going.unwrap_or(part.home)).or_default() += 1;
    }
    let mut parts = group.parts.iter().filter_map(|at| find(state, at));
    let needs_btrfs = parts.any(|(volume, part)| volume.next_form(part) == Some(Form::Btrfs));
    let suits = if needs_btrfs { supports_btrfs } else { is_able };
    let mut nodes: Vec<&Node> = state.nodes().filter(|it| suits(it) && has_room(it)).collect();
    nodes.sort_by_cached_key(|node| (homes.get(&node.id), node.id));
    nodes.into_iter().find(|node| group.fits(&unbound, node)).map(|node| node.id)
}
