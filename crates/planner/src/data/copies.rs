//! Placement of second copies. A copy on an unsuitable node is kept until its replacement is current.

use cluster_model::ClusterVersion;
use cluster_model::mutants::{Mutant, is};
use cluster_model::volume::change::{DataChange, PartAt, PartChange};
use cluster_model::volume::copies::{CopyState, REPLACE_AFTER_MS, SecondCopy};
use cluster_model::volume::{Part, Volume};
use cluster_model::{Availability, Node, NodeId, State};

use super::group::{Group, Groups};
use super::{Plan, find, supports_btrfs};
use crate::storm::zone;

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
    let wanted = wanted.into_iter().filter(|(_, (volume, part))| needs_copy(volume, part));
    let wanted: Vec<_> = wanted.collect();
    let Some((_, (_, first))) = wanted.first() else { return };
    let seconds = wanted.iter().filter_map(|(_, (_, part))| part.second.as_ref());
    let replacements = wanted.iter().filter_map(|(_, (_, part))| part.replacement.as_ref());
    let copies: Vec<&SecondCopy> = seconds.chain(replacements.clone()).collect();
    // A replacement that became late is whole, but it would never be promoted.
    let is_stuck = |it: &&SecondCopy| it.state != CopyState::Current && keeps_failing(plan, it);
    let stuck: Vec<NodeId> = replacements.filter(is_stuck).map(|it| it.node).collect();
    let is_bad = |node: NodeId| copies.iter().any(|it| it.node == node && must_go(plan, group, it));
    let tried: Vec<NodeId> = copies.iter().map(|copy| copy.node).collect();
    let node = tried.iter().copied().find(|node| !is_bad(*node) && !stuck.contains(node));
    let node = node.or_else(|| {
        plan.search(|| choose(&state, group, first.home, &tried)).or(tried.first().copied())
    });
    let Some(node) = node else { return };
    let mut replaced: Vec<PartAt> = Vec::new();
    for (at, (_, part)) in &wanted {
        let before = part.second.as_ref();
        // Between two tasks nobody says what the service wants.
        let leased = match group.tasks.is_empty() {
            true => before.is_none_or(|second| second.leased),
            false => !group.waits_for_home(&state),
        };
        let (node, replacement) = match copy_to_replace(plan, part, node) {
            Some(old) => (old.node, Some(node)),
            None => (node, None),
        };
        replaced.extend(replacement.map(|_| PartAt::clone(at)));
        if before.is_none_or(|second| (second.node, second.leased) != (node, leased)) {
            let ticket = (plan.mint)();
            plan.change(at, PartChange::PlaceSecond { node, leased, ticket });
        }
        let placed = find(&plan.state, at).and_then(|(_, part)| part.replacement.as_ref());
        if placed.map(|placed| placed.node) != replacement {
            let ticket = (plan.mint)();
            plan.change(at, PartChange::PlaceReplacement { node: replacement, ticket });
        }
    }
    // The copies of a group switch together, when the last replacement is current.
    let is_ready = |at: &PartAt| {
        find(&plan.state, at)
            .is_some_and(|(_, part)| plan.state.can_promote_replacement(part, node, plan.now.ms))
    };
    if !replaced.is_empty() && replaced.iter().all(is_ready) {
        plan.add(DataChange::PromoteReplacements { parts: replaced, node });
    }
}

fn needs_copy(volume: &Volume, part: &Part) -> bool {
    volume.spec.protection.second_copy && part.is_btrfs() && part.written
}

/// The part's second copy, if only a promotion may replace it by one on `node`. That includes a copy that is still
/// filling, because it may be complete by the time that the change is applied, and one whose node is down, because that
/// node may return with the only data that is left.
fn copy_to_replace<'a>(plan: &Plan<'_>, part: &'a Part, node: NodeId) -> Option<&'a SecondCopy> {
    let home = plan.state.node(part.home)?;
    if !home.supports(ClusterVersion::V0_4) || is(Mutant::CopyDroppedEarly) {
        return None;
    }
    part.second.as_ref().filter(|second| second.node != node)
}

fn is_silent(plan: &Plan<'_>, node: &Node) -> bool {
    plan.state.is_down(node.id) && plan.has_lasted(node.state_since_ms, REPLACE_AFTER_MS)
}

fn keeps_failing(plan: &Plan<'_>, copy: &SecondCopy) -> bool {
    copy.trouble.is_some() && plan.has_lasted(copy.since_ms, REPLACE_AFTER_MS)
}

fn must_go(plan: &Plan<'_>, group: &Group, second: &SecondCopy) -> bool {
    let Some(node) = plan.state.node(second.node) else { return true };
    let never_fills = !second.is_whole() && keeps_failing(plan, second);
    is_silent(plan, node)
        || never_fills
        || !second.is_whole() && node.description.worker.lacks_btrfs
        || node.spec.availability == Availability::Drain
        || !group.admits(&plan.state, node)
}

/// Lists the replacements of second copies that the drain of a node waits for, after a summary that names `--force`.
/// The drain does not wait for a copy that no other node can hold.
pub(crate) fn drain_waits(state: &State, node: NodeId) -> Vec<String> {
    if !state.has_had_protection() {
        return Vec::new();
    }
    let mut lines = Vec::new();
    for group in Groups::of(state).all() {
        let parts = group.parts.iter().filter_map(|at| Some((at, find(state, at)?.1)));
        let parts: Vec<(&PartAt, &Part)> = parts.collect();
        if parts.iter().any(|(_, part)| !part.is_settled() || state.is_away(part)) {
            continue;
        }
        for (at, part) in parts.iter().filter(|(_, it)| it.second.iter().any(|it| it.node == node))
        {
            let replacement = part.replacement.as_ref();
            let to = replacement.map(|it| it.node);
            let to = to.or_else(|| choose(state, group, part.home, &[node]));
            let Some(to) = to.and_then(|to| state.node(to)) else { continue };
            let trouble = replacement.and_then(|it| it.trouble.as_ref());
            let trouble = trouble.map(|trouble| format!(": {trouble}")).unwrap_or_default();
            lines
                .push(format!("a new second copy of {at} is being filled on {}{trouble}", to.name));
        }
    }
    if let Some(name) = state.node(node).map(|node| &node.name).filter(|_| !lines.is_empty()) {
        let summary = format!(
            "{name} keeps its second copies until their replacements are current; `clusterctl node drain \
             --force {name}` does not wait for that"
        );
        lines.insert(0, summary);
    }
    lines
}

/// A node that could run the tasks: in another zone if possible, and then the one with the least data.
fn choose(state: &State, group: &Group, home: NodeId, tried: &[NodeId]) -> Option<NodeId> {
    let parts = group.parts.iter().filter_map(|at| find(state, at));
    let copied = parts.filter(|(volume, part)| needs_copy(volume, part));
    let bytes: u128 = copied.map(|(volume, _)| u128::from(volume.spec.size_bytes)).sum();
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
    let lacks_btrfs = |node: &Node| node.description.worker.lacks_btrfs;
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
