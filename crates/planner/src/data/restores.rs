//! Restores that wait for a node or for their next try, and the end of what was set aside.

use cluster_model::volume::change::{PartAt, PartChange};
use cluster_model::volume::restoring::{ASIDE_MS, Origin};
use cluster_model::{Node, NodeId, State};

use super::group::Group;
use super::{Plan, able_node, find, is_able};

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
    let in_place = restore.epoch == part.epoch && !part.lost;
    match restore.node {
        // What changes the part itself may have been done, and only its home knows.
        Some(node) if state.is_down(node) && !in_place => {
            let name = state.node(node).map_or("", |node| node.name.as_str());
            let (ticket, error) = (restore.ticket, Some(format!("node {name} went down")));
            plan.change(at, PartChange::Finished { ticket, error, backup: None });
        }
        Some(_) => {}
        None => {
            let last = part.restored.as_ref().filter(|last| last.ticket == restore.ticket);
            if last.is_some_and(|last| !plan.has_lasted(last.at_ms, AGAIN_MS)) {
                return;
            }
            let node = match restore.origin {
                Origin::Backup { .. } if !in_place => {
                    node_for(&state, group, volume.spec.size_bytes)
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
    let homes = |node: NodeId| {
        let parts = state.volumes().flat_map(|(_, volume)| volume.parts.values());
        let going = |part: &cluster_model::volume::Part| part.restore.as_ref()?.node;
        parts.filter(|part| going(part).unwrap_or(part.home) == node).count()
    };
    let nodes = state.nodes().filter(|node| is_able(node) && has_room(node));
    let nodes = nodes.filter(|node| group.fits(&unbound, node));
    nodes.map(|node| node.id).min_by_key(|node| (homes(*node), *node))
}
