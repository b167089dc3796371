//! What protects the data of volumes: conversions, second copies, takeovers, backups and restores.
//!
//! The leader asks once a second. Each change is a command of its own, which `apply` checks again.

pub mod backup_sets;
pub mod backups;
mod copies;
pub mod group;
mod restores;
mod rollback;
mod takeovers;

use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::volume::change::{DataChange, PartAt, PartChange};
use cluster_model::volume::{Part, Volume};
use cluster_model::{Command, Node, NodeId, NodeState, State, apply};

use crate::now::Now;
use crate::storm::Storms;
pub(crate) use copies::drain_waits;
pub use copies::why_none as why_no_second_copy;
use group::{Group, Groups};
pub use restores::node_for as node_for_restore;
pub use rollback::{failed_rollback_remedy, snapshots_to_go_back, volumes_without_snapshots};
pub use takeovers::{called_off as called_off_takeovers, parts_to_take_over, uncopied_companions};

/// In one plan; the next one has the rest.
const CHANGES_MAX: usize = 64;
/// Searches among all nodes that find nothing, in one plan: they come again each second.
const SEARCHES_MAX: usize = 8;
/// After a conversion that failed.
const CONVERT_AGAIN_MS: u64 = 60_000;

/// A plan in the making.
struct Plan<'a> {
    /// With the changes so far, so that two parts are not promised the same room.
    state: State,
    now: Now,
    mint: &'a mut dyn FnMut() -> u64,
    changes: Vec<DataChange>,
    /// Nodes with work on a repository.
    busy: BTreeSet<NodeId>,
    searches_left: usize,
}

/// The changes that are due. `mint` makes tickets.
pub fn plan(state: &State, now: Now, mint: &mut dyn FnMut() -> u64) -> Vec<DataChange> {
    if !state.has_had_protection() {
        return Vec::new();
    }
    let (busy, searches_left) = (backups::busy_nodes(state).collect(), SEARCHES_MAX);
    let mut plan =
        Plan { state: state.clone(), now, mint, changes: Vec::new(), busy, searches_left };
    let groups = Groups::of(state);
    // Services wait for these, so they come first.
    let storms = std::cell::LazyCell::new(|| Storms::of(state, now.ms));
    for group in groups.all() {
        takeovers::plan(&mut plan, group, &storms);
    }
    // Each plan begins elsewhere, so that the same groups do not use up its searches.
    let first = (now.ms / 1000) as usize * SEARCHES_MAX % groups.all().len().max(1);
    let (before, after) = groups.all().split_at(first);
    for group in after.iter().chain(before) {
        if plan.is_full() {
            break;
        }
        for at in &group.parts {
            restores::plan(&mut plan, group, at);
            convert(&mut plan, at);
            backups::plan(&mut plan, group, at);
        }
        copies::plan(&mut plan, group);
    }
    plan.changes
}

/// Returns the state after the second copies of these groups have been planned, without the bounds of a single plan.
pub(crate) fn with_copies_planned(state: &State, groups: &[&Group], now: Now) -> State {
    // The state is only used for a forecast, so no worker sees these tickets.
    let mut mint = || 1;
    let mut plan = Plan {
        state: state.clone(),
        now,
        mint: &mut mint,
        changes: Vec::new(),
        busy: BTreeSet::new(),
        searches_left: usize::MAX,
    };
    for group in groups {
        copies::plan(&mut plan, group);
        plan.changes.clear();
    }
    plan.state
}

impl Plan<'_> {
    /// Takes a change that `apply` would take.
    fn add(&mut self, change: DataChange) {
        if self.is_full() {
            return;
        }
        let command = Command::ChangeData { change: change.clone(), at_ms: self.now.ms };
        if apply(&mut self.state, u64::MAX, &command).reply.is_ok() {
            self.changes.push(change);
        }
    }

    fn is_full(&self) -> bool {
        self.changes.len() == CHANGES_MAX
    }

    /// Looks among all nodes, unless this plan has done enough of that in vain.
    fn search(&mut self, search: impl FnOnce() -> Option<NodeId>) -> Option<NodeId> {
        let found = (self.searches_left > 0).then(search)?;
        self.searches_left -= usize::from(found.is_none());
        found
    }

    fn change(&mut self, at: &PartAt, change: PartChange) {
        self.add(DataChange::Part { at: at.clone(), change });
    }

    fn has_lasted(&self, begun_ms: u64, span_ms: u64) -> bool {
        self.now.until(begun_ms, span_ms).is_none()
    }
}

pub(crate) fn find<'a>(state: &'a State, at: &PartAt) -> Option<(&'a Volume, &'a Part)> {
    let volume = state.volume(&at.volume)?;
    Some((volume, volume.parts.get(&at.part).filter(|part| part.epoch == at.epoch)?))
}

/// The node, if its worker is there and knows this work.
pub fn able_node(state: &State, id: NodeId) -> Option<&Node> {
    state.node(id).filter(|node| is_able(node))
}

fn is_able(node: &Node) -> bool {
    node.state == NodeState::Ready && node.supports(ClusterVersion::V0_3)
}

/// Whether the node can create a btrfs image now.
fn supports_btrfs(node: &Node) -> bool {
    is_able(node) && !node.description.worker.lacks_btrfs
}

fn convert(plan: &mut Plan<'_>, at: &PartAt) {
    let Some((volume, part)) = find(&plan.state, at) else { return };
    let has_rested = part.trouble.iter().all(|it| plan.has_lasted(it.at_ms, CONVERT_AGAIN_MS));
    let is_free = part.is_settled() && part.backups.run.is_none() && has_rested;
    if volume.is_to_convert(part)
        && is_free
        && plan.state.node(part.home).is_some_and(supports_btrfs)
    {
        let ticket = (plan.mint)();
        plan.change(at, PartChange::Convert { ticket });
    }
}
