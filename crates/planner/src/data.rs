//! Plans the protection of volume data: conversions, second copies, takeovers, backups and restores.
//!
//! A *takeover* is a failover to the second copy, and a *conversion* moves a part to btrfs. A *group* is a set of parts
//! that must stay on one node.
//!
//! The leader runs this planner once a second. Each change is a separate command, which `apply` checks again.

pub mod backup_sets;
pub mod backups;
mod copies;
pub mod group;
mod restores;
mod rollback;
mod takeovers;

use std::collections::BTreeSet;

use cluster_model::volume::change::{DataChange, PartAtEpoch, PartChange};
use cluster_model::volume::{Part, Volume};
use cluster_model::{Command, Node, NodeId, NodeState, State, apply};

use crate::applied_times::{AppliedTimes, LeaderTime};
use crate::now::PlanTime;
use crate::storm::StormGuard;
pub(crate) use copies::drain_blockers;
pub use copies::why_no_second_copy;
use group::{PartGroup, PartGroups};
pub use restores::node_for_restore;
pub use rollback::{failed_rollback_remedy, select_rollback_snapshots, volumes_without_snapshots};
pub use takeovers::{cancelled_takeover_events, parts_to_take_over, unreplicated_companions};

/// Maximum number of changes in one plan. The next plan contains the rest.
const MAX_CHANGES: usize = 64;
/// Maximum number of unsuccessful searches over all nodes in one plan. They are limited because they repeat every
/// second.
const MAX_FAILED_SEARCHES: usize = 8;
/// Delay before a failed conversion is retried.
const CONVERT_RETRY_DELAY_MS: u64 = 60_000;

/// A plan under construction.
struct DataPlan<'a> {
    /// The state with the changes so far applied, so that two parts are not assigned the same free space.
    state: State,
    now: PlanTime,
    applied: AppliedTimes,
    new_operation_id: &'a mut dyn FnMut() -> u64,
    changes: Vec<DataChange>,
    /// Nodes that are running an operation on a backup repository.
    busy_nodes: BTreeSet<NodeId>,
    failed_searches_left: usize,
}

/// Returns the changes that are due. `new_operation_id` generates the random ids of operations.
pub fn plan(
    state: &State,
    time: impl Into<LeaderTime>,
    new_operation_id: &mut dyn FnMut() -> u64,
) -> Vec<DataChange> {
    if !state.has_had_protection() {
        return Vec::new();
    }
    let LeaderTime { now, applied } = time.into();
    let (busy_nodes, failed_searches_left) =
        (backups::busy_nodes(state).collect(), MAX_FAILED_SEARCHES);
    let mut plan = DataPlan {
        state: state.clone(),
        now,
        applied,
        new_operation_id,
        changes: Vec::new(),
        busy_nodes,
        failed_searches_left,
    };
    let groups = PartGroups::from_state(state);
    // Takeovers come first, because services wait for them.
    let storm_guard = std::cell::LazyCell::new(|| StormGuard::new(state, now.ms));
    for group in groups.all() {
        takeovers::plan(&mut plan, group, &storm_guard);
    }
    // Each plan starts at a different group, so that the same groups do not always use up the searches.
    let first = (now.ms / 1000) as usize * MAX_FAILED_SEARCHES % groups.all().len().max(1);
    let (before, after) = groups.all().split_at(first);
    for group in after.iter().chain(before) {
        if plan.is_full() {
            break;
        }
        for part_ref in &group.parts {
            restores::plan(&mut plan, group, part_ref);
            plan_conversion(&mut plan, part_ref);
            backups::plan(&mut plan, group, part_ref);
        }
        copies::plan(&mut plan, group);
    }
    plan.changes
}

/// Returns the state after the second copies of these groups have been planned, without the bounds of a single plan.
pub(crate) fn with_copies_planned(state: &State, groups: &[&PartGroup], now: PlanTime) -> State {
    // The state is only used for a forecast, so no worker sees these operation ids.
    let mut new_operation_id = || 1;
    let mut plan = DataPlan {
        state: state.clone(),
        now,
        applied: AppliedTimes::default(),
        new_operation_id: &mut new_operation_id,
        changes: Vec::new(),
        busy_nodes: BTreeSet::new(),
        failed_searches_left: usize::MAX,
    };
    for group in groups {
        copies::plan(&mut plan, group);
        plan.changes.clear();
    }
    plan.state
}

impl DataPlan<'_> {
    /// Adds a change, unless the plan is full or `apply` would refuse it.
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
        self.changes.len() == MAX_CHANGES
    }

    /// Runs a search over all nodes, unless this plan has reached its limit of unsuccessful searches.
    fn search_node(&mut self, search: impl FnOnce() -> Option<NodeId>) -> Option<NodeId> {
        let found = (self.failed_searches_left > 0).then(search)?;
        self.failed_searches_left -= usize::from(found.is_none());
        found
    }

    fn change_part(&mut self, part_ref: &PartAtEpoch, change: PartChange) {
        self.add(DataChange::Part { at: part_ref.clone(), change });
    }

    fn has_elapsed(&self, start_ms: u64, duration_ms: u64) -> bool {
        self.now.pending_deadline(start_ms, duration_ms).is_none()
    }
}

pub(crate) fn find_part<'a>(
    state: &'a State,
    part_ref: &PartAtEpoch,
) -> Option<(&'a Volume, &'a Part)> {
    let volume = state.volume(&part_ref.volume)?;
    Some((volume, volume.parts.get(&part_ref.part).filter(|part| part.epoch == part_ref.epoch)?))
}

/// Returns the node if it is ready.
pub fn ready_node(state: &State, id: NodeId) -> Option<&Node> {
    state.node(id).filter(|node| is_ready(node))
}

/// An outdated worker can be ready only through a manager that is not upgraded yet, or until its lease ends.
fn is_ready(node: &Node) -> bool {
    node.state == NodeState::Ready && !node.is_outdated()
}

/// Whether the node can create a btrfs image now.
fn supports_btrfs(node: &Node) -> bool {
    is_ready(node) && !node.description.worker.lacks_btrfs
}

fn plan_conversion(plan: &mut DataPlan<'_>, part_ref: &PartAtEpoch) {
    let Some((volume, part)) = find_part(&plan.state, part_ref) else { return };
    let is_backoff_over = part
        .transfer_failure
        .iter()
        .all(|error| plan.has_elapsed(error.at_ms, CONVERT_RETRY_DELAY_MS));
    let is_idle = part.is_settled() && part.backups.run.is_none() && is_backoff_over;
    if volume.needs_conversion(part)
        && is_idle
        && plan.state.node(part.home).is_some_and(supports_btrfs)
    {
        let operation_id = (plan.new_operation_id)();
        plan.change_part(part_ref, PartChange::Convert { operation_id });
    }
}
