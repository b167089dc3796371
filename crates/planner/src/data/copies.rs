//! Where second copies are. One that is in a bad place stays there until there is a better one.

use cluster_model::volume::change::{PartAt, PartChange};
use cluster_model::volume::copies::SecondCopy;
use cluster_model::volume::{Part, Volume};
use cluster_model::{Availability, Node, NodeId, State};

use super::group::Group;
use super::{Plan, find, supports_btrfs};
use crate::storm::zone;

/// A node that is silent, or does not take the data, is replaced after so long.
const PATIENCE_MS: u64 = 10 * 60 * 1000;

pub(super) fn plan(plan: &mut Plan<'_>, group: &Group) {
    let state = plan.state.clone();
    let parts = group.parts.iter().filter_map(|at| Some((at, find(&state, at)?)));
    let parts: Vec<(&PartAt, (&Volume, &Part))> = parts.collect();
    if parts.iter().any(|(_, (_, part))| !part.is_settled() || state.is_away(part)) {
        return;
    }
    let (wanted, others): (Vec<_>, Vec<_>) =
        parts.into_iter().partition(|(_, (volume, _))| volume.spec.protection.second_copy);
    for (at, _) in others.iter().filter(|(_, (_, part))| part.second.is_some()) {
        plan.change(at, PartChange::DropSecond);
    }
    let wanted = wanted.into_iter().filter(|(_, (_, part))| part.is_btrfs() && part.written);
    let wanted: Vec<_> = wanted.collect();
    let Some((_, (_, first))) = wanted.first() else { return };
    let seconds = || wanted.iter().filter_map(|(_, (_, part))| part.second.as_ref());
    let is_bad = |node: NodeId| seconds().any(|it| it.node == node && must_go(plan, group, it));
    let node = seconds().map(|second| second.node).find(|node| !is_bad(*node));
    let node = node.or_else(|| {
        let bytes = wanted.iter().map(|(_, (volume, _))| u128::from(volume.spec.size_bytes)).sum();
        let tried: Vec<NodeId> = seconds().map(|second| second.node).collect();
        plan.search(|| choose(&state, group, first.home, bytes, &tried)).or(tried.first().copied())
    });
    let Some(node) = node else { return };
    for (at, (_, part)) in &wanted {
        let before = part.second.as_ref();
        // Between two tasks nobody says what the service wants.
        let leased = match group.tasks.is_empty() {
            true => before.is_none_or(|second| second.leased),
            false => !group.waits_for_home(&state),
        };
        if before.is_none_or(|second| (second.node, second.leased) != (node, leased)) {
            let ticket = (plan.mint)();
            plan.change(at, PartChange::PlaceSecond { node, leased, ticket });
        }
    }
}

fn must_go(plan: &Plan<'_>, group: &Group, second: &SecondCopy) -> bool {
    let Some(node) = plan.state.node(second.node) else { return true };
    let is_silent =
        plan.state.is_down(node.id) && plan.has_lasted(node.state_since_ms, PATIENCE_MS);
    let never_fills = !second.is_whole()
        && second.trouble.is_some()
        && plan.has_lasted(second.since_ms, PATIENCE_MS);
    is_silent
        || never_fills
        || !second.is_whole() && node.description.lacks_btrfs()
        || node.spec.availability == Availability::Drain
        || !group.admits(&plan.state, node)
}

/// A node that could run the tasks: in another zone if possible, and then the one with the least data.
fn choose(
    state: &State,
    group: &Group,
    home: NodeId,
    bytes: u128,
    tried: &[NodeId],
) -> Option<NodeId> {
    let own_zone = state.node(home).map(zone);
    let has_room = |node: &Node| state.free_volume_bytes(node).is_none_or(|free| free >= bytes);
    let others = state.nodes().filter(|node| node.id != home && !tried.contains(&node.id));
    let mut nodes: Vec<&Node> =
        others.filter(|node| supports_btrfs(node) && has_room(node)).collect();
    nodes.sort_by_cached_key(|node| {
        (Some(zone(node)) == own_zone, state.volume_bytes(node.id), node.id)
    });
    let unbound = group.unbound(state);
    nodes.into_iter().find(|node| group.fits(&unbound, node)).map(|node| node.id)
}

/// Why a part has no second copy although its volume asks for one.
pub fn why_none(state: &State, volume: &Volume, part: &Part) -> Option<&'static str> {
    let lacks_btrfs = |node: &Node| node.description.lacks_btrfs();
    let others = || state.nodes().filter(|node| node.id != part.home);
    (volume.spec.protection.second_copy && part.second.is_none()).then(|| match part {
        _ if state.is_away(part) => "its home is down",
        _ if !part.is_btrfs() && state.node(part.home).is_some_and(lacks_btrfs) => {
            "its home cannot use btrfs"
        }
        _ if !part.is_btrfs() => "it is converted first",
        _ if !part.written => "it has no data yet",
        _ if !part.is_settled() => "it is being moved or restored",
        _ if others().next().is_some() && others().all(lacks_btrfs) => {
            "no other node can use btrfs"
        }
        _ if others().any(lacks_btrfs) => {
            "no other node that can use btrfs has room for it and could run its tasks"
        }
        _ => "no other node has room for it and could run its tasks",
    })
}
